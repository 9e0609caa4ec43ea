"""Diagnosis of why a cluster is unavailable and which nodes are missing."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, NodeTags, Policy, PromotionMode
from holdfast.core.model.cluster_state import NO_QUORUM, ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import HealthState, NodeReport, ReplicaReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_blockers import FailoverBlocker, is_rebuilding
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.outage_diagnosis import find_bootstrap_blocker, find_cluster_blocker
from holdfast.ha.state_table import GoalState, ObservedState
from tests.support.ha.builders import (
    BARRIER,
    BOTH,
    N1,
    N2,
    N3,
    PAUSED,
    any_of,
    at,
    make_health,
    make_initial_state,
    make_larger_state,
    make_state,
    report,
)
from tests.support.ha.tables import cases, list_names, list_numbers
from tests.support.messages import assert_facts

LOST = make_health(HealthState.UNREACHABLE)


def without_data(node: Member) -> NodeReport:
    gone = report(node, status=ServerStatus.ABSENT, streaming=False, position=None, health_status=LOST)
    return replace(gone, member=None)


STANDBYS: dict[str, NodeReport | None] = {"n2": report(N2, health_status=LOST), "n3": report(N3, health_status=LOST)}
DEGRADING = Policy(durability=Durability.DEGRADING)


def find_blocker(
    reports: dict[str, NodeReport | None], state: ClusterState | None = None, policy: Policy = DEFAULT_POLICY
) -> FailoverBlocker | None:
    return find_cluster_blocker(ClusterSnapshot(state or make_state(), {"n1": None, **reports}, policy))


def leading(*streaming: Member, names: str = str(BOTH)) -> NodeReport:
    replicas = tuple(ReplicaReport(member, "streaming", None) for member in streaming)
    return report(N1, status=ServerStatus.PRIMARY, streaming=False, synchronous_standby_names=names, replicas=replicas)


def test_transient_conditions_are_not_blockers() -> None:
    assert find_blocker({**STANDBYS, "n1": leading(N2)}) is None
    assert find_blocker(dict(STANDBYS)) is None, "a failover is in progress"
    assert find_blocker({"n2": report(N2), "n3": report(N3)}) is None, "only the agent is down: no voter suspects n1"
    assert find_blocker(dict(STANDBYS), make_state(2, EpochPhase.ELECTING)) is None


@pytest.mark.parametrize(
    ("reports", "missing", "message"),
    [
        ({"n2": without_data(N2), "n3": STANDBYS["n3"]}, ("n1", "n2"), "n2 has lost its data directory"),
        (
            {"n2": report(replace(N2, incarnation="0000000a"), health_status=LOST), "n3": STANDBYS["n3"]},
            ("n1", "n2"),
            "n2 has a different data directory",
        ),
        ({"n2": STANDBYS["n2"], "n3": report(N3, alarm="x", health_status=LOST)}, ("n1", "n3"), "n3 cannot join"),
        (
            {"n2": STANDBYS["n2"], "n3": None},
            ("n1", "n3"),
            "2 of 3 voters must agree that n1 has failed, and 1 can vote",
        ),
    ],
)
def test_blocker_names_nodes_missing_for_failover(
    reports: dict[str, NodeReport | None], missing: tuple[str, ...], message: str
) -> None:
    blocker = find_blocker(reports)
    assert blocker is not None
    assert blocker.missing_nodes == missing
    assert message in str(blocker)
    assert "restart with its existing data: n1" in blocker.hint


def test_replaced_incarnation_is_not_reported_missing() -> None:
    """The quorum briefly lists both incarnations of the node."""
    former = replace(N3, incarnation="0000000a")
    three = replace(make_state(), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2, N3, former}), 1)))
    blocker = find_blocker({"n1": without_data(N1), **STANDBYS}, three)
    assert blocker is not None
    assert blocker.missing_nodes == ("n1",)


def test_missing_votes_and_missing_data_are_both_reported() -> None:
    pair = replace(make_state(), voters=("n1", "n2"), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1)))
    empty = without_data(N1)
    blocker = find_blocker({"n1": empty, "n2": None}, pair)
    assert blocker is not None
    assert blocker.missing_nodes == ("n2", "n1")


def test_candidate_without_follower_is_blocked_unless_degrading() -> None:
    pair = replace(make_state(), voters=("n1", "n2"), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1)))
    empty = without_data(N1)
    blocker = find_blocker({"n1": empty, "n2": STANDBYS["n2"]}, pair)
    assert blocker is not None
    assert "n2 could be promoted, but another node must confirm" in blocker.message
    assert "durability=degrading" in blocker.hint
    assert find_blocker({"n1": empty, "n2": STANDBYS["n2"]}, pair, DEGRADING) is None


def test_promoted_candidate_without_follower_reports_missing_node() -> None:
    alone = LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1))
    pair = replace(make_state(2, EpochPhase.PROMOTING, N2), voters=("n1", "n2"), committed=alone)
    promoted = report(N2, status=ServerStatus.PRIMARY, streaming=False, position=at(2, 120), promised_epoch=2)
    blocker = find_blocker({"n2": promoted}, pair)
    assert blocker is not None
    assert blocker.missing_nodes == ("n1",)
    assert "n2 could be promoted, but another node must confirm" in blocker.message


def test_hint_for_witness_does_not_mention_data() -> None:
    alone = LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1))
    pair = replace(make_state(), voters=("n1", "n2", "w1"), witnesses=("w1",), committed=alone)
    blocker = find_blocker({"n1": None, "n2": STANDBYS["n2"], "w1": None}, pair, DEGRADING)
    assert blocker is not None
    assert blocker.missing_nodes == ("n1", "w1")
    assert list_names(blocker.hint) == "n1 w1"
    assert_facts(blocker.hint, "data", "n1", "witness w1")


def test_hint_states_number_of_voters_needed() -> None:
    blocker = find_blocker({"n1": None, "n2": STANDBYS["n2"], "n3": None})
    assert blocker is not None
    assert (list_names(blocker.hint), list_numbers(blocker.hint)) == ("n1 n3", [1])


def test_blocked_writes_name_missing_standbys() -> None:
    blocker = find_blocker({"n1": leading(), "n2": report(N2, streaming=False), "n3": None})
    assert blocker is not None
    assert "1 of n2, n3 must confirm each commit: n2 does not stream, n3 does not answer" in blocker.message
    assert "durability=degrading" in blocker.hint
    closed = find_blocker({"n1": leading(names=BARRIER), "n2": None, "n3": None})
    assert closed is not None
    assert "degrading" in closed.hint, "the hint also applies behind the barrier"


def test_policy_blockers_hint_at_operator_action() -> None:
    for policy, keyword in (
        (Policy(paused=True), "resume"),
        (Policy(promotion=PromotionMode.APPROVED), "approve"),
        (Policy(nodes={"n2": NodeTags(promotable=False), "n3": NodeTags(promotable=False)}), "promotable"),
    ):
        blocker = find_blocker(dict(STANDBYS), policy=policy)
        assert blocker is not None
        assert keyword in blocker.hint


def test_asynchronous_blocker_hints_at_lag_limit() -> None:
    alone = replace(make_state(), committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, 0)))
    blocker = find_blocker(dict(STANDBYS), alone, Policy(durability=Durability.ASYNCHRONOUS))
    assert blocker is not None
    assert "max_failover_lag_bytes" in blocker.hint


def test_bootstrap_blocker_names_missing_node() -> None:
    fresh = replace(without_data(N2), promised_epoch=0)
    blocker = find_bootstrap_blocker({"n1": None, "n2": fresh})
    assert blocker is not None
    assert blocker.missing_nodes == ("n1",)
    assert find_bootstrap_blocker({"n1": None, "n2": report(N2)}) is None, "the node's alarm is more specific"
    assert find_bootstrap_blocker({"n1": fresh, "n2": fresh}) is None
    blocker = find_blocker({"n2": fresh, "n3": None}, make_initial_state())
    assert blocker is not None
    assert blocker.missing_nodes == ("n1",)


def rebuilding(node: Member) -> NodeReport:
    return replace(without_data(node), observed_state=ObservedState.REBUILDING.value)


@pytest.mark.parametrize(
    ("standby", "description"),
    [
        (rebuilding(N2), "n2 is being rewound or cloned"),
        (report(N2, streaming=False, goal_state=GoalState.REJOIN.value), "n2 is being rewound or cloned"),
        (report(replace(N2, incarnation="0000000a"), streaming=False), "n2 was rewound or cloned and is catching up"),
    ],
)
def test_blocked_writes_advise_waiting_in_each_phase_of_a_rejoin(standby: NodeReport, description: str) -> None:
    blocker = find_blocker({"n1": leading(), "n2": standby, "n3": rebuilding(N3)})
    assert blocker is not None
    assert blocker.message.endswith(f"{description}, n3 is being rewound or cloned")
    assert blocker.hint.startswith("wait for n2, n3 to rejoin, which needs no action, or: `holdfast config policy set")


def test_node_with_an_alarm_is_not_waited_for() -> None:
    stuck = report(N2, streaming=False, goal_state=GoalState.REJOIN.value, alarm="x")
    blocker = find_blocker({"n1": leading(), "n2": stuck, "n3": rebuilding(N3)})
    assert blocker is not None
    assert blocker.hint.startswith(
        "wait for n3 to rejoin, which needs no action, or restart with its existing data: n2"
    )


def test_blocked_failover_advises_waiting_only_if_the_rebuilt_node_can_end_it() -> None:
    pair = replace(make_state(), voters=("n1", "n2"), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1)))
    follower = find_blocker({"n1": rebuilding(N1), "n2": STANDBYS["n2"]}, pair)
    assert follower is not None
    assert "n1 is being rewound or cloned; wait for n1 to rejoin" in str(follower)
    participant = find_blocker({"n2": rebuilding(N2), "n3": STANDBYS["n3"]})
    assert participant is not None
    assert "n2 is being rewound or cloned; restart with its existing data: n1 (" in str(participant)


ELECTING = make_state(2, EpochPhase.ELECTING)
RESTARTED = report(N1, status=ServerStatus.STOPPED, streaming=False, is_wal_verified=False)
UNSUSPECTING: dict[str, NodeReport | None] = {
    "n2": report(N2, health_status=make_health(HealthState.HEALTHY)),
    "n3": None,
}


@cases(
    "reports, state, message, hint",
    {
        "verified primary restarts": (
            {**UNSUSPECTING, "n1": replace(RESTARTED, is_wal_verified=True), "n2": None},
            make_state(),
            None,
            None,
        ),
        "unverified primary waits": ({**UNSUSPECTING, "n1": RESTARTED, "n2": report(N2)}, make_state(), "n1 n3", "n3"),
        "healthy by all reports": (UNSUSPECTING, make_state(), None, None),
        "all standbys are needed": ({"n2": report(N2)}, ELECTING, "n1 n2 n3 n1 n3", "n1 n3"),
        "no standby would do": ({}, ELECTING.with_quorum(NO_QUORUM), "n1 n1", "n1"),
        "only the primary would do": ({}, ELECTING.with_quorum(any_of(0, N2)), "n1 n1 n2", "n1"),
        "first primary is silent": ({"n2": report(N2)}, make_initial_state(), "n1", "n1"),
        "only standby is silent": ({"n1": leading()}, make_larger_state(2, 1), "n2 n2", "n2"),
    },
)
def test_blocker_names_the_nodes_that_matter(
    reports: dict[str, NodeReport | None], state: ClusterState, message: str | None, hint: str | None
) -> None:
    blocker = find_blocker(reports, state)
    assert (blocker and (list_names(blocker.message), list_names(blocker.hint))) == (message and (message, hint))


def test_pause_names_the_failed_candidate() -> None:
    assert list_names(find_blocker({}, ELECTING.with_candidate(N2), PAUSED)) == "n2"


@pytest.mark.parametrize(("severity", "is_waited_for"), [(Severity.WARNING, True), (Severity.ALARM, False)])
def test_only_an_alarm_stands_in_the_way_of_a_rebuild(severity: Severity, is_waited_for: bool) -> None:
    assert is_rebuilding(report(N2, goal_state="rejoin", findings=(Finding("x", severity, ""),))) is is_waited_for


@pytest.mark.parametrize(("other", "fact"), [(rebuilding(N3), "n3 is being"), (without_data(N3), "n3 cannot follow")])
def test_node_outside_the_quorum_is_listed_as_a_possible_follower(other: NodeReport, fact: str) -> None:
    assert fact in str(find_blocker({"n2": report(N2), "n3": other}, ELECTING.with_quorum(any_of(1, N2))))


def test_counts_are_stated_only_if_there_is_a_choice() -> None:
    pair = make_larger_state(2, 1)
    assert list_numbers(find_blocker({"n1": leading()}, pair)) == []
    blocker = find_blocker({"n2": STANDBYS["n2"]}, pair, DEGRADING)
    assert blocker is not None
    assert list_numbers(blocker.hint) == []
