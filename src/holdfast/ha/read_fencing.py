"""When nobody can be shown what the old leader has any more (docs/protocol.md, "Reads")."""

from __future__ import annotations

from holdfast.ha.durability import CLOCK_DRIFT_PERCENT, is_async
from holdfast.ha.observation import Observation
from holdfast.ha.sync_standbys import parse_effective_quorum
from holdfast.model.cluster_state import ClusterState
from holdfast.model.node_health import HeartbeatStats
from holdfast.model.server_view import ServerStatus

_NO_PRIMARY = (ServerStatus.STOPPED, ServerStatus.ABSENT, ServerStatus.STARTING, ServerStatus.STANDBY)


def have_old_read_leases_expired(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether a candidate may serve without any proxy still showing its client the old leader's state.

    The old leader is known to be stopped; or every living proxy has obeyed this epoch, and those that lost the store
    have lost the old leader's word too: what its quorum confirmed last, it sent before the recruits fell silent.
    """
    if cluster_state.committed.epoch == 0 or is_fenced(o, cluster_state):
        return True
    if any(epoch < cluster_state.epoch for epoch in o.proxy_epochs.values()):
        return False
    if is_async(cluster_state.committed.quorum):
        return True  # the candidate was chosen when the leader's lease was over
    members = cluster_state.committed.quorum.members
    idle_ms = [r.receive_idle_ms for r in o.participants if r.epoch == cluster_state.epoch and r.member in members]
    read_lease_ms = o.timeouts.read_lease_ms * (100 + CLOCK_DRIFT_PERCENT) // 100
    return o.now_ms - o.phase_since_ms + min(idle_ms, default=0) >= read_lease_ms


def compute_read_lease_ms(o: Observation, lease_left_ms: int, quorum_heartbeat: HeartbeatStats) -> int:
    """For how long a leader is surely the only one: by its lease if its commits are local, else by its quorum's word.

    Never for longer than ``read_lease_ms``: as soon as a quorum is in force again, a candidate waits for no more.
    """
    if is_async(parse_effective_quorum(o.server.synchronous_standby_names)):
        return max(0, min(lease_left_ms, o.timeouts.read_lease_ms))
    if quorum_heartbeat.age_ms is None or quorum_heartbeat.latency_ms is None:
        return 0
    return max(0, o.timeouts.read_lease_ms - quorum_heartbeat.age_ms - quorum_heartbeat.latency_ms)


def is_fenced(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether the committed leader's server is known to have ended, by its own agent, which obeys this epoch.

    It promises only after that end. Started again it is a standby: no session of before lives there, and a proxy that
    still takes it for the primary refuses it.
    """
    leader = cluster_state.committed.leader
    participant = o.find_participant(leader)
    if leader == o.member or (participant is not None and participant.epoch == cluster_state.epoch):
        return True
    peer = o.peers.get(leader.node)
    report = peer.report if peer is not None else None
    if report is None or report.promised_epoch < cluster_state.epoch:
        return False
    return report.member == leader and report.status in _NO_PRIMARY
