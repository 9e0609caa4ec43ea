"""Decisions that any voter may take: start an election, choose a candidate (docs/internals/protocol.md).

Several voters decide at once, and a compare-and-swap of the cluster state admits one of them. These invariants hold:

- The epoch only increases, and each epoch has at most one candidate.
- Opening an epoch cannot be undone, so a voter first checks that the reachable nodes could complete the failover.
- With synchronous replication, a candidate is chosen only when the former primary can acknowledge no more commits, and
  only if it has every acknowledged one. Timeouts decide when to try, and never whether that is so.
- The previous quorum remains in force until the candidate has passed its barrier.

`coordinate` is the entry point. `detect_trigger` reduces the observation to one `CoordinationTrigger`, and
`COORDINATION_TABLE` maps that and the phase to a rule. A failover moves the cluster state from ``serving`` to
``electing`` (`OpenEpoch`) and to ``promoting`` (`ChooseCandidate`). The candidate itself returns it to ``serving``.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.node_report import HealthState, HealthStatus, NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha import region
from holdfast.ha.actions import (
    Action,
    CancelSwitchover,
    ChooseCandidate,
    OpenEpoch,
    PollPeers,
    ReportWait,
    RevokeLease,
    WaitCondition,
)
from holdfast.ha.candidate_selection import (
    CandidateChoice,
    ChoiceReason,
    SelectionCriteria,
    choose_candidate,
    is_within_loss_limit,
)
from holdfast.ha.durability import WalLossLimit, get_loss_limit, is_async, is_lease_revoked, needs_lease
from holdfast.ha.failover_blockers import FailoverBlocker, explain_prevote_failure, is_rebuilding
from holdfast.ha.health_evidence import max_report_age_ms
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.state_table import ObservedState
from holdfast.ha.zones import ZoneRule


class CoordinationTrigger(StrEnum):
    """Condition that selects a coordination rule."""

    IDLE = "idle"
    LEADER_FAILED = "leader_failed"
    """A majority of the voters, or its own agent, reports that the primary or candidate has failed."""
    LEASE_ACTIVE = "lease_active"
    """Replication was asynchronous, and the former primary has not joined and could still renew its lease."""
    CANDIDATE_READY = "candidate_ready"
    """A participant can be promoted safely."""
    STALLED = "stalled"
    """The election, the promotion or a switchover has timed out."""
    PAIRED = "paired"
    """Nothing else applies, and the cluster has another region."""
    REGION_REPLACED = "region_replaced"
    """The other region has been promoted in a later term."""
    REGION_DEMOTED = "region_demoted"
    """The other region has stepped down in a switchover."""
    RELAY_FAILED = "relay_failed"
    """In a standby region, the relay has been down for long enough, and this node is its best replacement."""


@dataclass(frozen=True, slots=True)
class CoordinationRule:
    """One row of `COORDINATION_TABLE`. ``next_phase`` is the phase to which its actions may move the cluster."""

    id: str
    description: str
    build_actions: Callable[[Observation, ClusterState], tuple[Action, ...]]
    next_phase: EpochPhase | None = None


@dataclass(frozen=True, slots=True)
class CoordinationDecision:
    """The rule that applies and its actions."""

    phase: EpochPhase
    trigger: CoordinationTrigger
    rule: CoordinationRule
    actions: tuple[Action, ...]


_INELIGIBLE_STATES = (
    ObservedState.ABSENT.value,
    ObservedState.REBUILDING.value,
    ObservedState.UNRESPONSIVE.value,
    ObservedState.FOREIGN_WAL.value,
)


def find_available_members(o: Observation, state: ClusterState, since_ms: int) -> frozenset[Member]:
    """Return the members, including this one, that would join an election according to reports since ``since_ms``."""
    available = {
        p.report.member
        for name, p in o.peers.items()
        if name in state.voters
        and p.report is not None
        and p.report.member is not None
        and p.responded_ms is not None
        and p.responded_ms >= since_ms
        and would_join(p.report, state)
    }
    is_ineligible = o.rebuilding or o.has_foreign_wal or o.server.status is ServerStatus.UNRESPONSIVE
    if o.member is not None and not is_ineligible:
        available.add(o.member)
    committed_members = state.committed.quorum.members | {state.committed.leader}
    return frozenset(m for m in available if m in committed_members or _has_wal_of_epoch(o, state, m))


def _has_wal_of_epoch(o: Observation, state: ClusterState, member: Member) -> bool:
    """Return whether a member outside the quorum has followed this primary or candidate, and so can follow the next."""
    peer = o.peers.get(member.node)
    position = o.get_end_of_wal() if member == o.member else peer.report.position if peer and peer.report else None
    return position is not None and position.timeline in (state.committed.epoch, state.epoch)


def would_join(report: NodeReport, state: ClusterState) -> bool:
    """Return whether the node would join the next election, of which it learns only through the DCS."""
    return report.dcs_connected and _is_eligible(report, state)


def _is_eligible(report: NodeReport, state: ClusterState) -> bool:
    return (
        report.promised_epoch <= state.epoch
        and report.observed_state not in _INELIGIBLE_STATES
        and report.alarm is None
    )


def prevote_passes(o: Observation, state: ClusterState, available: frozenset[Member]) -> bool:
    """Return whether an election now would have enough participants to choose a candidate and confirm its barrier.

    ``available`` are the members that would join it. This check is the *pre-vote*, like that of Raft (Ongaro,
    "Consensus: Bridging Theory and Practice", section 9.6). An election stops the present primary, so one that cannot
    complete would make the outage worse.
    """
    if state.may_serve_alone and state.committed.leader in available:
        return True
    if state.has_sole_copy:
        return False
    promotable = [m for m in available if o.policy.is_promotable(m.node)]
    is_lossless = has_enough_participants(state.committed, available, o.unverified_members)
    enough = is_lossless or any(_is_within_lag(o, state, m) for m in promotable)
    needed = 0 if o.policy.allows_async_commit else o.policy.synchronous_node_count or 1
    zones = ZoneRule(o.policy, state.data_nodes)
    return enough and any(len(zones.select(m.node, available - {m})) >= needed for m in promotable)


def _is_within_lag(o: Observation, state: ClusterState, member: Member) -> bool:
    """Return whether replication is asynchronous and the member's known lag is within the policy's limit."""
    if not is_async(state.committed.quorum) or o.lease is None or o.lease.lsn is None:
        return False
    peer = o.peers.get(member.node)
    position = o.get_end_of_wal() if member == o.member else peer.report.position if peer and peer.report else None
    loss_limit = WalLossLimit(state.committed.epoch, o.lease.lsn, o.policy.max_failover_lag_bytes)
    return position is not None and is_within_loss_limit(position, loss_limit)


def _try_open_epoch(o: Observation, state: ClusterState, reason: str, summary: str) -> tuple[Action, ...]:
    """Start an election if the pre-vote passes. Otherwise poll the peers again, or report what is missing.

    ``reason`` is for the event log. ``summary`` is shown while the failover is blocked, and must not change with time.
    """
    since_ms = o.suspected_since_ms if o.suspected_since_ms is not None else o.now_ms
    if prevote_passes(o, state, find_available_members(o, state, since_ms)):
        return (OpenEpoch(reason),)
    polled_ms = [p.polled_ms or 0 for p in o.peers.values()]
    if any(ms < since_ms for ms in polled_ms):
        return (PollPeers(),)
    if o.now_ms - since_ms < o.timeouts.dcs_watch_timeout_ms and any(
        _is_reconnecting(p, state) for p in o.peers.values()
    ):
        # A peer whose etcd endpoint failed with the primary reconnects quickly, so poll without delay.
        return (PollPeers(),) if o.now_ms - max(polled_ms) >= o.timeouts.busy_loop_interval_ms else ()
    return (ReportWait(f"{summary}: no node can be promoted safely: {_find_blocker(o, state, since_ms)}"),)


def _find_blocker(o: Observation, state: ClusterState, since_ms: int) -> FailoverBlocker:
    reports = {
        name: p.report
        for name, p in o.peers.items()
        if p.report is not None
        and p.responded_ms is not None
        and p.responded_ms >= since_ms
        and name in state.data_nodes
    }
    responding = {name: report.member for name, report in reports.items()}
    rebuilding = {name for name, report in reports.items() if is_rebuilding(report)}
    if o.node in state.data_nodes:
        responding[o.node] = o.member
    if o.rebuilding:
        rebuilding.add(o.node)
    available = find_available_members(o, state, since_ms)
    return explain_prevote_failure(state, available, responding, rebuilding, o.policy, o.unverified_members)


def _is_reconnecting(peer: PeerState, state: ClusterState) -> bool:
    """Return whether only the DCS connection keeps the peer from joining an election."""
    report = peer.report
    return report is not None and report.member is not None and not report.dcs_connected and _is_eligible(report, state)


def _describe_failure(o: Observation, state: ClusterState) -> tuple[str, str]:
    """Return the reason for the event log, and a summary that is stable over time."""
    subject = state.candidate or state.committed.leader
    if o.health_status is None:
        return "suspected by the voters", f"{subject.node} is suspected"
    return o.health_status.reason, f"{subject.node} is {o.health_status.state.value}"


def _on_leader_failed(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    reason, summary = _describe_failure(o, state)
    if o.policy.needs_approval and o.approved_epoch != state.epoch:
        text = f"{summary}: a failover waits for `holdfast failover approve`, as the policy asks"
        return (ReportWait(text, WaitCondition.APPROVAL),)
    return _try_open_epoch(o, state, reason, summary)


def _on_candidate_failed(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    return _try_open_epoch(o, state, *_describe_failure(o, state))


def _on_stalled(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    text = f"{state.phase.value} timed out"
    return _try_open_epoch(o, state, text, text)


def find_best_candidate(o: Observation, state: ClusterState) -> CandidateChoice | None:
    """Return the participant of this epoch that could be promoted now, or None while there is none."""
    participants = [r for r in o.participants if r.epoch == state.epoch and region.may_be_elected(state, r)]
    if (forced := state.forced_candidate) is not None:
        has_joined = any(r.member == forced and r.epoch == state.epoch for r in o.participants)
        return CandidateChoice(forced, ChoiceReason.FORCED) if has_joined else None
    criteria = SelectionCriteria(
        preferred=state.switchover_target,
        allow_former_leader=o.now_ms - o.phase_since_ms >= o.timeouts.leader_restart_grace_ms,
        leader_failed=state.opened_epochs > 2 and not state.has_sole_copy,
        policy=o.policy,
        loss_limit=get_loss_limit(o, state),
        failed_candidates=state.failed_candidates,
        node_change=state.node_change,
        virtual_address_holders=o.virtual_address_holders,
        unfit_nodes=o.unfit_nodes,
    )
    return choose_candidate(state.committed, participants, criteria)


def _choose(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    """Name the candidate. Other voters wait longer than the candidate itself.

    If all tried at once, the candidate would usually lose the compare-and-swap and need two more DCS round trips.
    """
    choice = find_best_candidate(o, state)
    if choice is None or _is_superseded(o, state):
        return ()
    recent_ms = o.now_ms - 2 * o.timeouts.heartbeat_interval_ms
    leader = state.committed.leader
    failed = state.failed_candidates
    missing = find_available_members(o, state, recent_ms) - {r.member for r in o.participants}
    waited_ms = o.now_ms - (o.candidate_ready_since_ms if o.candidate_ready_since_ms is not None else o.now_ms)
    grace_ms = o.timeouts.election_grace_ms if missing - {leader} else 0
    # Peers are unknown after the agent has restarted.
    unpolled = set(state.data_nodes) - {o.node, *o.peers, *(r.member.node for r in o.participants)}
    if failed and choice.candidate in (*failed, leader) and (unpolled or missing.difference(failed)):
        grace_ms = o.timeouts.leader_restart_grace_ms  # a node that is about to join may allow a better choice
    if choice.candidate.node in o.unfit_nodes and {member.node for member in missing} - o.unfit_nodes - {leader.node}:
        grace_ms = o.timeouts.leader_restart_grace_ms
    if missing and is_async(state.committed.quorum) and {leader, choice.candidate} & o.unverified_members:
        grace_ms = o.timeouts.election_timeout_ms  # a standby may have WAL that a restarted node has lost
    if choice.reason is ChoiceReason.WITHIN_LAG and leader in missing and _is_under_repair(o, leader):
        grace_ms = max(grace_ms, o.timeouts.rejoin_timeout_ms)  # it was stopped on purpose, and has every commit
    if choice.candidate != o.member:
        grace_ms += o.timeouts.election_grace_ms
    if waited_ms < grace_ms:
        return ()
    return (ChooseCandidate(choice.candidate, choice.reason),)


def _is_under_repair(o: Observation, member: Member) -> bool:
    if member == o.member:
        return o.is_repairing
    report = region.get_fresh_report(o, member.node)
    return report is not None and report.repair is not None and report.repair.is_repairing


def _is_superseded(o: Observation, state: ClusterState) -> bool:
    """Return whether a peer has seen a later state of this epoch.

    Either this voter's copy is late, or the DCS has gone back to an election that already has a result.
    """
    seen = (p.report.membership for p in o.peers.values() if p.report and p.report.cluster_id == state.cluster_id)
    return any(
        membership.forced_epoch == state.forced_epoch and state.version < membership.version < (state.epoch + 1, 0)
        for membership in filter(None, seen)
    )


def _no_action(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    return ()


def _revoke_lease(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    return (RevokeLease(),)


def _cancel_switchover(o: Observation, state: ClusterState) -> tuple[Action, ...]:
    return (CancelSwitchover(),)


_OPEN = CoordinationRule(
    "epoch.leader-failed", "start an election if the pre-vote passes", _on_leader_failed, EpochPhase.ELECTING
)
_REPLACE = CoordinationRule(
    "epoch.replace",
    "the phase timed out: start a new election if the pre-vote passes",
    _on_stalled,
    EpochPhase.ELECTING,
)
_IDLE = CoordinationRule("epoch.idle", "no coordination is needed", _no_action)
_RECORD = CoordinationRule(
    "region.record", "store what has changed in the other region, if any", region.record_progress
)
_FENCE = CoordinationRule(
    "region.fence", "the other region has a later term: fence this one", region.fence_region, EpochPhase.STANDBY
)

COORDINATION_TABLE: dict[tuple[EpochPhase, CoordinationTrigger], CoordinationRule] = {
    (EpochPhase.SERVING, CoordinationTrigger.IDLE): _IDLE,
    (EpochPhase.SERVING, CoordinationTrigger.PAIRED): _RECORD,
    (EpochPhase.SERVING, CoordinationTrigger.LEADER_FAILED): _OPEN,
    (EpochPhase.SERVING, CoordinationTrigger.STALLED): CoordinationRule(
        "switchover.expire", "cancel a switchover that the primary has not completed in time", _cancel_switchover
    ),
    (EpochPhase.ELECTING, CoordinationTrigger.IDLE): _IDLE,
    (EpochPhase.ELECTING, CoordinationTrigger.LEASE_ACTIVE): CoordinationRule(
        "lease.revoke", "revoke the lease of the failed asynchronous primary", _revoke_lease
    ),
    (EpochPhase.ELECTING, CoordinationTrigger.CANDIDATE_READY): CoordinationRule(
        "epoch.choose", "wait briefly for more participants, then name the candidate", _choose, EpochPhase.PROMOTING
    ),
    (EpochPhase.ELECTING, CoordinationTrigger.STALLED): _REPLACE,
    (EpochPhase.PROMOTING, CoordinationTrigger.IDLE): _IDLE,
    (EpochPhase.PROMOTING, CoordinationTrigger.LEADER_FAILED): CoordinationRule(
        "epoch.candidate-failed",
        "the candidate failed: start a new election if the pre-vote passes",
        _on_candidate_failed,
        EpochPhase.ELECTING,
    ),
    (EpochPhase.PROMOTING, CoordinationTrigger.STALLED): _REPLACE,
    **{(phase, CoordinationTrigger.REGION_REPLACED): _FENCE for phase in EpochPhase if phase is not EpochPhase.STANDBY},
    (EpochPhase.STANDBY, CoordinationTrigger.PAIRED): _RECORD,
    (EpochPhase.STANDBY, CoordinationTrigger.RELAY_FAILED): CoordinationRule(
        "region.replace-relay", "the relay is down: the standby with the most WAL replaces it", region.become_relay
    ),
    (EpochPhase.STANDBY, CoordinationTrigger.REGION_DEMOTED): CoordinationRule(
        "region.complete-switchover",
        "promote this region once it has all WAL of the one that has stepped down",
        region.complete_switchover,
        EpochPhase.PROMOTING,
    ),
}


def phase_timeout_ms(o: Observation, state: ClusterState) -> int:
    """Return the phase's timeout, doubled for each failed epoch and staggered by voter to avoid races."""
    is_electing = state.phase is EpochPhase.ELECTING
    base_ms = o.timeouts.election_timeout_ms if is_electing else o.timeouts.promotion_timeout_ms
    replaced = min(state.opened_epochs - 1, 16)
    rank = state.voters.index(o.node) if o.node in state.voters else len(state.voters)
    return min(base_ms << max(replaced, 0), o.timeouts.max_phase_backoff_ms) + rank * base_ms // 8


def switchover_timeout_ms(o: Observation) -> int:
    """Return the time after which the voters cancel an unfinished switchover."""
    return (
        o.timeouts.switchover_drain_timeout_ms + o.timeouts.switchover_stop_timeout_ms + o.timeouts.promotion_timeout_ms
    )


def is_leader_suspected(o: Observation, state: ClusterState) -> bool:
    """Return whether enough voters report that the primary or candidate has failed.

    That takes a majority of all voters, with recent reports about this epoch. The agent of the failed server decides
    alone if that server is not running. Votes do not count for ``failover_cooldown_ms`` after a change of the primary
    or the end of a pause.
    """
    subject = o.leader_or_candidate
    health_status = o.health_status
    if subject is None or health_status is None or health_status.member != subject:
        return False
    if subject == o.member and health_status.state is HealthState.DEAD:
        return True  # the primary's own agent needs no vote
    # Votes lag behind a primary that the operator restarted just before the end of a pause.
    if any(
        since_ms is not None and o.now_ms - since_ms < o.timeouts.failover_cooldown_ms
        for since_ms in (o.last_failover_ms, o.pause_ended_ms)
    ):
        return False
    oldest_ms = o.now_ms - max_report_age_ms(o.timeouts)
    votes = 0
    for name in state.voters:
        if name == o.node:
            votes += _votes_for_failover(health_status, subject, state)
            continue
        peer = o.peers.get(name)
        if peer is not None and peer.report is not None and (peer.responded_ms or 0) >= oldest_ms:
            votes += _votes_for_failover(peer.report.health_status, subject, state)
    return votes > len(state.voters) // 2


def _votes_for_failover(health_status: HealthStatus | None, subject: Member, state: ClusterState) -> bool:
    if health_status is None or not health_status.requires_failover:
        return False
    return health_status.member == subject and health_status.epoch == state.epoch


def detect_trigger(o: Observation, state: ClusterState) -> CoordinationTrigger:
    """Return the condition that, together with the phase, selects a rule of `COORDINATION_TABLE`."""
    if region.is_replaced(o):
        return CoordinationTrigger.REGION_REPLACED
    match state.phase:
        case EpochPhase.STANDBY:
            return _detect_region_trigger(o, state)
        case EpochPhase.SERVING:
            # A single node is restarted in place after a crash, and left running while it is slow.
            needs_no_election = state.is_single_node and o.is_wal_verified
            # An upgrade saturates the host, and has stopped the standbys. It must expire before a failover can begin.
            if is_leader_suspected(o, state) and not needs_no_election and state.upgrade is None:
                return CoordinationTrigger.LEADER_FAILED
            if state.switchover_target is not None and o.now_ms - o.progress_ms >= switchover_timeout_ms(o):
                return CoordinationTrigger.STALLED
            return CoordinationTrigger.IDLE if state.region is None else CoordinationTrigger.PAIRED
        case EpochPhase.ELECTING:
            if find_best_candidate(o, state) is not None:
                return CoordinationTrigger.CANDIDATE_READY
            if needs_lease(o) and not is_lease_revoked(o, state):
                return CoordinationTrigger.LEASE_ACTIVE
            return _check_phase_timeout(o, state)
        case EpochPhase.PROMOTING:
            if state.committed.epoch == 0:
                return CoordinationTrigger.IDLE  # a new cluster has no other node to promote
            if o.leader_or_candidate != o.member and is_leader_suspected(o, state):
                return CoordinationTrigger.LEADER_FAILED
            return _check_phase_timeout(o, state)


def _detect_region_trigger(o: Observation, state: ClusterState) -> CoordinationTrigger:
    if region.should_become_relay(o, state):
        return CoordinationTrigger.RELAY_FAILED
    is_due = region.find_final_position(state.region, o.remote) is not None and region.acts_for_relay(o, state)
    return CoordinationTrigger.REGION_DEMOTED if is_due else CoordinationTrigger.PAIRED


def _check_phase_timeout(o: Observation, state: ClusterState) -> CoordinationTrigger:
    return (
        CoordinationTrigger.STALLED
        if o.now_ms - o.progress_ms >= phase_timeout_ms(o, state)
        else CoordinationTrigger.IDLE
    )


def coordinate(o: Observation) -> CoordinationDecision | None:
    """Return this voter's decision; None if it is not a voter, is paused or has no valid cluster state.

    Raises `ProtocolViolationError` if the table has no rule for the phase and the trigger.
    """
    state = o.cluster_state
    if state is None or o.state_problem is not None or o.node not in state.voters:
        return None
    if o.policy.paused and not region.is_replaced(o):
        return None
    trigger = detect_trigger(o, state)
    rule = COORDINATION_TABLE.get((state.phase, trigger))
    if rule is None:
        raise ProtocolViolationError(f"no rule for phase {state.phase.value} when {trigger.value}")
    return CoordinationDecision(state.phase, trigger, rule, rule.build_actions(o, state))
