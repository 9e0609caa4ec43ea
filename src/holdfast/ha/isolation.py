"""Decisions to isolate a former primary, locally or by the new primary (docs/admin/isolation.md).

No node is isolated during an election, and replication stays allowed while the node is in the quorum, so that a second
failover can use it.

Three measures are decided here, none of which is needed to preserve acknowledged commits:

- The former primary's own agent restricts who may connect to it (`decide_access_level`).
- The new primary runs ``isolation.command`` against that node (`next_fence_request`).
- The new primary runs ``fencing.command``, unless that has succeeded or the node has stepped down (`decide_fencing`).
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto

from holdfast.core.model.cluster_state import DeposedLeader, EpochPhase
from holdfast.core.model.isolation import FencingRecord, NetworkFenceRecord
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.state_table import ObservedState, get_observed_state


class AccessLevel(IntEnum):
    """Clients that may connect to PostgreSQL, from least to most restrictive."""

    UNRESTRICTED = 0
    PEERS = 1
    """Replication and the investigator role."""
    INVESTIGATOR = 2
    """From other hosts, only the investigator role."""


@dataclass(frozen=True, slots=True)
class LeadershipHistory:
    """A node's past role. ``lost_epoch`` is the epoch in which it was found to have been replaced as the primary."""

    was_leader: bool = False
    lost_epoch: int | None = None


def update_leadership_history(history: LeadershipHistory, o: Observation) -> LeadershipHistory:
    """Apply an observation. A switchover is not a loss, and a loss ends when the node streams or is promoted."""
    state = o.cluster_state
    if state is None or o.state_problem is not None:
        return history
    if state.relay is not None:  # no client can write here, and a fenced region runs no server
        return LeadershipHistory()
    if state.switchover_target is not None:
        has_failed = state.phase is EpochPhase.ELECTING and state.committed.leader.node == o.node
        return replace(history, was_leader=has_failed)
    was_leader = history.was_leader or o.server.status is ServerStatus.PRIMARY
    leader = state.leader
    if leader is None:
        return replace(history, was_leader=was_leader)
    if leader.node == o.node:
        return LeadershipHistory(was_leader=True)
    if has_rejoined(o):
        return LeadershipHistory()
    if history.lost_epoch is None and (was_leader or o.needs_reinit or o.is_on_leader_history() is False):
        return LeadershipHistory(lost_epoch=state.epoch)
    return replace(history, was_leader=was_leader)


def has_rejoined(o: Observation) -> bool:
    """Return whether the node streams from the primary and has not diverged."""
    return get_observed_state(o) is ObservedState.ATTACHED and o.server.streaming and o.is_on_leader_history() is True


def decide_access_level(history: LeadershipHistory, o: Observation) -> AccessLevel | None:
    """Return the required access level; None to leave it unchanged (no valid cluster state, or paused)."""
    state = o.cluster_state
    if state is None or o.state_problem is not None:
        return None
    if history.lost_epoch is None or state.leader is None or state.leader.node == o.node:
        return AccessLevel.UNRESTRICTED
    if o.policy.paused:
        return None
    return AccessLevel.PEERS if o.member in state.committed.quorum.members else AccessLevel.INVESTIGATOR


def explain_isolation_end(o: Observation) -> str:
    """Return the reason why this node is no longer isolated, as a clause for a message."""
    state = o.cluster_state
    if state is None or state.leader is None:
        return (
            "the other region has the primary"
            if state and state.relay
            else "a failover is in progress and may need every node"
        )
    if state.leader.node == o.node:
        return "it is the primary again"
    return f"it streams from {state.leader.node}" if has_rejoined(o) else "isolation.enabled is false"


@dataclass(frozen=True, slots=True)
class NetworkFenceRequest:
    """A pending start or end of an isolation by ``isolation.command``."""

    node: str
    lift: bool


def next_fence_request(records: Mapping[str, NetworkFenceRecord], o: Observation) -> NetworkFenceRequest | None:
    """Return the primary's next request, given the records in the DCS. Lifting an isolation comes first.

    A deposed primary is isolated once it is outside the quorum. If it rejoins before that, the request is to lift.
    The relay of a standby region lifts the isolations that remain from its time as the primary region.
    """
    state = o.cluster_state
    isolated = {node for node, record in records.items() if not record.lifted}
    if state is not None and state.relay == state.upstream_node == o.node:
        return NetworkFenceRequest(min(isolated), lift=True) if isolated else None
    if state is None or o.member is None or state.leader != o.member:
        return None
    due = {d.node for d in state.deposed_leaders if d.node not in records or records[d.node].epoch < d.epoch}
    due |= {node for node in isolated if not records[node].command_ran}
    rejoined = {r.member.node for r in o.server.replicas if r.state == "streaming" and o.has_wal_of_epoch(r.member)}
    for node in sorted(isolated | due):
        if node == o.node or node in rejoined or node not in state.voters:
            return NetworkFenceRequest(node, lift=True)
    due -= {member.node for member in state.committed.quorum.members}
    untried = due - isolated  # a command that keeps failing for one node must not hold up another
    return NetworkFenceRequest(min(untried or due), lift=False) if due else None


class FencingAction(Enum):
    """The primary's next step for ``fencing.command`` against a former primary."""

    WAIT = auto()
    RUN = auto()
    SETTLE = auto()
    """Record that the command has succeeded or is not needed."""


def has_stepped_down(deposed: DeposedLeader, o: Observation) -> bool:
    """Return whether a former primary is known to have stopped serving since it was replaced."""
    if any(replica.member.node == deposed.node for replica in o.server.replicas):
        return True
    report = o.peers.get(deposed.node, PeerState()).report
    if report is None or report.cluster_epoch < deposed.epoch:
        return False
    return report.status not in (ServerStatus.PRIMARY, ServerStatus.UNRESPONSIVE)


def decide_fencing(
    deposed: DeposedLeader, record: FencingRecord, o: Observation, pending_ms: int, command_timeout_ms: float
) -> FencingAction:
    """Return the primary's next step against ``deposed``, whose fencing has been outstanding for ``pending_ms``.

    The voter that started the failover (``record.runner``) runs the command first. The primary takes over if that voter
    stops responding, or after ``command_timeout_ms``.
    """
    is_settled = record.is_settled and record.epoch >= deposed.epoch
    if is_settled or has_stepped_down(deposed, o):
        return FencingAction.SETTLE
    if o.policy.paused:
        return FencingAction.WAIT
    if pending_ms < o.timeouts.unreachable_timeout_ms:  # the node and the runner must have time to respond
        return FencingAction.WAIT
    responded_ms = o.peers.get(record.runner or "", PeerState()).responded_ms
    is_runner_alive = responded_ms is not None and o.now_ms - responded_ms < o.timeouts.unreachable_timeout_ms
    if is_runner_alive and pending_ms < command_timeout_ms:
        return FencingAction.WAIT
    return FencingAction.RUN
