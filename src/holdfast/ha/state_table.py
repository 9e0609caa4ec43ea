"""The state table, which maps a node's observed state and goal state to a rule of `holdfast.ha.rules`.

`decide` is the entry point. The observed state describes the local server, and the goal state what the cluster state
requires of it. The table is consulted afresh in each iteration, so a sequence of steps is a sequence of observed
states. An elected standby, for example, has the goal ``promote`` while it passes through ``detached``, ``barrier_set``,
``barrier_written`` and ``barrier_replicated``. Its goal then becomes ``lead``, and it becomes ``writable``.

A pair that is not in the table raises `ProtocolViolationError`, and the agent fences its server.
"""

from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.cluster_state import BARRIER_NAME, ClusterState, EpochPhase
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.actions import Action
from holdfast.ha.cloning import is_reinit_due, may_switch
from holdfast.ha.discard_wal import may_rebuild, may_replace_data, should_discard_wal
from holdfast.ha.durability import holds_lease, needs_lease
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import is_flushed_by_quorum
from holdfast.ha.region import (
    DIVERGED_GOAL,
    FOLLOW_RELAY_GOAL,
    RELAY_GOAL,
    is_on_remote_history,
    is_replaced,
    may_discard_wal,
)
from holdfast.ha.rules import NODE_RULES, NodeRule, expected_quorum
from holdfast.ha.wal_verification import is_rolled_back_primary


class ObservedState(StrEnum):
    """State of the local server."""

    ABSENT = "absent"
    """No usable data directory."""
    REBUILDING = "rebuilding"
    """A clone or rewind is running."""
    WAL_END_UNKNOWN = "wal_end_unknown"
    """Stopped; the end of WAL has not been read yet."""
    STOPPED = "stopped"
    STARTING = "starting"
    DETACHED = "detached"
    """A standby without an upstream or a walreceiver."""
    ATTACHED = "attached"
    """A standby of the primary or candidate."""
    WRONG_UPSTREAM = "wrong_upstream"
    """A standby of another server, or one that does not use its slot."""
    BARRIER_SET = "barrier_set"
    """A primary that acknowledges no commit, because it waits for a standby that never connects (`BARRIER_NAME`)."""
    BARRIER_WRITTEN = "barrier_written"
    """It has also written the barrier record, whose replication proves that the standbys have all earlier WAL."""
    BARRIER_REPLICATED = "barrier_replicated"
    """The quorum has flushed the barrier record."""
    WRITABLE = "writable"
    """A primary without the barrier."""
    UNRESPONSIVE = "unresponsive"
    MUST_STOP = "must-stop"
    """A running server that cannot be used as it is: it has the wrong parameters, or was promoted externally."""
    FOREIGN_WAL = "foreign-wal"
    """Stopped after an external promotion. Its WAL position cannot be compared with those of other nodes."""


class GoalState(StrEnum):
    """State that the cluster state requires of a node."""

    BOOTSTRAP = "bootstrap"
    AWAIT_CLUSTER = "await_cluster"
    ALARM = "alarm"
    """The cluster state is not valid for this node."""
    JOIN_ELECTION = "join_election"
    AWAIT_ELECTION = "await_election"
    """This node has joined the election, and no candidate has been chosen yet."""
    PROMOTE = "promote"
    """This node is the candidate."""
    FOLLOW_CANDIDATE = "follow_candidate"
    LEAD = "lead"
    """This node is the primary."""
    VERIFY_WAL = "verify_wal"
    """This node is named as the primary or candidate, but its disk may have gone back in time."""
    REJECT_WAL = "reject_wal"
    """This node is the primary, and its disk has gone back in time."""
    LEASE_EXPIRED = "lease_expired"
    """This node is an asynchronous primary without the lease."""
    SWITCHOVER = "switchover"
    UPGRADE = "upgrade"
    """A major upgrade in place controls the server and its data directory."""
    FOLLOW = "follow"
    CHECK_DIVERGENCE = "check_divergence"
    """It is not known yet whether the local WAL has diverged."""
    AWAIT_REMOVAL = "await_removal"
    """The WAL has diverged but may be needed: the node is in the quorum, or the promotion is not complete."""
    REJOIN = "rejoin"
    """The WAL has diverged and may be discarded."""
    LEASE_GRANTED = "lease_granted"
    """An election is running, but this node's lease grant to the primary has not expired."""
    PAUSED = "paused"
    AWAIT_MEMBERSHIP = "await_membership"
    """The node is not a voter: it has not been added yet, or has been removed."""
    REINIT = "reinit"
    """The operator has asked for a new clone, and the quorum no longer needs the data directory."""
    REPAIR_STOP = "repair_stop"
    """The server does not do its job, and is stopped to be restarted, replaced or cloned."""
    REPAIR_CLONE = "repair_clone"
    """A restart has not helped, and the quorum no longer needs the data directory."""
    RELAY = RELAY_GOAL
    """This node of a standby region streams from the other region."""
    FOLLOW_RELAY = FOLLOW_RELAY_GOAL
    REGION_FENCED = "region_fenced"
    """The other region has replaced this one without a switchover."""
    REGION_DIVERGED = DIVERGED_GOAL
    """The WAL has diverged from the other region's, and may not be discarded."""
    REGION_REJOIN = "region_rejoin"
    """The WAL has diverged from the other region's, and may be discarded."""


@dataclass(frozen=True, slots=True)
class NodeDecision:
    """The rule that applies and its actions, in order."""

    observed_state: ObservedState
    goal_state: GoalState
    rule: NodeRule
    actions: tuple[Action, ...]


_S = ObservedState
_D = GoalState
_PRIMARIES = (_S.BARRIER_SET, _S.BARRIER_WRITTEN, _S.BARRIER_REPLICATED, _S.WRITABLE)
_STANDBYS = (_S.DETACHED, _S.ATTACHED, _S.WRONG_UPSTREAM)
_COULD_ACKNOWLEDGE = (_S.BARRIER_REPLICATED, _S.WRITABLE, _S.UNRESPONSIVE, _S.MUST_STOP)
_IN_STANDBY_REGION = {
    _S.ABSENT: "region.clone",
    _S.REBUILDING: "wait.busy",
    _S.WAL_END_UNKNOWN: "wal.read-end",
    _S.STOPPED: "region.start",
    _S.STARTING: "wait.busy",
    _S.DETACHED: "region.attach",
    _S.ATTACHED: "region.steady",
    _S.WRONG_UPSTREAM: "region.attach",
    _S.UNRESPONSIVE: "follow.unresponsive",
    _S.MUST_STOP: "external.stop",
    **dict.fromkeys(_PRIMARIES, "region.stop"),
}


_UNDER_REPAIR = dict.fromkeys((*_PRIMARIES, *_STANDBYS, _S.STARTING, _S.UNRESPONSIVE, _S.MUST_STOP), "repair.stop")
_STOPPED = (_S.WAL_END_UNKNOWN, _S.STOPPED, _S.FOREIGN_WAL)

_ROWS: dict[GoalState, dict[ObservedState, str]] = {
    _D.BOOTSTRAP: {
        _S.ABSENT: "bootstrap.initdb",
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "bootstrap.cluster-state",
        _S.STOPPED: "bootstrap.cluster-state",
    },
    _D.AWAIT_CLUSTER: {_S.ABSENT: "wait.cluster-state"},
    _D.ALARM: dict.fromkeys(_S, "alarm.raise"),
    _D.JOIN_ELECTION: {
        _S.ABSENT: "election.no-data",
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "election.promise-first",
        _S.STOPPED: "election.stopped",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "election.detach",
        _S.ATTACHED: "election.detach",
        _S.WRONG_UPSTREAM: "election.detach",
        _S.UNRESPONSIVE: "election.unresponsive",
        **dict.fromkeys(_PRIMARIES, "election.fence"),
    },
    _D.AWAIT_ELECTION: {
        _S.WAL_END_UNKNOWN: "election.wait",
        _S.STOPPED: "election.wait",
        _S.STARTING: "election.wait",
        _S.DETACHED: "election.wait",
        _S.ATTACHED: "election.detach-again",
        _S.WRONG_UPSTREAM: "election.detach-again",
        _S.UNRESPONSIVE: "election.unresponsive",
    },
    _D.PROMOTE: {
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "promote.start",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "promote.promote",
        _S.WRONG_UPSTREAM: "promote.switchover-target",
        _S.BARRIER_SET: "barrier.write",
        _S.BARRIER_WRITTEN: "barrier.wait",
        _S.BARRIER_REPLICATED: "barrier.commit",
        _S.UNRESPONSIVE: "promote.unresponsive",
    },
    _D.FOLLOW_CANDIDATE: {
        _S.ABSENT: "follow.clone",
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "follow.start",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "follow.attach",
        _S.ATTACHED: "follow.steady",
        _S.WRONG_UPSTREAM: "follow.attach",
        _S.UNRESPONSIVE: "follow.unresponsive",
        **dict.fromkeys(_PRIMARIES, "follow.fence"),
    },
    _D.LEAD: {
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "serve.restart",
        _S.STARTING: "wait.busy",
        _S.BARRIER_SET: "serve.write-barrier",
        _S.BARRIER_WRITTEN: "serve.wait",
        _S.BARRIER_REPLICATED: "serve.enable-writes",
        _S.WRITABLE: "serve.steady",
        _S.UNRESPONSIVE: "serve.unresponsive",
        **dict.fromkeys(_STANDBYS, "external.stop"),
    },
    _D.VERIFY_WAL: {
        **dict.fromkeys(_S, "external.stop"),
        _S.WAL_END_UNKNOWN: "wal.read-end",
        **dict.fromkeys((_S.ABSENT, _S.REBUILDING, _S.STOPPED, _S.STARTING, _S.FOREIGN_WAL), "verify.wait"),
    },
    _D.REJECT_WAL: dict.fromkeys((*_PRIMARIES, *_STANDBYS, _S.MUST_STOP, _S.STOPPED), "verify.reject"),
    _D.LEASE_EXPIRED: {
        _S.BARRIER_REPLICATED: "lease.await",
        _S.WRITABLE: "lease.lost",
        _S.UNRESPONSIVE: "lease.lost",
        _S.MUST_STOP: "lease.lost",
    },
    _D.SWITCHOVER: {
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "switchover.open-epoch",
        _S.STARTING: "wait.busy",
        _S.BARRIER_SET: "switchover.cancel",
        _S.BARRIER_WRITTEN: "switchover.cancel",
        _S.BARRIER_REPLICATED: "switchover.cancel",
        _S.WRITABLE: "switchover.stop",
        _S.UNRESPONSIVE: "wait.busy",
        **dict.fromkeys(_STANDBYS, "external.stop"),
    },
    _D.FOLLOW: {
        _S.ABSENT: "follow.clone",
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "follow.start",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "follow.attach",
        _S.ATTACHED: "follow.steady",
        _S.WRONG_UPSTREAM: "follow.attach",
        _S.UNRESPONSIVE: "follow.unresponsive",
        **dict.fromkeys(_PRIMARIES, "follow.fence"),
    },
    _D.CHECK_DIVERGENCE: {
        _S.ABSENT: "wait.evidence",
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "wal.read-end",
        _S.STOPPED: "wait.evidence",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "wait.evidence",
        _S.ATTACHED: "wait.evidence",
        _S.WRONG_UPSTREAM: "election.detach-again",
        _S.UNRESPONSIVE: "follow.unresponsive",
        **dict.fromkeys(_PRIMARIES, "follow.fence"),
    },
    _D.AWAIT_REMOVAL: {
        _S.STOPPED: "rejoin.wait",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "rejoin.wait",
        _S.ATTACHED: "election.detach-again",
        _S.WRONG_UPSTREAM: "election.detach-again",
        _S.UNRESPONSIVE: "follow.unresponsive",
        **dict.fromkeys(_PRIMARIES, "follow.fence"),
    },
    _D.REJOIN: {
        _S.STOPPED: "rejoin.rewind",
        _S.STARTING: "wait.busy",
        _S.DETACHED: "rejoin.stop",
        _S.ATTACHED: "rejoin.stop",
        _S.WRONG_UPSTREAM: "rejoin.stop",
        _S.UNRESPONSIVE: "follow.unresponsive",
        **dict.fromkeys(_PRIMARIES, "follow.fence"),
    },
    _D.LEASE_GRANTED: dict.fromkeys(_S, "lease.grant-wait"),
    _D.UPGRADE: dict.fromkeys(_S, "upgrade.wait"),
    _D.PAUSED: dict.fromkeys(_S, "pause.observe"),
    _D.AWAIT_MEMBERSHIP: {
        **dict.fromkeys(_S, "membership.stop"),
        _S.REBUILDING: "wait.busy",
        **dict.fromkeys((_S.ABSENT, _S.WAL_END_UNKNOWN, _S.STOPPED, _S.FOREIGN_WAL), "membership.wait"),
    },
    _D.REINIT: {
        **dict.fromkeys((*_PRIMARIES, *_STANDBYS, _S.STARTING, _S.UNRESPONSIVE, _S.MUST_STOP), "membership.stop"),
        **dict.fromkeys((_S.WAL_END_UNKNOWN, _S.STOPPED, _S.FOREIGN_WAL), "reinit.clone"),
    },
    _D.REPAIR_STOP: {**_UNDER_REPAIR, **dict.fromkeys(_STOPPED, "repair.wait"), _S.WAL_END_UNKNOWN: "wal.read-end"},
    _D.REPAIR_CLONE: {
        **_UNDER_REPAIR,
        **dict.fromkeys(_STOPPED, "repair.clone"),
        _S.WAL_END_UNKNOWN: "repair.read-end",
    },
    _D.RELAY: _IN_STANDBY_REGION,
    _D.FOLLOW_RELAY: _IN_STANDBY_REGION,
    _D.REGION_FENCED: {
        **dict.fromkeys(_S, "region.stop"),
        _S.REBUILDING: "wait.busy",
        _S.WAL_END_UNKNOWN: "wal.read-end",
        **dict.fromkeys((_S.ABSENT, _S.STOPPED, _S.FOREIGN_WAL), "region.wait"),
    },
    _D.REGION_DIVERGED: {
        **_IN_STANDBY_REGION,
        **dict.fromkeys((_S.ATTACHED, _S.WRONG_UPSTREAM), "election.detach-again"),
        **dict.fromkeys((_S.DETACHED, _S.STOPPED, _S.FOREIGN_WAL), "region.wait"),
    },
    _D.REGION_REJOIN: {
        **_IN_STANDBY_REGION,
        **dict.fromkeys(_STANDBYS, "region.stop"),
        **dict.fromkeys((_S.STOPPED, _S.FOREIGN_WAL), "region.rewind"),
    },
}

_EXTERNAL_CHANGES: dict[ObservedState, dict[GoalState, str]] = {
    _S.MUST_STOP: dict.fromkeys(
        (
            _D.JOIN_ELECTION,
            _D.AWAIT_ELECTION,
            _D.PROMOTE,
            _D.FOLLOW_CANDIDATE,
            _D.LEAD,
            _D.SWITCHOVER,
            _D.FOLLOW,
            _D.CHECK_DIVERGENCE,
            _D.AWAIT_REMOVAL,
            _D.REJOIN,
        ),
        "external.stop",
    ),
    _S.FOREIGN_WAL: {
        **dict.fromkeys((_D.JOIN_ELECTION, _D.AWAIT_ELECTION, _D.PROMOTE), "external.abstain"),
        _D.CHECK_DIVERGENCE: "wait.evidence",
        _D.AWAIT_REMOVAL: "rejoin.wait",
        _D.REJOIN: "rejoin.rewind",
    },
}
"""Further entries, by observed state, for a server that was changed outside Holdfast."""

STATE_TABLE = {
    **{
        (observed_state, goal_state): NODE_RULES[rule]
        for goal_state, row in _ROWS.items()
        for observed_state, rule in row.items()
    },
    **{
        (observed_state, goal_state): NODE_RULES[rule]
        for observed_state, row in _EXTERNAL_CHANGES.items()
        for goal_state, rule in row.items()
    },
}
"""The rule for each possible pair of an observed state and a goal state."""


def get_observed_state(o: Observation) -> ObservedState:
    """Classify the local server. A standby is compared with its leader, and a primary with its barrier."""
    server = o.server
    if o.rebuilding:
        return ObservedState.REBUILDING
    match server.status:
        case ServerStatus.ABSENT:
            return ObservedState.ABSENT
        case ServerStatus.STOPPED if o.stopped_end_of_wal is None:
            return ObservedState.WAL_END_UNKNOWN
        case ServerStatus.STOPPED:
            return ObservedState.FOREIGN_WAL if o.has_foreign_wal else ObservedState.STOPPED
        case _ if server.restart_reason is not None or o.has_foreign_wal:
            return ObservedState.MUST_STOP
        case ServerStatus.STARTING:
            return ObservedState.STARTING
        case ServerStatus.UNRESPONSIVE:
            return ObservedState.UNRESPONSIVE
        case ServerStatus.STANDBY:
            return _get_standby_state(o)
        case ServerStatus.PRIMARY:
            return _get_primary_state(o)


def _get_standby_state(o: Observation) -> ObservedState:
    if o.server.upstream_host is None:
        return ObservedState.WRONG_UPSTREAM if o.server.has_walreceiver else ObservedState.DETACHED
    attached = o.server.upstream_host == o.leader_address and o.server.uses_own_slot
    return ObservedState.ATTACHED if attached else ObservedState.WRONG_UPSTREAM


def _get_primary_state(o: Observation) -> ObservedState:
    if BARRIER_NAME not in (o.server.synchronous_standby_names or ""):
        return ObservedState.WRITABLE
    if o.barrier_lsn is None or o.cluster_state is None:
        return ObservedState.BARRIER_SET
    promoting = o.cluster_state.phase is EpochPhase.PROMOTING
    quorum = expected_quorum(o) if promoting else o.cluster_state.committed.quorum
    if quorum is not None and is_flushed_by_quorum(quorum, o.flush_lsns, o.barrier_lsn):
        return ObservedState.BARRIER_REPLICATED
    return ObservedState.BARRIER_WRITTEN


def get_goal_state(o: Observation, observed_state: ObservedState) -> GoalState:
    """Return what is required of this node. The conditions are tested in the order of their precedence.

    A fenced region, an invalid cluster state, lost WAL and an expired lease come first, and apply even during a pause.
    """
    if is_replaced(o) or (o.region is not None and o.region.is_fenced):
        return GoalState.REGION_FENCED  # also while paused, and without a valid cluster state
    if o.state_problem is not None:
        return GoalState.ALARM
    state = o.cluster_state
    if state is None:
        return GoalState.BOOTSTRAP if o.bootstrap_requested else GoalState.AWAIT_CLUSTER
    local_member = o.member
    is_leader = local_member is not None and o.leader_or_candidate == local_member
    serving = state.phase is EpochPhase.SERVING
    if is_rolled_back_primary(o):
        return GoalState.REJECT_WAL  # also while paused, because it would overwrite the standbys' WAL
    if is_leader and serving and observed_state in _COULD_ACKNOWLEDGE and needs_lease(o) and not holds_lease(o):
        return GoalState.LEASE_EXPIRED
    if o.is_upgrading or state.is_converting:
        return GoalState.UPGRADE
    if o.policy.paused:
        return GoalState.PAUSED
    if o.is_outside_cluster:
        return GoalState.AWAIT_MEMBERSHIP
    if (repair := _get_repair_goal(o, state, observed_state)) is not None:
        return repair
    if state.phase is EpochPhase.STANDBY:
        return _get_region_goal(o, state, observed_state)
    if state.phase is EpochPhase.ELECTING:
        return _get_election_goal(o, state)
    if is_leader:
        # A primary that was started outside Holdfast already commits, and is verified while it runs.
        is_committing = serving and observed_state in (ObservedState.WRITABLE, ObservedState.UNRESPONSIVE)
        if not o.is_wal_verified and not is_committing:
            return GoalState.VERIFY_WAL
        if state.phase is EpochPhase.PROMOTING:
            return GoalState.PROMOTE
        return GoalState.LEAD if state.switchover_target is None else GoalState.SWITCHOVER
    return _get_follower_goal(o, state, observed_state)


def _get_repair_goal(o: Observation, state: ClusterState, observed_state: ObservedState) -> GoalState | None:
    if not (o.needs_restart or o.needs_reinit) or state.upstream_node is None:
        return None
    if observed_state in (ObservedState.ABSENT, ObservedState.REBUILDING):
        return None
    if o.needs_reinit and not may_switch(o):
        return None
    if has_diverged(o, state):
        return None  # a rewind lists and salvages that WAL
    return GoalState.REPAIR_CLONE if o.needs_reinit and may_replace_data(o, state) else GoalState.REPAIR_STOP


def has_diverged(o: Observation, state: ClusterState) -> bool:
    """Return whether this standby is known to have WAL that its upstream lacks."""
    on_history = o.is_on_leader_history() if state.relay is None else is_on_remote_history(o)
    return on_history is False and state.leader != o.member


def _get_region_goal(o: Observation, state: ClusterState, observed_state: ObservedState) -> GoalState:
    follow = GoalState.RELAY if state.relay == o.node else GoalState.FOLLOW_RELAY
    if observed_state in (ObservedState.ABSENT, ObservedState.REBUILDING):
        return follow
    if is_reinit_due(o, state) and may_switch(o):
        return GoalState.REINIT
    on_history = is_on_remote_history(o)
    if on_history is False:
        return GoalState.REGION_REJOIN if may_discard_wal(o, state) else GoalState.REGION_DIVERGED
    is_stopped = observed_state is ObservedState.STOPPED
    if on_history is None and is_stopped and state.region is not None and state.region.may_rewind:
        return GoalState.CHECK_DIVERGENCE  # a start would overwrite the row versions that salvage reads
    return follow


def _get_election_goal(o: Observation, state: ClusterState) -> GoalState:
    if o.find_participant(o.member) is not None and o.promised_epoch >= state.epoch:
        return GoalState.AWAIT_ELECTION
    has_granted_lease = o.lease_granted_until_ms is not None and o.now_ms < o.lease_granted_until_ms
    return GoalState.LEASE_GRANTED if has_granted_lease and o.promised_epoch < state.epoch else GoalState.JOIN_ELECTION


def _get_follower_goal(o: Observation, state: ClusterState, observed_state: ObservedState) -> GoalState:
    follow = GoalState.FOLLOW_CANDIDATE if state.phase is EpochPhase.PROMOTING else GoalState.FOLLOW
    if o.leader_or_candidate is not None and o.leader_or_candidate.node == o.node:
        return GoalState.CHECK_DIVERGENCE  # the primary's data directory was lost; the others must fail over
    if observed_state in (ObservedState.ABSENT, ObservedState.REBUILDING):
        return follow
    if is_reinit_due(o, state) and may_switch(o):
        return GoalState.REINIT
    if observed_state is ObservedState.ATTACHED and o.server.streaming:
        return follow
    on_leader_history = o.is_on_leader_history()
    if on_leader_history is None:
        return GoalState.CHECK_DIVERGENCE
    if on_leader_history:
        return follow
    may_discard = should_discard_wal(o, state) if follow is GoalState.FOLLOW_CANDIDATE else may_rebuild(o, state)
    return GoalState.REJOIN if may_discard else GoalState.AWAIT_REMOVAL


def get_rule(observed_state: ObservedState, goal_state: GoalState) -> NodeRule:
    """Look up a rule; raise `ProtocolViolationError` for an impossible pair."""
    rule = STATE_TABLE.get((observed_state, goal_state))
    if rule is None:
        raise ProtocolViolationError(f"no rule for observed state {observed_state} and goal state {goal_state}")
    return rule


def decide(o: Observation) -> NodeDecision:
    """Return this node's next actions. Raises `ProtocolViolationError` for a state that no rule covers."""
    observed_state = get_observed_state(o)
    goal_state = get_goal_state(o, observed_state)
    rule = get_rule(observed_state, goal_state)
    return NodeDecision(observed_state, goal_state, rule, rule.build_actions(o))
