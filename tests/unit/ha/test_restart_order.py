"""The order of a rolling restart."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_config import NEW_BINARIES, ClusterConfig, NodeConfigStatus
from holdfast.core.model.cluster_state import NO_QUORUM, EpochPhase, Member, Quorum, Region
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ABSENT_SERVER
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.restart_order import (
    RestartMethod,
    RestartStep,
    find_agent_restart_blocker,
    find_restart_blocker,
    is_needed_by_quorum,
    is_standby_ready,
    plan_rolling_restart,
    select_own_node,
)
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from tests.support.ha.builders import (
    N1,
    N2,
    PAUSED,
    STOPPED,
    at,
    make_state,
    observation,
    peer,
    polled,
    primary,
    report,
)
from tests.support.ha.tables import cases

CURRENT = NodeConfigStatus(ClusterConfig())
RAISED = replace(CURRENT, pending_restart=("max_connections",), pending_increases=("max_connections",))
LOWERED = replace(CURRENT, pending_restart=("max_wal_senders",), pending_decreases=("max_wal_senders",))
UPGRADED = replace(LOWERED, pending_restart=("max_wal_senders", NEW_BINARIES))


@pytest.mark.parametrize(
    ("statuses", "due", "expected"),
    [
        ((CURRENT, CURRENT, CURRENT), "", []),
        ((CURRENT, CURRENT, CURRENT), "abc", ["b standby", "c standby", "a switchover"]),
        ((RAISED, CURRENT, RAISED), "", ["c standby", "a switchover"]),
        ((LOWERED, LOWERED, LOWERED), "", ["a in place", "b standby", "c standby"]),
        ((CURRENT, CURRENT, LOWERED), "", ["c standby"]),
        ((UPGRADED, UPGRADED, LOWERED), "", ["b standby", "a in place", "b standby", "c standby"]),
    ],
)
def test_plan_keeps_standby_limits_at_least_as_high_as_the_primarys(
    statuses: tuple[NodeConfigStatus, ...], due: str, expected: list[str]
) -> None:
    steps = plan_rolling_restart("a", dict(zip("abc", statuses, strict=True)), list(due))
    assert [f"{step.node} {step.method}" for step in steps] == expected


def test_only_the_last_streaming_member_is_needed_by_the_quorum() -> None:
    b, c = Member("b", "00000001"), Member("c", "00000002")
    quorum = Quorum(frozenset({b, c}), 1)
    assert not is_needed_by_quorum("b", quorum, [b, c])
    assert is_needed_by_quorum("b", quorum, [b])
    assert not is_needed_by_quorum("c", quorum, [b])


def test_standby_is_ready_only_while_it_streams_has_caught_up_and_is_in_the_quorum() -> None:
    o = observation(peers={"n1": replace(peer(N1), last_poll_succeeded=True)})
    assert is_standby_ready(o, report(N2))
    assert not is_standby_ready(o, report(N2, streaming=False))
    assert not is_standby_ready(replace(o, peers={}), report(N2))
    ahead = replace(peer(N1, position=at(1, 1 << 30)), last_poll_succeeded=True)
    assert not is_standby_ready(replace(o, peers={"n1": ahead}), report(N2))
    cloned = Member("n2", "0000000f")
    assert not is_standby_ready(replace(o, member=cloned), report(cloned))


@pytest.mark.parametrize(("lag_bytes", "is_ready"), [(CATCH_UP_BYTES, True), (CATCH_UP_BYTES + 1, False)])
def test_standby_of_a_region_is_ready_within_the_lag_limit(lag_bytes: int, is_ready: bool) -> None:
    region = RegionHealth(RegionRole.STANDBY, "home", 1, True, lag_bytes=lag_bytes)
    state = make_state(1, EpochPhase.STANDBY).with_quorum(NO_QUORUM)
    o = observation(cluster_state=state, peers={"n1": polled(N1, region=region)})
    assert is_standby_ready(o, report(N2)) is is_ready
    assert not is_standby_ready(o, report(N2, findings=(HealthCondition.REPLAY_PAUSED.describe(),)))


def test_primary_restarts_in_place_without_a_target_and_a_region_has_only_standbys() -> None:
    nodes = {"a": RAISED, "b": RAISED}
    assert plan_rolling_restart("a", nodes, (), can_switch_over=False)[-1] == RestartStep("a", RestartMethod.IN_PLACE)
    assert plan_rolling_restart(None, nodes, ()) == [RestartStep(name, RestartMethod.STANDBY) for name in nodes]


LEADING = observation(N1, server=primary(1, 100))
FENCED = make_state().demote_region(Region(0, 1, "dr", "id", (), is_fenced=True))


@cases(
    "changes, server_fact, agent_fact",
    {
        "serving": ({}, None, None),
        "no cluster state": ({"cluster_state": None}, "no primary", None),
        "invalid cluster state": ({"state_problem": ClusterStateProblem.FOREIGN}, "no primary", None),
        "failover": ({"cluster_state": make_state().open_epoch()}, "no primary", "holdfast pause"),
        "paused failover": ({"cluster_state": make_state().open_epoch(), "policy": PAUSED}, "no primary", None),
        "fenced region": ({"cluster_state": FENCED}, "region rejoin", None),
        "paused": ({"policy": PAUSED}, "holdfast resume", None),
        "switchover": ({"cluster_state": make_state().with_switchover_target("n3")}, "switchover", "holdfast pause"),
        "stopped": ({"server": STOPPED}, "stopped", None),
        "rebuilding": ({"server": ABSENT_SERVER, "rebuilding": True}, "absent", "clone"),
    },
)
@pytest.mark.parametrize("o", [LEADING, observation()], ids=["primary", "standby"])
def test_restart_is_refused_with_the_reason(
    o: Observation, changes: dict[str, Any], server_fact: str | None, agent_fact: str | None
) -> None:
    o = replace(o, **changes)
    for fact, blocker in ((server_fact, find_restart_blocker(o)), (agent_fact, find_agent_restart_blocker(o))):
        assert blocker is None if fact is None else fact in str(blocker)
    node, reason = select_own_node(o, None)
    assert node == ("n1" if o.member == N1 and server_fact is None else None)
    assert (server_fact or "primary") in reason
