"""Selection of the switchover target and the reasons for refusing one."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member, Region
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.observation import Observation
from holdfast.ha.switchover import (
    describe_switchover_steps,
    is_switching_away,
    is_switchover_worth_retrying,
    list_blocked_standbys,
    list_replaying_standbys,
    select_switchover_target,
)
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from tests.support.ha.builders import (
    DEGRADING,
    N1,
    N2,
    N3,
    N4,
    NOW_MS,
    PAUSED,
    TIMEOUTS,
    any_of,
    at,
    make_larger_state,
    make_state,
    observation,
    peer,
    polled,
    primary,
    streaming,
    unpromotable,
    with_zones,
)
from tests.support.ha.tables import cases, list_names, list_numbers

FOUR = make_larger_state(4, 1)
PAIR = make_larger_state(2, 1)
END_LSN = 2**30
SILENCE_MS = TIMEOUTS.unreachable_timeout_ms
TWO_COPIES = Policy(synchronous_node_count=2)


def leading(*lags_bytes: int, **changes: Any) -> Observation:
    """Observe from the primary n1, from which n2, n3 and so on stream with these lags."""
    lags = zip((N2, N3, N4), lags_bytes or (0, 10), strict=False)
    server = primary(1, END_LSN, replicas=tuple(streaming(member, END_LSN - lag) for member, lag in lags))
    return replace(observation(N1, server=server), **changes)


def with_n2(answered_ms: int = NOW_MS, **changes: Any) -> Observation:
    """Observe four nodes, of which n2 has the most WAL and this report."""
    return leading(0, 10, 20, cluster_state=FOUR, peers={"n2": polled(N2, answered_ms, **changes)})


def with_replica(**changes: Any) -> Observation:
    o = with_n2()
    first, *others = o.server.replicas
    return replace(o, server=replace(o.server, replicas=(replace(first, **changes), *others)))


def in_zones(zones: str, policy: Policy = DEFAULT_POLICY, lags_bytes: tuple[int, ...] = (0, 0, 0)) -> Observation:
    """Observe four nodes with the quorum that their zones require."""
    outside = (member for member, zone in zip((N2, N3, N4), zones[1:], strict=True) if zone != zones[0])
    state = FOUR.with_quorum(any_of(1, *outside))
    peers = {member.node: peer(member) for member in (N2, N3, N4)}
    return leading(*lags_bytes, cluster_state=state, policy=with_zones(zones, policy), peers=peers)


@cases(
    "o, requested, target, lag_bytes",
    {
        "most WAL": (leading(10, 3), None, "n3", 3),
        "requested": (leading(), "n3", "n3", 10),
        "at the lag limit": (leading(0, CATCH_UP_BYTES), "n3", "n3", CATCH_UP_BYTES),
        "almost silent": (with_n2(NOW_MS - SILENCE_MS + 1), None, "n2", 0),
        "holder of the address": (with_n2(has_virtual_address=True), None, "n3", 10),
        "requested holder": (with_n2(has_virtual_address=True), "n2", "n2", 0),
        "blocked replay": (with_n2(is_replay_blocked=True), None, "n3", 10),
        "backlog at the limit": (with_n2(position=at(1, 100 + CATCH_UP_BYTES)), None, "n2", 0),
        "backlog": (with_n2(position=at(1, 101 + CATCH_UP_BYTES)), None, "n3", 10),
        "unknown replay": (with_n2(position=at(1, END_LSN), replay_lsn=None), None, "n2", 0),
        "only standby of a pair": (leading(0, cluster_state=PAIR), None, "n2", 0),
        "only standby, degrading": (leading(0, policy=DEGRADING), None, "n2", 0),
        "zone of the primary": (in_zones("aabb"), "n2", "n2", 0),
        "confirmed by the former primary": (in_zones("abbb"), "n2", "n2", 0),
        "two confirm in other zones": (in_zones("abbc", TWO_COPIES), "n2", "n2", 0),
        "none confirms, degrading": (in_zones("aaab", DEGRADING, (0, 0)), "n2", "n2", 0),
    },
)
def test_target_is_selected(o: Observation, requested: str | None, target: str, lag_bytes: int) -> None:
    selected, reason = select_switchover_target(o, requested)
    assert (selected, list_numbers(reason)) == (target, [lag_bytes])


@pytest.mark.parametrize(("lag_bytes", "target"), [(CATCH_UP_BYTES, "n3"), (CATCH_UP_BYTES + 1, "n2")])
def test_blocked_replay_is_worse_than_the_virtual_address_and_better_than_lag(lag_bytes: int, target: str) -> None:
    peers = {"n2": polled(N2, is_replay_blocked=True), "n3": polled(N3, has_virtual_address=True)}
    assert select_switchover_target(leading(0, lag_bytes, peers=peers), None)[0] == target


@cases(
    "o, requested, fact",
    {
        "no cluster state": (leading(cluster_state=None), None, "no primary"),
        "election": (leading(cluster_state=make_state().open_epoch()), None, "no primary"),
        "standby region": (leading(cluster_state=make_state(1, EpochPhase.STANDBY)), None, "region other"),
        "standby": (observation(), "n3", "not the primary"),
        "paused": (leading(policy=PAUSED), None, "holdfast resume"),
        "in progress": (leading(cluster_state=make_state().with_switchover_target("n3")), None, "to n3"),
        "primary": (leading(), "n1", "already"),
        "unknown node": (leading(), "n9", "n1, n2, n3"),
        "not promotable": (leading(policy=unpromotable("n2")), "n2", "n2.promotable=true"),
        "too far behind": (leading(0, CATCH_UP_BYTES + 1), "n3", f"{CATCH_UP_BYTES + 1} bytes"),
        "no standby": (leading(server=primary(1, 100)), None, "no standby"),
        "unknown position": (leading(server=replace(leading().server, position=None)), None, "no standby"),
        "one standby": (leading(0), None, "only one"),
        "one promotable standby": (leading(policy=unpromotable("n2")), None, "only one"),
        "one eligible standby": (leading(peers={"n2": peer(N2, alarm="x")}), None, "only one"),
        "none confirms": (in_zones("aaab", DEFAULT_POLICY, (0, 0)), "n2", "zone of n2"),
        "one of two confirms": (in_zones("abbb", TWO_COPIES), "n2", "zone of n2"),
    },
)
def test_switchover_is_refused(o: Observation, requested: str | None, fact: str) -> None:
    target, reason = select_switchover_target(o, requested)
    assert target is None
    assert fact in reason


@cases(
    "o, fact",
    {
        "alarm": (with_n2(alarm="outdated"), "outdated"),
        "silent": (with_n2(NOW_MS - SILENCE_MS), f"{SILENCE_MS} ms"),
        "no etcd": (with_n2(dcs_connected=False), "etcd"),
        "cannot participate": (with_n2(findings=(HealthCondition.DISK_FULL.describe("Detail"),)), "Detail"),
        "stale data": (with_n2(findings=(HealthCondition.REPLAY_PAUSED.describe("Detail"),)), "Detail"),
        "stalled": (with_n2(findings=(HealthCondition.REPLAY_STALLED.describe("Detail"),)), "Detail"),
        "catching up": (with_replica(state="catchup"), "quorum"),
        "nothing flushed": (with_replica(flush_lsn=None), "quorum"),
        "outside the quorum": (replace(with_n2(), cluster_state=FOUR.with_quorum(any_of(1, N3, N4))), "quorum"),
    },
)
def test_ineligible_standby_is_refused_and_passed_over(o: Observation, fact: str) -> None:
    target, reason = select_switchover_target(o, "n2")
    assert target is None
    assert fact in reason
    assert select_switchover_target(o, None)[0] == "n3"


def test_outdated_report_shows_no_delayed_replay() -> None:
    o = leading(peers={"n2": peer(N2, is_replay_blocked=True, position=at(1, END_LSN))})
    assert list_blocked_standbys(o) == list_replaying_standbys(o) == []


@cases(
    "o, is_worth_it",
    {
        "target": (leading(), True),
        "no target": (leading(0, peers={"n2": polled(N2)}), False),
        "reconnecting": (leading(peers={"n2": polled(N2, dcs_connected=False)}), True),
        "agent stopped": (leading(peers={"n2": peer(N2, dcs_connected=False)}), False),
        "not streaming": (leading(peers={"n2": polled(N2, dcs_connected=False, streaming=False)}), False),
    },
)
def test_switchover_is_retried_only_if_it_may_get_a_target(o: Observation, is_worth_it: bool) -> None:
    assert is_switchover_worth_retrying(o) is is_worth_it


@cases(
    "member, state, is_leaving",
    {
        "to a standby": (N1, make_state().with_switchover_target("n2"), True),
        "to a region": (N1, make_state().start_region_switchover(Region(1, 1, "dr", "id", ())), True),
        "planned restart": (N1, make_state().with_switchover_target("n1"), False),
        "none": (N1, make_state(), False),
        "on a standby": (N3, make_state().with_switchover_target("n2"), False),
        "on a witness in an election": (None, make_state().with_switchover_target("n3").open_epoch(), False),
        "no cluster state": (N1, None, False),
    },
)
def test_only_the_primary_switches_away(member: Member | None, state: ClusterState | None, is_leaving: bool) -> None:
    assert is_switching_away(observation(member, cluster_state=state)) is is_leaving


def test_dry_run_stops_the_primary_and_promotes_the_target() -> None:
    steps = describe_switchover_steps(leading(), "n2")
    assert [list_names(step) for step in steps] == ["", "n1", "", "n1 n2", "n2", "n1", "n2 n1"]
