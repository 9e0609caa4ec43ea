"""Announcements to a primary that commits alone."""

from dataclasses import replace
from typing import Any

from holdfast.core.model.cluster_state import NO_QUORUM, Membership, NodeChange, NodeOperation
from holdfast.ha.growth import MemberAnnouncement, build_announcement, predates_growth
from tests.support.ha.builders import N1, make_state, observation, report
from tests.support.ha.tables import cases

ALONE = replace(make_state().with_quorum(NO_QUORUM), voters=("n1",), may_serve_alone=True)
LATER = MemberAnnouncement(ALONE.cluster_id, "n2", (ALONE.epoch, ALONE.generation + 5))


def test_only_an_unknown_member_of_a_later_state_stops_the_primary() -> None:
    assert predates_growth("n1", ALONE, LATER)
    assert not predates_growth("n1", ALONE.with_node_change(NodeChange(NodeOperation.ADD, "n2")), LATER)
    assert not predates_growth("n1", ALONE, replace(LATER, version=(ALONE.epoch, 0))), "it has missed its removal"
    assert not predates_growth("n1", ALONE, replace(LATER, cluster_id="another"))
    assert not predates_growth("n1", replace(ALONE, may_serve_alone=False), LATER)
    assert not predates_growth("n1", ALONE, replace(LATER, version=ALONE.version))
    assert not predates_growth("n3", ALONE, LATER)
    assert not predates_growth("n1", None, LATER)
    assert not predates_growth("n1", ALONE, None)


GROWN = Membership(LATER.version, ("n1", "n2"), ())


@cases(
    "changes, remembered, is_announced",
    {
        "predates the addition": ({}, ALONE.membership, True),
        "knows this node": ({}, replace(GROWN, version=ALONE.version), False),
        "same version": ({}, replace(ALONE.membership, version=GROWN.version), False),
        "peer is a witness": ({}, Membership(ALONE.version, ("n3",), ("n1",)), False),
        "peer remembers nothing": ({}, None, False),
        "this node is a witness": (
            {"membership": Membership(LATER.version, ("n1",), ("n2",))},
            ALONE.membership,
            False,
        ),
        "this node remembers nothing": ({"membership": None}, ALONE.membership, False),
        "this node has no identity": ({"cluster_id": None}, ALONE.membership, False),
    },
)
def test_data_node_announces_itself_to_one_that_predates_it(
    changes: dict[str, Any], remembered: Membership | None, is_announced: bool
) -> None:
    o = replace(observation(membership=GROWN), **changes)
    assert build_announcement(o, report(N1, membership=remembered)) == (LATER if is_announced else None)
