"""Benchmark of the cost and correctness of commit tracking.

    python bench/commit_tracking.py [--cases PATTERN] [--rounds 10] [--seconds 0.5] [--clients 16] [--output FILE]
    python bench/commit_tracking.py --crashes 200 [--clients 16] [--output FILE]

Creates a cluster with TLS. The first form runs pgbench through the compiled proxy, and switches commit_tracking off
and on while it runs. It reports the ratios of throughput and of the proxy's CPU time per transaction, as the mean over
the rounds with its 95 % confidence interval. The second form repeatedly kills the primary under load and compares the
outcome reported to each client with the final data. It exits with status 1 if any outcome is wrong, or if that
of a transaction block is unknown.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import signal
import statistics
import sys
import tempfile
import time
from bisect import bisect
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources
from results import COMPILED
from rich.console import Console
from rich.table import Table

from holdfast.api.proxy_status import read_proxy_status
from holdfast.api.requests import send_request
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.proxy_status import CommitTrackingStatus
from holdfast_lab.drill.checks.commit_outcomes import CommitOutcomeChecker, ReportedOutcome
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

SCALE = 10
SCRIPTS = {
    "insert": "INSERT INTO pgbench_history (aid, delta) VALUES (:aid, 1);",
    "read-block": "BEGIN;\nSELECT count(*) FROM pgbench_accounts WHERE aid = :aid;\nCOMMIT;",
}
"""Scripts in addition to those that are built into pgbench."""
POOL_MODES = ("session", "transaction")
CASES = (
    *(f"tpcb-like/{mode}/{pool}" for pool in POOL_MODES for mode in ("simple", "extended", "prepared")),
    *(f"{script}/{mode}/session" for script in ("select-only", *SCRIPTS) for mode in ("simple", "prepared")),
)
WARM_UP_S = 1.0
SETTLE_S = 0.1
"""Time for the proxies to apply a new policy, and for the agents to finish their own reaction to it."""
HEALTHY_TIMEOUT_S = 300.0


async def read_tracking_status(cluster: LocalCluster) -> CommitTrackingStatus:
    return (await read_proxy_status(cluster))["commit_tracking"]


async def set_commit_tracking(cluster: LocalCluster, on: bool) -> None:
    """Set the policy and wait until the proxy has applied it.

    Quarantine is disabled, because the clients' statement is in flight at every crash and would be rejected after the
    second one.
    """
    await send_request(cluster, "/policy", {"commit_tracking": on, "capture_timeout_s": 0, "quarantine": "off"})
    while (await read_tracking_status(cluster))["enabled"] is not on:  # noqa: ASYNC110  # the proxy can only be polled
        await asyncio.sleep(0.02)


@dataclass(frozen=True, slots=True)
class Interval:
    """A period with one setting, in Unix time, and the CPU time that the proxy used in it."""

    is_tracked: bool
    start_s: float
    end_s: float
    cpu_s: float


async def alternate(cluster: LocalCluster, proxy: Pooler, rounds: int, seconds: float) -> list[Interval]:
    """Switch tracking in the order off, on, on, off and so on, which cancels a steady drift."""
    intervals: list[Interval] = []
    for number in range(2 * rounds):
        is_tracked = number % 4 in (1, 2)
        if not intervals or intervals[-1].is_tracked is not is_tracked:
            await set_commit_tracking(cluster, is_tracked)
            await asyncio.sleep(SETTLE_S)
        start_s = time.time()
        cpu_s = proxy.main_thread_cpu_s()
        await asyncio.sleep(seconds)
        intervals.append(Interval(is_tracked, start_s, time.time(), proxy.main_thread_cpu_s() - cpu_s))
    return intervals


async def measure_case(
    cluster: LocalCluster, proxy: Pooler, case: str, scratch: Path, arguments: argparse.Namespace
) -> dict[str, Any]:
    script, mode, _ = case.split("/")
    options = ["-n", "-M", mode, "-c", str(arguments.clients), "-T", "86400", "-l", f"--log-prefix={scratch}/log"]
    if script in SCRIPTS:
        (scratch / "script").write_text(f"\\set aid random(1, {SCALE * 100_000})\n{SCRIPTS[script]}\n")
    options += ["-f", str(scratch / "script")] if script in SCRIPTS else ["-b", script]
    pgbench = Pgbench(cluster)
    process = await asyncio.create_subprocess_exec(
        *pgbench.command(proxy.port, *options), env=pgbench.environment(), stdout=asyncio.subprocess.DEVNULL
    )
    try:
        await asyncio.sleep(WARM_UP_S)
        intervals = await alternate(cluster, proxy, arguments.rounds, arguments.seconds)
    finally:
        process.send_signal(signal.SIGALRM)  # ends the run as -T does, so that the log is complete
        if await process.wait():
            raise SystemExit(f"pgbench failed in {case}")
    log = scratch / f"log.{process.pid}"
    ends_s = sorted(int(fields[4]) + int(fields[5]) / 1e6 for fields in map(str.split, log.read_text().splitlines()))
    log.unlink()
    return compare_intervals(intervals, ends_s)


def compare_intervals(intervals: list[Interval], ends_s: list[float]) -> dict[str, Any]:
    """Summarize the intervals, given the sorted times at which transactions ended."""
    tps: dict[bool, list[float]] = {False: [], True: []}
    cpu_us: dict[bool, list[float]] = {False: [], True: []}
    for interval in intervals:
        count = max(1, bisect(ends_s, interval.end_s) - bisect(ends_s, interval.start_s))
        tps[interval.is_tracked].append(count / (interval.end_s - interval.start_s))
        cpu_us[interval.is_tracked].append(interval.cpu_s * 1e6 / count)
    return {
        "off_tps": round(statistics.mean(tps[False])),
        "tps_ratio": format_ratio(tps[False], tps[True]),
        "off_cpu_us": round(statistics.mean(cpu_us[False])),
        "cpu_ratio": format_ratio(cpu_us[False], cpu_us[True]),
    }


def format_ratio(off: list[float], on: list[float]) -> str:
    differences = [(b - a) / statistics.mean(off) for a, b in zip(off, on, strict=True)]
    margin = 2 * statistics.stdev(differences) / len(differences) ** 0.5
    return f"{1 + statistics.mean(differences):.2f} ± {margin:.2f}"


async def measure(cluster: LocalCluster, arguments: argparse.Namespace, console: Console) -> dict[str, Any]:
    results = {}
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        sources = copy_sources(COMPILED, scratch)
        if sources is None:
            raise SystemExit("could not compile the proxy")
        sizes = arguments.clients, arguments.clients, 10 * arguments.clients
        launcher = PoolerLauncher(PoolerEnvironment(cluster, 0, scratch, *sizes), {}, {COMPILED: sources})
        try:
            proxies = {pool: await asyncio.to_thread(launcher.start, COMPILED, pool) for pool in POOL_MODES}
            await asyncio.to_thread(Pgbench(cluster).run, cluster.file.ports.write, "-i", "-q", "-s", str(SCALE))
            for case in (case for case in CASES if re.search(arguments.cases, case)):
                results[case] = await measure_case(cluster, proxies[case.split("/")[2]], case, scratch, arguments)
                console.print(case, *results[case].values(), style="dim")
        finally:
            launcher.stop()
    return results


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
    started = time.monotonic()
    done = 0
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
    table = Table("case", "off, tps", "on/off", "off, CPU µs", "on/off")
    for case, figures in results.items():
        table.add_row(case, *map(str, figures.values()))
    console.print(table)


def _print_crashes(results: dict[str, Any], console: Console) -> None:
    for name, value in results.items():
        console.print(f"{name}: {value}")


async def run(arguments: argparse.Namespace, console: Console) -> dict[str, Any]:
    def progress(step: str) -> None:
        console.print(step, style="dim")

    async with temporary_cluster(nodes=3, tls=True, progress=progress) as cluster:
        if arguments.crashes:
            results = await run_crashes(cluster, arguments.crashes, arguments.clients, arguments.limit, console)
            _print_crashes(results, console)
        else:
            results = await measure(cluster, arguments, console)
            _print_throughput(results, console)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", default="session", help="regular expression for SCRIPT/PROTOCOL/POOL_MODE [session]")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each measurement")
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--crashes", type=int, default=0, help="number of crashes; selects the second form")
    parser.add_argument("--limit", type=float, default=86_400.0, help="stop crashing after this many seconds")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    arguments = parser.parse_args()
    console = Console(stderr=True, width=120)
    results = asyncio.run(run(arguments, console))
    if arguments.output is not None:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")
    return 1 if results.get("mismatches") or results.get("unknown") else 0


if __name__ == "__main__":
    sys.exit(main())
