"""Standbys whose caches have nothing of the shop: they have replayed all of it, and would begin warm."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import psycopg

from holdfast.drill.scenario import DrillContext, FaultInjectionError
from holdfast.model.errors import HoldfastError

RESTART_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.2


async def clear_standby_caches(context: DrillContext) -> None:
    """Have each started anew, after a restartpoint so that little is replayed again; raises NotInjected."""
    cluster, leader = context.cluster, (await context.read_cluster_state()).committed.leader.node
    context.report_progress("standbys are started anew, to have cold caches")
    try:
        async with asyncio.timeout(RESTART_TIMEOUT_S):
            await _poll_until_true(context, leader, "CHECKPOINT")
            lsn = await _poll_until_true(context, leader, "SELECT pg_current_wal_flush_lsn()::text")
            for node in (node for node in cluster.nodes if node != leader):
                await _poll_until_true(context, node, "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", lsn)
                await _poll_until_true(context, node, "CHECKPOINT")
                await cluster.kill_postgres(node)
                await _poll_until_true(
                    context, node, "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'"
                )
                await asyncio.to_thread(_evict_page_cache, context.namespace_cluster.layout.data_dir(node) / "base")
                await cluster.wait_until_healthy(RESTART_TIMEOUT_S)
                context.record_evidence(f"{node} was started anew: its caches are cold")
    except TimeoutError:
        raise FaultInjectionError(f"the standbys were not started anew within {RESTART_TIMEOUT_S:g} s") from None


async def _poll_until_true(context: DrillContext, node: str, statement: str, *values: object) -> object:
    """Ask a server until it is done, with a value that is true if it has any."""
    while True:
        with suppress(psycopg.OperationalError, HoldfastError):
            dsn = await context.cluster.direct_dsn(node)
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                cursor = await session.execute(statement.encode(), values)
                ((value,),) = await cursor.fetchall() if cursor.description else [(True,)]
                if value:
                    return value
        await asyncio.sleep(POLL_INTERVAL_S)


def _evict_page_cache(directory: Path) -> None:
    """Take files out of the kernel's cache, too (posix_fadvise(2)); a file system in memory keeps them."""
    for path in directory.glob("*/*"):
        with suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
