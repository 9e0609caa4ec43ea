"""When a node gives its log up for a candidate whose epoch does not serve yet (docs/protocol.md, "Join")."""

from __future__ import annotations

from holdfast.ha.observation import Observation
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.rules import planned_quorum
from holdfast.model.cluster_state import ClusterState, Member
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus


def is_candidate_sufficient(cluster_state: ClusterState) -> bool:
    """Whether the candidate can be recruited again with nobody's help: only the committed leader can.

    It has every acknowledged write, so that nobody needs the log that is given up for it, now or in a later epoch.
    """
    return cluster_state.candidate is not None and cluster_state.candidate == cluster_state.committed.leader


def are_others_sufficient(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether the candidate and those who joined suffice for a later epoch, without this node.

    Of those who joined only the ones are counted whose names come after its own: several nodes may ask themselves this
    at the same time, each without the others' answers, and whom the last of them counts on, all others do, too. Each
    must have said lately that it still has the directory with which it joined.
    """
    local_node = o.member.node if o.member is not None else o.node
    joined = [r.member for r in o.participants if r.epoch == cluster_state.epoch]
    later = {member for member in joined if member.node > local_node and _get_fresh_report(o, member) is not None}
    return cluster_state.candidate is not None and has_enough_participants(
        cluster_state.committed, later | {cluster_state.candidate}
    )


def should_discard_wal(o: Observation, cluster_state: ClusterState) -> bool:
    """Whether this node, whose log does not fit the candidate's, takes it back now instead of after the barrier.

    Else logs could wait for each other for ever: one of them is the candidate's, and nobody else confirms it. The
    candidate must lead already, or there would be nothing to rewind to, and those who fit have had their time.
    """
    candidate = cluster_state.candidate
    if candidate is None or not (is_candidate_sufficient(cluster_state) or are_others_sufficient(o, cluster_state)):
        return False
    if o.now_ms - o.progress_ms < o.timeouts.discard_wal_grace_ms:
        return False
    report = get_promoted_report(o, cluster_state, candidate)
    if report is None:
        return False
    streaming = frozenset(r.member for r in report.replicas if r.state == "streaming")
    quorum = planned_quorum(o, cluster_state, candidate, streaming)
    if quorum is None:
        return True  # too few have a log that fits, whoever comes
    return is_candidate_sufficient(cluster_state) and len(quorum.members & streaming) < quorum.num_sync


def get_promoted_report(o: Observation, cluster_state: ClusterState, candidate: Member) -> NodeReport | None:
    """What the candidate says, if it said lately that it is promoted."""
    report = _get_fresh_report(o, candidate)
    if report is None:
        return None
    promoted = report.position is not None and report.position.timeline == cluster_state.epoch
    return report if report.status is ServerStatus.PRIMARY and promoted else None


def _get_fresh_report(o: Observation, member: Member) -> NodeReport | None:
    """What the node said lately, if it has this directory still."""
    peer = o.peers.get(member.node)
    if peer is None or peer.report is None or peer.responded_ms is None:
        return None
    fresh_ms = 2 * o.timeouts.heartbeat_interval_ms + o.timeouts.peer_timeout_ms
    return peer.report if o.now_ms - peer.responded_ms <= fresh_ms and peer.report.member == member else None
