"""Requests to add, remove and reinitialize nodes, and the behavior of a node that is not a member."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.config.policy import Policy
from holdfast.ha import actions as a
from holdfast.ha.dcs_rebuild import RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild
from holdfast.ha.election import coordinate, find_available_members
from holdfast.ha.membership import ChangeRefusedError, find_missing_membership, plan_completion, plan_node_change
from holdfast.ha.observation import Observation
from holdfast.ha.state_table import decide
from holdfast.model.cluster_state import ClusterState, EpochPhase, Member, Membership, NodeChange, NodeOperation, Quorum
from holdfast.model.server_view import ServerStatus
from tests.support.ha.builders import BOTH, N1, N2, N3, make_state, observation, peer, primary, report, streaming

ADD, REMOVE, REINIT = NodeOperation
N4 = Member("n4", "00000004")
THREE = make_state()
FOUR = replace(THREE, voters=("n1", "n2", "n3", "n4")).with_quorum(Quorum(frozenset({N2, N3, N4}), 2))


def on_primary(state: ClusterState, *running: Member, **changes: object) -> Observation:
    server = primary(1, 100, str(state.committed.quorum), tuple(streaming(m, 100) for m in running))
    return observation(N1, cluster_state=state, server=server, peers={m.node: peer(m) for m in running}, **changes)


def request(o: Observation, operation: NodeOperation, node: str) -> NodeChange | None:
    assert o.cluster_state is not None
    return plan_node_change(o, o.cluster_state, operation, node, is_witness=False).change


@pytest.mark.parametrize(
    ("o", "operation", "node", "reason"),
    [
        (on_primary(FOUR, N2, N3, N4), REMOVE, "n1", "n1 is the primary"),
        (on_primary(FOUR, N2, N3, N4), REINIT, "n1", "n1 is the primary"),
        (on_primary(THREE, N2, N3), REMOVE, "n3", "at least 3 voters"),
        (on_primary(FOUR, N2, N4), REMOVE, "n4", "first start or remove n3"),
        (on_primary(THREE, N2), REINIT, "n2", "last copy of acknowledged commits"),
        (on_primary(THREE, N2, N3), ADD, "n4", "no agent or witness named n4"),
        (on_primary(THREE, N2, N3), REINIT, "n4", "there is no data node n4"),
        (on_primary(FOUR, N2, N3, N4, policy=Policy(paused=True)), REMOVE, "n4", "paused"),
        (on_primary(FOUR, N2, N3, N4, policy=Policy(synchronous_node_count=2)), REMOVE, "n4", "synchronous_node_count"),
        (on_primary(FOUR.with_node_change(NodeChange(REMOVE, "n4")), N2, N3), REINIT, "n2", "one member changes"),
    ],
)
def test_unsafe_request_is_refused(o: Observation, operation: NodeOperation, node: str, reason: str) -> None:
    with pytest.raises(ChangeRefusedError, match=reason):
        request(o, operation, node)


def test_failed_node_can_be_removed_and_the_request_repeated_or_cancelled() -> None:
    change = request(on_primary(FOUR, N2, N3), REMOVE, "n4")
    assert change == NodeChange(REMOVE, "n4")
    pending = on_primary(FOUR.with_node_change(change), N2, N3)
    assert request(pending, REMOVE, "n4") == change
    assert request(pending, ADD, "n4") is None


def test_removal_completes_only_after_the_node_has_left_both_quorums() -> None:
    state = FOUR.with_node_change(NodeChange(REMOVE, "n4"))
    shrunk = state.with_quorum(BOTH)
    assert plan_completion(on_primary(shrunk, N2, N3), state) == ()
    assert plan_completion(on_primary(state, N2, N3), shrunk) == ()
    assert plan_completion(on_primary(shrunk, N2, N3), shrunk) == (a.CompleteNodeChange(),)
    assert shrunk.complete_node_change().voters == ("n1", "n2", "n3")


def test_joining_node_is_asked_for_lease_grants_before_it_votes() -> None:
    state = THREE.with_node_change(NodeChange(ADD, "n4"))
    assert (state.voters, state.lease_grantors) == (THREE.voters, (*THREE.voters, "n4"))


def test_removed_node_stops_and_takes_no_part_in_an_election() -> None:
    state = make_state(2, EpochPhase.ELECTING)
    o = observation(N4, cluster_state=state, server=primary(1, 100))
    assert decide(o).actions == (a.StopPostgres(immediate=True),)
    assert coordinate(o) is None
    assert "holdfast node add n4" in str(next(find_missing_membership(o)))
    assert find_available_members(observation(peers={"n3": peer(N3), "n4": peer(N4)}), THREE, 0) == {N2, N3}


def test_reinit_waits_for_removal_from_the_quorum_and_for_a_running_primary() -> None:
    state = THREE.with_node_change(NodeChange(REINIT, "n2", N2.incarnation))
    shrunk, peers = state.with_quorum(Quorum(frozenset({N3}), 1)), {"n1": peer(N1, status=ServerStatus.PRIMARY)}
    assert decide(observation(cluster_state=state, peers=peers)).rule.id == "follow.steady"
    assert decide(observation(cluster_state=shrunk)).rule.id == "follow.steady"
    assert decide(observation(cluster_state=shrunk, peers=peers)).rule.id == "membership.stop"


def test_rebuild_uses_the_newest_voters_that_an_agent_remembers() -> None:
    old, new = Membership((1, 2), ("n1", "n2", "n3"), ()), Membership((1, 9), ("n1", "n2", "n4"), ("w1",))
    reports = {"n1": report(N1, membership=new), "n2": report(N2, membership=new), "n3": report(N3, membership=old)}
    refusal = plan_rebuild(RebuildInput("main", old.data_nodes, (), reports))
    assert isinstance(refusal, RebuildRefusal)
    assert refusal.reasons[0].startswith("n4: its agent does not answer")
    plan = plan_rebuild(RebuildInput("main", old.data_nodes, (), {**reports, "n4": report(N4, membership=new)}))
    assert isinstance(plan, RebuildPlan)
    assert plan.cluster_state.voters == ("n1", "n2", "n4", "w1")
