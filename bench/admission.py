"""Benchmark of the overhead of admission control when no limit is reached.

    python bench/admission.py [--rounds 100] [--clients 32] [--mode simple] [--output FILE]

Creates a temporary cluster and runs select-only pgbench through a proxy with transaction pooling, first compiled and
then uncompiled. In each round, each of these policies applies for 250 ms, in random order:

    off      admission=false; the baseline
    again    the baseline again, to show the measurement error
    default  the default policy
    limits   a concurrency limit and timeouts that are never reached

Reports throughput and proxy CPU time per transaction as ratios to the baseline, with 95 % confidence intervals.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
import statistics
import subprocess
import tempfile
import time
from bisect import bisect
from pathlib import Path
from typing import Any, NamedTuple

from load import SLICE_S
from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources
from results import HOLDFAST_BUILDS
from rich.console import Console
from rich.progress import track
from rich.table import Table

from holdfast.api.requests import send_request
from holdfast.sandbox.startup import temporary_cluster

BASELINE = "off"
DEFAULT: dict[str, Any] = {"admission": None, "max_concurrent_statements": None, "classes": {"normal": None}}
OFF = {**DEFAULT, "admission": False}
LIMITS = {"statement_timeout_ms": 60_000, "idle_in_transaction_timeout_ms": 60_000}
WITH_LIMITS = {**DEFAULT, "max_concurrent_statements": 1000, "classes": {"normal": LIMITS}}
VARIANTS = {BASELINE: OFF, "again": OFF, "default": DEFAULT, "limits": WITH_LIMITS}
SETTLE_S = 0.1
"""Time for a policy change to reach all processes."""
WARM_UP_S = 2.0
POOL_SIZE = 16


class TimeSlice(NamedTuple):
    """Interval (Unix time) during which one policy applied, and the proxy's CPU time in it."""

    begin_s: float
    end_s: float
    cpu_s: float


async def run_interleaved(
    pooler_env: PoolerEnvironment, proxy: Pooler, count: int, console: Console
) -> dict[str, list[TimeSlice]]:
    """Apply each policy ``count`` times while pgbench is running."""
    slices: dict[str, list[TimeSlice]] = {variant: [] for variant in VARIANTS}
    await asyncio.sleep(WARM_UP_S)
    for _ in track(range(count), proxy.name, console=console, auto_refresh=False):
        for variant in random.sample(list(VARIANTS), len(VARIANTS)):
            await send_request(pooler_env.cluster, "/policy", VARIANTS[variant])
            await asyncio.sleep(SETTLE_S)
            begin_s, cpu_s = time.time(), proxy.main_thread_cpu_s()
            await asyncio.sleep(SLICE_S)
            slices[variant].append(TimeSlice(begin_s, time.time(), proxy.main_thread_cpu_s() - cpu_s))
    await asyncio.sleep(WARM_UP_S)  # pgbench buffers its log
    return slices


async def measure(
    pooler_env: PoolerEnvironment, proxy: Pooler, arguments: argparse.Namespace, console: Console
) -> dict[str, Any]:
    """Return the statistics of each policy. Raises SystemExit if pgbench fails."""
    pgbench, log = Pgbench(pooler_env.cluster), pooler_env.scratch / f"log-{proxy.name}"
    load = "-n", "-S", "-M", arguments.mode, "-c", str(arguments.clients), "-T", "86400", "-l", f"--log-prefix={log}"
    command = pgbench.command(proxy.port, *load)
    process = await asyncio.create_subprocess_exec(*command, env=pgbench.environment(), stdout=subprocess.DEVNULL)
    try:
        slices = await run_interleaved(pooler_env, proxy, arguments.rounds, console)
    finally:
        if process.returncode is not None:
            raise SystemExit("pgbench failed; see its output above")
        process.kill()
        await process.wait()
    return compute_stats(slices, log.with_suffix(f".{process.pid}"))


def compute_stats(slices: dict[str, list[TimeSlice]], log: Path) -> dict[str, Any]:
    """Compare each time slice with the baseline's slice in the same round."""
    lines = log.read_text().split("\n")[:-1]
    ends_s = sorted(int(fields[4]) + int(fields[5]) / 1e6 for fields in map(str.split, lines))
    tps, cpu_us = {}, {}
    for variant, variant_slices in slices.items():
        counted = [
            (time_slice, max(1, bisect(ends_s, time_slice.end_s) - bisect(ends_s, time_slice.begin_s)))
            for time_slice in variant_slices
        ]
        tps[variant] = [count / (time_slice.end_s - time_slice.begin_s) for time_slice, count in counted]
        cpu_us[variant] = [time_slice.cpu_s * 1e6 / count for time_slice, count in counted]
    return {
        variant: {
            "tps": round(statistics.median(tps[variant])),
            "tps_ratio": compute_ratio(tps[variant], tps[BASELINE]),
            "cpu_us": round(statistics.median(cpu_us[variant]), 1),
            "cpu_ratio": compute_ratio(cpu_us[variant], cpu_us[BASELINE]),
        }
        for variant in slices
    }


def compute_ratio(values: list[float], baseline: list[float]) -> dict[str, float]:
    """Return the geometric mean of the ratios and the half-width of its 95 % confidence interval."""
    logs = [math.log(value / base) for value, base in zip(values, baseline, strict=True)]
    error = 1.96 * statistics.stdev(logs) / math.sqrt(len(logs))
    return {"mean": round(math.exp(statistics.fmean(logs)), 3), "error": round(error, 3)}


def print_results(results: dict[str, dict[str, Any]]) -> None:
    table = Table("proxy", "admission", "tps", "ratio", "CPU µs", "ratio")
    for name, variants in results.items():
        for variant, stats in variants.items():
            tps, cpu = ("{mean:.3f} ± {error:.3f}".format(**stats[key]) for key in ("tps_ratio", "cpu_ratio"))
            table.add_row(name, variant, f"{stats['tps']:,}", tps, str(stats["cpu_us"]), cpu)
    Console().print(table)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100, help="time slices per policy [100]")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--mode", choices=("simple", "extended", "prepared"), default="simple")
    parser.add_argument("--output", type=Path)
    arguments, console, results = parser.parse_args(), Console(stderr=True), {}
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2")
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        console.print("  compiling")
        sources = {name: copy for name in HOLDFAST_BUILDS if (copy := copy_sources(name, Path(directory))) is not None}
        async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
            port = cluster.file.ports.write
            Pgbench(cluster).run(port, "-i", "-q", "-s", "5")
            pooler_env = PoolerEnvironment(
                cluster, port, Path(directory), None, POOL_SIZE, POOL_SIZE, arguments.clients + 100
            )
            launcher = PoolerLauncher(pooler_env, {}, sources)
            for name in sources:
                try:
                    results[name] = await measure(pooler_env, launcher.start(name, "transaction"), arguments, console)
                finally:
                    launcher.stop()
    print_results(results)
    if arguments.output:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
