"""Pacing of batches by replica lag and client latency."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass

from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxies
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.migrate.pacing_rules import (
    MIN_BATCH_ROWS,
    choose_batch_rows,
    choose_pause_ratio,
    estimate_p99_ms,
)
from holdfast.features.migrate.session import MigrationSession
from holdfast.system import schedule
from holdfast.system.waiting import Wait

MIGRATION_SAMPLE_INTERVAL_S = 0.5
"""Interval at which batched work reads the replica lag and the clients' latency."""
MIGRATION_REPORT_INTERVAL_S = 5.0


@dataclass(frozen=True, slots=True)
class LoadSample:
    """The largest replay lag of a streaming standby, and each proxy's latency histogram since its start."""

    lag_bytes: int
    standby: str
    histograms: dict[str, list[int]]


async def sample_load(cluster: ClusterClient) -> LoadSample:
    """Query the agents and the proxies. Those that do not respond are omitted."""
    reports, responses = await asyncio.gather(cluster.fetch_reports(), query_proxies(cluster))
    nodes = [report for report in reports.values() if report is not None]
    end = max((int(r.position.lsn) for r in nodes if r.position and r.status is ServerStatus.PRIMARY), default=0)
    lags = [(end - int(r.replay_lsn), r.node) for r in nodes if r.streaming and r.replay_lsn is not None]
    histograms = {}
    for response in responses:
        if response.status is not None:
            ports = response.status["latency"]["ports"].values()
            counts = [histogram["counts"] for port in ports for histogram in port.values()]
            histograms[response.proxy.name] = [sum(bucket) for bucket in zip(*counts, strict=True)]
    return LoadSample(*max([(0, ""), *lags]), histograms)


class Pacer:
    """The pauses between batches. Without a cluster, as in a rehearsal, there are none."""

    def __init__(self, cluster: ClusterClient | None, session: MigrationSession) -> None:
        self._cluster = cluster
        self._session = session
        self._ratio = 0.0
        self._sampled_at = -MIGRATION_SAMPLE_INTERVAL_S
        self._previous: dict[str, list[int]] = {}
        self._request_count = 0
        self._baseline_ms: float | None = None

    def start_batches(self, label: str) -> Batches:
        return Batches(self, self._session, label)

    async def pause(self, batch_s: float) -> None:
        """Wait after a batch that took ``batch_s``, and for as long as a standby lags."""
        if self._cluster is None:
            return
        limits = self._session.limits
        report = self._session.report
        if time.monotonic() - self._sampled_at >= MIGRATION_SAMPLE_INTERVAL_S:
            sample = await sample_load(self._cluster)
            p99_ms = self._measure_p99_ms(sample)
            previous = self._ratio
            self._ratio = choose_pause_ratio(previous, p99_ms, self._baseline_ms, limits.max_p99_ms)
            if previous < 1 <= self._ratio:
                report(f"slowing down: the clients' p99 exceeds {p99_ms:g} ms")
            if sample.lag_bytes > limits.max_lag_bytes:
                report(f"waiting: {sample.standby} has {sample.lag_bytes / 1024**2:.0f} MB of WAL to replay")
            wait = Wait(None, poll_s=MIGRATION_SAMPLE_INTERVAL_S)
            while sample.lag_bytes > limits.max_lag_bytes:
                await wait.pause()
                sample = await sample_load(self._cluster)
            self._sampled_at = time.monotonic()
        await schedule.delay(min(batch_s, MIGRATION_SAMPLE_INTERVAL_S) * self._ratio)

    def _measure_p99_ms(self, sample: LoadSample) -> float | None:
        """Return the p99 since the previous sample. The first sample gives the baseline."""
        if not self._previous:
            self._baseline_ms = estimate_p99_ms([sum(b) for b in zip(*sample.histograms.values(), strict=True)])
        increases = [
            [max(0, new - old) for new, old in zip(counts, self._previous[name], strict=True)]
            for name, counts in sample.histograms.items()
            if name in self._previous
        ]
        own_count = self._session.request_count - self._request_count
        self._previous = sample.histograms
        self._request_count = self._session.request_count
        return estimate_p99_ms([sum(bucket) for bucket in zip(*increases, strict=True)], own_count)


class Batches:
    """The sizes and the progress of one series of batches."""

    def __init__(self, pacer: Pacer, session: MigrationSession, label: str) -> None:
        self.total_rows = 0
        self._pacer = pacer
        self._session = session
        self._label = label
        self._rows = MIN_BATCH_ROWS
        self._started_s = time.monotonic()
        self._reported_s = time.monotonic()
        self._work_s = 0.0

    def begin(self) -> int:
        """Return the number of rows for an attempt. After conflicts, a smaller batch meets fewer locked rows."""
        self._started_s = time.monotonic()
        return max(1, self._rows >> self._session.conflict_count)

    @contextlib.contextmanager
    def measure(self) -> Iterator[None]:
        """Enclose the statement that processes the rows."""
        started_s = time.monotonic()
        yield
        self._work_s = time.monotonic() - started_s

    async def finish(self, rows: int) -> None:
        """Count the rows of a committed batch, and pause."""
        now_s = time.monotonic()
        overhead_s = now_s - self._started_s - self._work_s
        target_s = self._session.limits.lock_timeout_ms / 1000
        self._rows = choose_batch_rows(self._rows >> self._session.conflict_count, self._work_s, overhead_s, target_s)
        self.total_rows += rows
        if now_s - self._reported_s >= MIGRATION_REPORT_INTERVAL_S:
            self._session.report(f"{self._label}: {self.total_rows:,} rows")
            self._reported_s = now_s
        await self._pacer.pause(self._work_s)
