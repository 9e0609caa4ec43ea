"""For how long something stood still, as far as it was watched; and what a server does."""

from __future__ import annotations

from dataclasses import replace

from holdfast.agent.health_monitor import ACTIVITY_WINDOW_SIZE, CpuBusyTracker, LoadTracker, StallTracker
from holdfast.model.node_health import ActivityStats, HeartbeatStats, ServerLoad


def test_what_is_counted_stands_still_until_it_moves() -> None:
    disk = StallTracker(250)
    assert disk.stalled_ms is None
    seen: list[int | None] = []
    for now_ms, count in ((0, 7), (250, 7), (500, 7), (750, 8), (1000, 8)):
        disk.observe(count, now_ms)
        seen.append(disk.stalled_ms)
    assert seen == [0, 250, 500, 0, 250]


def test_a_watcher_that_slept_has_not_seen_it_stand_still() -> None:
    disk = StallTracker(250)
    disk.observe(7, 0)
    disk.observe(7, 60_000)
    assert disk.stalled_ms == 500


def test_what_cannot_be_counted_any_more_begins_anew() -> None:
    disk = StallTracker(250)
    disk.observe(7, 0)
    disk.observe(7, 250)
    disk.observe(None, 500)
    assert disk.stalled_ms is None
    disk.observe(7, 750)
    assert disk.stalled_ms == 0


def test_who_wants_the_processor_for_most_of_the_time_is_busy() -> None:
    postmaster = CpuBusyTracker()
    postmaster.observe(100.0, 1000)
    postmaster.observe(200.0, 1250)
    assert postmaster.age_ms(1250) is None
    postmaster.observe(330.0, 1500)
    assert postmaster.age_ms(1500) == 0
    postmaster.observe(None, 1750)
    postmaster.observe(0.5, 2000)  # another life of the server
    assert postmaster.age_ms(2000) == 500


def survey(active: int, io_waits: int, blocks: tuple[int, int] | None) -> ActivityStats:
    return ActivityStats(active + 3, active, 100, 0, io_waiters=io_waits, blocks_hit_and_read=blocks)


def test_what_a_server_does_for_its_clients_is_told_as_shares_over_its_last_surveys() -> None:
    work, fast, slow = LoadTracker(), HeartbeatStats(latency_ms=3), HeartbeatStats(latency_ms=40)
    assert work.compute_load(HeartbeatStats(), HeartbeatStats()) == ServerLoad()
    work.observe(survey(10, 1, (1000, 1000)))
    assert work.compute_load(fast, slow) == ServerLoad(sync_wait_ms=37, io_wait_percent=10)
    work.observe(survey(30, 9, (1600, 1400)))
    assert work.compute_load(fast, slow) == ServerLoad(sync_wait_ms=37, io_wait_percent=25, cache_miss_percent=40)
    assert work.compute_load(fast, replace(slow, pending_ms=2003)).sync_wait_ms == 2000
    for _ in range(ACTIVITY_WINDOW_SIZE):
        work.observe(survey(0, 0, (1600, 1450)))
    assert work.compute_load(slow, fast) == ServerLoad(sync_wait_ms=0)  # nobody asks for anything


def test_counters_that_begin_anew_are_no_blocks() -> None:
    work = LoadTracker()
    for blocks in ((1000, 1000), (10, 10)):
        work.observe(survey(1, 0, blocks))
    assert work.compute_load(HeartbeatStats(), HeartbeatStats()).cache_miss_percent is None
    work.observe(survey(1, 0, (910, 110)))
    assert work.compute_load(HeartbeatStats(), HeartbeatStats()).cache_miss_percent == 10
    work.observe(None)
    assert work.compute_load(HeartbeatStats(), HeartbeatStats()) == ServerLoad()
