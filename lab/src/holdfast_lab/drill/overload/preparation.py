"""Preparation of a new cluster, so that a promotion finds it as in production: with recycled WAL and cold caches."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.wal.spare_segments import RECYCLED_SEGMENTS
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import DATA_DIR
from holdfast_lab.drill.scenario import DrillContext

RESTART_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.2
RECYCLE_TIMEOUT_S = 180.0
_FILL_WAL_SQL = """
DO $$ BEGIN
  WHILE pg_current_wal_lsn() - '0/0'
        < pg_size_bytes(current_setting('wal_keep_size')) + pg_size_bytes(current_setting('min_wal_size')) LOOP
    PERFORM pg_logical_emit_message(false, 'drill', ''), pg_switch_wal();
  END LOOP;
END $$
"""
_HAS_SPARE_SEGMENTS_SQL = "SELECT (count(*) > %s)::text FROM pg_ls_waldir() WHERE length(name) = 24 AND name > %s"


async def recycle_wal(context: DrillContext) -> None:
    """Write WAL until every server recycles segments, which begins beyond ``wal_keep_size``.

    Raises `FaultInjectionError`.
    """
    leader = (await context.read_cluster_state()).committed.leader.node
    context.report_progress("writing WAL until the servers recycle their segments")
    try:
        async with asyncio.timeout(RECYCLE_TIMEOUT_S):
            await _poll_until_true(context, leader, _FILL_WAL_SQL)
            while not await _checkpoint_recycles(context, leader):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)  # replication slots still retain the WAL
    except TimeoutError:
        raise FaultInjectionError(f"the servers did not recycle WAL within {RECYCLE_TIMEOUT_S:g} s") from None


async def _checkpoint_recycles(context: DrillContext, leader: str) -> bool:
    await _checkpoint_all(context, leader)
    segment = await _poll_until_true(context, leader, "SELECT pg_walfile_name(pg_current_wal_lsn())")
    for node in context.cluster.nodes:
        if await _poll_until_true(context, node, _HAS_SPARE_SEGMENTS_SQL, RECYCLED_SEGMENTS, segment) != "true":
            return False
    return True


async def _checkpoint_all(context: DrillContext, leader: str) -> None:
    await _poll_until_true(context, leader, "CHECKPOINT")
    lsn = await _poll_until_true(context, leader, "SELECT pg_current_wal_flush_lsn()::text")
    for node in context.cluster.nodes:
        if node != leader:
            await _poll_until_true(context, node, "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", lsn)
            await _poll_until_true(context, node, "CHECKPOINT")


async def clear_standby_caches(context: DrillContext) -> None:
    """Restart each standby after a restartpoint, so that it replays little WAL. Raises `FaultInjectionError`."""
    cluster = context.cluster
    leader = (await context.read_cluster_state()).committed.leader.node
    context.report_progress("restarting the standbys to clear their caches")
    try:
        async with asyncio.timeout(RESTART_TIMEOUT_S):
            await _checkpoint_all(context, leader)
            for node in (node for node in cluster.nodes if node != leader):
                await cluster.kill_postgres(node)
                await _poll_until_true(
                    context, node, "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'"
                )
                await asyncio.to_thread(_evict_page_cache, context.host_cluster.hosts[node].path(DATA_DIR) / "base")
                await cluster.wait_until_healthy(RESTART_TIMEOUT_S)
                context.record_evidence(f"{node} was restarted with cold caches")
    except TimeoutError:
        raise FaultInjectionError(f"the standbys did not restart within {RESTART_TIMEOUT_S:g} s") from None


async def _poll_until_true(context: DrillContext, node: str, statement: str, *values: object) -> object:
    """Repeat a statement until it succeeds and returns either no result set or a true value."""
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
    """Evict files from the kernel's page cache. This has no effect on tmpfs."""
    for path in directory.glob("*/*"):
        with suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
