"""Benchmark of the delay that the proxy adds to change data capture.

    python bench/cdc_delay.py [--seconds 10] [--rates 50 500] [--output FILE]

Creates a temporary cluster of three nodes. A writer commits single rows on the primary at each rate, while two
pg_recvlogical processes receive them: one directly, and one through the proxy. Reported for each rate are the time by
which the second receives a commit after the first ("added"), and after the writer has received the acknowledgement
("after_ack"). The first includes the wait for a synchronous standby. Exits with status 1 if the 99th percentile of
"added" exceeds 10 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import re
import statistics
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from rich.console import Console
from rich.table import Table

from holdfast.cluster.cdc.operations import read_slots
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

TARGET_P99_MS = 10.0
DELIVERY_TIMEOUT_S = 15.0
COPY_TIMEOUT_S = 120.0
ROW = re.compile(rb"table public\.changes: INSERT: n\[integer\]:(\d+)")

Times = dict[int, float]
"""Monotonic time by row number."""


async def record_commits(output: asyncio.StreamReader, received: Times) -> None:
    number = None
    async for line in output:
        if match := ROW.match(line):
            number = int(match[1])
        elif line.startswith(b"COMMIT") and number is not None:
            received[number] = time.monotonic()
            number = None


@contextlib.asynccontextmanager
async def consume(cluster: LocalCluster, dsn: str, slot: str) -> AsyncIterator[Times]:
    """Run pg_recvlogical, and yield the times at which it has printed each row's commit."""
    options = conninfo_to_dict(dsn)
    password = str(options.pop("password"))
    process = await asyncio.create_subprocess_exec(
        Path(cluster.file.postgresql.path) / "pg_recvlogical",
        *("-d", make_conninfo("", **options), "-S", slot, "--start", "--no-loop", "-f", "-"),
        stdout=asyncio.subprocess.PIPE,
        env={"PGPASSWORD": password},
    )
    assert process.stdout is not None
    received: Times = {}
    reader = asyncio.create_task(record_commits(process.stdout, received))
    try:
        yield received
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await asyncio.gather(process.wait(), reader)


async def write(writer: psycopg.AsyncConnection, rate: int, seconds: float, consumers: tuple[Times, ...]) -> Times:
    """Commit rows at random intervals, wait until the consumers have them, and return the acknowledgement times."""
    acknowledged: Times = {}
    due_s = time.monotonic()
    number = max(consumers[0], default=0)
    until_s = due_s + seconds
    while time.monotonic() < until_s or len(acknowledged) < 2:
        number += 1
        due_s += random.expovariate(rate)
        await asyncio.sleep(max(0.0, due_s - time.monotonic()))
        await writer.execute("INSERT INTO changes VALUES (%s)", (number,))
        acknowledged[number] = time.monotonic()
    async with asyncio.timeout(DELIVERY_TIMEOUT_S):
        while not all(number in received for received in consumers):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.01)
    return acknowledged


def summarize(later: Times, earlier: Times, numbers: Times) -> dict[str, float]:
    cuts = statistics.quantiles([1000 * (later[n] - earlier[n]) for n in numbers], n=100, method="inclusive")
    return {"p50_ms": round(cuts[49], 2), "p99_ms": round(cuts[98], 2)}


async def measure(cluster: LocalCluster, rates: list[int], seconds: float) -> list[dict[str, Any]]:
    state = await cluster.read_cluster_state()
    assert state is not None
    direct_dsn = cluster.superuser_dsn(state.committed.leader.node, "app")
    results = []
    proxy_dsn = cluster.dsn(cluster.file.ports.write, "postgres", "superuser", "app")
    async with await psycopg.AsyncConnection.connect(direct_dsn, autocommit=True) as writer:
        await writer.execute("CREATE TABLE changes (n int)")
        for slot in ("direct", "proxied"):
            await writer.execute("SELECT pg_create_logical_replication_slot(%s, 'test_decoding')", (slot,))
        async with consume(cluster, direct_dsn, "direct") as direct, consume(cluster, proxy_dsn, "proxied") as proxied:
            await write(writer, 100, 1.0, (direct, proxied))
            async with asyncio.timeout(COPY_TIMEOUT_S):  # copying the slots can restart the standbys
                while (await read_slots(cluster)).list_not_ready():
                    await write(writer, 100, 1.0, (direct, proxied))
            for rate in rates:
                acknowledged = await write(writer, rate, seconds, (direct, proxied))
                results.append(
                    {
                        "commits": len(acknowledged),
                        "commits_per_s": round(len(acknowledged) / seconds),
                        "added": summarize(proxied, direct, acknowledged),
                        "after_ack": summarize(proxied, acknowledged, acknowledged),
                    }
                )
    return results


async def run(arguments: argparse.Namespace, console: Console) -> list[dict[str, Any]]:
    def progress(step: str) -> None:
        console.print(step, style="dim")

    async with temporary_cluster(nodes=3, progress=progress, parameters={"wal_level": "logical"}) as cluster:
        return await measure(cluster, arguments.rates, arguments.seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of the measurement at each rate")
    parser.add_argument("--rates", type=int, nargs="+", default=[50, 500], help="commits per second")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    arguments = parser.parse_args()
    console = Console(stderr=True)
    results = asyncio.run(run(arguments, console))
    table = Table("commits/s", "commits", "added p50, ms", "added p99, ms", "after ack p50, ms", "after ack p99, ms")
    for result in results:
        figures = result["commits_per_s"], result["commits"], *result["added"].values(), *result["after_ack"].values()
        table.add_row(*map(str, figures))
    console.print(table)
    if arguments.output is not None:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")
    return 1 if any(result["added"]["p99_ms"] > TARGET_P99_MS for result in results) else 0


if __name__ == "__main__":
    sys.exit(main())
