"""Check of read-your-writes consistency with lagging standbys, and of the share of reads that they serve.

    python bench/read_your_writes.py [--pairs 100000] [--clients 8] [--think-ms 20] [--output FILE]

Creates a temporary cluster with two standbys. One lags by at least 30 ms, and replay is repeatedly paused on one or
both for up to two seconds. Clients write a number and read it back: half in the same session, half in another session
with an LSN token (`SHOW holdfast.lsn`, `SET holdfast.wait_for`). As a control, a tenth as many pairs first use the
read-only port, which gives no guarantee. Exits with status 1 if a routed read is stale or no standby served a read.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import psycopg
from rich.console import Console

from holdfast.api.proxy_status import read_proxy_status
from holdfast_lab.drill.load.read_your_writes import ReadYourWritesChecker
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

APPLY_DELAY = "30ms"
MAX_PAUSE_S = 2.0
HEALTHY_TIMEOUT_S = 300.0


async def execute(dsn: str, *statements: str) -> None:
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for statement in statements:
            await connection.execute(statement.encode())


async def induce_lag(dsns: list[str], seed: int) -> None:
    """Pause and resume replay at random, until cancelled."""
    rng = random.Random(seed)
    try:
        while True:
            await asyncio.sleep(rng.random() * MAX_PAUSE_S)
            paused = rng.choice([dsns[:1], dsns[1:], dsns])
            for dsn in paused:
                await execute(dsn, "SELECT pg_wal_replay_pause()")
            await asyncio.sleep(rng.random() * MAX_PAUSE_S)
            for dsn in paused:
                await execute(dsn, "SELECT pg_wal_replay_resume()")
    finally:
        for dsn in dsns:
            await execute(dsn, "SELECT pg_wal_replay_resume()")


async def run_pairs(checker: ReadYourWritesChecker, standbys: list[str], console: Console) -> dict[str, Any]:
    """Run the write-read pairs while the standbys lag."""
    await checker.setup()
    await asyncio.sleep(1.0)  # let the table replicate to the standbys
    lag_task = asyncio.create_task(induce_lag(standbys, 7))
    started = time.monotonic()
    checker.start()
    check_task = asyncio.create_task(checker.wait())
    try:
        while not check_task.done():
            await asyncio.wait((check_task,), timeout=30)
            console.print(f"{checker.completed} pairs after {time.monotonic() - started:.0f} s", style="dim")
        await check_task
    finally:
        await checker.close()
        lag_task.cancel()
        with suppress(asyncio.CancelledError):
            await lag_task
    on_standbys = await checker.count_reads_on(standbys)
    return {
        "session": asdict(checker.session),
        "token": asdict(checker.token),
        "reads_on_standbys": on_standbys,
        "share_on_standbys": round(on_standbys / checker.completed, 4) if checker.completed else None,
        "seconds": round(time.monotonic() - started, 1),
    }


async def measure(cluster: LocalCluster, options: argparse.Namespace, console: Console) -> dict[str, Any]:
    """Measure the read-only port, then automatic routing."""
    if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
        raise RuntimeError(f"the cluster is not healthy: {cluster.format_log_hint()}")
    cluster_state = await cluster.read_cluster_state()
    assert cluster_state is not None
    assert cluster_state.leader is not None
    standbys = [await cluster.direct_dsn(n) for n in cluster.nodes if n != cluster_state.leader.node]
    delay = f"ALTER SYSTEM SET recovery_min_apply_delay = '{APPLY_DELAY}'"
    await execute(standbys[0], delay, "SELECT pg_reload_conf()")
    shared: dict[str, Any] = {"clients": options.clients, "think_ms": options.think_ms}
    dsns = (cluster.write_dsn,)
    plain = ReadYourWritesChecker(dsns, schema="plain", limit=options.pairs // 10, read_dsn=cluster.read_dsn, **shared)
    routed = ReadYourWritesChecker(dsns, schema="routed", limit=options.pairs, **shared)
    results: dict[str, Any] = {"read_only_port": await run_pairs(plain, standbys, console)}
    results["routed"] = await run_pairs(routed, standbys, console)
    results["proxy"] = (await read_proxy_status(cluster))["reads"]
    return results


async def run(options: argparse.Namespace, console: Console) -> dict[str, Any]:
    async with temporary_cluster(nodes=3, progress=lambda step: console.print(step, style="dim")) as cluster:
        return await measure(cluster, options, console)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=100_000)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--think-ms", type=float, default=20.0)
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    console = Console(stderr=True)
    results = asyncio.run(run(options, console))
    text = json.dumps(results, indent=2)
    print(text)
    if options.output is not None:
        options.output.write_text(text + "\n")
    routed = results["routed"]
    stale = routed["session"]["stale"] + routed["token"]["stale"]
    return 1 if stale or not routed["reads_on_standbys"] else 0


if __name__ == "__main__":
    sys.exit(main())
