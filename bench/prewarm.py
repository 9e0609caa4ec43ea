"""Benchmark of the buffer cache of a new primary, with and without prewarming.

    python bench/prewarm.py [--table-mib 60] [--output FILE]

Creates a temporary cluster with a table that only the primary reads. Twice, a standby is restarted with an empty cache
and promoted by a switchover; prewarming is enabled the second time. Reports how many blocks of the first table scan
come from shared buffers and how many from the file system, and the duration of a pg_buffercache scan. Exits with status
1 unless prewarming avoids nine tenths of the file reads.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
from rich.console import Console

from holdfast.api.requests import send_request
from holdfast.cluster.ops.switchover import switch_over
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

HEALTHY_TIMEOUT_S = 300.0
READ_QUERY = "SELECT sum(length(filler)) FROM used"


async def query_value(cluster: LocalCluster, node: str, *statements: str, database: str = "app") -> Any:
    """Run statements on one node as the superuser, and return the first value of the last result."""
    dsn = cluster.superuser_dsn(node, database)
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for statement in statements:
            cursor = await connection.execute(statement.encode())
        row = await cursor.fetchone() if cursor.description else None
        return row[0] if row else None


async def restart_cold(cluster: LocalCluster, leader: str, node: str) -> None:
    """Restart a standby after a restartpoint, so that WAL replay does not fill its cache."""
    started = await query_value(cluster, node, "SELECT pg_postmaster_start_time()")
    end = await query_value(cluster, leader, "CHECKPOINT", "SELECT pg_current_wal_flush_lsn()")
    while not await query_value(cluster, node, f"SELECT pg_last_wal_replay_lsn() >= '{end}'"):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await query_value(cluster, node, "CHECKPOINT")
    await cluster.kill_postgres(node)
    now = started
    while now == started:
        with suppress(psycopg.OperationalError):
            now = await query_value(cluster, node, "SELECT pg_postmaster_start_time()")
        await asyncio.sleep(0.05)
    if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
        raise RuntimeError(f"the cluster is not healthy: {cluster.format_log_hint()}")


async def wait_until_warm(cluster: LocalCluster, node: str) -> float:
    """Enable prewarming, and return the seconds until ``node`` has loaded all hot blocks."""
    started = time.monotonic()
    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 32})
    while True:
        report = (await cluster.fetch_reports())[node]
        cache = report.cache if report is not None else None
        if cache is not None and cache.hot_blocks and not cache.missing_blocks:
            return time.monotonic() - started
        await asyncio.sleep(0.1)


async def switch_over_and_read(cluster: LocalCluster, node: str) -> dict[str, Any]:
    """Switch over to ``node`` and immediately scan the table there."""
    await switch_over(cluster, node)
    plan = (await query_value(cluster, node, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {READ_QUERY}"))[0]
    hit = plan["Plan"]["Shared Hit Blocks"]
    read = plan["Plan"]["Shared Read Blocks"]
    return {"from_cache": hit, "from_files": read, "duration_ms": round(plan["Execution Time"])}


async def measure(cluster: LocalCluster, table_mib: int, console: Console) -> dict[str, Any]:
    if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
        raise RuntimeError(f"the cluster is not healthy: {cluster.format_log_hint()}")
    cluster_state = await cluster.read_cluster_state()
    assert cluster_state is not None
    assert cluster_state.leader is not None
    leader = cluster_state.leader.node
    other = next(node for node in cluster.nodes if node != leader)
    await query_value(cluster, leader, "CREATE EXTENSION pg_buffercache", database="postgres")
    rows = f"generate_series(1, {table_mib * 128 * 7}) AS i"
    create_table = f"CREATE TABLE used AS SELECT i, repeat('x', 1000) AS filler FROM {rows}"
    await query_value(
        cluster,
        leader,
        "CREATE EXTENSION pg_prewarm",
        create_table,
        "SET max_parallel_workers_per_gather = 0",
        READ_QUERY,
    )
    results: dict[str, Any] = {}
    for variant in ("cold", "prewarmed"):
        await restart_cold(cluster, leader, other)
        await query_value(cluster, leader, READ_QUERY, READ_QUERY)
        elapsed_s = await wait_until_warm(cluster, other) if variant == "prewarmed" else None
        results[variant] = {
            "filled_in_s": elapsed_s and round(elapsed_s, 1),
            **await switch_over_and_read(cluster, other),
        }
        console.print(f"{variant}: {results[variant]}", style="dim")
        leader, other = other, leader
        if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
            raise RuntimeError(f"the cluster is not healthy: {cluster.format_log_hint()}")
    started = time.monotonic()
    buffers = await query_value(cluster, leader, "SELECT count(*) FROM pg_buffercache", database="postgres")
    results["buffercache_scan"] = {"buffers": buffers, "duration_ms": round(1000 * (time.monotonic() - started))}
    return results


async def run(options: argparse.Namespace, console: Console) -> dict[str, Any]:
    # PostgreSQL scans a table larger than a quarter of shared_buffers through a ring buffer, without caching it.
    parameters = {"shared_buffers": f"{5 * options.table_mib}MB", "jit": "off", "max_parallel_workers_per_gather": "0"}
    async with temporary_cluster(
        nodes=3, progress=lambda step: console.print(step, style="dim"), parameters=parameters
    ) as cluster:
        return await measure(cluster, options.table_mib, console)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--table-mib", type=int, default=60)
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    results = asyncio.run(run(options, Console(stderr=True)))
    text = json.dumps(results, indent=2)
    print(text)
    if options.output is not None:
        options.output.write_text(text + "\n")
    return 0 if results["prewarmed"]["from_files"] < results["cold"]["from_files"] / 10 else 1


if __name__ == "__main__":
    sys.exit(main())
