"""Announcements to a primary that commits alone."""

from dataclasses import replace

from holdfast.core.model.cluster_state import NO_QUORUM, NodeChange, NodeOperation
from holdfast.ha.growth import MemberAnnouncement, predates_growth
from tests.support.ha.builders import make_state

ALONE = replace(make_state().with_quorum(NO_QUORUM), voters=("n1",), may_serve_alone=True)
LATER = MemberAnnouncement(ALONE.cluster_id, "n2", (ALONE.epoch, ALONE.generation + 5))


def test_only_an_unknown_member_of_a_later_state_stops_the_primary() -> None:
    assert predates_growth("n1", ALONE, LATER)
    assert not predates_growth("n1", ALONE.with_node_change(NodeChange(NodeOperation.ADD, "n2")), LATER)
    assert not predates_growth("n1", ALONE, replace(LATER, version=(ALONE.epoch, 0))), "it has missed its removal"
    assert not predates_growth("n1", ALONE, replace(LATER, cluster_id="another"))
    assert not predates_growth("n1", replace(ALONE, may_serve_alone=False), LATER)
