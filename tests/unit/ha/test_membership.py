"""Requests to add, remove and reinitialize nodes, and the behavior of a node that is not a member."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    Member,
    Membership,
    NodeChange,
    NodeOperation,
    Quorum,
    Region,
)
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus
from holdfast.ha import actions as a
from holdfast.ha.cloning import plan_staging
from holdfast.ha.dcs_rebuild import RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild
from holdfast.ha.election import coordinate, find_available_members, find_best_candidate
from holdfast.ha.membership import (
    ChangeRefusedError,
    check_replication_capacity,
    find_missing_membership,
    plan_completion,
    plan_node_change,
    validate_policy_change,
)
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.restart_order import has_regained_quorum_place
from holdfast.ha.state_table import decide
from holdfast.ha.switchover import select_switchover_target
from holdfast.ha.sync_standbys import plan_membership_change
from tests.support.ha.builders import (
    BOTH,
    DEGRADING,
    N1,
    N2,
    N3,
    N4,
    N5,
    NOW_MS,
    TIMEOUTS,
    any_of,
    at,
    make_larger_state,
    make_state,
    observation,
    participant,
    peer,
    primary,
    recloned,
    report,
    streaming,
    unpromotable,
)
from tests.support.ha.tables import cases, list_names

ADD, REMOVE, REINIT = NodeOperation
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


def test_records_of_former_members_are_deleted_and_do_not_block_policy_changes() -> None:
    policy = Policy().with_changes({"nodes": {"n2": {"priority": 1}, "n4": {"zone": "b"}}})
    o = on_primary(THREE, N2, N3, policy=policy, addressed_nodes=frozenset({"n1", "w1"}))
    assert plan_completion(o, THREE) == (a.DeleteNodeRecords("n4"), a.DeleteNodeRecords("w1"))
    assert validate_policy_change(policy, policy.with_changes({"paused": True}), THREE) == []
    assert "no such node" in validate_policy_change(Policy(), policy, THREE)[0]


def test_policy_that_a_pending_removal_would_make_invalid_is_refused() -> None:
    after = Policy().with_changes({"nodes": {"n2": {"promotable": False}}})
    assert validate_policy_change(Policy(), after, FOUR) == []
    (problem,) = validate_policy_change(Policy(), after, FOUR.with_node_change(NodeChange(REMOVE, "n4")))
    assert problem.startswith("after the removal of n4, policy promotable")


def test_last_standby_outside_the_zone_of_the_primary_is_not_removed() -> None:
    policy = Policy().with_changes({"nodes": {n: {"zone": "b" if n == "n4" else "a"} for n in FOUR.voters}})
    o = on_primary(FOUR.with_quorum(Quorum(frozenset({N4}), 1)), N2, N3, N4, policy=policy)
    with pytest.raises(ChangeRefusedError, match=r"outside zone a\. Restore or add another standby in another zone"):
        request(o, REMOVE, "n4")


def test_restart_does_not_wait_for_a_standby_in_the_zone_of_the_primary_to_enter_the_quorum() -> None:
    policy = Policy().with_changes({"nodes": {"n1": {"zone": "a"}, "n2": {"zone": "a"}, "n3": {"zone": "b"}}})
    state = THREE.with_quorum(Quorum(frozenset({N3}), 1))
    assert has_regained_quorum_place(policy, state, "n2", N2)
    assert not has_regained_quorum_place(Policy(), state, "n2", N2)


def test_retiring_standby_keeps_confirming_commits_if_the_others_have_failed() -> None:
    state = FOUR.with_node_change(NodeChange(REMOVE, "n4"))
    change = plan_membership_change(on_primary(state, N4, last_streamed_ms={N2: -(10**6), N3: -(10**6)}), state)
    assert change is not None
    assert change.actions == (a.ApplyDcsQuorum(Quorum(frozenset({N2, N3, N4}), 1)),)


@pytest.mark.parametrize("retiring", [N2, N3, N4])
def test_retiring_standby_is_not_preferred_as_the_next_primary(retiring: Member) -> None:
    state = FOUR.with_node_change(NodeChange(REINIT, retiring.node, retiring.incarnation))
    o = on_primary(state, N2, N3, N4)
    assert select_switchover_target(o, None)[0] not in (None, retiring.node)
    assert "is being removed or reinitialized" in select_switchover_target(o, retiring.node)[1]
    joined = tuple(participant(member, 2, 1, 100) for member in (N2, N3, N4))
    choice = find_best_candidate(observation(participants=joined), state.open_epoch())
    assert choice is not None
    assert choice.candidate != retiring


def test_node_is_not_added_without_free_slots_and_wal_senders() -> None:
    check_replication_capacity("n1", {"max_replication_slots": 2, "max_wal_senders": 2})
    with pytest.raises(ChangeRefusedError, match="max_wal_senders on n1 leaves 1 unused"):
        check_replication_capacity("n1", {"max_replication_slots": 2, "max_wal_senders": 1})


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
    o = observation(cluster_state=shrunk, peers=peers)
    assert (decide(o).rule.id, plan_staging(o)) == ("follow.steady", (a.StageClone(N1),))
    assert decide(replace(o, has_staged_clone=True)).rule.id == "membership.stop"


def test_rebuild_uses_the_newest_voters_that_an_agent_remembers() -> None:
    old, new = Membership((1, 2), ("n1", "n2", "n3"), ()), Membership((1, 9), ("n1", "n2", "n4"), ("w1",))
    reports = {"n1": report(N1, membership=new), "n2": report(N2, membership=new), "n3": report(N3, membership=old)}
    refusal = plan_rebuild(RebuildInput("main", old.data_nodes, (), reports))
    assert isinstance(refusal, RebuildRefusal)
    assert refusal.reasons[0].startswith("n4: its agent does not answer")
    plan = plan_rebuild(RebuildInput("main", old.data_nodes, (), {**reports, "n4": report(N4, membership=new)}))
    assert isinstance(plan, RebuildPlan)
    assert plan.cluster_state.voters == ("n1", "n2", "n4", "w1")


STANDBY_REGION = FOUR.demote_region(Region(0, 1, "home", "home-id", ()))


@pytest.mark.parametrize("operation", [REMOVE, REINIT])
def test_relay_is_replaced_before_it_is_removed_or_reinitialized(operation: NodeOperation) -> None:
    peers = {m.node: peer(m, goal_state="follow_relay", position=at(1, 100 + (m == N3))) for m in (N2, N3, N4)}
    o = observation(N1, cluster_state=STANDBY_REGION, peers=peers)
    plan = plan_node_change(o, STANDBY_REGION, operation, "n1", is_witness=False)
    assert (plan.relay, plan.change and plan.change.operation, "quorum" in str(plan.steps)) == (N3, operation, False)
    assert plan_node_change(o, STANDBY_REGION, operation, "n2", is_witness=False).relay is None
    with pytest.raises(ChangeRefusedError, match="no other node can replace it"):
        plan_node_change(replace(o, peers={}), STANDBY_REGION, operation, "n1", is_witness=False)


def test_node_of_standby_region_is_cloned_again_only_from_a_running_relay() -> None:
    state = STANDBY_REGION.with_node_change(NodeChange(REINIT, "n2", N2.incarnation))
    o = observation(N2, cluster_state=state, peers={"n1": peer(N1, goal_state="relay")}, has_staged_clone=True)
    assert decide(o).goal_state == "reinit"
    assert decide(replace(o, peers={})).goal_state == "follow_relay"


def test_witness_of_standby_region_changes_nothing() -> None:
    state = replace(STANDBY_REGION, voters=("a-witness", *FOUR.voters), witnesses=("a-witness",))
    o = observation(None, node="a-witness", server=ABSENT_SERVER, cluster_state=state, suspected_since_ms=0)
    assert (decision := coordinate(o)) is None or not decision.actions


SILENCE_MS = TIMEOUTS.unreachable_timeout_ms
FIVE = make_larger_state(5, 2)
WITNESSED = replace(THREE, voters=("n1", "n2", "n3", "w1"), witnesses=("w1",))
GROWING = replace(make_larger_state(2, 0).with_quorum(NO_QUORUM), may_serve_alone=True)
WAITING = (Finding("not_a_member", Severity.ALARM, ""),)
W1 = Member("w1", "00000000")


def with_n4(state: ClusterState, n4: PeerState) -> Observation:
    o = on_primary(state, N2, N3)
    return replace(o, peers={**o.peers, "n4": n4})


def with_witness(*running: Member, **changes: Any) -> Observation:
    o = on_primary(WITNESSED, *running, **changes)
    return replace(o, peers={**o.peers, "w1": peer(W1)})


@cases(
    "o, operation, node, fact",
    {
        "new node": (with_n4(THREE, peer(N4, NOW_MS - SILENCE_MS, findings=WAITING)), ADD, "n4", None),
        "silent": (with_n4(THREE, peer(N4, NOW_MS - SILENCE_MS - 1, findings=WAITING)), ADD, "n4", "no agent"),
        "never answered": (with_n4(THREE, PeerState()), ADD, "n4", "no agent"),
        "alarm": (with_n4(THREE, peer(N4, findings=WAITING, alarm="foreign")), ADD, "n4", "foreign"),
        "no etcd": (with_n4(THREE, peer(N4, findings=WAITING, dcs_connected=False)), ADD, "n4", "dcs.endpoints"),
        "switchover": (on_primary(THREE.with_switchover_target("n2"), N2, N3), REINIT, "n3", "switchover"),
        "not waiting": (with_n4(THREE, peer(N4)), ADD, "n4", "waits to be added"),
        "enough voters run": (on_primary(FIVE, N2, N3, N4, N5), REMOVE, "n5", None),
        "a majority would survive": (
            on_primary(replace(FIVE, voters=(*FIVE.voters, "n6")), N2, N3, N4, N5),
            REMOVE,
            "n5",
            None,
        ),
        "it would not": (on_primary(FIVE, N2, N3, N5), REMOVE, "n5", "start or remove n4"),
        "failed node gives no vote": (on_primary(FIVE, N2, N3), REMOVE, "n5", None),
        "strict pair": (with_witness(N2, N3), REMOVE, "n3", "node add`, or set durability=degrading"),
        "degrading pair": (with_witness(N2, N3, policy=DEGRADING), REMOVE, "n3", None),
        "one promotable": (
            with_witness(N2, N3, policy=unpromotable("n2", policy=DEGRADING)),
            REMOVE,
            "n3",
            "node add`$",
        ),
        "one standby confirms": (on_primary(THREE, N2, N3), REINIT, "n3", None),
        "too few confirm": (on_primary(FIVE, N2, N3), REINIT, "n3", "only n2"),
        "addition is undone": (on_primary(GROWING, N2), REMOVE, "n2", None),
        "addition is relied on": (on_primary(GROWING.with_quorum(any_of(0, N2)), N2), REMOVE, "n2", "3 voters"),
        "pair has grown": (on_primary(replace(GROWING, may_serve_alone=False), N2), REMOVE, "n2", "3 voters"),
        "pending addition": (on_primary(THREE.with_node_change(NodeChange(ADD, "n4"))), REINIT, "n2", "node remove n4"),
        "pending removal": (on_primary(FOUR.with_node_change(NodeChange(REMOVE, "n4"))), REINIT, "n2", "node add n4"),
    },
)
def test_request_is_accepted_only_if_the_cluster_can_bear_it(
    o: Observation, operation: NodeOperation, node: str, fact: str | None
) -> None:
    if fact is None:
        assert request(o, operation, node) == NodeChange(
            operation, node, N3.incarnation if operation is REINIT else None
        )
    else:
        with pytest.raises(ChangeRefusedError, match=fact):
            request(o, operation, node)


@pytest.mark.parametrize(("operation", "node", "fact"), [(ADD, "n2", "already"), (REMOVE, "n9", "not")])
def test_needless_request_keeps_the_pending_change(operation: NodeOperation, node: str, fact: str) -> None:
    state = FOUR.with_node_change(NodeChange(REMOVE, "n4"))
    plan = plan_node_change(on_primary(state), state, operation, node, is_witness=False)
    assert (plan.change, fact in plan.summary) == (state.node_change, True)


@cases(
    "member, is_witness, steps",
    {
        "witness": (None, True, ["n4"]),
        "empty node": (None, False, ["n4", "n4", "n1", "n4"]),
        "node with data": (N4, False, ["n4", "n4", "", "n4"]),
    },
)
def test_only_a_node_without_data_is_said_to_clone_the_primary(
    member: Member | None, is_witness: bool, steps: list[str]
) -> None:
    o = with_n4(THREE, PeerState(replace(report(N4, findings=WAITING), member=member), NOW_MS))
    plan = plan_node_change(o, THREE, ADD, "n4", is_witness=is_witness)
    assert ([list_names(step) for step in plan.steps], "witness" in plan.summary) == (steps, is_witness)


@cases(
    "n4, is_complete",
    {
        "new data directory": (peer(recloned(N4)), True),
        "old one": (peer(N4), False),
        "none": (PeerState(replace(report(N4), member=None), NOW_MS), False),
        "silent": (PeerState(), False),
    },
)
def test_reinit_completes_with_a_new_data_directory(n4: PeerState, is_complete: bool) -> None:
    state = FOUR.with_node_change(NodeChange(REINIT, "n4", N4.incarnation))
    assert plan_completion(with_n4(state, n4), state) == ((a.CompleteNodeChange(),) if is_complete else ())


def test_unchanged_entries_of_members_count_in_a_policy_change() -> None:
    before = unpromotable("n2", policy=DEGRADING)
    assert validate_policy_change(before, before.with_changes({"durability": "strict"}), THREE)


def test_standby_region_omits_only_the_steps_that_change_the_quorum() -> None:
    waiting = Finding("not_a_member", Severity.ALARM, "")
    o = observation(N1, cluster_state=STANDBY_REGION, peers={"quorum1": peer(N5, findings=(waiting,))})
    plan = plan_node_change(o, STANDBY_REGION, NodeOperation.ADD, "quorum1", is_witness=False)
    assert plan.steps == (
        "add quorum1 to the voters",
        "create a replication slot for quorum1 on every node",
        "reuse its data directory, or else rewind or clone it",
    )
