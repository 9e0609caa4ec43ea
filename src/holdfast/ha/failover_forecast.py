"""What would happen if a node died now, by the same rules that would decide then."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from holdfast.config.policy import Policy, PromotionMode
from holdfast.config.thresholds import Thresholds
from holdfast.config.timeouts import Timeouts
from holdfast.ha.candidate_selection import SelectionCriteria, choose_candidate
from holdfast.ha.durability import WalLossLimit, compute_num_sync, is_async, lease_duration_ms
from holdfast.ha.election import prevote_passes, would_join
from holdfast.ha.health_checks import CANNOT_PARTICIPATE, CANNOT_VOTE, find_finding, is_receiving
from holdfast.ha.observation import Observation, PeerState
from holdfast.model.cluster_state import ClusterState, ElectionParticipant, EpochPhase, Member, Quorum
from holdfast.model.findings import Severity
from holdfast.model.lease import LeaseRecord
from holdfast.model.node_health import DiskSpace
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ABSENT_SERVER, ServerStatus

NodeReports = Mapping[str, NodeReport | None]
"""What each voter's agent says now; None for one that does not answer."""


@dataclass(frozen=True, slots=True)
class DurationEstimate:
    """A time, and where it comes from."""

    ms: int
    source: str


@dataclass(frozen=True, slots=True)
class FailoverForecast:
    """What would come of the loss of the primary.

    ``rpo_bytes`` is how much acknowledged log would be lost (0: nothing acknowledged); ``obstacles`` are what stands in
    the way, or makes it worse than it could be.
    """

    candidate: str | None
    reason: str
    rpo_bytes: int | None
    rto: DurationEstimate | None
    blockers: tuple[str, ...]
    is_async: bool = False
    """Whether ``rpo_bytes`` is the lag of this moment: what is acknowledged in the last one comes on top."""


@dataclass(frozen=True, slots=True)
class StandbyLossForecast:
    """What would come of the loss of one standby: for writes, and for a primary that died after it."""

    node: str
    writes_continue: bool
    subsequent_failover: FailoverForecast


@dataclass(frozen=True, slots=True)
class ClusterForecast:
    """For every node, what its loss would mean now."""

    primary: str | None
    on_primary_loss: FailoverForecast
    on_standby_loss: tuple[StandbyLossForecast, ...]
    """Empty while the primary is lost."""
    primary_failure: str | None = None
    """As what enough voters for a failover hold the primary for lost; None while they do not."""


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The cluster as its agents report it at one moment; times are the usual ones if they are not told."""

    register: ClusterState
    reports: NodeReports
    policy: Policy
    rto: DurationEstimate | None = None
    """How long a takeover took before."""
    thresholds: Thresholds = field(default_factory=Thresholds)
    timeouts: Timeouts = field(default_factory=Timeouts)
    lease: LeaseRecord | None = None
    """The lease in the store; without it, what the leader says of itself is where its log ended."""


def build_forecast(snapshot: ClusterSnapshot) -> ClusterForecast:
    """What the loss of each node would mean now."""
    cluster_state = snapshot.register
    if cluster_state.phase is not EpochPhase.SERVING:
        no_failover = FailoverForecast(
            None, "no primary serves now", None, None, (f"epoch {cluster_state.epoch} is {cluster_state.phase}",)
        )
        return ClusterForecast(None, no_failover, ())
    leader = cluster_state.committed.leader
    lost = _find_majority_failure(snapshot)
    if lost is not None:
        return ClusterForecast(leader.node, _forecast_primary_loss(snapshot, frozenset({leader.node})), (), lost)
    lost_standbys = [_forecast_standby_loss(snapshot, name) for name in cluster_state.data_nodes if name != leader.node]
    return ClusterForecast(
        leader.node, _forecast_primary_loss(snapshot, frozenset({leader.node})), tuple(lost_standbys)
    )


def _find_majority_failure(snapshot: ClusterSnapshot) -> str | None:
    """What a majority of the voters says of a leader that is to be replaced."""
    leader, voters = snapshot.register.committed.leader.node, snapshot.register.voters
    statuses = [r.health_status for name, r in snapshot.reports.items() if r is not None and name in voters]
    failure_votes = [
        v.state.value for v in statuses if v is not None and v.member.node == leader and v.requires_failover
    ]
    return max(sorted(failure_votes), key=failure_votes.count) if len(failure_votes) > len(voters) // 2 else None


def _forecast_standby_loss(snapshot: ClusterSnapshot, lost: str) -> StandbyLossForecast:
    committed = snapshot.register.committed
    quorum = committed.quorum
    streaming = {r.member for r in snapshot.reports.values() if r is not None and is_receiving(r) and r.node != lost}
    present = len(quorum.members & streaming)
    writes_continue = present >= quorum.num_sync or snapshot.policy.allows_async_commit
    remaining = frozenset(m for m in quorum.members if m.node != lost)
    k = compute_num_sync(snapshot.policy, len(remaining))
    if writes_continue and remaining != quorum.members and k is not None and (remaining or k == 0):
        # The leader drops who is silent for a while, and asks less of the rest.
        committed = replace(committed, quorum=Quorum(remaining, min(quorum.num_sync, k)))
    after = replace(snapshot, register=replace(snapshot.register, committed=committed))
    return StandbyLossForecast(
        lost, writes_continue, _forecast_primary_loss(after, frozenset({lost, committed.leader.node}))
    )


def _forecast_primary_loss(snapshot: ClusterSnapshot, lost_nodes: frozenset[str]) -> FailoverForecast:
    cluster_state, committed = snapshot.register, snapshot.register.committed
    survivors = {
        name: report
        for name, report in snapshot.reports.items()
        if name not in lost_nodes and name in cluster_state.voters
    }
    problems = [text for name, report in survivors.items() for text in _find_node_problems(name, report, snapshot)]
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
    choice = choose_candidate(committed, participants, SelectionCriteria(policy=snapshot.policy, loss_limit=loss_limit))
    if choice is None or not prevote_passes(_build_external_observation(snapshot, survivors), cluster_state, available):
        causes = (f"{name}: {finding.message}" for name, finding in impaired.items())
        return FailoverForecast(
            None, "; ".join((*causes, _explain_no_candidate(snapshot, available))), None, None, (*problems, *blockers)
        )
    if blockers:
        return FailoverForecast(None, blockers[0], None, None, (*problems, *blockers[1:]))
    candidate = choice.candidate
    rpo_bytes = 0 if committed.quorum.num_sync > 0 else _lag_bytes(snapshot.reports, committed.leader, candidate)
    local = is_async(committed.quorum)
    return FailoverForecast(candidate.node, choice.reason.value, rpo_bytes, snapshot.rto, tuple(problems), local)


def simulate_prevote(snapshot: ClusterSnapshot, extra_members: frozenset[Member]) -> tuple[frozenset[Member], bool]:
    """The directories that would join an epoch opened now, ``more`` included, and whether the pre-vote would pass."""
    survivors = {name: report for name, report in snapshot.reports.items() if name in snapshot.register.voters}
    available = _find_available_members(snapshot, _list_participants(snapshot, survivors)) | extra_members
    return available, prevote_passes(_build_external_observation(snapshot, survivors), snapshot.register, available)


def _list_participants(snapshot: ClusterSnapshot, survivors: NodeReports) -> list[ElectionParticipant]:
    return [r for report in survivors.values() if (r := _to_participant(report, snapshot.register)) is not None]


def _find_available_members(snapshot: ClusterSnapshot, participants: list[ElectionParticipant]) -> frozenset[Member]:
    committed = snapshot.register.committed
    committed_members = committed.quorum.members | {committed.leader}
    epochs = (committed.epoch, snapshot.register.epoch)
    return frozenset(r.member for r in participants if r.member in committed_members or r.position.timeline in epochs)


def _build_external_observation(snapshot: ClusterSnapshot, survivors: NodeReports) -> Observation:
    """What an observer without a node of its own would see, for the rules of the voters."""
    committed = snapshot.register.committed
    leader_report = snapshot.reports.get(committed.leader.node)
    lsn = leader_report.position.lsn if leader_report is not None and leader_report.position is not None else None
    return Observation(
        now_ms=0,
        node="",
        timeouts=snapshot.timeouts,
        member=None,
        promised_epoch=snapshot.register.epoch,
        cluster_id=snapshot.register.cluster_id,
        server=ABSENT_SERVER,
        cluster_state=snapshot.register,
        peers={name: PeerState(report, responded_ms=0) for name, report in survivors.items() if report is not None},
        policy=snapshot.policy,
        lease=snapshot.lease or LeaseRecord(committed.leader, committed.epoch, lsn),
    )


def _find_failover_blockers(snapshot: ClusterSnapshot, survivors: NodeReports) -> list[str]:
    """What forbids a failover although somebody could take over."""
    messages = []
    voters = snapshot.register.voters
    voting = [
        name
        for name, r in survivors.items()
        if r is not None and r.dcs_connected and find_finding(r, CANNOT_VOTE) is None
    ]
    majority = len(voters) // 2 + 1
    if snapshot.policy.paused:
        messages.append("the cluster is paused by policy: nobody would take over before `holdfast resume`")
    if len(voting) < majority:
        messages.append(
            f"only {len(voting)} of {len(voters)} voters would be left, and {majority} must agree that the primary is "
            "lost (its own agent, if it lives, needs nobody)"
        )
    return messages


def _find_failover_delays(snapshot: ClusterSnapshot) -> list[str]:
    """What a failover would wait for."""
    messages = []
    if snapshot.policy.promotion is PromotionMode.APPROVED:
        messages.append("the policy asks for approval: a failover waits for `holdfast approve`")
    if not snapshot.register.committed.quorum.num_sync:
        length_ms = lease_duration_ms(snapshot.lease, snapshot.timeouts)
        messages.append(f"commits are local: who takes over waits until the lease ends ({length_ms} ms)")
    return messages


def _to_participant(report: NodeReport | None, cluster_state: ClusterState) -> ElectionParticipant | None:
    """The record with which a node would join the next epoch."""
    if report is None or report.member is None or report.position is None or not would_join(report, cluster_state):
        return None
    promoted = report.status is ServerStatus.PRIMARY and report.member == cluster_state.candidate  # it stops, and joins
    if report.status not in (ServerStatus.STANDBY, ServerStatus.STOPPED) and not promoted:
        return None
    replayed = report.replay_lsn or report.position.lsn
    return ElectionParticipant(report.member, cluster_state.epoch + 1, report.position, report.history, replayed)


def _explain_no_candidate(snapshot: ClusterSnapshot, available: frozenset[Member]) -> str:
    quorum = snapshot.register.committed.quorum
    if not quorum.num_sync:
        return "commits are local, and no standby that may be promoted is within max_failover_lag_bytes of the primary"
    present = len(quorum.members & available)
    if present < quorum.participants_needed:
        return (
            f"{present} of the {len(quorum.members)} members of the quorum could join, and {quorum.participants_needed} "
            "must, to be sure that nothing acknowledged is lost"
        )
    return "a new primary needs another node to confirm its first commit, and none would be left"


def _find_node_problems(name: str, report: NodeReport | None, snapshot: ClusterSnapshot) -> list[str]:
    """What is not as it should be with a node that would have to take over or help."""
    if report is None:
        return [f"{name}: its agent does not answer"]
    messages = []
    leader, members = (
        snapshot.register.committed.leader.node,
        {m.node for m in snapshot.register.committed.quorum.members},
    )
    if report.alarm is not None:
        messages.append(f"{name}: alarm: {report.alarm}")
    if not report.dcs_connected:
        messages.append(f"{name}: cannot reach the store")
    messages += [f"{name}: {finding.message}" for finding in report.findings if finding.severity is Severity.ALARM]
    if name in snapshot.register.witnesses:
        return messages
    if report.progress is not None:
        messages.append(f"{name}: {report.progress}")
    elif not report.streaming and name != leader and _find_majority_failure(snapshot) is None:
        messages.append(f"{name}: does not stream ({report.status.value})")
    elif name not in members and name != leader and snapshot.policy.is_promotable(name):
        messages.append(f"{name}: is not a member of the quorum yet")
    health = report.health
    for volume, space in (("data", health.data_space), ("log", health.wal_space)) if health is not None else ():
        if _is_low(space, snapshot.thresholds):
            messages.append(f"{name}: its {volume} disk is nearly full")
    return messages


def _is_low(space: DiskSpace | None, limits: Thresholds) -> bool:
    return space is not None and space.free_bytes < limits.disk_low_bytes


def _lag_bytes(reports: NodeReports, leader: Member, candidate: Member) -> int | None:
    leader_report, candidate_report = reports.get(leader.node), reports.get(candidate.node)
    if (
        leader_report is None
        or candidate_report is None
        or leader_report.position is None
        or candidate_report.position is None
    ):
        return None
    return max(0, leader_report.position.lsn - candidate_report.position.lsn)
