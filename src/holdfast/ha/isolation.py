"""Whether this node's server is cut off, because another leads where it led; and which nodes a leader has cut off.

Never while an epoch is open, for whoever is left may be needed then, and nobody's peers are kept out as long as the
quorum counts on the directory: a second failure finds everybody whom it may need.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum

from holdfast.ha.observation import Observation
from holdfast.ha.state_table import ObservedState, get_observed_state
from holdfast.model.cluster_state import ClusterState, EpochPhase
from holdfast.model.isolation import NetworkFenceRecord
from holdfast.model.server_view import ServerStatus


class AccessLevel(IntEnum):
    """Who reaches PostgreSQL from outside; each keeps out whom the one before it does."""

    UNRESTRICTED = 0
    PEERS = 1
    """Replication and the investigator: no client."""
    INVESTIGATOR = 2
    """Of those outside of this host only who looks into what happened."""


@dataclass(frozen=True, slots=True)
class LeadershipHistory:
    """What an agent remembers of its node's leadership. ``epoch``: in which another was found to lead instead."""

    was_leader: bool = False
    lost_epoch: int | None = None


def update_leadership_history(history: LeadershipHistory, o: Observation) -> LeadershipHistory:
    """The same after one more look. A planned hand-over is no loss, and it ends when the node streams or leads."""
    cluster_state = o.cluster_state
    if cluster_state is None or o.state_problem is not None:
        return history
    if cluster_state.switchover_target is not None:
        return replace(history, was_leader=False)
    was_leader = history.was_leader or o.server.status is ServerStatus.PRIMARY
    leader = cluster_state.leader
    if leader is None:
        return replace(history, was_leader=was_leader)
    if leader.node == o.node:
        return LeadershipHistory(was_leader=True)
    if has_rejoined(o):
        return LeadershipHistory()
    if history.lost_epoch is None and (was_leader or o.needs_reinit or o.is_on_leader_history() is False):
        return LeadershipHistory(lost_epoch=cluster_state.epoch)
    return replace(history, was_leader=was_leader)


def has_rejoined(o: Observation) -> bool:
    """Whether the node streams from the one that leads, with a log that fits."""
    return get_observed_state(o) is ObservedState.ATTACHED and o.server.streaming and o.is_on_leader_history() is True


def decide_access_level(history: LeadershipHistory, o: Observation) -> AccessLevel | None:
    """Who may reach the server now; None: leave it as it is (nothing is known, or people asked for hands off)."""
    cluster_state = o.cluster_state
    if cluster_state is None or o.state_problem is not None:
        return None
    if history.lost_epoch is None or cluster_state.leader is None or cluster_state.leader.node == o.node:
        return AccessLevel.UNRESTRICTED
    if o.policy.paused:
        return None
    return AccessLevel.PEERS if o.member in cluster_state.committed.quorum.members else AccessLevel.INVESTIGATOR


def explain_isolation_end(o: Observation) -> str:
    """Why a node that was cut off is not any more, in words."""
    cluster_state = o.cluster_state
    if cluster_state is None or cluster_state.leader is None:
        return "an epoch is open, in which every node may be needed"
    if cluster_state.leader.node == o.node:
        return "it leads again"
    return f"it streams from {cluster_state.leader.node}" if has_rejoined(o) else "isolation.enabled is false"


# ---- what the leader has done about others --------------------------------------------------------------------------


def find_deposed_leader(before: ClusterState, current: ClusterState) -> str | None:
    """The node whose leadership another one's has replaced, unless it was planned or the quorum counts on the node."""
    former, leader = before.committed.leader, current.leader
    if leader is None or before.switchover_target is not None or current.epoch <= before.committed.epoch:
        return None
    quorum_nodes = {member.node for member in current.committed.quorum.members}
    return former.node if former.node not in {leader.node, *quorum_nodes} else None


@dataclass(frozen=True, slots=True)
class NetworkFenceRequest:
    """The command is to be run for ``node``."""

    node: str
    lift: bool


def next_fence_request(fenced: Mapping[str, NetworkFenceRecord], o: Observation) -> NetworkFenceRequest | None:
    """What the leader of a serving epoch has to see to now: who is back is let in first."""
    cluster_state = o.cluster_state
    if (
        cluster_state is None
        or cluster_state.phase is not EpochPhase.SERVING
        or o.member is None
        or cluster_state.leader != o.member
    ):
        return None
    rejoined = {r.member.node for r in o.server.replicas if r.state == "streaming" and o.has_wal_of_epoch(r.member)}
    allowed = {o.node, *rejoined}
    for node in sorted(fenced):
        if node in allowed or node not in cluster_state.voters:
            return NetworkFenceRequest(node, lift=True)
    return next(
        (NetworkFenceRequest(node, lift=False) for node in sorted(fenced) if not fenced[node].command_ran), None
    )
