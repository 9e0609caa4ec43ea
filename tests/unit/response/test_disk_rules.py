"""The forecast of free space, the stages of the response, and the cause of a shortage."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from holdfast.config.thresholds import Thresholds
from holdfast.response.disk_rules import DepletionForecast, VolumeMonitor, count_removable_bytes, diagnose_volume
from holdfast.response.types import SlotUsage, SpaceUsage, VolumeState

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
        monitor.update(2 * step, replace(VOLUME, free_bytes=free_mib * MIB))
        restriction = monitor.find_restriction()
        stages.append((free_mib, restriction and ("delay" if restriction.slowdown else "reject")))
    assert stages[19:21] == [(1100, None), (1000, "delay")]
    assert stages[-5:] == [(600, "delay"), (500, "reject"), (600, "reject"), (700, "delay"), (5000, None)]


def test_low_volume_that_is_not_filling_delays_nothing() -> None:
    monitor = VolumeMonitor(Thresholds())
    for now_s in range(200):
        monitor.update(now_s, replace(VOLUME, free_bytes=800 * MIB))
    assert monitor.needs_attention
    assert monitor.find_restriction() is None


def test_lack_of_inodes_rejects_writes_and_is_named() -> None:
    monitor = VolumeMonitor(Thresholds())
    monitor.update(0, replace(VOLUME, free_inodes=10))
    assert monitor.is_rejecting
    assert monitor.state is not None
    assert diagnose_volume("n1", monitor.state, WAL, has_wal=True).cause == "inodes"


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
        (None, "unknown"),
    ],
)
def test_largest_user_of_space_is_named(space: SpaceUsage | None, cause: str) -> None:
    assert diagnose_volume("n1", VOLUME, space, has_wal=True).cause == cause


def test_slot_is_not_blamed_for_a_volume_without_wal() -> None:
    space = replace(WAL, slots=(SlotUsage("cdc", False, 3 * GIB),))
    assert diagnose_volume("n1", VOLUME, space, has_wal=False).cause == "data_growth"


def test_retained_wal_is_no_reason_for_a_checkpoint() -> None:
    assert count_removable_bytes(replace(WAL, slots=(SlotUsage("cdc", False, 4 * GIB),))) == 0
    assert count_removable_bytes(replace(WAL, unarchived_bytes=4 * GIB)) == 0
    assert count_removable_bytes(WAL) == 4 * GIB - 256 * MIB
