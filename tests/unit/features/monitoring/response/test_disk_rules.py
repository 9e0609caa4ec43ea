"""The forecast of free space, the stages of the response, and the cause of a shortage."""

from collections.abc import Callable
from dataclasses import replace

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
