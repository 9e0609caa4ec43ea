"""Plans of ``holdfast failover``, and the rules that apply to a forced epoch."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    DeposedLeader,
    EpochPhase,
    LeaderConfiguration,
    Quorum,
    Region,
)
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import NodeReport, ReplicaReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.actions import StopPostgres
from holdfast.ha.election import find_best_candidate, prevote_passes
from holdfast.ha.manual_failover import (
    FailoverPlan,
    check_forced_epoch,
    find_working_primary,
    plan_election,
    plan_forced_failover,
)
from holdfast.ha.observation import ClusterStateProblem, PeerState
from holdfast.ha.rules import planned_quorum
from holdfast.ha.state_table import decide
from tests.support.ha.builders import (
    ASYNCHRONOUS,
    BOTH,
    N1,
    N2,
    N3,
    N4,
    PAUSED,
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
    unpromotable,
)
from tests.support.ha.tables import cases, list_names, list_numbers

SERVING = make_state()
BEHIND = report(N2, position=at(1, 100), system_identifier="sys", membership=SERVING.membership)
AHEAD = report(N3, position=at(1, 200), system_identifier="sys")
PRIMARY = report(
    N1,
    status=ServerStatus.PRIMARY,
    observed_state="writable",
    system_identifier="sys",
    replicas=(ReplicaReport(N2, "streaming", None),),
)


def by_name(*reports: NodeReport) -> dict[str, NodeReport | None]:
    return {**dict.fromkeys(SERVING.voters), **{r.node: r for r in reports}}


def force(state: ClusterState | None, *reports: NodeReport, to: str | None = None) -> FailoverPlan:
    return plan_forced_failover("main", state, DEFAULT_POLICY, by_name(*reports), to)


def forced_state(state: ClusterState | None, *reports: NodeReport) -> ClusterState:
    new = force(state, *reports).cluster_state
    assert new is not None
    return ClusterState.from_json(new.to_json())


@pytest.mark.parametrize("survivor", [BEHIND, replace(PRIMARY, membership=SERVING.membership)])
@pytest.mark.parametrize(
    "state", [None, SERVING, make_state(2, EpochPhase.ELECTING), make_state(2, EpochPhase.PROMOTING, N3)]
)
def test_lone_survivor_serves_even_after_a_timeout(state: ClusterState | None, survivor: NodeReport) -> None:
    member = survivor.member
    assert member is not None
    new = forced_state(state, survivor)
    assert new.epoch == {N1: 120, N2: 130}[member]
    assert prevote_passes(observation(member), new, frozenset({member}))
    new = new.with_candidate(member).open_epoch()
    joined = (participant(member, new.epoch, 1, 100), participant(N3, new.epoch, 1, 900))
    o = observation(member, cluster_state=new, participants=joined)
    choice = find_best_candidate(o, new)
    assert choice is not None
    assert choice.candidate == member
    assert planned_quorum(o, new, member, frozenset()) == NO_QUORUM


def test_strict_durability_returns_with_first_synchronous_quorum() -> None:
    alone = forced_state(SERVING, BEHIND).with_candidate(N2).with_leader(N2, NO_QUORUM)
    assert alone.forced_candidate is None
    assert prevote_passes(observation(), alone, frozenset({N2}))
    restored = alone.with_quorum(Quorum(frozenset({N3}), 1))
    assert not prevote_passes(observation(), restored, frozenset({N2}))
    assert planned_quorum(observation(), restored, N2, frozenset()) is None


def test_newest_wal_is_chosen_and_another_target_is_a_stated_risk() -> None:
    assert force(SERVING, BEHIND, AHEAD).target == "n3"
    risks = "\n".join(force(SERVING, BEHIND, AHEAD, to="n2").risks)
    assert "n3 has newer WAL" in risks
    assert "has not received from n1 are lost" in risks


def test_gap_in_subscriptions_is_a_stated_risk_if_commits_may_be_lost() -> None:
    everyone = (report(N1, position=at(1, 100), system_identifier="sys"), BEHIND, AHEAD)
    assert "subscriptions" in "\n".join(force(SERVING, BEHIND).risks)
    assert "subscriptions" in "\n".join(force(SERVING, *everyone, to="n2").risks)
    assert "subscriptions" not in "\n".join(force(SERVING, *everyone).risks)


def test_node_that_cannot_start_is_neither_awaited_nor_chosen() -> None:
    alarm = Finding("repair_failing", Severity.ALARM, "cannot repair", "Detail.", "Hint.")
    damaged = replace(AHEAD, status=ServerStatus.STOPPED, findings=(alarm,))
    promoting = make_state(2, EpochPhase.PROMOTING, N3)
    with pytest.raises(HoldfastError, match=r"n3 is to be promoted.*--force --to NODE"):
        plan_election(promoting, DEFAULT_POLICY, by_name(BEHIND, damaged), None)
    with pytest.raises(HoldfastError, match="n3 is to be promoted"):
        force(promoting, BEHIND, damaged)
    assert force(promoting, BEHIND, damaged, to="n2").target == "n2"


def test_repeated_or_needless_request_opens_no_epoch() -> None:
    assert force(forced_state(SERVING, BEHIND), BEHIND).cluster_state is None
    assert force(SERVING, PRIMARY, BEHIND).steps == ()
    assert force(forced_state(SERVING, BEHIND), BEHIND, AHEAD, to="n3").cluster_state is not None


def test_outdated_dcs_yields_to_members_and_epoch_that_agents_remember() -> None:
    newer = replace(make_state(27, EpochPhase.ELECTING), voters=("n2", "n3", "n4"), region=Region(1, 1, "dr", "x", ()))
    new = forced_state(SERVING, replace(BEHIND, membership=newer.membership))
    assert (new.voters, new.epoch) == (newer.voters, 151)


@pytest.mark.parametrize(
    ("state", "other", "to", "message"),
    [
        (SERVING, AHEAD, "n9", "no such node"),
        (SERVING, AHEAD, "n1", "data directory on n1"),
        (SERVING, PRIMARY, "n2", "holdfast switchover"),
        (SERVING, replace(AHEAD, position=None), None, "cannot be compared"),
        (SERVING, replace(AHEAD, cluster_id="other"), None, "another cluster"),
        (make_state(2, EpochPhase.STANDBY), AHEAD, None, "region promote"),
    ],
)
def test_forced_failover_is_refused(state: ClusterState, other: NodeReport, to: str | None, message: str) -> None:
    with pytest.raises(HoldfastError, match=message):
        force(state, BEHIND, other, to=to)


def test_unforced_failover_keeps_committed_configuration_or_is_refused() -> None:
    new = plan_election(SERVING, DEFAULT_POLICY, by_name(BEHIND, AHEAD), "n2").cluster_state
    assert new is not None
    assert (new.epoch, new.committed, new.may_serve_alone) == (2, SERVING.committed, False)
    with pytest.raises(HoldfastError, match="--force"):
        plan_election(SERVING, DEFAULT_POLICY, by_name(AHEAD), None)
    with pytest.raises(HoldfastError, match="asynchronous"):
        plan_election(SERVING.with_quorum(Quorum(BOTH.members, 0)), DEFAULT_POLICY, by_name(BEHIND, AHEAD), None)


def test_primary_with_its_own_dcs_stops_when_a_peer_was_forced() -> None:
    new = forced_state(SERVING, BEHIND)
    peers = [peer(N2, membership=new.membership)]
    problem = check_forced_epoch(SERVING, None, SERVING.membership, peers)
    assert decide(observation(N1, server=primary(1, 100), state_problem=problem)).actions[0] == StopPostgres(True)
    assert check_forced_epoch(new, None, SERVING.membership, peers) is None
    assert check_forced_epoch(SERVING, None, None, [peer(N2, membership=new.membership, cluster_id="x")]) is None


def test_higher_epoch_of_absent_nodes_does_not_undo_forced_failover() -> None:
    new = forced_state(SERVING, BEHIND)
    old = make_state(500, EpochPhase.ELECTING)
    assert check_forced_epoch(old, None, new.membership, []) is ClusterStateProblem.OLDER_THAN_SEEN
    peers = [peer(N2, membership=new.membership)]
    problem = check_forced_epoch(new, ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH, old.membership, peers)
    assert problem is ClusterStateProblem.SUPERSEDED


@pytest.mark.parametrize(("own_node", "other_node"), [(AHEAD, BEHIND), (BEHIND, AHEAD)])
def test_neither_of_two_independent_forces_prevails_until_one_is_repeated(
    own_node: NodeReport, other_node: NodeReport
) -> None:
    own = forced_state(SERVING, own_node)
    other = forced_state(SERVING, other_node)
    rival = peer(N2, membership=other.membership, cluster_epoch=other.epoch, status=ServerStatus.STOPPED)
    assert check_forced_epoch(own, None, own.membership, [rival]) is ClusterStateProblem.FORCED_TWICE
    without_dcs = peer(N2, membership=other.membership, cluster_epoch=own.epoch, status=ServerStatus.STOPPED)
    assert check_forced_epoch(own, None, own.membership, [without_dcs]) is None
    assert check_forced_epoch(own, None, other.membership, []) is ClusterStateProblem.FORCED_TWICE

    reports = (replace(own_node, membership=own.membership), replace(other_node, membership=other.membership))
    chosen = force(own, *reports, to=own_node.node).cluster_state
    assert chosen is not None
    assert check_forced_epoch(chosen, None, own.membership, [rival]) is None
    assert check_forced_epoch(chosen, None, other.membership, []) is None
    winner = peer(N2, membership=chosen.membership, cluster_epoch=chosen.epoch)
    assert check_forced_epoch(other, None, other.membership, [winner]) is ClusterStateProblem.SUPERSEDED


def test_operator_must_choose_between_independently_forced_nodes() -> None:
    higher = forced_state(SERVING, BEHIND)
    lower = forced_state(SERVING, AHEAD)
    first = replace(BEHIND, position=at(higher.epoch, 300), membership=higher.membership)
    second = replace(AHEAD, position=at(lower.epoch, 900), membership=lower.membership)
    with pytest.raises(HoldfastError, match="forced independently"):
        force(lower, first, second)
    assert "its commits that n2 lacks are lost" in "\n".join(force(lower, first, second, to="n2").risks)


def test_risks_stay_the_same_while_another_standby_streams() -> None:
    standbys = [replace(AHEAD, position=at(1, lsn), streaming=True) for lsn in (200, 300)]
    assert len({force(SERVING, BEHIND, standby, to="n2").risks for standby in standbys}) == 1


def test_running_primary_that_is_not_chosen_is_a_stated_risk() -> None:
    plan = force(SERVING, replace(PRIMARY, status=ServerStatus.UNRESPONSIVE, replicas=()), BEHIND, AHEAD)
    assert plan.absent_nodes == ()
    assert "n1 may still be committing" in plan.risks[0]


@cases(
    "reports, is_working",
    {
        "serving": ((PRIMARY, BEHIND), True),
        "agent of its standby is down": ((PRIMARY, AHEAD), False),
        "standby catches up": ((replace(PRIMARY, replicas=(ReplicaReport(N2, "catchup", None),)), BEHIND), False),
        "barrier": ((replace(PRIMARY, observed_state="barrier_set"), BEHIND), False),
        "other data directory": ((replace(PRIMARY, member=recloned(N1)), BEHIND), False),
    },
)
def test_primary_works_only_if_it_can_commit(reports: tuple[NodeReport, ...], is_working: bool) -> None:
    assert find_working_primary(SERVING, by_name(*reports)) == ("n1" if is_working else None)


@cases(
    "reports, to, target, steps",
    {
        "working primary": ((PRIMARY, BEHIND), None, "n1", []),
        "working target": ((PRIMARY, BEHIND), "n1", "n1", []),
        "switchover": ((PRIMARY, BEHIND), "n2", "n2", ["n1 n2"]),
        "election": ((BEHIND, AHEAD), None, None, [""]),
        "election and switchover": ((BEHIND, AHEAD), "n2", "n2", ["", "n2"]),
    },
)
def test_unforced_failover_has_only_the_necessary_steps(
    reports: tuple[NodeReport, ...], to: str | None, target: str | None, steps: list[str]
) -> None:
    plan = plan_election(SERVING, DEFAULT_POLICY, by_name(*reports), to)
    assert (plan.target, [list_names(step) for step in plan.steps]) == (target, steps)


def test_refusal_of_an_unforced_failover_names_the_obstacle() -> None:
    with pytest.raises(HoldfastError, match=r"n2\.promotable=true"):
        plan_election(SERVING, unpromotable("n2"), by_name(BEHIND, AHEAD), "n2")
    with pytest.raises(HoldfastError, match="n2 does not answer"):
        plan_election(SERVING.open_epoch(), DEFAULT_POLICY, by_name(AHEAD), None)


def test_forced_state_has_the_survivors_and_an_epoch_above_every_timeline() -> None:
    empty = replace(PRIMARY, member=None, position=None)
    state = replace(SERVING, deposed_leaders=(DeposedLeader("n3", 1),))
    assert forced_state(
        state, empty, BEHIND, replace(AHEAD, position=at(39, 1)), report(N4, position=at(99, 1))
    ) == replace(
        make_state(140, EpochPhase.ELECTING),
        committed=LeaderConfiguration(N3, 39, any_of(0, N2)),
        deposed_leaders=(DeposedLeader("n1", 140),),
        forced_epoch=140,
        may_serve_alone=True,
    )


FAILING = (Finding("repair_failing", Severity.ALARM, ""),)


@cases(
    "changes, to, target",
    {
        "fails to start": ({"status": ServerStatus.STOPPED, "findings": FAILING}, None, "n3"),
        "only stopped": ({"status": ServerStatus.STOPPED}, None, "n2"),
        "runs despite an alarm": ({"findings": FAILING}, None, "n2"),
        "named despite foreign WAL": ({"observed_state": "foreign-wal"}, "n2", "n2"),
    },
)
def test_node_that_can_start_is_preferred_among_equals(changes: dict[str, Any], to: str | None, target: str) -> None:
    plan = force(SERVING, replace(BEHIND, position=AHEAD.position, **changes), AHEAD, to=to)
    assert plan.target == target
    assert not any("newer WAL" in risk for risk in plan.risks)


@pytest.mark.parametrize(("policy", "risks"), [(DEFAULT_POLICY, 1), (ASYNCHRONOUS, 0)])
def test_reduced_durability_is_a_risk_unless_the_policy_asks_for_it(policy: Policy, risks: int) -> None:
    reports = by_name(report(N1, system_identifier="sys"), BEHIND, AHEAD)
    assert len(plan_forced_failover("main", SERVING, policy, reports, None).risks) == risks


def test_new_epoch_is_forced_without_a_majority_or_without_the_forced_node() -> None:
    five = replace(SERVING, voters=make_larger_state(5, 1).voters)
    assert force(five, PRIMARY, replace(BEHIND, membership=None)).cluster_state is not None
    assert force(forced_state(SERVING, BEHIND), AHEAD).target == "n3"


def forced_peer(forced_epoch: int, **changes: Any) -> PeerState:
    return peer(N2, membership=replace(SERVING.membership, forced_epoch=forced_epoch), **changes)


@cases(
    "problem, peers, expected",
    {
        "too close to have known": (None, [forced_peer(220, status=ServerStatus.PRIMARY)], "FORCED_TWICE"),
        "adjacent": (None, [forced_peer(121, cluster_epoch=121)], "FORCED_TWICE"),
        "later": (None, [PeerState(), peer(N3), forced_peer(221)], "SUPERSEDED"),
        "other cluster": (ClusterStateProblem.FOREIGN, [forced_peer(221)], "FOREIGN"),
    },
)
def test_forced_epoch_of_a_peer_is_later_or_independent(
    problem: ClusterStateProblem | None, peers: list[PeerState], expected: str
) -> None:
    state = replace(SERVING, forced_epoch=120)
    assert check_forced_epoch(state, problem, state.membership, peers) is ClusterStateProblem[expected]


@cases(
    "state, policy, to, fact",
    {
        "no cluster state": (None, DEFAULT_POLICY, None, "dcs rebuild"),
        "silent target": (SERVING, DEFAULT_POLICY, "n1", "omit --to"),
        "paused": (SERVING, PAUSED, None, "holdfast resume"),
    },
)
def test_unforced_failover_is_refused(state: ClusterState | None, policy: Policy, to: str | None, fact: str) -> None:
    with pytest.raises(HoldfastError, match=fact):
        plan_election(state, policy, by_name(BEHIND, AHEAD), to)


def test_unforced_failover_joins_one_that_is_in_progress() -> None:
    plan = plan_election(SERVING.open_epoch(), DEFAULT_POLICY, by_name(BEHIND, AHEAD), None)
    assert (plan.cluster_state, list_numbers(plan.steps)) == (None, [2])
