"""Readiness of copies, gaps, restarts of standbys and stalled consumers."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import DeposedLeader, EpochPhase
from holdfast.core.model.lsn import Lsn
from holdfast.features.cdc import rules
from holdfast.features.cdc.rules import SLOT_RESTART_INTERVAL_MS
from holdfast.features.cdc.types import Slot, SlotMarker, SlotRegistry, SyncResponse
from holdfast_lab.drill.cdc.checks import check_stream
from tests.support.ha.builders import N1, N2, N3, at, make_state, observation, primary, streaming

MARKER = SlotMarker(at(1, 100), 2, True)
SOURCE = Slot("orders", "app", "pgoutput", Lsn(500), Lsn(400), 50, marker=MARKER)
BEHIND = {"confirmed_lsn": Lsn(450), "catalog_xmin": 40}


@pytest.mark.parametrize(
    ("changes", "feedback", "is_ready"),
    [
        ({}, 50, True),
        ({}, None, False),
        ({"marker": replace(MARKER, epoch=1)}, None, True),
        ({"marker": replace(MARKER, is_ready=False)}, 50, True),
        (BEHIND, 40, True),
        (BEHIND, 2**32 - 5, True),
        (BEHIND, 45, False),
        ({**BEHIND, "marker": replace(MARKER, epoch=1)}, 40, False),
        ({**BEHIND, "marker": replace(MARKER, is_ready=False)}, 40, False),
        ({"confirmed_lsn": Lsn(700)}, 50, False),
    ],
)
def test_copy_is_ready_only_while_its_catalog_rows_are_protected(
    changes: dict[str, Any], feedback: int | None, is_ready: bool
) -> None:
    marker, problem = rules.assess_copy(
        replace(SOURCE, **changes), SOURCE, SyncResponse(2, (), Lsn(600), feedback), 600
    )
    assert (marker.is_ready, problem is None) == (is_ready, is_ready)


@pytest.mark.parametrize(
    "changes",
    [
        {"marker": None},
        {"marker": replace(MARKER, slot_id=at(1, 90))},
        {"is_invalidated": True},
        {"two_phase": True},
        {"marker": replace(MARKER, epoch=1, is_ready=False)},
        {"marker": replace(MARKER, epoch=1), "confirmed_lsn": Lsn(700)},
    ],
)
def test_copy_of_another_slot_or_history_is_dropped(changes: dict[str, Any]) -> None:
    assert rules.find_drop_reason(replace(SOURCE, **changes), SOURCE, 2, 600) is not None


def test_former_primary_keeps_its_slot_and_standby_keeps_a_slot_of_its_client() -> None:
    own = replace(SOURCE, marker=replace(MARKER, epoch=1), confirmed_lsn=Lsn(550))
    assert rules.find_drop_reason(own, SOURCE, 2, 600) is None
    assert rules.find_drop_reason(own, None, 2, 600) is not None
    assert rules.find_drop_reason(replace(own, marker=None), None, 2, 600) is None


def test_missing_slot_is_a_gap_only_after_a_promotion() -> None:
    registry = rules.update_registry(SlotRegistry(), [SOURCE], at(2, 500), "n1")
    assert rules.update_registry(registry, [SOURCE], at(2, 600), "n1") is registry
    assert rules.update_registry(registry, [], at(1, 900), "n3") is registry
    dropped = rules.update_registry(registry, [], at(2, 600), "n1")
    assert (dropped.gaps, rules.is_dropped(SOURCE, dropped), rules.is_dropped(SOURCE, registry)) == ((), True, False)
    assert not rules.is_dropped(SOURCE, SlotRegistry(at(1, 50)))
    followed = rules.update_registry(registry, [SOURCE], at(3, 600), "n2")
    assert rules.update_registry(followed, [], at(3, 700), "n2").gaps == ()
    assert rules.update_registry(registry, [], at(3, 600), "n2", [SOURCE]).gaps == ()
    recreated = replace(SOURCE, marker=SlotMarker(at(3, 600), 3, True))
    for slots in ([], [recreated]):
        lost = rules.update_registry(registry, slots, at(3, 600), "n2")
        assert [gap.name for gap in rules.update_registry(lost, [recreated], at(4, 700), "n3").gaps] == ["orders"]


def test_invalidated_slot_is_a_gap_and_is_not_copied() -> None:
    slots = [replace(SOURCE, is_invalidated=True)]
    (gap,) = rules.update_registry(SlotRegistry(at(2, 500), {"orders": MARKER.slot_id}), slots, at(2, 600), "n1").gaps
    assert "max_slot_wal_keep_size" in gap.reason
    assert rules.select_copied(slots) == ()


def test_standby_restarts_only_alone_in_a_serving_cluster_that_does_not_need_it() -> None:
    both = primary(1, 500, replicas=(streaming(N2, 500), streaming(N3, 500)))
    o = observation(N1, server=both, cluster_state=make_state())
    assert rules.find_standby_restart_blocker(o, "n2", None) is None
    assert rules.find_standby_restart_blocker(o, "n2", "n3") == "n3 restarts first"
    for blocked in (
        replace(o, server=replace(both, replicas=both.replicas[:1])),
        replace(o, policy=DEFAULT_POLICY.with_changes({"paused": True})),
        replace(o, cluster_state=make_state(2, EpochPhase.PROMOTING, N3)),
        replace(o, cluster_state=make_state().with_switchover_target("n3")),
    ):
        assert rules.find_standby_restart_blocker(blocked, "n2", None) is not None


def list_stalled_ms(sample: Callable[[int], dict[str, Any]], lag_bytes: int = 1000) -> list[int]:
    """Return the times within two minutes at which a consumer counts as stalled."""
    activity, stalled = None, []
    for now_ms in range(0, 120_000, 500):
        slot = replace(SOURCE, **{"walsender_pid": 7, "is_walsender_waiting": True, **sample(now_ms)})
        activity = rules.track_consumer(activity, slot, lag_bytes, now_ms)
        stalled += [now_ms] * (activity.stall_reason is not None)
    return stalled


@pytest.mark.parametrize("interval_ms", [1000, 5000, 10_000])
def test_idle_consumer_that_replies_is_not_stalled(interval_ms: int) -> None:
    assert list_stalled_ms(lambda now: {"reply_time": str(now // interval_ms)}) == []


def test_silent_consumer_is_stalled_until_it_replies_unless_the_walsender_is_busy() -> None:
    def sample(now: int) -> dict[str, Any]:
        return {"reply_time": str(20 if 20_000 <= now < 30_000 else now // 1000)}

    assert list_stalled_ms(sample) == list(range(23_000, 30_000, 500))
    assert list_stalled_ms(lambda now: {**sample(now), "is_walsender_waiting": False}) == []


def test_consumer_that_fails_after_each_connection_stays_stalled() -> None:
    def sample(now: int) -> dict[str, Any]:
        return {"walsender_pid": now // 5000 + 1 if now % 5000 < 1000 else None, "reply_time": str(now)}

    assert list_stalled_ms(sample) == list(range(4000, 120_000, 500))


def test_consumer_that_confirms_nothing_is_stalled_but_one_that_polls_is_not() -> None:
    assert list_stalled_ms(lambda now: {"reply_time": str(now)}, rules.STALL_LAG_BYTES)[0] == 60_000
    assert list_stalled_ms(lambda now: {"walsender_pid": None})[0] == 60_000
    assert list_stalled_ms(lambda now: {"walsender_pid": None, "confirmed_lsn": Lsn(now // 30_000)}) == []


@pytest.mark.parametrize(
    ("use", "counts", "slowdown", "is_polled"),
    [
        pytest.param(rules.InactiveUse(), [5, 5], 1, False, id="unused"),
        pytest.param(rules.InactiveUse(), [5, 6, 6], 1, True, id="read between samples"),
        pytest.param(rules.InactiveUse(), [5, 0], 1, False, id="statistics reset"),
        pytest.param(rules.InactiveUse(decoded_count=0), [1], 1, True, id="new slot"),
        pytest.param(rules.InactiveUse(streamed_ms=0), [5, 6, 9, 9, 9], 1, False, id="late statistics"),
        pytest.param(rules.InactiveUse(streamed_ms=0), [5, 5, 5, 5, 6], 1, True, id="read after a stream"),
        pytest.param(rules.InactiveUse(streamed_ms=0), [5, 5, 5, 5, 6, 6, 6, 6], 2, False, id="saturated host"),
    ],
)
def test_slot_is_polled_if_it_decodes_without_a_known_stream(
    use: rules.InactiveUse, counts: list[int], slowdown: int, is_polled: bool
) -> None:
    for second, count in enumerate(counts):
        use = rules.track_inactive_use(use, count, second * 1000, slowdown)
    assert use.is_polled == is_polled


@pytest.mark.parametrize(
    ("was_unprotected", "use", "is_direct", "is_async", "expected"),
    [
        pytest.param(False, rules.InactiveUse(), None, True, False, id="unused"),
        pytest.param(False, rules.InactiveUse(is_polled=True), None, False, True, id="polled"),
        pytest.param(False, rules.InactiveUse(streamed_ms=0), None, False, False, id="brief"),
        pytest.param(False, rules.InactiveUse(streamed_ms=0), None, True, True, id="brief and asynchronous"),
        pytest.param(True, rules.InactiveUse(streamed_ms=0), None, False, True, id="only announced"),
        pytest.param(True, rules.InactiveUse(streamed_ms=0), False, False, False, id="relayed"),
        pytest.param(False, rules.InactiveUse(streamed_ms=0), True, False, True, id="direct"),
    ],
)
def test_slot_is_unprotected_until_a_sample_shows_a_safe_stream(
    was_unprotected: bool, use: rules.InactiveUse, is_direct: bool | None, is_async: bool, expected: bool
) -> None:
    assert SOURCE.marker is not None
    slot = replace(SOURCE, marker=replace(SOURCE.marker, is_unprotected=was_unprotected))
    assert rules.is_unprotected(slot, use, is_direct=is_direct, is_async=is_async) == expected


def test_table_synchronization_slot_is_ready_nowhere() -> None:
    activity = rules.track_consumer(None, replace(SOURCE, name="pg_16400_sync_16390_7312", marker=None), 0, 0)
    assert "copy a table" in rules.build_status(activity, Lsn(600), {"n2": None}).not_ready_on["n2"]


@pytest.mark.parametrize(
    ("numbers", "problem"), [([1, 2, 1, 2], ""), ([1], "lacks 1"), ([1, 2, 3], "discarded"), ([2, 1], "out of order")]
)
def test_drill_detects_each_defect_of_a_stream(numbers: list[int], problem: str) -> None:
    problems = check_stream("subscriber", [(1, number) for number in numbers], {(1, 1), (1, 2)})
    assert [problem in text for text in problems] == [True] * bool(problem)


def test_standby_drops_a_table_sync_slot_only_if_it_is_unused() -> None:
    unused = Slot("pg_16390_sync_16385_7", "app", "pgoutput", Lsn(1), Lsn(1), 1)
    assert rules.find_drop_reason(unused, None, 1, 1) is not None
    assert rules.find_drop_reason(replace(unused, walsender_pid=1), None, 1, 1) is None


def test_restart_that_did_not_help_defers_the_next_only_under_the_same_primary() -> None:
    last = rules.SlotRestart(epoch=3, at_ms=1000)
    assert rules.may_restart_again(None, 3, 2000)
    assert not rules.may_restart_again(last, 3, 2000)
    assert rules.may_restart_again(last, 3, 1000 + SLOT_RESTART_INTERVAL_MS)
    assert rules.may_restart_again(last, 4, 2000)


def test_slots_of_both_regions_are_lost_when_a_standby_region_is_promoted() -> None:
    own = rules.update_registry(SlotRegistry(), [SOURCE], at(2, 600), "n1")
    remote = replace(SOURCE, name="audit", marker=SlotMarker(at(3, 700), 3, True))
    standby = rules.mirror_registry(own, [remote, replace(remote, name="dropped")], 2)
    standby = rules.mirror_registry(standby, [remote], 3)
    assert rules.is_dropped(SOURCE, standby)  # a node that was down still has its copy
    promoted = rules.update_registry(standby, [], at(4, 800), "n1")
    assert [(gap.name, gap.epoch) for gap in promoted.gaps] == [("orders", 2), ("audit", 4)]
    assert all("between regions" in gap.reason for gap in promoted.gaps)
    assert rules.mirror_registry(promoted, [remote], 3) is promoted


@pytest.mark.parametrize(
    ("failover_epoch", "forced_epoch", "names"), [(2, 2, []), (3, 2, ["direct"]), (3, 3, ["orders", "direct"])]
)
def test_only_a_new_failover_loses_unprotected_slots(failover_epoch: int, forced_epoch: int, names: list[str]) -> None:
    direct = replace(SOURCE, name="direct", marker=replace(MARKER, is_unprotected=True))
    registry = rules.update_registry(SlotRegistry(), [SOURCE, direct], at(2, 500), "n1")
    state = replace(make_state(), deposed_leaders=(DeposedLeader("n1", failover_epoch),), forced_epoch=forced_epoch)
    slots = [SOURCE, direct, replace(direct, name="new")]
    assert [gap.name for gap in rules.add_failover_gaps(registry, slots, state).gaps] == names
