"""What a new primary has in its cache, when nobody kept it warm and when the agents did.

    python bench/warm_up.py [--table-mib 60] [--output FILE]

Makes a cluster of its own with a table that only the primary reads. Twice the other server starts anew, with an empty
cache, and takes over; the second time the policy has it kept warm before. Then the table is read there for the first
time: how many blocks come from its cache, and how many from the file system. Also tells what a look at the cache costs.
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
from holdfast.ops.switchover import switch_over
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.startup import temporary_cluster

HEALTHY_TIMEOUT_S = 300.0
READ_QUERY = "SELECT sum(length(filler)) FROM used"


async def query_value(cluster: LocalCluster, node: str, *statements: str, database: str = "app") -> Any:
    """Run statements on one server, as the superuser; the first value of the last answer."""
    dsn = cluster.superuser_dsn(node, database)
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for statement in statements:
            cursor = await connection.execute(statement.encode())
        row = await cursor.fetchone() if cursor.description else None
        return row[0] if row else None


async def restart_cold(cluster: LocalCluster, leader: str, node: str) -> None:
    """Start a standby's server anew, with nothing to replay."""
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
        raise RuntimeError(f"the cluster is not whole: {cluster.format_log_hint()}")


async def wait_until_warm(cluster: LocalCluster, node: str) -> float:
    """Have the agents keep caches warm; how long it takes, in seconds."""
    started = time.monotonic()
    await send_request(cluster, "/policy", {"prewarm_mib_per_s": 32})
    while True:
        report = (await cluster.fetch_reports())[node]
        cache = report.cache if report is not None else None
        if cache is not None and cache.hot_blocks and not cache.missing_blocks:
            return time.monotonic() - started
        await asyncio.sleep(0.1)


async def switch_over_and_read(cluster: LocalCluster, node: str) -> dict[str, Any]:
    """Hand over to the node and read the table there at once."""
    await switch_over(cluster, node)
    plan = (await query_value(cluster, node, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {READ_QUERY}"))[0]
    hit, read = plan["Plan"]["Shared Hit Blocks"], plan["Plan"]["Shared Read Blocks"]
    return {"from_cache": hit, "from_files": read, "duration_ms": round(plan["Execution Time"])}


async def measure(cluster: LocalCluster, table_mib: int, console: Console) -> dict[str, Any]:
    """Without, then with."""
    if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
        raise RuntimeError(f"the cluster is not whole: {cluster.format_log_hint()}")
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
    for variant in ("cold", "kept_warm"):
        await restart_cold(cluster, leader, other)
        await query_value(cluster, leader, READ_QUERY, READ_QUERY)
        elapsed_s = await wait_until_warm(cluster, other) if variant == "kept_warm" else None
        results[variant] = {
            "filled_in_s": elapsed_s and round(elapsed_s, 1),
            **await switch_over_and_read(cluster, other),
        }
        console.print(f"{variant}: {results[variant]}", style="dim")
        leader, other = other, leader
        if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
            raise RuntimeError(f"the cluster is not whole: {cluster.format_log_hint()}")
    started = time.monotonic()
    buffers = await query_value(cluster, leader, "SELECT count(*) FROM pg_buffercache", database="postgres")
    results["look"] = {"buffers": buffers, "duration_ms": round(1000 * (time.monotonic() - started))}
    return results


async def run(options: argparse.Namespace, console: Console) -> dict[str, Any]:
    """In a cluster of its own, whose cache has room for four such tables: a scan of more goes past most of it."""
    parameters = {"shared_buffers": f"{5 * options.table_mib}MB", "jit": "off", "max_parallel_workers_per_gather": "0"}
    async with temporary_cluster(
        nodes=3, progress=lambda step: console.print(step, style="dim"), parameters=parameters
    ) as cluster:
        return await measure(cluster, options.table_mib, console)


def main() -> int:
    """See the module's text."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--table-mib", type=int, default=60)
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    results = asyncio.run(run(options, Console(stderr=True)))
    text = json.dumps(results, indent=2)
    print(text)
    if options.output is not None:
        options.output.write_text(text + "\n")
    return 0 if results["kept_warm"]["from_files"] < results["cold"]["from_files"] / 10 else 1


if __name__ == "__main__":
    sys.exit(main())
