"""The health monitor's measurements, and its stall, CPU and load trackers."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.agent.health_monitor import (
    ACTIVITY_WINDOW_SIZE,
    CpuBusyTracker,
    HealthMonitor,
    LoadTracker,
    StallTracker,
    TimedOperation,
)
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.node_health import ActivityStats, HeartbeatStats, HostResources, ServerLoad
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.system import pacing
from tests.support.agent.context import fake, now_s, returning, running_all
from tests.support.ha.builders import STOPPED, TIMEOUTS, primary, standby
from tests.support.simulated_time import in_simulated_time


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


@pytest.mark.parametrize("error", [PostgresError("why"), OSError("why")])
@in_simulated_time
async def test_operation_shows_its_age_latency_pending_time_and_last_error(error: Exception) -> None:
    async def read_after(duration_s: int) -> tuple[HeartbeatStats, int | None]:
        await asyncio.sleep(duration_s)
        return operation.get_timing(), operation.current_latency_ms()

    operation = TimedOperation()
    assert await read_after(1) == (HeartbeatStats(), None)
    operation.start(lambda: asyncio.sleep(2))
    operation.start(returning(lambda: error))  # ignored while the first one runs
    assert await read_after(1) == (HeartbeatStats(pending_ms=1000), 1000)
    assert await read_after(4) == (HeartbeatStats(age_ms=3000, latency_ms=2000), 2000)
    operation.start(returning(lambda: error))
    assert await read_after(1) == (HeartbeatStats(age_ms=4000, latency_ms=2000, error="why"), 2000)
    operation.start(lambda: asyncio.sleep(9))
    assert await read_after(3) == (HeartbeatStats(age_ms=7000, latency_ms=2000, pending_ms=3000, error="why"), 3000)
    operation.reset()
    assert await read_after(9) == (HeartbeatStats(), None)


class Server:
    """A server whose commits take ``commit_s``, and whose disk and processes stand still."""

    def __init__(self, view: ServerView) -> None:
        self.serves_writes = view.status is ServerStatus.PRIMARY
        self.commit_s = 0.0
        self.quorum_commits_s: list[float] = []
        self.sample: Any = replace(activity(1, 0, None), heartbeats=("a", None), last_receive_age_ms=100)
        server = fake(
            write_heartbeat=lambda epoch: asyncio.sleep(self.commit_s),
            write_quorum_heartbeat=self._commit,
            sample_activity=returning(lambda: self.sample),
            sample_resources=returning(lambda: self.sample if isinstance(self.sample, Exception) else HostResources()),
            probe_storage=returning(str),
            read_completed_writes=lambda: 1,
            read_timeslice_counts=dict,
            read_postmaster_runnable_ms=lambda: None,
            measure_cpu_wait_s=lambda elapsed_s: 0.375 * elapsed_s,
        )
        self.monitor = HealthMonitor(server, TIMEOUTS, lambda: self.serves_writes, lambda: 1)
        self.monitor.observe(view)

    async def _commit(self, epoch: int) -> None:
        self.quorum_commits_s.append(now_s())
        await asyncio.sleep(self.commit_s)


@in_simulated_time
async def test_pending_commit_stays_reported_while_the_server_is_unresponsive() -> None:
    server = Server(primary(1, 100))
    monitor = server.monitor
    async with running_all(monitor.run()):
        await asyncio.sleep(1.125)
        assert server.quorum_commits_s == [0, 0.5, 1]
        health = monitor.get_health()
        assert (health.wal_advance_age_ms, health.disk_stalled_ms, health.processes_stalled_ms) == (1125, 1000, None)
        assert (health.last_receive_age_ms, health.local_heartbeat_age_ms, health.sessions) == (None, None, 4)
        server.commit_s = 60
        await asyncio.sleep(0.5)
        server.serves_writes = False
        monitor.observe(ServerView(ServerStatus.UNRESPONSIVE))
        await asyncio.sleep(2)
        health = monitor.get_health()
        assert (health.local_heartbeat.pending_ms, health.wal_advance_age_ms, health.load) == (2125, 3625, None)
        assert health.sessions is None
        assert abs((health.processes_stalled_ms or 0) - 2000) <= 250
        monitor.observe(STOPPED)
        await asyncio.sleep(0.5)
        assert monitor.get_health().quorum_heartbeat == HeartbeatStats()


@in_simulated_time
async def test_quorum_heartbeat_is_renewed_early_once_a_quarter_of_the_read_lease_has_passed() -> None:
    server = Server(primary(1, 100))
    server.commit_s = 0.03125
    for _ in range(9):
        server.monitor.renew_quorum_heartbeat()
        server.monitor.start_first_heartbeats()
        await asyncio.sleep(0.0625)
    server.serves_writes = False
    await asyncio.sleep(1)
    server.monitor.renew_quorum_heartbeat()
    await asyncio.sleep(1)
    assert server.quorum_commits_s == [0, 0.25, 0.5]


@in_simulated_time
async def test_evidence_of_a_standby_ages_unless_a_sample_or_an_idle_poll_renews_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def read_ages_ms() -> tuple[int | None, ...]:
        health = server.monitor.get_health()
        return health.last_receive_age_ms, health.local_heartbeat_age_ms, health.quorum_heartbeat_age_ms

    server = Server(standby(1, 100))
    async with running_all(server.monitor.run()):
        await asyncio.sleep(1.125)
        assert read_ages_ms() == (225, 625, None)
        server.sample = replace(server.sample, heartbeats=("a", "b"))
        await asyncio.sleep(0.5)
        server.sample = PostgresError()
        await asyncio.sleep(1)
        assert (read_ages_ms(), server.quorum_commits_s) == ((1225, 2125, 1125), [])
    for is_idle, lsn, ages_ms in (
        (False, 200, (1225, 2125, 1125)),
        (True, 200, (7, 2125, 1125)),
        (True, 300, (7, 0, 0)),
    ):
        monkeypatch.setattr(pacing, "is_idle", lambda is_idle=is_idle: is_idle)
        server.monitor.observe(replace(standby(1, lsn), last_receive_age_ms=7))
        assert read_ages_ms() == ages_ms


@pytest.mark.parametrize(("is_idle", "waits_s"), [(False, [0.09375] * 4), (True, [0, 0, 0.125, 0.25])])
@in_simulated_time
async def test_cpu_wait_in_the_long_sample_of_an_idle_agent_counts_as_recent(
    monkeypatch: pytest.MonkeyPatch, is_idle: bool, waits_s: list[float]
) -> None:
    monkeypatch.setattr(pacing, "is_idle", lambda: is_idle)
    monitor = Server(standby(1, 100)).monitor
    samples: list[tuple[float, float]] = []
    monitor._slowdown = fake(observe=lambda step_s, wait_s: samples.append((step_s, wait_s)))
    async with running_all(monitor.run()):
        await asyncio.sleep(2.1)
    assert samples == [(0.25, wait_s) for wait_s in waits_s] * 2
