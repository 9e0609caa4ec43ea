"""Benchmarks of the cost of admission control, on a temporary cluster.

    python bench/admission.py overhead [--rounds 100] [--clients 32] [--mode simple] [--output FILE]
    python bench/admission.py no-harm [--rounds 4] [--seconds 3] [--pool-mode transaction] [--only WORKLOAD]

`overhead` measures the cost when no limit is reached. It runs select-only pgbench through a proxy, first compiled and
then uncompiled. In each round, each of these policies applies for 250 ms, in random order:

    off      admission=false; the baseline
    again    the baseline again, to show the measurement error
    default  the default policy
    limits   a concurrency limit and timeouts that are never reached

Reports throughput and proxy CPU time per transaction as ratios to the baseline, with 95 % confidence intervals.

`no-harm` runs workloads that saturate the server but have no other clients to delay: uniform pgbench runs, pg_dump and
CREATE INDEX. It alternates between the default policy and admission=false, and reports the ratio of their speeds. It
fails if a statement is rejected, or if the whole confidence interval lies below 0.95.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
import re
import statistics
import subprocess
import tempfile
import time
from bisect import bisect
from pathlib import Path
from typing import Any, NamedTuple

from load import SLICE_S
from pgbench import Pgbench
from poolers import SOURCES, Pooler, PoolerEnvironment, PoolerLauncher, copy_sources
from results import COMPILED, HOLDFAST_BUILDS, INTERPRETED
from rich.console import Console
from rich.progress import track
from rich.table import Table

from holdfast.api.requests import send_request
from holdfast_lab.sandbox.startup import temporary_cluster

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
WORKLOADS = ("tpcb", "select-only", "scan", "pg_dump", "create-index")
MIN_RATIO = 0.95
SCAN_SQL = "\\set n random(1, 1000)\nSELECT count(*) FROM pgbench_accounts WHERE abalance = :n;\n"
INDEX_SQL = "CREATE INDEX digests ON pgbench_accounts (md5(aid::text))"


class TimeSlice(NamedTuple):
    """Interval (Unix time) during which one policy applied, and the proxy's CPU time in it."""

    begin_s: float
    end_s: float
    cpu_s: float


async def run_interleaved(
    pooler_env: PoolerEnvironment, proxy: Pooler, variants: dict[str, dict[str, Any]], count: int, console: Console
) -> dict[str, list[TimeSlice]]:
    """Apply each policy ``count`` times while pgbench is running."""
    slices: dict[str, list[TimeSlice]] = {variant: [] for variant in variants}
    await asyncio.sleep(WARM_UP_S)
    for _ in track(range(count), proxy.name, console=console, auto_refresh=False):
        for variant in random.sample(list(variants), len(variants)):
            await send_request(pooler_env.cluster, "/policy", variants[variant])
            await asyncio.sleep(SETTLE_S)
            begin_s = time.time()
            cpu_s = proxy.main_thread_cpu_s()
            await asyncio.sleep(SLICE_S)
            slices[variant].append(TimeSlice(begin_s, time.time(), proxy.main_thread_cpu_s() - cpu_s))
    await asyncio.sleep(WARM_UP_S)  # pgbench buffers its log
    return slices


async def measure(
    pooler_env: PoolerEnvironment,
    proxy: Pooler,
    arguments: argparse.Namespace,
    console: Console,
    variants: dict[str, dict[str, Any]] = VARIANTS,
    script: str = "-S",
) -> dict[str, Any]:
    """Return the statistics of each policy. Raises SystemExit if pgbench fails."""
    pgbench = Pgbench(pooler_env.cluster)
    log = pooler_env.scratch / f"log-{proxy.name}"
    load = "-n", script, f"-M{arguments.mode}", f"-c{arguments.clients}", "-T86400", "-l", f"--log-prefix={log}"
    command = pgbench.command(proxy.port, *load)
    process = await asyncio.create_subprocess_exec(*command, env=pgbench.environment(), stdout=subprocess.DEVNULL)
    try:
        slices = await run_interleaved(pooler_env, proxy, variants, arguments.rounds, console)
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
    tps = {}
    cpu_us = {}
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
    quantile = 1.96 / (1 - 1.17 / (len(logs) - 1))  # approximates Student's t from three degrees of freedom
    error = quantile * statistics.stdev(logs) / math.sqrt(len(logs))
    return {"mean": round(math.exp(statistics.fmean(logs)), 3), "error": round(error, 3)}


def print_results(results: dict[str, dict[str, Any]]) -> None:
    table = Table("proxy", "admission", "tps", "ratio", "CPU µs", "ratio")
    for name, variants in results.items():
        for variant, stats in variants.items():
            tps, cpu = ("{mean:.3f} ± {error:.3f}".format(**stats[key]) for key in ("tps_ratio", "cpu_ratio"))
            table.add_row(name, variant, f"{stats['tps']:,}", tps, str(stats["cpu_us"]), cpu)
    Console().print(table)


def measure_speed(workload: str, pooler_env: PoolerEnvironment, port: int, arguments: argparse.Namespace) -> float:
    """Run a workload to completion, and return its transactions or runs per second. Raises SystemExit on any error."""
    pgbench = Pgbench(pooler_env.cluster)
    script = pooler_env.scratch / "scan.sql"
    script.write_text(SCAN_SQL)
    if option := {"tpcb": "-btpcb-like", "select-only": "-S", "scan": f"-f{script}"}.get(workload):
        output = pgbench.run(
            port, "-n", option, f"-M{arguments.mode}", f"-c{arguments.clients}", f"-T{arguments.seconds}"
        )
        return float(re.findall(r"^tps = ([\d.]+)", output, re.MULTILINE)[0])
    program, *options = {
        "pg_dump": ("pg_dump", "--format=custom", "--table=pgbench_accounts"),
        "create-index": ("psql", "-X", "--set=ON_ERROR_STOP=1", "-c", INDEX_SQL, "-c", "DROP INDEX digests"),
    }[workload]
    path, *rest = pgbench.command(port, *options)
    started_s = time.monotonic()
    command = [str(Path(path).with_name(program)), *rest]
    if subprocess.run(command, env=pgbench.environment(), stdout=subprocess.DEVNULL, check=False).returncode:
        raise SystemExit(f"{program} failed; see its output above")
    return 1 / (time.monotonic() - started_s)


async def compare_workload(
    workload: str, pooler_env: PoolerEnvironment, port: int, arguments: argparse.Namespace
) -> dict[str, Any]:
    """Run a workload under both policies in each round. The order alternates, which cancels a linear drift."""
    speeds: dict[str, list[float]] = {"default": [], BASELINE: []}
    for number in range(arguments.rounds):
        for variant in sorted(speeds, reverse=number % 2 == 1):
            await send_request(pooler_env.cluster, "/policy", VARIANTS[variant])
            await asyncio.sleep(SETTLE_S)
            speeds[variant].append(await asyncio.to_thread(measure_speed, workload, pooler_env, port, arguments))
    ratio = compute_ratio(speeds["default"], speeds[BASELINE])
    low, high = (ratio["mean"] * math.exp(sign * ratio["error"]) for sign in (-1, 1))
    outcome = "passed" if low >= MIN_RATIO else "FAILED" if high < MIN_RATIO else "inconclusive: use more rounds"
    medians = ", ".join(f"{variant} {statistics.median(values):.2f}/s" for variant, values in speeds.items())
    print(
        f"{workload:13} {ratio['mean']:.3f} ({low:.3f} to {high:.3f}); {medians}; no rejection; {outcome}", flush=True
    )
    return {"speeds_per_s": speeds, "ratio": ratio, "outcome": outcome}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", nargs="?", choices=("overhead", "no-harm"), default="overhead")
    parser.add_argument("--rounds", type=int, help="measurements per policy [overhead: 100, no-harm: 4]")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--mode", choices=("simple", "extended", "prepared"), default="simple")
    parser.add_argument("--pool-mode", choices=("session", "transaction"), default="transaction")
    parser.add_argument("--seconds", type=int, default=3, help="duration of each pgbench run of no-harm [3]")
    parser.add_argument("--only", choices=WORKLOADS, action="append", help="workload of no-harm; may be repeated [all]")
    parser.add_argument("--output", type=Path)
    arguments = parser.parse_args()
    if arguments.rounds is None:
        arguments.rounds = 100 if arguments.benchmark == "overhead" else 4
    if arguments.rounds < 4:
        parser.error("--rounds must be at least 4")
    return arguments


async def main() -> None:
    arguments = parse_arguments()
    console = Console(stderr=True)
    results = {}
    is_overhead = arguments.benchmark == "overhead"
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        console.print("  compiling")
        builds = HOLDFAST_BUILDS if is_overhead else (COMPILED,)
        sources = {name: copy for name in builds if (copy := copy_sources(name, Path(directory)))}
        sources = sources or {INTERPRETED: SOURCES}
        async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
            port = cluster.file.ports.write
            limit = arguments.clients + 100
            Pgbench(cluster).run(port, "-i", "-q", "-s", "5")
            pooler_env = PoolerEnvironment(cluster, port, Path(directory), POOL_SIZE, limit, limit)
            launcher = PoolerLauncher(pooler_env, {}, sources)
            for name in sources:
                try:
                    proxy = launcher.start(name, arguments.pool_mode)
                    if is_overhead:
                        results[name] = await measure(pooler_env, proxy, arguments, console)
                    for workload in () if is_overhead else arguments.only or WORKLOADS:
                        results[workload] = await compare_workload(workload, pooler_env, proxy.port, arguments)
                finally:
                    launcher.stop()
    if arguments.output:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")
    if is_overhead:
        print_results(results)
    elif any(result["outcome"] == "FAILED" for result in results.values()):
        raise SystemExit(f"the default policy is slower than {MIN_RATIO} times admission=false")


if __name__ == "__main__":
    asyncio.run(main())
