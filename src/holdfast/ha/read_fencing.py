"""Read leases, which keep proxies from returning results of a replaced primary (docs/internals/protocol.md).

A replaced primary can acknowledge no commit, but it may still answer reads, with data that lacks its successor's
commits. A proxy therefore returns its results only for a limited time after the last proof that it is the primary. A
candidate enables writes only when no such time can still be running.
"""

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.durability import CLOCK_DRIFT_PERCENT, is_async
from holdfast.ha.observation import Observation
from holdfast.ha.sync_standbys import parse_effective_quorum

_NO_PRIMARY = (ServerStatus.STOPPED, ServerStatus.ABSENT, ServerStatus.STARTING, ServerStatus.STANDBY)


def have_old_read_leases_expired(o: Observation, state: ClusterState) -> bool:
    """Return whether no proxy can still return results of the former primary.

    This holds if that primary is fenced, or if every live proxy has applied this epoch and the read leases of proxies
    without DCS access have expired. Those leases began before the participants stopped receiving WAL.
    """
    if state.committed.epoch == 0 or is_fenced(o, state):
        return True
    if any(epoch < state.epoch for epoch in o.proxy_epochs.values()):
        return False
    if is_async(state.committed.quorum):
        return True  # the candidate was chosen after the leader lease expired
    members = state.committed.quorum.members
    idle_ms = [r.receive_idle_ms for r in o.participants if r.epoch == state.epoch and r.member in members]
    read_lease_ms = o.timeouts.read_lease_ms * (100 + CLOCK_DRIFT_PERCENT) // 100
    return o.now_ms - o.phase_since_ms + min(idle_ms, default=0) >= read_lease_ms


def compute_read_lease_ms(o: Observation, lease_left_ms: int, quorum_heartbeat: HeartbeatStats) -> int:
    """Return for how long no other primary can exist, by the leader lease or by the last quorum heartbeat.

    The result is at most ``read_lease_ms``, which is all that a candidate waits once replication is synchronous again.
    """
    if is_async(parse_effective_quorum(o.server.synchronous_standby_names)):
        if o.cluster_state is not None and o.cluster_state.has_sole_copy:
            return o.timeouts.read_lease_ms
        return max(0, min(lease_left_ms, o.timeouts.read_lease_ms))
    if quorum_heartbeat.age_ms is None or quorum_heartbeat.latency_ms is None:
        return 0
    return max(0, o.timeouts.read_lease_ms - quorum_heartbeat.age_ms - quorum_heartbeat.latency_ms)


def is_fenced(o: Observation, state: ClusterState) -> bool:
    """Return whether the former primary's agent has promised this epoch, which it does only after stopping it.

    The server then restarts as a standby, which a proxy that expects a primary rejects.
    """
    leader = state.committed.leader
    participant = o.find_participant(leader)
    if leader == o.member or (participant is not None and participant.epoch == state.epoch):
        return True
    peer = o.peers.get(leader.node)
    report = peer.report if peer is not None else None
    if report is None or report.promised_epoch < state.epoch:
        return False
    return report.member == leader and report.status in _NO_PRIMARY
