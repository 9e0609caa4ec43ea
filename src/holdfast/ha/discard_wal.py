"""Conditions for discarding a standby's WAL while an election could still need it (docs/internals/protocol.md).

A rewind or a clone removes WAL from a node, and makes it a new member. While that node is in the committed quorum, a
later election may be unable to complete without it. A diverged node therefore normally waits until a primary serves and
has removed it from the quorum (`may_rebuild`). `should_discard_wal` is the exception during a promotion.
"""

from holdfast.core.model.cluster_state import ClusterState, Member
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.durability import compute_num_sync, is_async
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.region import get_fresh_report, may_discard_wal
from holdfast.ha.rules import planned_quorum


def is_candidate_sufficient(state: ClusterState) -> bool:
    """Return whether the candidate is the former primary.

    It then has every acknowledged commit and can win a later election alone, so the discarded WAL is never needed.
    """
    return state.candidate is not None and state.candidate == state.committed.leader


def are_others_sufficient(o: Observation, state: ClusterState) -> bool:
    """Return whether the candidate and the other participants could hold a later election without this node.

    Several nodes may decide this concurrently. Each counts only participants whose names sort after its own, so the set
    that the last one relies on is kept by all. Each participant must have recently reported the same data directory.
    """
    local_node = o.member.node if o.member is not None else o.node
    joined = [r.member for r in o.participants if r.epoch == state.epoch]
    later = {member for member in joined if member.node > local_node and _get_fresh_report(o, member) is not None}
    return state.candidate is not None and has_enough_participants(state.committed, later | {state.candidate})


def should_discard_wal(o: Observation, state: ClusterState) -> bool:
    """Return whether this diverged node should be rewound now instead of after the barrier is confirmed.

    Otherwise a candidate that no node can follow would wait forever. The candidate must already be promoted, to be the
    source of the rewind, and ``discard_wal_grace_ms`` must have passed.
    """
    candidate = state.candidate
    if candidate is None or not (is_candidate_sufficient(state) or are_others_sufficient(o, state)):
        return False
    if o.now_ms - o.progress_ms < o.timeouts.discard_wal_grace_ms:
        return False
    report = get_promoted_report(o, state, candidate)
    if report is None:
        return False
    streaming = frozenset(r.member for r in report.replicas if r.state == "streaming")
    quorum = planned_quorum(o, state, candidate, streaming)
    if quorum is None:
        return True  # too few nodes can follow without a rewind
    return is_candidate_sufficient(state) and len(quorum.members & streaming) < quorum.num_sync


def may_rebuild(o: Observation, state: ClusterState) -> bool:
    """Return whether this standby of a serving primary may be rewound or cloned.

    The primary never removes its last standby from the quorum, but relies on none while replication is asynchronous.
    """
    quorum = state.committed.quorum
    if o.member not in quorum.members:
        return True
    return is_async(quorum) and get_promoted_report(o, state, state.committed.leader) is not None


def may_replace_data(o: Observation, state: ClusterState) -> bool:
    """Return whether a repair may clone this standby: a running source has all commits, and does not rely on it."""
    if state.relay is not None:
        return may_discard_wal(o, state)
    has_source = state.leader is not None and get_promoted_report(o, state, state.leader) is not None
    return has_source and may_rebuild(o, state)


def is_removal_blocked(o: Observation, state: ClusterState) -> bool:
    """Return whether the policy keeps the running primary from removing this standby from the quorum."""
    report = get_promoted_report(o, state, state.leader) if state.leader is not None else None
    if report is None or may_rebuild(o, state) or o.policy.allows_async_commit:
        return False
    others = state.committed.quorum.members - {o.member}
    streaming = {r.member for r in report.replicas if r.state == "streaming"}
    return not others & streaming or compute_num_sync(o.policy, len(others)) is None


def get_promoted_report(o: Observation, state: ClusterState, candidate: Member) -> NodeReport | None:
    """Return the candidate's recent report if it shows that the candidate has been promoted."""
    report = _get_fresh_report(o, candidate)
    if report is None:
        return None
    promoted = report.position is not None and report.position.timeline == state.epoch
    return report if report.status is ServerStatus.PRIMARY and promoted else None


def _get_fresh_report(o: Observation, member: Member) -> NodeReport | None:
    """Return the node's report if it is recent and for the same data directory."""
    report = get_fresh_report(o, member.node)
    return report if report is not None and report.member == member else None
