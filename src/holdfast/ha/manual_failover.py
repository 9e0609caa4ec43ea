"""Decisions of ``holdfast failover`` (docs/runbooks/majority-loss.md). A refusal raises `HoldfastError`.

`plan_election` starts an ordinary election without waiting for votes. `plan_forced_failover` names a survivor without
one, and so may lose acknowledged commits. It writes a cluster state with a *forced epoch*, far above all known epochs.
By that number, `check_forced_epoch` lets each agent recognize that its own cluster state has been superseded.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise

from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import (
    ClusterState,
    DeposedLeader,
    EpochPhase,
    LeaderConfiguration,
    Membership,
    Quorum,
)
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.lsn import is_on_history
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.dcs_rebuild import rank_by_wal, select_region
from holdfast.ha.failover_forecast import ClusterSnapshot, simulate_prevote
from holdfast.ha.health_checks import find_finding
from holdfast.ha.observation import ClusterStateProblem, PeerState
from holdfast.ha.outage_diagnosis import find_cluster_blocker
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.ha.state_table import ObservedState

RESERVED_EPOCHS = 100
"""Epochs that a forced failover skips. Absent nodes may use them, and pg_rewind cannot tell equal timelines apart."""
_EPOCHS_PER_NODE = 10
"""Distance between the forced epochs of different nodes."""
FORCE_HINT = "If the missing hosts cannot return, see `holdfast failover --force --dry-run`"
LOGICAL_REPLICATION_RISK = (
    "if commits are lost, subscriptions continue without those rows and report no error, and logical replication "
    "consumers may have rows that the cluster lacks: compare the replicated tables afterwards"
)

Reports = Mapping[str, NodeReport | None]
"""The report of each voter, or None if its agent does not respond."""


@dataclass(frozen=True, slots=True)
class FailoverPlan:
    """The steps and risks of a failover. ``cluster_state`` is None if none has to be written."""

    target: str | None
    steps: tuple[str, ...]
    risks: tuple[str, ...] = ()
    cluster_state: ClusterState | None = None
    absent_nodes: tuple[str, ...] = ()
    """The nodes whose WAL a forced failover could not compare."""


def find_working_primary(state: ClusterState | None, reports: Reports) -> str | None:
    """Return the primary if it accepts writes, has the standbys to confirm them, and is not reported as failed."""
    if state is None or state.leader is None:
        return None
    report = reports.get(state.leader.node)
    if report is None or report.member != state.leader or report.observed_state != ObservedState.WRITABLE:
        return None
    if report.health_status is not None and report.health_status.requires_failover:
        return None
    quorum = state.committed.quorum
    # A walsender outlives its standby's host for a while.
    streaming = {r.member for r in report.replicas if r.state == "streaming" and reports.get(r.member.node)}
    return report.node if len(quorum.members & streaming) >= quorum.num_sync else None


def plan_election(state: ClusterState | None, policy: Policy, reports: Reports, target: str | None) -> FailoverPlan:
    """Plan an ordinary election, which needs no votes and no approval but must preserve every acknowledged commit."""
    if state is None:
        raise HoldfastError("cannot fail over: etcd has no valid cluster state: run `holdfast cluster dcs rebuild`")
    _check_request(state.membership, policy, target)
    if target is not None and reports.get(target) is None:
        raise HoldfastError(f"cannot fail over to {target}: its agent does not respond: start it, or omit --to")
    if target is not None and not policy.is_promotable(target):
        raise HoldfastError(f"{target} is not promotable: run `holdfast config policy set {target}.promotable=true`")
    if (primary := find_working_primary(state, reports)) is not None:
        steps = () if target in (None, primary) else (f"{primary} is working: switch over to {target}",)
        return FailoverPlan(target or primary, steps)
    snapshot = ClusterSnapshot(state, reports, policy)
    available, passes = simulate_prevote(snapshot, frozenset())
    if state.committed.quorum.num_sync == 0 and state.committed.leader not in available:
        reason = f"replication was asynchronous, so only {state.committed.leader.node} is known to have every commit"
        raise HoldfastError(f"cannot fail over safely: {reason}. {FORCE_HINT}")
    if not passes:
        blocker = find_cluster_blocker(snapshot) or "too few nodes can join an election"
        raise HoldfastError(f"cannot fail over safely: {blocker}. {FORCE_HINT}")
    if state.candidate is not None:
        _require_startable(reports.get(state.candidate.node))
    afterwards = () if target is None else (f"if another node is elected, switch over to {target}",)
    if state.phase is not EpochPhase.SERVING:
        return FailoverPlan(target, (f"wait for the failover of epoch {state.epoch}", *afterwards))
    new = state.open_epoch().with_switchover_target(target)
    step = f"open epoch {new.epoch}, and elect a node that has every acknowledged commit"
    return FailoverPlan(target, (step, *afterwards), cluster_state=new)


def plan_forced_failover(
    cluster: str, state: ClusterState | None, policy: Policy, reports: Reports, target: str | None
) -> FailoverPlan:
    """Plan the promotion of ``target``, or of the node with the newest WAL, whatever the absent nodes have.

    ``state`` may be missing or outdated, because the surviving etcd member may have lagged.
    """
    responding = [report for report in reports.values() if report is not None]
    seen = [report.membership for report in responding if report.membership is not None]
    seen += [] if state is None else [state.membership]
    if not seen:
        raise HoldfastError("cannot fail over: neither etcd nor an agent knows the cluster: see `holdfast status`")
    newest = max(seen, key=lambda membership: (membership.forced_epoch, membership.version))
    if state is not None and _are_independent(state.forced_epoch, newest.forced_epoch):
        newest = state.membership  # the other side's members are not those of this etcd
    _check_request(newest, policy, target)
    is_current = state is not None and state.membership == newest
    is_current &= not any(_are_independent(newest.forced_epoch, other.forced_epoch) for other in seen)
    if state is not None and is_current and (plan := _find_progress(state, reports, target)) is not None:
        return plan
    survivors = [r for r in responding if r.node in newest.data_nodes and r.member is not None]
    chosen = _choose_survivor(state, survivors, policy, target)
    known_epoch = max(
        *(membership.version[0] for membership in seen),
        *(report.promised_epoch for report in responding),
        *(report.position.timeline for report in survivors if report.position is not None),
    )
    region = select_region(seen)
    epoch = _select_forced_epoch(known_epoch, chosen.node, newest.data_nodes)
    epoch = epoch if region is None else region.round_up(epoch)
    assert chosen.member is not None
    standbys = frozenset(r.member for r in survivors if r.member is not None and r is not chosen)
    new = ClusterState(
        cluster=cluster,
        cluster_id=str(chosen.cluster_id),
        system_identifier=str(chosen.system_identifier),
        epoch=epoch,
        phase=EpochPhase.ELECTING,
        candidate=None,
        voters=(*newest.data_nodes, *newest.witnesses),
        committed=LeaderConfiguration(chosen.member, known_epoch, Quorum(standbys, 0)),
        witnesses=newest.witnesses,
        deposed_leaders=_list_deposed(state, chosen.node, epoch),
        region=region,
        forced_epoch=epoch,
        may_serve_alone=True,
    )
    assert chosen.position is not None
    end = f"{chosen.position.lsn} of timeline {chosen.position.timeline}"
    step = f"promote {chosen.node}, whose WAL ends at {end}, in epoch {epoch}"
    return FailoverPlan(
        chosen.node, (step,), _assess_risks(new, policy, chosen, survivors), new, _list_absent(new, survivors)
    )


def _select_forced_epoch(known_epoch: int, node: str, nodes: tuple[str, ...]) -> int:
    """Return an epoch that no other node gets, so that independent forced failovers do not share a timeline."""
    lowest = known_epoch + RESERVED_EPOCHS + 1
    remainder = sorted(nodes).index(node) * _EPOCHS_PER_NODE
    return lowest + (remainder - lowest) % (len(nodes) * _EPOCHS_PER_NODE)


def _are_independent(first_epoch: int, second_epoch: int) -> bool:
    """Return whether two forced epochs differ, but are too close for one failover to have known of the other."""
    return 0 < abs(first_epoch - second_epoch) <= RESERVED_EPOCHS


def _check_request(membership: Membership, policy: Policy, target: str | None) -> None:
    if target is not None and target not in membership.data_nodes:
        raise ConfigurationError(f"--to {target}: no such node (the nodes are {', '.join(membership.data_nodes)})")
    if membership.region is not None and not membership.region.is_primary:
        raise HoldfastError(
            f"cannot fail over: region {membership.region.peer} has the primary: see `holdfast region promote`"
        )
    if policy.paused:
        raise HoldfastError("cannot fail over: the cluster is paused: run `holdfast resume`, then this command again")


def _find_progress(state: ClusterState, reports: Reports, target: str | None) -> FailoverPlan | None:
    """Return the plan if no new forced epoch is needed."""
    if (forced := state.forced_candidate) is not None and target in (None, forced.node):
        report = reports.get(forced.node)
        if report is not None and report.member == forced:
            return FailoverPlan(forced.node, (f"wait for the forced promotion of {forced.node}",))
    primary = find_working_primary(state, reports)
    # An absent majority could elect another primary, so even a working one has to move to a forced epoch.
    has_majority = sum(reports.get(name) is not None for name in state.voters) > len(state.voters) // 2
    if primary is None or not (has_majority or state.may_serve_alone):
        return None
    if target not in (None, primary):
        raise HoldfastError(f"{primary} is a working primary: run `holdfast switchover --to {target}` instead")
    return FailoverPlan(primary, ())


def _choose_survivor(
    state: ClusterState | None, survivors: list[NodeReport], policy: Policy, target: str | None
) -> NodeReport:
    candidates = [report for report in survivors if target in (None, report.node)]
    if not candidates:
        raise HoldfastError(
            f"cannot fail over: found no responding agent with a data directory on {target or 'any node'}: start "
            "the agent, or see `holdfast restore`"
        )
    for report in candidates:
        if report.position is None or (target is None and report.observed_state == ObservedState.FOREIGN_WAL):
            raise HoldfastError(
                f"cannot fail over: the WAL of {report.node} cannot be compared ({report.observed_state}): try again "
                "in a moment, or choose a node with --to"
            )
    identities = {(report.cluster_id, report.system_identifier) for report in candidates}
    if state is not None:
        identities.add((state.cluster_id, state.system_identifier))
    if len(identities) > 1:
        raise HoldfastError("cannot fail over: a node belongs to another cluster: see `holdfast status`, and use --to")
    forced_epochs = sorted({report.membership.forced_epoch for report in candidates if report.membership})
    if any(_are_independent(lower, higher) for lower, higher in pairwise(forced_epochs)):
        raise HoldfastError(
            "cannot fail over: two nodes were forced independently, and each may have commits that the other lacks: "
            "choose the one to keep with --to"
        )
    chosen = max(candidates, key=lambda r: (rank_by_wal(r), not _fails_to_start(r), policy.is_promotable(r.node)))
    if target is None:
        _require_startable(chosen)
    return chosen


def _fails_to_start(report: NodeReport) -> bool:
    return report.status is ServerStatus.STOPPED and find_finding(report, {REPAIR_FAILING}) is not None


def _require_startable(report: NodeReport | None) -> None:
    if report is not None and _fails_to_start(report):
        raise HoldfastError(
            f"cannot fail over: {report.node} is to be promoted, but it is stopped and its agent cannot repair it: "
            "follow its alarm in `holdfast status`, or choose a node with `holdfast failover --force --to NODE`"
        )


def _list_deposed(state: ClusterState | None, chosen: str, epoch: int) -> tuple[DeposedLeader, ...]:
    if state is None:
        return ()
    deposed = (*state.deposed_leaders, DeposedLeader(state.committed.leader.node, epoch))
    return tuple(entry for entry in deposed if entry.node != chosen)


def _list_absent(state: ClusterState, survivors: list[NodeReport]) -> tuple[str, ...]:
    compared = {report.node for report in survivors if report.position is not None}
    return tuple(name for name in state.data_nodes if name not in compared)


def _assess_risks(
    new: ClusterState, policy: Policy, chosen: NodeReport, survivors: list[NodeReport]
) -> tuple[str, ...]:
    absent = ", ".join(_list_absent(new, survivors))
    risks = list(describe_absence(chosen.node, absent)) if absent else []
    assert chosen.position is not None
    for other in (report for report in survivors if report is not chosen):
        if other.status in (ServerStatus.PRIMARY, ServerStatus.UNRESPONSIVE):
            risks.append(f"{other.node} may still be committing; what {chosen.node} has not received is lost")
        elif other.position is not None and rank_by_wal(other) > rank_by_wal(chosen):
            # A risk whose text keeps changing could never be confirmed.
            end = "" if other.streaming else f", up to {other.position.lsn} of timeline {other.position.timeline}"
            risks.append(f"{other.node} has newer WAL{end}; the commits in it are lost")
        elif other.position is not None and not is_on_history(other.position, chosen.position.timeline, chosen.history):
            risks.append(f"{other.node} is on another timeline; its commits that {chosen.node} lacks are lost")
    if risks:
        risks.append(LOGICAL_REPLICATION_RISK)
    if policy.durability is not Durability.ASYNCHRONOUS:
        risks.append(describe_reduced_durability(chosen.node))
    if new.region is not None:
        risks.append(describe_region_risk(new.region.peer))
    return tuple(risks)


def describe_absence(target: str, absent: str) -> tuple[str, ...]:
    """Return the risks of promoting ``target`` without the ``absent`` hosts. Both arguments are phrases."""
    return (
        f"acknowledged commits that {target} has not received from {absent} are lost; their number is unknown "
        "until those hosts rejoin and `holdfast incident lost show` lists them; a WAL archive may have some of them",
        f"hosts that are running but cannot reach {target} may keep or elect another primary, whose commits are "
        f"lost too: power off or disconnect from all clients {absent}",
    )


def describe_region_risk(peer: str) -> str:
    """Return the risk of a forced failover in a cluster that is paired with the region ``peer``."""
    return (
        f"the other region ({peer}) may have newer WAL, and then needs `holdfast region rejoin`; if it has been "
        "promoted and is unreachable, both regions accept writes"
    )


def describe_reduced_durability(target: str) -> str:
    return f"new commits are only on {target} until a standby has caught up; the policy's durability then applies again"


def check_forced_epoch(
    state: ClusterState | None, problem: ClusterStateProblem | None, seen: Membership | None, peers: Iterable[PeerState]
) -> ClusterStateProblem | None:
    """Return ``problem``, or the one that a forced failover causes. ``seen`` is from the last valid cluster state.

    Hosts that were left out can still have a working etcd, so the peers' reports are the evidence.
    """
    if state is None or problem is ClusterStateProblem.FOREIGN:
        return problem
    accepted = 0 if seen is None else seen.forced_epoch
    if problem is None and state.forced_epoch < accepted:
        problem = ClusterStateProblem.OLDER_THAN_SEEN
    if _are_independent(accepted, state.forced_epoch):
        problem = ClusterStateProblem.FORCED_TWICE
    if problem is None:
        accepted = state.forced_epoch
    has_rival = False
    for report in (peer.report for peer in peers):
        if report is None or report.membership is None or report.cluster_id != state.cluster_id:
            continue
        forced_epoch = report.membership.forced_epoch
        if _are_independent(accepted, forced_epoch):
            # The epochs do not tell which failover was the later one, so neither side may prevail by itself.
            has_rival |= _may_serve(report, forced_epoch, accepted)
        elif forced_epoch > accepted:
            return ClusterStateProblem.SUPERSEDED
    return ClusterStateProblem.FORCED_TWICE if has_rival else problem


def _may_serve(rival: NodeReport, rival_epoch: int, own_epoch: int) -> bool:
    """Return whether a peer with an independent forced epoch runs a primary, or has its own etcd to start one."""
    if rival.status in (ServerStatus.PRIMARY, ServerStatus.UNRESPONSIVE):
        return True
    if rival_epoch < own_epoch:
        return rival_epoch <= rival.cluster_epoch < own_epoch
    return rival_epoch <= rival.cluster_epoch
