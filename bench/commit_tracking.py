"""Benchmark of the cost and correctness of commit tracking.

    python bench/commit_tracking.py [--rounds 5] [--seconds 5] [--clients 8] [--output FILE]
    python bench/commit_tracking.py --crashes 200 [--clients 8] [--output FILE]

Creates a temporary cluster. The first form measures write throughput through the proxy with commit_tracking off and on,
in alternating order, for three kinds of transaction: an explicit block ("block"), INSERT ... RETURNING ("row") and a
single INSERT ("plain"). The second form repeatedly kills the primary under load and compares the outcome reported to
each client with the final data. It exits with status 1 if any outcome is wrong or unknown.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import psycopg
from rich.console import Console
from rich.table import Table

from holdfast.api.proxy_status import read_proxy_status
from holdfast.api.requests import send_request
from holdfast.drill.checks.commit_outcomes import CommitOutcomeChecker, ReportedOutcome
from holdfast.model.cluster_state import EpochPhase
from holdfast.postgres.session import ClosableConnection
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.startup import temporary_cluster

WRITE_MODES = ("block", "row", "plain")
HEALTHY_TIMEOUT_S = 300.0


async def read_tracking_status(cluster: LocalCluster) -> dict[str, Any]:
    results: dict[str, Any] = (await read_proxy_status(cluster))["commit_tracking"]
    return results


async def set_commit_tracking(cluster: LocalCluster, on: bool) -> None:
    """Set the policy and wait until the proxy has applied it.

    Quarantine is disabled, because the clients' statement is in flight at every crash and would be rejected after the
    second one.
    """
    await send_request(cluster, "/policy", {"commit_tracking": on, "capture_timeout_s": 0, "quarantine": "off"})
    while (await read_tracking_status(cluster))["enabled"] is not on:  # noqa: ASYNC110  # the proxy can only be polled
        await asyncio.sleep(0.02)


async def run_transaction(connection: psycopg.AsyncConnection, mode: str, number: int) -> None:
    """Run one transaction that inserts one row."""
    if mode == "row":
        await connection.execute("INSERT INTO tracked (n) VALUES (%s) RETURNING n", (number,))
        return
    if mode == "plain":
        await connection.execute("INSERT INTO tracked (n) VALUES (1)")
        return
    await connection.execute("BEGIN")
    await connection.execute("INSERT INTO tracked (n) VALUES (1)")
    await connection.execute("COMMIT")


async def measure_throughput(connections: list[ClosableConnection], mode: str, seconds: float) -> float:
    """Return transactions per second."""
    done, until = 0, time.monotonic() + seconds

    async def client(connection: psycopg.AsyncConnection) -> None:
        nonlocal done
        while time.monotonic() < until:
            await run_transaction(connection, mode, done)
            done += 1

    started = time.monotonic()
    await asyncio.gather(*(client(connection) for connection in connections))
    return done / (time.monotonic() - started)


async def measure(cluster: LocalCluster, rounds: int, seconds: float, clients: int, console: Console) -> dict[str, Any]:
    connections = [
        await ClosableConnection.connect(cluster.write_dsn, autocommit=True, prepare_threshold=None)
        for _ in range(clients)
    ]
    try:
        await connections[0].execute("CREATE TABLE tracked (n int)")
        results: dict[str, dict[str, list[float]]] = {mode: {"off": [], "on": []} for mode in WRITE_MODES}
        for number in range(rounds):
            for mode in WRITE_MODES:
                for on in (False, True) if number % 2 == 0 else (True, False):
                    await set_commit_tracking(cluster, on)
                    await measure_throughput(connections, mode, 0.3)
                    tps = await measure_throughput(connections, mode, seconds)
                    results[mode]["on" if on else "off"].append(tps)
            console.print(f"round {number + 1} of {rounds}", style="dim")
    finally:
        for connection in connections:
            await connection.close()
    return {mode: _compare_tps(runs["off"], runs["on"]) for mode, runs in results.items()}


def _compare_tps(off: list[float], on: list[float]) -> dict[str, Any]:
    ratios = [b / a for a, b in zip(off, on, strict=True)]
    return {
        "off_tps": round(statistics.median(off), 1),
        "on_tps": round(statistics.median(on), 1),
        "ratio": round(statistics.median(ratios), 3),
        "ratios": [round(ratio, 3) for ratio in ratios],
    }


async def crash_primary(cluster: LocalCluster, checker: CommitOutcomeChecker) -> None:
    """Kill the primary under load, and wait until the cluster is healthy again."""
    rows = len(checker.outcomes)
    while len(checker.outcomes) < rows + 5 * checker.writers:  # noqa: ASYNC110  # until the writers are making progress
        await asyncio.sleep(0.02)
    cluster_state = await cluster.read_cluster_state()
    assert cluster_state is not None
    assert cluster_state.leader is not None
    await cluster.kill_postgres(cluster_state.leader.node)
    while True:
        now = await cluster.read_cluster_state()
        if now is not None and now.phase is EpochPhase.SERVING and now.epoch > cluster_state.epoch:
            break
        await asyncio.sleep(0.02)
    if not await cluster.wait_until_healthy(HEALTHY_TIMEOUT_S):
        raise RuntimeError(
            f"the cluster is not healthy {HEALTHY_TIMEOUT_S:.0f} s after a crash: {cluster.format_log_hint()}"
        )


async def run_crashes(
    cluster: LocalCluster, count: int, clients: int, limit_s: float, console: Console
) -> dict[str, Any]:
    """Crash the primary ``count`` times, and check the reported outcomes against the data."""
    await set_commit_tracking(cluster, True)
    checker = CommitOutcomeChecker(cluster.write_dsn, clients)
    await checker.start()
    started, done = time.monotonic(), 0
    while done < count and time.monotonic() - started < limit_s:
        await crash_primary(cluster, checker)
        done += 1
        console.print(
            f"crash {done} of {count}, {time.monotonic() - started:.0f} s: {len(checker.outcomes)} rows", style="dim"
        )
    await checker.stop()
    check_result = await checker.check()
    tracking = await read_tracking_status(cluster)
    in_doubt = tracking["resolved_committed"] + tracking["resolved_aborted"] + check_result.unknown
    rows = sum(check_result.outcomes.values())
    return {
        "crashes": done,
        "rows": rows,
        "reported": {outcome.name.lower(): check_result.outcomes[outcome] for outcome in ReportedOutcome},
        "mismatches": list(check_result.mismatches),
        "unknown": check_result.unknown,
        "resolved_committed": tracking["resolved_committed"],
        "resolved_aborted": tracking["resolved_aborted"],
        "resolved_percent": round(100 * (in_doubt - check_result.unknown) / in_doubt, 2) if in_doubt else None,
        "tracked_commits": tracking["commits"],
        "seconds": round(time.monotonic() - started, 1),
    }


def _print_throughput(results: dict[str, Any], console: Console) -> None:
    table = Table("transaction", "off, tps", "on, tps", "on/off", "per round")
    for mode, figures in results.items():
        rounds = " ".join(f"{ratio:.2f}" for ratio in figures["ratios"])
        table.add_row(mode, str(figures["off_tps"]), str(figures["on_tps"]), str(figures["ratio"]), rounds)
    console.print(table)


def _print_crashes(results: dict[str, Any], console: Console) -> None:
    for name, value in results.items():
        console.print(f"{name}: {value}")


async def run(arguments: argparse.Namespace, console: Console) -> dict[str, Any]:
    def progress(step: str) -> None:
        console.print(step, style="dim")

    async with temporary_cluster(nodes=3, progress=progress) as cluster:
        if arguments.crashes:
            results = await run_crashes(cluster, arguments.crashes, arguments.clients, arguments.limit, console)
            _print_crashes(results, console)
        else:
            results = await measure(cluster, arguments.rounds, arguments.seconds, arguments.clients, console)
            _print_throughput(results, console)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--crashes", type=int, default=0, help="number of crashes; selects the second form")
    parser.add_argument("--limit", type=float, default=86_400.0, help="stop crashing after this many seconds")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    arguments = parser.parse_args()
    console = Console(stderr=True)
    results = asyncio.run(run(arguments, console))
    if arguments.output is not None:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")
    return 1 if results.get("mismatches") or results.get("unknown") else 0


if __name__ == "__main__":
    sys.exit(main())
