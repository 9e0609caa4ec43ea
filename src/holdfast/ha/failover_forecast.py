"""Prediction of what would happen if a node failed now, using the rules of a real failover."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, ElectionParticipant, EpochPhase, Member, Quorum
from holdfast.core.model.findings import WEAKENING_CODES, Severity
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region_health import RegionHealth, RegionRole, select_region_health
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus
from holdfast.ha.candidate_selection import ChoiceReason, SelectionCriteria, choose_candidate
from holdfast.ha.durability import WalLossLimit, compute_num_sync, is_async, lease_duration_ms
from holdfast.ha.election import prevote_passes, would_join
from holdfast.ha.health_checks import CANNOT_PARTICIPATE, CANNOT_VOTE, find_finding, is_receiving
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.zones import ZoneRule

NodeReports = Mapping[str, NodeReport | None]
"""Report of each voter's agent; None if it does not respond."""

_PREDICTIONS = {
    ChoiceReason.MOST_WAL: "enough standbys could join an election; the one with the most WAL at that time would win",
    ChoiceReason.HAS_ALL_LEADER_WAL: "the primary could join an election, and this node would have all of its WAL",
    ChoiceReason.FORMER_LEADER: "only the primary would be known to have every acknowledged commit",
    ChoiceReason.WITHIN_LAG: "replication is asynchronous, and the lag would be within max_failover_lag_bytes",
}


@dataclass(frozen=True, slots=True)
class DurationEstimate:
    """A duration and the source of the estimate."""

    ms: int
    source: str


@dataclass(frozen=True, slots=True)
class FailoverForecast:
    """Predicted result of losing the primary.

    ``rpo_bytes`` is the acknowledged WAL that would be lost. ``blockers`` prevent, delay or endanger the failover.
    """

    candidate: str | None
    reason: str
    rpo_bytes: int | None
    rto: DurationEstimate | None
    blockers: tuple[str, ...]
    is_async: bool = False
    """True if ``rpo_bytes`` is only the current lag, and the actual loss may be larger."""


@dataclass(frozen=True, slots=True)
class StandbyLossForecast:
    """Effect of losing one standby on writes and on a subsequent failover."""

    node: str
    writes_continue: bool
    subsequent_failover: FailoverForecast


@dataclass(frozen=True, slots=True)
class ClusterForecast:
    """Predicted effect of losing each node."""

    primary: str | None
    on_primary_loss: FailoverForecast
    on_standby_loss: tuple[StandbyLossForecast, ...]
    """Empty if the primary has already failed."""
    primary_failure: str | None = None
    """Health state that a majority of the voters reports for a failed primary."""
    region: RegionHealth | None = None
    """Set in a standby or fenced region, where ``on_primary_loss`` describes the promotion of the region."""
    durability_risks: tuple[str, ...] = ()
    """The primary's findings about writes that the RPO does not cover."""
    untolerated: tuple[str, ...] = ()
    """A sentence for each host that must not fail, from `holdfast.ha.fault_tolerance`."""
    component_faults: tuple[str, ...] = ()
    """A sentence for each missing component and each failed rehearsal."""

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The cluster as its agents report it at one moment."""

    cluster_state: ClusterState
    reports: NodeReports
    policy: Policy
    rto: DurationEstimate | None = None
    """Duration of earlier failovers."""
    timeouts: Timeouts = field(default_factory=Timeouts)
    lease: LeaseRecord | None = None
    """Without it, the lag is measured against the primary's own report."""


def build_forecast(snapshot: ClusterSnapshot) -> ClusterForecast:
    """Predict the effect of losing the primary and each standby. In a standby region, predict its promotion."""
    state = snapshot.cluster_state
    if (region := summarize_region(state, snapshot.reports)) is not None and region.role is not RegionRole.PRIMARY:
        return ClusterForecast(None, _forecast_region_promotion(snapshot, region), (), region=region)
    if state.phase is not EpochPhase.SERVING:
        no_failover = FailoverForecast(
            None, "there is no primary", None, None, (f"epoch {state.epoch} is {state.phase}",)
        )
        return ClusterForecast(None, no_failover, ())
    leader = state.committed.leader
    lost = _find_majority_failure(snapshot)
    if lost is not None:
        return ClusterForecast(leader.node, forecast_primary_loss(snapshot, frozenset({leader.node})), (), lost)
    lost_standbys = [_forecast_standby_loss(snapshot, name) for name in state.data_nodes if name != leader.node]
    report = snapshot.reports.get(leader.node)
    findings = () if report is None else report.findings
    risks = tuple(str(finding) for finding in findings if finding.code in WEAKENING_CODES)
    on_primary_loss = forecast_primary_loss(snapshot, frozenset({leader.node}))
    return ClusterForecast(leader.node, on_primary_loss, tuple(lost_standbys), durability_risks=risks)


def list_unknown_nodes(reports: NodeReports) -> list[str]:
    """Return the nodes whose agent or server has not responded. They may be failed or only slow."""
    return [name for name, report in reports.items() if report is None or report.status is ServerStatus.UNRESPONSIVE]


def summarize_region(state: ClusterState | None, reports: NodeReports) -> RegionHealth | None:
    """Return the best measurement among the agents. The cluster state, if available, determines the role."""
    measured = [r.region for r in reports.values() if r is not None and r.region is not None]
    if state is None or (region := state.region) is None:
        return select_region_health(measured) if state is None else None
    role = RegionRole.FENCED if region.is_fenced else RegionRole.PRIMARY if region.is_primary else RegionRole.STANDBY
    unmeasured = RegionHealth(role, region.peer, region.term, any(m.peer_reachable for m in measured))
    return select_region_health(m for m in measured if (m.role, m.term) == (role, region.term)) or unmeasured


def _forecast_region_promotion(snapshot: ClusterSnapshot, region: RegionHealth) -> FailoverForecast:
    if region.role is RegionRole.FENCED:
        return FailoverForecast(None, "this region is fenced: run `holdfast region rejoin`", None, None, ())
    reports = [r for r in snapshot.reports.values() if r is not None]
    problems = [f"{name}: its agent does not answer" for name, r in snapshot.reports.items() if r is None]
    problems += [f"{r.node}: {f.message}" for r in reports for f in r.findings if f.severity is Severity.ALARM]
    relay = snapshot.cluster_state.relay
    policy = snapshot.policy
    standbys = [
        (r.node == relay and r.streaming, r.position, r.node)  # a streaming relay has the most WAL
        for r in reports
        if r.position and r.status is ServerStatus.STANDBY and policy.is_promotable(r.node)
    ]
    if policy.paused or len(standbys) <= (0 if policy.allows_async_commit else policy.synchronous_node_count or 1):
        reason = "the region is paused" if policy.paused else "too few promotable nodes of this region are running"
        return FailoverForecast(None, reason, None, None, tuple(problems))
    reason = f"it has the most WAL; region {region.peer} is replaced only by `holdfast region promote`"
    return FailoverForecast(max(standbys)[2], reason, region.lag_bytes, None, tuple(problems), is_async=True)


def _find_majority_failure(snapshot: ClusterSnapshot) -> str | None:
    leader = snapshot.cluster_state.committed.leader.node
    voters = snapshot.cluster_state.voters
    statuses = [r.health_status for name, r in snapshot.reports.items() if r is not None and name in voters]
    failure_votes = [
        v.state.value for v in statuses if v is not None and v.member.node == leader and v.requires_failover
    ]
    return max(sorted(failure_votes), key=failure_votes.count) if len(failure_votes) > len(voters) // 2 else None


def _forecast_standby_loss(snapshot: ClusterSnapshot, lost: str) -> StandbyLossForecast:
    committed = snapshot.cluster_state.committed
    quorum = committed.quorum
    streaming = {r.member for r in snapshot.reports.values() if r is not None and is_receiving(r) and r.node != lost}
    present = len(quorum.members & streaming)
    writes_continue = present >= quorum.num_sync or snapshot.policy.allows_async_commit
    remaining = frozenset(m for m in quorum.members if m.node != lost)
    k = compute_num_sync(snapshot.policy, len(remaining))
    if writes_continue and remaining != quorum.members and k is not None and (remaining or k == 0):
        # The primary removes an unresponsive standby from the quorum and lowers num_sync.
        committed = replace(committed, quorum=Quorum(remaining, min(quorum.num_sync, k)))
    after = replace(snapshot, cluster_state=replace(snapshot.cluster_state, committed=committed))
    return StandbyLossForecast(
        lost, writes_continue, forecast_primary_loss(after, frozenset({lost, committed.leader.node}))
    )


def forecast_primary_loss(snapshot: ClusterSnapshot, lost_nodes: frozenset[str]) -> FailoverForecast:
    """Predict the failover after ``lost_nodes``, which include the primary, have failed together."""
    state = snapshot.cluster_state
    committed = snapshot.cluster_state.committed
    if state.is_single_node or state.has_sole_copy:
        reason = "the cluster has one node" if state.is_single_node else "no standby has become synchronous yet"
        return FailoverForecast(None, reason, None, None, ())
    survivors = {
        name: report for name, report in snapshot.reports.items() if name not in lost_nodes and name in state.voters
    }
    problems = [text for name, report in survivors.items() for text in find_node_problems(name, report, snapshot)]
    blockers = _find_failover_blockers(snapshot, survivors)
    problems += _find_failover_delays(snapshot)
    impaired = {
        name: f
        for name, r in survivors.items()
        if r is not None and (f := find_finding(r, CANNOT_PARTICIPATE)) is not None
    }
    participants = [r for r in _list_participants(snapshot, survivors) if r.member.node not in impaired]
    available = _find_available_members(snapshot, participants)
    leader_report = snapshot.reports.get(committed.leader.node)
    end = leader_report.position if leader_report is not None else None
    loss_limit = (
        WalLossLimit(end.timeline, end.lsn, snapshot.policy.max_failover_lag_bytes)
        if end and not committed.quorum.num_sync
        else None
    )
    holders = frozenset(name for name, report in survivors.items() if report and report.has_virtual_address)
    unfit = frozenset(name for name, report in survivors.items() if report and report.repair and report.repair.is_unfit)
    criteria = SelectionCriteria(
        policy=snapshot.policy,
        loss_limit=loss_limit,
        node_change=state.node_change,
        virtual_address_holders=holders,
        unfit_nodes=unfit,
    )
    choice = choose_candidate(committed, participants, criteria)
    if choice is None or not prevote_passes(_build_external_observation(snapshot, survivors), state, available):
        causes = (f"{name}: {finding.message}" for name, finding in impaired.items())
        return FailoverForecast(
            None, "; ".join((*causes, _explain_no_candidate(snapshot, available))), None, None, (*problems, *blockers)
        )
    if blockers:
        return FailoverForecast(None, blockers[0], None, None, (*problems, *blockers[1:]))
    candidate = choice.candidate
    rpo_bytes = 0 if committed.quorum.num_sync > 0 else _lag_bytes(snapshot.reports, committed.leader, candidate)
    local = is_async(committed.quorum)
    return FailoverForecast(
        candidate.node, _PREDICTIONS[choice.reason], rpo_bytes, snapshot.rto, tuple(problems), local
    )


def simulate_prevote(snapshot: ClusterSnapshot, extra_members: frozenset[Member]) -> tuple[frozenset[Member], bool]:
    """Return the members that would join an election, with ``extra_members``, and whether the pre-vote would pass."""
    survivors = {name: report for name, report in snapshot.reports.items() if name in snapshot.cluster_state.voters}
    available = _find_available_members(snapshot, _list_participants(snapshot, survivors)) | extra_members
    return available, prevote_passes(
        _build_external_observation(snapshot, survivors), snapshot.cluster_state, available
    )


def _list_participants(snapshot: ClusterSnapshot, survivors: NodeReports) -> list[ElectionParticipant]:
    return [r for report in survivors.values() if (r := _to_participant(report, snapshot.cluster_state)) is not None]


def _find_available_members(snapshot: ClusterSnapshot, participants: list[ElectionParticipant]) -> frozenset[Member]:
    committed = snapshot.cluster_state.committed
    committed_members = committed.quorum.members | {committed.leader}
    epochs = (committed.epoch, snapshot.cluster_state.epoch)
    return frozenset(r.member for r in participants if r.member in committed_members or r.position.timeline in epochs)


def _build_external_observation(snapshot: ClusterSnapshot, survivors: NodeReports) -> Observation:
    """Return the observation of a voter that has no node of its own."""
    committed = snapshot.cluster_state.committed
    leader_report = snapshot.reports.get(committed.leader.node)
    lsn = leader_report.position.lsn if leader_report is not None and leader_report.position is not None else None
    return Observation(
        now_ms=0,
        node="",
        timeouts=snapshot.timeouts,
        member=None,
        promised_epoch=snapshot.cluster_state.epoch,
        cluster_id=snapshot.cluster_state.cluster_id,
        server=ABSENT_SERVER,
        cluster_state=snapshot.cluster_state,
        peers={name: PeerState(report, responded_ms=0) for name, report in survivors.items() if report is not None},
        policy=snapshot.policy,
        lease=snapshot.lease or LeaseRecord(committed.leader, committed.epoch, lsn),
    )


def _find_failover_blockers(snapshot: ClusterSnapshot, survivors: NodeReports) -> list[str]:
    """Return what prevents a failover although there is a candidate."""
    messages = []
    voters = snapshot.cluster_state.voters
    voting = [
        name
        for name, r in survivors.items()
        if r is not None and r.dcs_connected and find_finding(r, CANNOT_VOTE) is None
    ]
    majority = len(voters) // 2 + 1
    if snapshot.policy.paused:
        messages.append("the cluster is paused by policy: there is no failover until `holdfast resume`")
    if len(voting) < majority:
        messages.append(
            f"only {len(voting)} of {len(voters)} voters would be left, and {majority} must agree that the primary has "
            "failed (unless its own agent reports the failure)"
        )
    return messages


def _find_failover_delays(snapshot: ClusterSnapshot) -> list[str]:
    messages = []
    if snapshot.policy.needs_approval:
        messages.append("the policy requires approval: a failover waits for `holdfast failover approve`")
    if not snapshot.cluster_state.committed.quorum.num_sync:
        length_ms = lease_duration_ms(snapshot.lease, snapshot.timeouts)
        messages.append(f"replication is asynchronous: a failover waits until the lease expires ({length_ms} ms)")
    return messages


def _to_participant(report: NodeReport | None, state: ClusterState) -> ElectionParticipant | None:
    if report is None or report.member is None or report.position is None or not would_join(report, state):
        return None
    # It would stop and then join.
    promoted = report.status is ServerStatus.PRIMARY and report.member == state.candidate
    if report.status not in (ServerStatus.STANDBY, ServerStatus.STOPPED) and not promoted:
        return None
    replayed = report.replay_lsn or report.position.lsn
    return ElectionParticipant(
        report.member,
        state.next_epoch,
        report.position,
        report.history,
        replayed,
        is_wal_verified=report.is_wal_verified,
    )


def _explain_no_candidate(snapshot: ClusterSnapshot, available: frozenset[Member]) -> str:
    quorum = snapshot.cluster_state.committed.quorum
    if not quorum.num_sync:
        return "replication is asynchronous, and no promotable standby is within max_failover_lag_bytes of the primary"
    present = len(quorum.members & available)
    if present < quorum.participants_needed:
        return (
            f"{present} of the {len(quorum.members)} synchronous standbys could join the election, but "
            f"{quorum.participants_needed} are needed to preserve every acknowledged commit"
        )
    unverified = [r.node for r in snapshot.reports.values() if r and r.member in available and not r.is_wal_verified]
    if unverified:
        return f"{', '.join(unverified)} must first catch up with the primary after a restart"
    if ZoneRule(snapshot.policy, snapshot.cluster_state.data_nodes).applies_to(available):
        return "a new primary needs a standby in another zone to confirm its first commit, and too few would be left"
    return "a new primary needs another node to confirm its first commit, and none would be left"


def find_node_problems(name: str, report: NodeReport | None, snapshot: ClusterSnapshot) -> list[str]:
    """Return the `FailoverForecast.blockers` that concern the voter ``name``."""
    if report is None:
        return [f"{name}: its agent does not answer"]
    messages = []
    leader = snapshot.cluster_state.committed.leader.node
    members = {m.node for m in snapshot.cluster_state.committed.quorum.members}
    if report.alarm is not None:
        messages.append(f"{name}: alarm: {report.alarm}")
    if not report.dcs_connected:
        messages.append(f"{name}: cannot reach etcd")
    messages += [f"{name}: {finding.message}" for finding in report.findings if finding.severity is Severity.ALARM]
    if name in snapshot.cluster_state.witnesses:
        return messages
    if report.progress is not None:
        messages.append(f"{name}: {report.progress}")
    elif not report.streaming and name != leader and _find_majority_failure(snapshot) is None:
        messages.append(f"{name}: does not stream ({report.status.value})")
    elif name not in members and name != leader and snapshot.policy.is_promotable(name):
        messages.append(f"{name}: is not a member of the quorum yet")
    health = report.health
    for volume, space in (("data", health.data_space), ("WAL", health.wal_space)) if health is not None else ():
        if space is not None and space.free_bytes < report.disk_low_bytes:
            messages.append(f"{name}: its {volume} disk is nearly full")
    return messages


def _lag_bytes(reports: NodeReports, leader: Member, candidate: Member) -> int | None:
    leader_report = reports.get(leader.node)
    candidate_report = reports.get(candidate.node)
    if (
        leader_report is None
        or candidate_report is None
        or leader_report.position is None
        or candidate_report.position is None
    ):
        return None
    return max(0, leader_report.position.lsn - candidate_report.position.lsn)
