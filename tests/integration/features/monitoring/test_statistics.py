"""Server and host metrics of a real primary and standby."""

import asyncio
from collections.abc import Callable

import pytest

from holdfast.features.monitoring.activity.sampler import ActivitySampler
from holdfast.features.monitoring.statistics.metrics import STATISTICS_METRICS
from holdfast.features.monitoring.statistics.service import StatisticsService
from tests.support.metrics import Figures, parsed
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live


async def sample_until(service: StatisticsService, condition: Callable[[Figures], object]) -> Figures:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            await service.sample()
            if condition(figures := parsed(service.render_metrics().decode())):
                return figures
            await asyncio.sleep(0.05)


async def test_metrics_follow_the_server_and_disappear_when_it_stops(lab: Lab) -> None:
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    await lab.execute("a", "SELECT pg_create_physical_replication_slot('abandoned', true)")
    await lab.execute("b", "SELECT pg_wal_replay_pause()")
    service = StatisticsService(primary.instance, ActivitySampler(primary.instance))
    await sample_until(service, lambda figures: ("node_wal_bytes_total",) in figures)
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 50000)")
    await lab.execute("a", "CHECKPOINT")
    client = await lab.connect("a")
    await client.execute("BEGIN")

    minimum = {
        ("node_wal_bytes_total",): 1e6,
        ("node_checkpoints_total", "requested"): 1,
        ("node_standby_replay_lag_bytes", "b"): 1e6,
        ("node_standby_lag_seconds", "b"): 1e-6,
        ("node_slot_retained_bytes", "false", "abandoned"): 1e6,
        ("node_oldest_transaction_seconds",): 0.01,
        ("node_blocks_hit_total",): 1,
        ("node_xid_age",): 1,
        ("node_disk_size_bytes", "wal"): 1e6,
    }
    figures = await sample_until(service, lambda found: all(found.get(k, 0) >= v for k, v in minimum.items()))
    missing = {metric.name.removeprefix("holdfast_") for metric in STATISTICS_METRICS} - {key[0] for key in figures}
    assert missing <= {"node_disk_inodes", "node_disk_free_inodes", "node_cpu_busy_ratio"}  # depend on the host
    await sample_until(
        StatisticsService(standby.instance, ActivitySampler(standby.instance)),
        lambda found: found.get(("node_xid_age",)),
    )

    await lab.execute("b", "SELECT pg_wal_replay_resume()")
    await sample_until(service, lambda found: found.get(("node_standby_lag_seconds", "b")) == 0)
    await primary.stop("immediate", 5000)
    figures = await sample_until(service, lambda found: ("node_xid_age",) not in found)
    assert ("node_memory_total_bytes",) in figures
