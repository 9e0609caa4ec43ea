"""Prewarming: a standby loads the primary's hot blocks, and loads the remainder after its promotion."""

from __future__ import annotations

import asyncio
import contextlib

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.ops.status import read_status
from holdfast.cluster.ops.switchover import switch_over
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import CacheReport
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
CACHED = """
SELECT count(*)::int FROM pg_buffercache
 WHERE relfilenode = pg_relation_filenode('used') AND reldatabase <> 0 AND relforknumber = 0
"""
BLOCKS = 2000


def of_kind(kind: str, events: tuple[Event, ...]) -> list[Event]:
    return [event for event in events if event.kind == kind]


async def execute(cluster: LocalCluster, node: str, *statements: str, database: str = "app") -> object:
    """Run statements directly on a node, and return the first value of the last result."""
    async with await connect(cluster.superuser_dsn(node, database)) as connection:
        for statement in statements:
            cursor = await connection.execute(statement.encode())
        row = await cursor.fetchone() if cursor.description else None
        return row[0] if row else None


async def make_cold(cluster: LocalCluster, node: str) -> None:
    """Restart the node's server with no WAL to replay, so that its buffer cache is empty."""
    await execute(cluster, await current_leader(cluster), "CHECKPOINT")
    lsn = await execute(cluster, await current_leader(cluster), "SELECT pg_current_wal_flush_lsn()")
    async with asyncio.timeout(TIMEOUT_S):
        while not await execute(cluster, node, f"SELECT pg_last_wal_replay_lsn() >= '{lsn}'"):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    await execute(cluster, node, "CHECKPOINT")
    began, now = "SELECT pg_postmaster_start_time()", None
    before = await execute(cluster, node, began)
    await cluster.kill_postgres(node)
    async with asyncio.timeout(TIMEOUT_S):
        while now in (None, before):
            with contextlib.suppress(psycopg.OperationalError):
                now = await execute(cluster, node, began)
            await asyncio.sleep(0.02)
    await wait_until_healthy(cluster)


async def cache_of(cluster: LocalCluster, node: str) -> CacheReport:
    """Wait until the standby's agent has compared its cache with the primary's, and return the report."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            report = (await cluster.fetch_reports())[node]
            if report is not None and report.cache is not None and report.cache.hot_blocks > BLOCKS:
                return report.cache
            await asyncio.sleep(0.05)


async def test_new_primary_caches_hot_blocks_of_former_primary(cluster: LocalCluster) -> None:
    old = await current_leader(cluster)
    new = other_node(cluster, old)
    await execute(
        cluster,
        old,
        f"CREATE TABLE used AS SELECT i, repeat('x', 1000) AS filler FROM generate_series(1, {BLOCKS * 7}) AS i",
        *["SELECT count(*) FROM used"] * 3,
    )
    # A bulk load can append empty blocks, which exist only on the primary.
    empty = int(str(await execute(cluster, old, "SELECT pg_relation_size('used') / 8192"))) - BLOCKS
    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 1})
    (cold,) = of_kind("cache.cold", await wait_for_events(cluster, lambda events: of_kind("cache.cold", events)))
    assert "CREATE EXTENSION pg_buffercache" in str(cold.detail["reason"])
    assert cold.detail["reason"] in [
        w for n in (await read_status(cluster)).nodes if n.cache for w in n.cache.missing_extensions
    ]

    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 0})
    await execute(cluster, old, "CREATE EXTENSION pg_buffercache", database="postgres")
    await execute(cluster, old, "CREATE EXTENSION pg_buffercache", "CREATE EXTENSION pg_prewarm")
    await make_cold(cluster, new)
    assert await execute(cluster, new, CACHED) == 0
    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 1})
    before = await cache_of(cluster, new)
    assert before.missing_blocks >= BLOCKS
    await switch_over(cluster, new)
    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 1000})
    (warmed,) = of_kind("cache.warmed", await wait_for_events(cluster, lambda events: of_kind("cache.warmed", events)))
    assert await current_leader(cluster) == new
    hot, warm, read = (int(str(warmed.detail[name])) for name in ("hot_blocks", "warm_blocks", "read_blocks"))
    assert warm + read == hot - empty > BLOCKS
    assert read > 0
    assert await execute(cluster, new, CACHED) == BLOCKS
