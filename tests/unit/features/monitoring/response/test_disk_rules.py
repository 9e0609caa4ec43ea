"""The forecast of free space, the stages of the response, and the cause of a shortage."""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.features.monitoring.response.disk_rules import (
    LOW,
    DepletionForecast,
    VolumeMonitor,
    count_removable_bytes,
    diagnose_volume,
)
from holdfast.features.monitoring.response.types import SlotUsage, SpaceUsage, VolumeState
from tests.support.agent.context import fake

MIB, GIB = 1024**2, 1024**3
VOLUME = VolumeState("data", 2 * GIB, 100 * GIB)
WAL = SpaceUsage(wal_bytes=4 * GIB, past_wal_bytes=4 * GIB, keep_bytes=256 * MIB)


def forecast(free: Callable[[int], int], duration_s: int) -> list[float | None]:
    trend = DepletionForecast()
    return [trend.update(now_s, free(now_s)) for now_s in range(0, duration_s, 2)]


@pytest.mark.parametrize(("rate", "duration_s"), [(100 * MIB, 20), (5 * MIB, 200), (MIB // 2, 2000)])
def test_steady_decrease_is_forecast(rate: int, duration_s: int) -> None:
    result = forecast(lambda now_s: 10 * GIB - rate * now_s, duration_s)[-1]
    assert result == pytest.approx(10 * GIB / rate - duration_s, rel=0.05)


@pytest.mark.parametrize(
    "free",
    [
        lambda now_s: 20 * GIB,
        lambda now_s: 20 * GIB - 15 * GIB * (now_s > 700),
        lambda now_s: 20 * GIB - (now_s % 300) * GIB // 300,
        lambda now_s: 500 * GIB - min(now_s, 60) * 100 * MIB,
    ],
    ids=["constant", "one jump", "checkpoints", "short bulk load"],
)
def test_harmless_pattern_gives_no_forecast(free: Callable[[int], int]) -> None:
    assert set(forecast(free, 30_000)) == {None}


def test_cleanup_does_not_hide_a_continuing_decrease() -> None:
    assert forecast(lambda now_s: 4 * GIB - 50 * MIB * now_s + 3 * GIB * (now_s > 20), 40)[-1] is not None


def test_filling_volume_delays_then_rejects_and_resumes_with_a_margin() -> None:
    monitor, stages = VolumeMonitor(Thresholds()), []
    for step, free_mib in enumerate([*range(3000, 400, -100), 600, 700, 5000]):
        monitor.update(2 * step, replace(VOLUME, free_bytes=free_mib * MIB), step * 50 * MIB)
        restriction = monitor.find_restriction()
        stages.append((free_mib, restriction and ("delay" if restriction.slowdown else "reject")))
    assert stages[19:21] == [(1100, None), (1000, "delay")]
    assert stages[-5:] == [(600, "delay"), (500, "reject"), (600, "reject"), (700, "delay"), (5000, None)]


def watch(free_mib: Callable[[int], int], wal_mib_per_s: float) -> list[VolumeMonitor]:
    """Return the state of a monitor after each second of ten minutes."""
    monitor, states = VolumeMonitor(Thresholds()), []
    for now_s in range(600):
        monitor.update(now_s, replace(VOLUME, free_bytes=free_mib(now_s) * MIB), round(now_s * wal_mib_per_s * MIB))
        states.append(replace(monitor))
    return states


@pytest.mark.parametrize(
    "free_mib",
    [
        lambda now_s: 800,
        lambda now_s: 300 - now_s % 100,
        lambda now_s: 20_000 if now_s < 50 else 0,
        lambda now_s: max(200, 20_000 - 100 * now_s),
    ],
    ids=["low", "very low with checkpoints", "filled by another program", "nearly filled by another program"],
)
def test_shortage_that_writes_did_not_cause_is_only_reported(free_mib: Callable[[int], int]) -> None:
    states = watch(free_mib, 1)
    assert states[-1].needs_attention
    assert not any(state.find_restriction() or state.must_stop(is_writing=True, temp_bytes=0) for state in states)
    assert min(state.write_reserves for state in states) >= LOW


@pytest.mark.parametrize(("start_mib", "rejected_mib"), [(3000, 544), (300, 99)])
def test_writes_that_fill_a_volume_are_rejected(start_mib: int, rejected_mib: int) -> None:
    states = watch(lambda now_s: max(0, start_mib - 5 * now_s // 16 * 16), 5)
    first = next(state.state for state in states if state.is_rejecting)
    assert first is not None
    assert rejected_mib - 16 <= first.free_bytes // MIB < rejected_mib


def test_only_large_temporary_files_stop_a_statement() -> None:
    monitor = watch(lambda now_s: 200, 1)[-1]
    assert monitor.must_stop(is_writing=False, temp_bytes=GIB)
    assert not monitor.must_stop(is_writing=False, temp_bytes=10 * MIB)


def test_restore_that_fits_does_not_pause_itself() -> None:
    assert not any(state.pauses_background_work for state in watch(lambda now_s: 80_000 - 100 * now_s, 0))


def test_lack_of_inodes_is_named() -> None:
    monitor = VolumeMonitor(Thresholds())
    monitor.update(0, replace(VOLUME, free_inodes=10), 0)
    assert monitor.needs_attention
    assert monitor.state is not None
    assert diagnose_volume("n1", monitor.state, WAL, has_wal=True).code == "inodes"


@pytest.mark.parametrize(
    ("space", "cause"),
    [
        (replace(WAL, slots=(SlotUsage("holdfast_n2", True, 0), SlotUsage("cdc", False, 3 * GIB))), "slot"),
        (replace(WAL, slots=(SlotUsage("holdfast_n2", False, 3 * GIB),)), "standby_slot"),
        (replace(WAL, slots=(SlotUsage("holdfast__archive", False, 3 * GIB),)), "archiver"),
        (replace(WAL, unarchived_bytes=3 * GIB, slots=(SlotUsage("cdc", True, 2 * GIB),)), "archiver"),
        (replace(WAL, temp_bytes=5 * GIB), "temp_files"),
        (
            replace(WAL, slots=(SlotUsage("holdfast__rewind", False, 3 * GIB), SlotUsage("a", False, MIB))),
            "data_growth",
        ),
        (replace(WAL, wal_bytes=60 * GIB), "wal_size"),
        (None, "disk_filling"),
    ],
)
def test_largest_user_of_space_is_named(space: SpaceUsage | None, cause: str) -> None:
    assert diagnose_volume("n1", VOLUME, space, has_wal=True).code == cause


def test_slot_is_not_blamed_for_a_volume_without_wal() -> None:
    space = replace(WAL, slots=(SlotUsage("cdc", False, 3 * GIB),))
    assert diagnose_volume("n1", VOLUME, space, has_wal=False).code == "data_growth"


def test_retained_wal_is_no_reason_for_a_checkpoint() -> None:
    assert count_removable_bytes(replace(WAL, slots=(SlotUsage("cdc", False, 4 * GIB),))) == 0
    assert count_removable_bytes(replace(WAL, unarchived_bytes=4 * GIB)) == 0
    assert count_removable_bytes(WAL) == 4 * GIB - 256 * MIB


@pytest.mark.parametrize(("free", "expected"), [(240, 240), (241, None)])
def test_forecast_reaches_24_times_as_far_as_five_intervals(free: int, expected: int | None) -> None:
    assert forecast(lambda now_s: free + 10 - now_s, 12) == [None] * 5 + [expected]


def observe(usable_mib: int, wal_mib: int = 9999, full_in_s: float | None = None, **changes: Any) -> VolumeMonitor:
    """Return a monitor of a volume with a reserve of 512 MiB, after writes that began with ample space."""
    monitor = VolumeMonitor(Thresholds())
    monitor.update(0, replace(VOLUME, free_bytes=9 * GIB), GIB)
    monitor.update(0, replace(VOLUME, free_bytes=9 * GIB), None)
    monitor._bytes = fake(update=lambda now_s, free: full_in_s if now_s == 1 else None)
    monitor.update(1, replace(VOLUME, free_bytes=(usable_mib + 32) * MIB, **changes), GIB + wal_mib * MIB)
    return monitor


@pytest.mark.parametrize(
    ("usable_mib", "full_in_s", "actions"),
    [
        (1024, 21_600, ""),
        (1024, 21_599, "warn"),
        (1024, 60, "warn"),
        (1024, 59, "warn pause"),
        (1023, 3600, "warn pause"),
        (768, 3599, "warn pause 5.5"),
        (512, 3599, "warn pause 10.0"),
        (511, None, "warn pause reject"),
        (256, None, "warn pause reject"),
        (255, None, "warn pause reject stop"),
    ],
)
def test_stages(usable_mib: int, full_in_s: int | None, actions: str) -> None:
    monitor = observe(usable_mib, full_in_s=full_in_s)
    restriction = monitor.find_restriction()
    taken = ["warn"] * monitor.needs_attention + ["pause"] * monitor.pauses_background_work
    taken += [str(restriction.slowdown or "reject")] if restriction else []
    assert taken + ["stop"] * monitor.must_stop(is_writing=True, temp_bytes=0) == actions.split()
    assert not monitor.must_stop(is_writing=False, temp_bytes=(usable_mib + 32) * MIB)
    assert monitor.must_stop(is_writing=False, temp_bytes=9 * GIB) == ("stop" in actions)


@pytest.mark.parametrize(("wal_mib", "reserves"), [(16, math.inf), (17, 100 / ((100 + 4 * 17 + 32) / 4))])
def test_reserve_is_a_quarter_of_the_space_that_the_wal_explains(wal_mib: int, reserves: float) -> None:
    assert observe(100, wal_mib).write_reserves == reserves


@pytest.mark.parametrize(("now_s", "is_filling"), [(31, True), (31.5, False)])
def test_volume_counts_as_filling_for_thirty_seconds(now_s: float, is_filling: bool) -> None:
    monitor = observe(2000, full_in_s=100)
    monitor.update(now_s, VOLUME, None)
    assert monitor.needs_attention == is_filling


@pytest.mark.parametrize(
    ("changes", "reserves", "lacks_inodes"),
    [
        ({"total_bytes": 1000 * MIB}, 20.48, False),
        ({"free_inodes": 4000}, 4, False),
        ({"free_inodes": 3000}, 3, True),
        ({"free_inodes": 2000, "full_in_s": 9}, 2, False),
        ({"free_inodes": 1999, "full_in_s": 9}, 1.999, True),
    ],
)
def test_scarcer_resource_counts(changes: dict[str, Any], reserves: float, lacks_inodes: bool) -> None:
    state = observe(2048, **changes).state
    assert state is not None
    assert (state.reserves, state.lacks_inodes) == (reserves, lacks_inodes)


@pytest.mark.parametrize(
    ("volume", "space", "cause"),
    [
        (VOLUME, SpaceUsage(temp_bytes=GIB, unarchived_bytes=GIB, wal_bytes=49 * GIB), "data_growth"),
        (VOLUME, SpaceUsage(wal_bytes=49 * GIB + 1), "wal_size"),
        (VOLUME, SpaceUsage(temp_bytes=GIB + 1), "temp_files"),
        (replace(VOLUME, free_bytes=40 * GIB), SpaceUsage(temp_bytes=2 * GIB), "data_growth"),
        (replace(VOLUME, free_bytes=40 * GIB), SpaceUsage(temp_bytes=2 * GIB + 1), "temp_files"),
        (replace(VOLUME, name="wal"), SpaceUsage(temp_bytes=9 * GIB), "wal_size"),
        (VOLUME, SpaceUsage(unarchived_bytes=2 * GIB, slots=(SlotUsage("cdc", True, 2 * GIB),)), "archiver"),
        (VOLUME, SpaceUsage(slots=(SlotUsage("holdfast__region", True, GIB + 1),)), "region_slot"),
    ],
)
def test_user_of_space_must_be_significant(volume: VolumeState, space: SpaceUsage, cause: str) -> None:
    assert diagnose_volume("n1", volume, space, has_wal=True).code == cause


@pytest.mark.parametrize(
    ("reserves", "full_in_s", "severity", "time"),
    [(1, 119, "warning", "119 s"), (0.9, 120, "error", "2 min"), (1, 6000, "warning", "100 min")],
)
def test_finding_has_the_forecast(reserves: float, full_in_s: int, severity: str, time: str) -> None:
    finding = diagnose_volume("n1", replace(VOLUME, reserves=reserves, full_in_s=full_in_s), None, has_wal=True)
    assert (finding.severity, f" {time}:" in finding.message, "2.0 GiB" in finding.message) == (severity, True, True)
