"""The health monitor's stall, CPU and load trackers."""

from dataclasses import replace

from holdfast.agent.health_monitor import ACTIVITY_WINDOW_SIZE, CpuBusyTracker, LoadTracker, StallTracker
from holdfast.core.model.node_health import ActivityStats, HeartbeatStats, ServerLoad


def test_stall_time_grows_until_counter_changes() -> None:
    disk = StallTracker(250)
    assert disk.stalled_ms is None
    seen: list[int | None] = []
    for now_ms, count in ((0, 7), (250, 7), (500, 7), (750, 8), (1000, 8)):
        disk.observe(count, now_ms)
        seen.append(disk.stalled_ms)
    assert seen == [0, 250, 500, 0, 250]


def test_gap_between_samples_is_not_counted_as_stall() -> None:
    disk = StallTracker(250)
    disk.observe(7, 0)
    disk.observe(7, 60_000)
    assert disk.stalled_ms == 500


def test_missing_sample_resets_stall_time() -> None:
    disk = StallTracker(250)
    disk.observe(7, 0)
    disk.observe(7, 250)
    disk.observe(None, 500)
    assert disk.stalled_ms is None
    disk.observe(7, 750)
    assert disk.stalled_ms == 0


def test_process_is_busy_when_cpu_demand_dominates_interval() -> None:
    postmaster = CpuBusyTracker()
    postmaster.observe(100.0, 1000)
    postmaster.observe(200.0, 1250)
    assert postmaster.age_ms(1250) is None
    postmaster.observe(330.0, 1500)
    assert postmaster.age_ms(1500) == 0
    postmaster.observe(None, 1750)
    postmaster.observe(0.5, 2000)  # the server restarted
    assert postmaster.age_ms(2000) == 500


def activity(active: int, io_waits: int, blocks: tuple[int, int] | None) -> ActivityStats:
    return ActivityStats(active + 3, active, 100, 0, io_waiters=io_waits, blocks_hit_and_read=blocks)


def test_load_is_computed_over_recent_samples() -> None:
    tracker, fast, slow = LoadTracker(), HeartbeatStats(latency_ms=3), HeartbeatStats(latency_ms=40)
    assert tracker.compute_load(HeartbeatStats(), HeartbeatStats()) == ServerLoad()
    tracker.observe(activity(10, 1, (1000, 1000)))
    assert tracker.compute_load(fast, slow) == ServerLoad(sync_wait_ms=37, io_wait_percent=10)
    tracker.observe(activity(30, 9, (1600, 1400)))
    assert tracker.compute_load(fast, slow) == ServerLoad(sync_wait_ms=37, io_wait_percent=25, cache_miss_percent=40)
    assert tracker.compute_load(fast, replace(slow, pending_ms=2003)).sync_wait_ms == 2000
    for _ in range(ACTIVITY_WINDOW_SIZE):
        tracker.observe(activity(0, 0, (1600, 1450)))
    assert tracker.compute_load(slow, fast) == ServerLoad(sync_wait_ms=0)  # idle server


def test_counter_reset_does_not_distort_cache_miss_rate() -> None:
    tracker = LoadTracker()
    for blocks in ((1000, 1000), (10, 10)):
        tracker.observe(activity(1, 0, blocks))
    assert tracker.compute_load(HeartbeatStats(), HeartbeatStats()).cache_miss_percent is None
    tracker.observe(activity(1, 0, (910, 110)))
    assert tracker.compute_load(HeartbeatStats(), HeartbeatStats()).cache_miss_percent == 10
    tracker.observe(None)
    assert tracker.compute_load(HeartbeatStats(), HeartbeatStats()) == ServerLoad()
