"""Background measurement of the local node: heartbeat commits, sessions, disks and load.

The measurements and the HA loop never wait for each other. An operation that hangs shows as a growing pending time.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import structlog

from holdfast.agent.dependencies import ServerHealth
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.node_health import ActivityStats, HeartbeatStats, HostResources, NodeHealth, ServerLoad
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.slowdown import SlowdownEstimator
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

ACTIVITY_WINDOW_SIZE: Final = 4
"""Samples aggregated for load figures; each is instantaneous, and PostgreSQL flushes block counts once a second."""
MIN_BLOCKS_FOR_HIT_RATIO: Final = 100
"""Block accesses below which the cache hit ratio is not meaningful."""


class TimedOperation:
    """The latency of a repeated operation, of which at most one instance runs at a time."""

    def __init__(self) -> None:
        self._started_ms: int | None = None
        self._done_ms: int | None = None
        self._latency_ms: int | None = None
        self._error: str | None = None
        self._sqlstate: str | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, operation: Callable[[], Awaitable[object]]) -> None:
        """Start ``operation`` in the background unless the previous one is still running."""
        if self._task is None or self._task.done():
            self._started_ms = monotonic_ms()
            self._task = asyncio.create_task(self._run_once(operation, self._started_ms))

    async def _run_once(self, operation: Callable[[], Awaitable[object]], started_ms: int) -> None:
        try:
            await operation()
        except (PostgresError, OSError) as error:
            self._error = str(error)
            self._sqlstate = getattr(error.__cause__, "sqlstate", None)
            log.debug("health_probe.failed", error=str(error))
        else:
            self._done_ms = monotonic_ms()
            self._error = None
            self._latency_ms = self._done_ms - started_ms
        finally:
            self._started_ms = None

    def reset(self) -> None:
        """Cancel the operation and discard all measurements."""
        if self._task is not None:
            self._task.cancel()
        self._started_ms = self._done_ms = self._latency_ms = self._error = self._task = None

    def get_timing(self) -> HeartbeatStats:
        now_ms = monotonic_ms()
        return HeartbeatStats(
            age_ms=None if self._done_ms is None else now_ms - self._done_ms,
            latency_ms=self._latency_ms,
            pending_ms=None if self._started_ms is None else now_ms - self._started_ms,
            error=self._error,
            sqlstate=None if self._error is None else self._sqlstate,
        )

    def current_latency_ms(self) -> int | None:
        """Return the last latency, or the running operation's elapsed time if that is longer."""
        pending_ms = 0 if self._started_ms is None else monotonic_ms() - self._started_ms
        return max(pending_ms, self._latency_ms or 0) if self._started_ms or self._latency_ms is not None else None


class StallTracker:
    """The time for which a counter has not changed.

    One sample adds at most two intervals, so that a suspension of the agent does not count as a stall.
    """

    def __init__(self, interval_ms: int) -> None:
        self._max_step_ms = 2 * interval_ms
        self._last: tuple[object, int] | None = None
        self.stalled_ms: int | None = None

    def observe(self, count: object, now_ms: int) -> None:
        """Record the current value of the counter or counters; None if unavailable."""
        if count is None:
            self._last = self.stalled_ms = None
            return
        previous = self._last
        self._last = (count, now_ms)
        if previous is None or previous[0] != count:
            self.stalled_ms = 0
        else:
            self.stalled_ms = (self.stalled_ms or 0) + min(now_ms - previous[1], self._max_step_ms)


class CpuBusyTracker:
    """The last time that a process was runnable for more than half of a sampling interval."""

    def __init__(self) -> None:
        self._last: tuple[float, int] | None = None
        self._last_busy_ms: int | None = None

    def observe(self, runnable_ms: float | None, now_ms: int) -> None:
        """Record the process's cumulative runnable time; None if unavailable."""
        previous = self._last
        self._last = None if runnable_ms is None else (runnable_ms, now_ms)
        if previous is not None and runnable_ms is not None and 2 * (runnable_ms - previous[0]) > now_ms - previous[1]:
            self._last_busy_ms = now_ms

    def age_ms(self, now_ms: int) -> int | None:
        return None if self._last_busy_ms is None else now_ms - self._last_busy_ms


class LoadTracker:
    """Server load, computed from recent activity samples."""

    def __init__(self) -> None:
        self._samples: deque[ActivityStats] = deque(maxlen=ACTIVITY_WINDOW_SIZE)

    def observe(self, activity: ActivityStats | None) -> None:
        """Record a sample; None if the server is not running."""
        if activity is None or (self._samples and _counters_were_reset(self._samples[-1], activity)):
            self._samples.clear()
        if activity is not None:
            self._samples.append(activity)

    def compute_load(self, local: HeartbeatStats, quorum: HeartbeatStats) -> ServerLoad:
        """Return the load, deriving the synchronous replication wait from the two heartbeat latencies."""
        active = sum(sample.active_sessions for sample in self._samples)
        waits = sum(sample.io_waiters for sample in self._samples)
        confirmed_ms = max(quorum.latency_ms or 0, quorum.pending_ms or 0)
        return ServerLoad(
            sync_wait_ms=None if quorum.latency_ms is None else max(0, confirmed_ms - (local.latency_ms or 0)),
            io_wait_percent=100 * waits / active if active else None,
            cache_miss_percent=self._cache_miss_percent(),
        )

    def _cache_miss_percent(self) -> float | None:
        counts = [
            activity.blocks_hit_and_read for activity in self._samples if activity.blocks_hit_and_read is not None
        ]
        if len(counts) < 2:
            return None
        hits, misses = (last - first for first, last in zip(counts[0], counts[-1], strict=True))
        return 100 * misses / (hits + misses) if hits + misses >= MIN_BLOCKS_FOR_HIT_RATIO else None


def _counters_were_reset(previous: ActivityStats, now: ActivityStats) -> bool:
    return (
        previous.blocks_hit_and_read is not None
        and now.blocks_hit_and_read is not None
        and sum(now.blocks_hit_and_read) < sum(previous.blocks_hit_and_read)
    )


class HealthMonitor:
    """The sampler that produces `NodeHealth`.

    A primary writes two heartbeats: the local one commits without waiting for standbys, and the quorum heartbeat waits
    for them. Together they tell a server that cannot write from one whose standbys do not confirm.
    """

    def __init__(
        self, server: ServerHealth, timeouts: Timeouts, serves_writes: Callable[[], bool], epoch: Callable[[], int]
    ) -> None:
        self._server = server
        self._timeouts = timeouts
        self._serves_writes = serves_writes
        self._epoch = epoch
        self._local_commit = TimedOperation()
        self._quorum_commit = TimedOperation()
        self._has_heartbeats = False
        self._storage_probe = TimedOperation()
        self._activity: ActivityStats | None = None
        self._resources = HostResources()
        self._disk_stall = StallTracker(timeouts.loop_interval_ms)
        self._process_stall = StallTracker(timeouts.loop_interval_ms)
        self._postmaster_cpu = CpuBusyTracker()
        self._slowdown = SlowdownEstimator()
        self._load = LoadTracker()
        self._view: ServerView | None = None
        self._position: WalPosition | None = None
        self._wal_advanced_ms: int | None = None
        self._heartbeats_seen: list[tuple[str | None, int]] = [(None, 0), (None, 0)]
        """For each heartbeat row, its value and the monotonic time at which that value was first seen."""
        self._activity_sampled_ms = 0

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write_heartbeats())
            group.create_task(self._sample_activity())
            group.create_task(self._probe_storage())
            group.create_task(self._sample_counters())

    def observe(self, view: ServerView) -> None:
        """Record the HA loop's latest poll of the server."""
        if pacing.is_idle() and self._view is not None:
            self._refresh_activity(view, self._view)
        self._view = view
        if view.position is not None and view.position != self._position:  # a failed poll is not WAL progress
            self._position = view.position
            self._wal_advanced_ms = monotonic_ms()

    def _refresh_activity(self, view: ServerView, previous: ServerView) -> None:
        """Keep a standby's evidence of replication current between the rare samples of an idle cluster."""
        if self._activity is None or view.status is not ServerStatus.STANDBY:
            return
        self._activity = replace(self._activity, last_receive_age_ms=view.last_receive_age_ms)
        self._activity_sampled_ms = monotonic_ms()
        if view.replay_lsn != previous.replay_lsn:  # an idle primary's heartbeats are punctual
            self._heartbeats_seen = [(text, self._activity_sampled_ms) for text, _ in self._heartbeats_seen]

    def get_health(self) -> NodeHealth:
        """Return the latest measurements, with their ages as of now. This performs no I/O."""
        now_ms = monotonic_ms()
        activity = self._activity
        resources = self._resources
        standby = self._view is not None and self._view.status is ServerStatus.STANDBY
        ages = [now_ms - at_ms if text is not None and standby else None for text, at_ms in self._heartbeats_seen]
        receive_age_ms = activity.last_receive_age_ms if activity is not None and standby else None
        if receive_age_ms is not None:
            receive_age_ms += now_ms - self._activity_sampled_ms
        local = self._local_commit.get_timing()
        quorum = self._quorum_commit.get_timing()
        return NodeHealth(
            local_heartbeat=local,
            quorum_heartbeat=quorum,
            wal_advance_age_ms=None if self._wal_advanced_ms is None else now_ms - self._wal_advanced_ms,
            wal_waiters=activity.wal_waiters if activity is not None else None,
            sessions=activity.sessions if activity is not None else None,
            active_sessions=activity.active_sessions if activity is not None else None,
            max_sessions=activity.max_sessions if activity is not None else None,
            data_space=resources.data_space,
            wal_space=resources.wal_space,
            storage_probe_ms=self._storage_probe.current_latency_ms(),
            storage_probe_pending_ms=self._storage_probe.get_timing().pending_ms,
            disk_stalled_ms=self._disk_stall.stalled_ms,
            processes_stalled_ms=self._process_stall.stalled_ms,
            postmaster_busy_age_ms=self._postmaster_cpu.age_ms(now_ms),
            pressure=resources.pressure,
            last_receive_age_ms=receive_age_ms,
            local_heartbeat_age_ms=ages[0],
            quorum_heartbeat_age_ms=ages[1],
            load=self._load.compute_load(local, quorum) if self._serves_writes() else None,
            slowdown=self._slowdown.slowdown,
        )

    def start_first_heartbeats(self) -> None:
        """Write a new primary's heartbeats at once. The other region's proxies get no read lease before that."""
        if not self._has_heartbeats and self._serves_writes():
            self._start_heartbeats()

    def renew_quorum_heartbeat(self) -> None:
        """Write the next quorum heartbeat early, because a proxy's read lease depends on it."""
        last = self._quorum_commit.get_timing()
        if last.age_ms is None or last.latency_ms is None or not self._serves_writes():
            return
        if last.age_ms + last.latency_ms >= self._timeouts.read_lease_ms / 4:
            self._start_quorum_heartbeat()

    def _start_heartbeats(self) -> None:
        self._has_heartbeats = True
        self._local_commit.start(lambda: self._server.write_heartbeat(self._epoch()))
        self._start_quorum_heartbeat()

    def _start_quorum_heartbeat(self) -> None:
        self._quorum_commit.start(lambda: self._server.write_quorum_heartbeat(self._epoch()))

    async def _write_heartbeats(self) -> None:
        """Write the primary's heartbeat rows, which also keep WAL flowing while clients are idle."""
        while True:
            if self._serves_writes():
                self._start_heartbeats()
            elif self._has_heartbeats and not self._is_unresponsive():
                self._has_heartbeats = False
                self._local_commit.reset()
                self._quorum_commit.reset()
            if self._has_heartbeats:
                await schedule.delay(self._timeouts.heartbeat_interval_ms / 1000)
            else:
                await pacing.pause(self._timeouts.heartbeat_interval_ms)

    def _is_unresponsive(self) -> bool:
        """Return whether the server is unresponsive. It may still be the primary, so pending commits stay reported."""
        return self._view is not None and self._view.status is ServerStatus.UNRESPONSIVE

    async def _sample_activity(self) -> None:
        while True:
            await pacing.pause(self._timeouts.heartbeat_interval_ms)
            running = self._view is not None and self._view.status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)
            try:
                activity = await self._server.sample_activity() if running else None
            except PostgresError as error:
                log.debug("activity_sample.failed", error=str(error))
                continue
            self._activity = activity
            self._activity_sampled_ms = monotonic_ms()
            self._load.observe(activity)
            if activity is not None:
                self._track_heartbeats(activity)

    def _track_heartbeats(self, activity: ActivityStats) -> None:
        for row, text in enumerate(activity.heartbeats):
            if text != self._heartbeats_seen[row][0]:
                self._heartbeats_seen[row] = text, self._activity_sampled_ms

    async def _sample_counters(self) -> None:
        """Sample disk writes and CPU use.

        Reading every server process is costly, so do it only while a commit waits.
        """
        timeouts = self._timeouts
        measured_ms = monotonic_ms()
        while True:
            self._disk_stall.observe(self._server.read_completed_writes(), monotonic_ms())
            waits = self._local_commit.get_timing().pending_ms is not None
            self._process_stall.observe(self._server.read_timeslice_counts() if waits else None, monotonic_ms())
            self._postmaster_cpu.observe(self._server.read_postmaster_runnable_ms(), monotonic_ms())
            was_idle = pacing.is_idle()
            await self._pause(timeouts.loop_interval_ms, timeouts.max_idle_loop_interval_ms)
            elapsed_ms = monotonic_ms() - measured_ms
            if not pacing.is_idle() or elapsed_ms > timeouts.max_idle_loop_interval_ms - timeouts.loop_interval_ms / 2:
                measured_ms += elapsed_ms
                self._measure_slowdown(elapsed_ms, max(1, elapsed_ms // timeouts.loop_interval_ms) if was_idle else 1)

    def _measure_slowdown(self, elapsed_ms: int, steps: int) -> None:
        """Attribute the CPU wait to the last of ``steps`` equal periods, so that a long sample does not dilute it."""
        waited_s = self._server.measure_cpu_wait_s(elapsed_ms / 1000)
        step_s = elapsed_ms / 1000 / steps
        for later_steps in reversed(range(steps)):
            self._slowdown.observe(step_s, min(step_s, max(0.0, waited_s - later_steps * step_s)))

    async def _probe_storage(self) -> None:
        while True:
            self._storage_probe.start(self._server.probe_storage)
            try:
                self._resources = await self._server.sample_resources()
            except PostgresError as error:
                log.debug("resource_sample.failed", error=str(error))
            await self._pause(self._timeouts.storage_probe_interval_ms, self._timeouts.idle_check_interval_ms)

    async def _pause(self, interval_ms: int, idle_standby_interval_ms: int) -> None:
        """Sleep between measurements. Those of a primary are evidence of its failure, and keep their interval."""
        await pacing.pause(interval_ms, interval_ms if self._has_heartbeats else idle_standby_interval_ms)
