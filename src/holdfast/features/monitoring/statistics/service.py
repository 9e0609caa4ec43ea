"""Agent service that samples statistics in the background, so that a scrape never waits for PostgreSQL or a disk."""

from collections.abc import Callable

import psutil
import structlog

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.activity.sampler import ActivitySampler
from holdfast.features.monitoring.statistics.metrics import STATISTICS_METRICS, CounterTotals, Reading
from holdfast.features.monitoring.statistics.queries import HostReader, read_server
from holdfast.postgres.instance import Instance
from holdfast.system import schedule

log = structlog.get_logger(__name__)

STATISTICS_INTERVAL_S = 5
"""Interval at which an agent samples the server's statistics and the host for its metrics."""


class StatisticsService:
    """The latest readings of one node. A failed sample removes its metrics instead of leaving old values."""

    def __init__(
        self,
        instance: Instance,
        sampler: ActivitySampler,
        report_lag: Callable[[dict[str, int]], None] = lambda lag_bytes: None,
    ) -> None:
        self._report_lag = report_lag
        self._sampler = sampler
        self._instance = instance
        self._host = HostReader({"data": instance.layout.data_dir, "wal": instance.layout.wal_dir})
        self._totals = CounterTotals()
        self._server_readings: list[Reading] = []
        self._host_readings: list[Reading] = []

    async def run(self) -> None:
        async for _ in schedule.every(STATISTICS_INTERVAL_S, immediately=True):
            await self.sample()

    async def sample(self) -> None:
        instance = self._instance
        try:
            timeout_ms = instance.timeouts.agent_statement_timeout_ms
            self._host_readings = await instance.disk.call("statistics", self._host.read, timeout_ms)
        except (PostgresError, OSError, psutil.Error) as error:
            self._host_readings = []
            log.debug("host_statistics.failed", error=str(error))
        try:
            self._server_readings = (
                self._totals.add(await read_server(instance, self._sampler)) if instance.running else []
            )
        except PostgresError as error:
            self._server_readings = []
            log.debug("server_statistics.failed", error=str(error))
        lags = [reading for reading in self._server_readings if reading.name == "standby_replay_lag_bytes"]
        self._report_lag({lag.labels[0]: int(lag.value) for lag in lags if lag.value is not None})

    def render_metrics(self) -> bytes:
        return render_metrics(STATISTICS_METRICS, self._server_readings + self._host_readings)
