"""Fencing of a first host that returns from a snapshot taken before its cluster grew (docs/admin/growth.md).

That host has its own etcd, needs no standby and polls no other member, so the others have to tell it.

A node that finds a peer with such an old cluster state sends it a `MemberAnnouncement`. The receiver then has the
problem `ClusterStateProblem.PREDATES_GROWTH`, which stops its primary.
"""

from dataclasses import dataclass

from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.observation import Observation


@dataclass(frozen=True, slots=True)
class MemberAnnouncement(JsonRecord):
    """The statement that ``node`` is a data node in this ``version`` of the cluster state."""

    cluster_id: str
    node: str
    version: ClusterStateVersion


def build_announcement(o: Observation | None, peer: NodeReport) -> MemberAnnouncement | None:
    """Return the announcement for a data node whose cluster state predates the addition of this one."""
    if o is None or o.cluster_id is None or o.membership is None or peer.membership is None:
        return None
    if peer.node not in peer.membership.data_nodes or peer.membership.version >= o.membership.version:
        return None
    if o.node not in o.membership.data_nodes or o.node in peer.membership.data_nodes:
        return None
    return MemberAnnouncement(o.cluster_id, o.node, o.membership.version)


def predates_growth(node: str, state: ClusterState | None, announcement: MemberAnnouncement | None) -> bool:
    """Return whether ``state`` lets ``node`` commit alone although the cluster has gained a member since.

    Such a primary records each addition before it completes it, so a state that merely lags names the new member.
    """
    if state is None or announcement is None or announcement.cluster_id != state.cluster_id:
        return False
    if not state.has_sole_copy or state.committed.leader.node != node:
        return False
    return announcement.node not in state.lease_grantors and state.version < announcement.version
