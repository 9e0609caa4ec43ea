"""What admission costs when nothing is wrong: one load through one proxy, while the policy changes by turns.

    python bench/admission.py [--turns 100] [--clients 32] [--mode simple] [--json FILE]

Makes a cluster of its own, and in front of it a proxy that pools transactions: compiled, and then not compiled. pgbench
reads as fast as it can, and each of these has a quarter of a second, again and again, in an order that is drawn:

    off      admission=false: what the others are divided by
    again    the same once more: what it differs by is the error of the measurement
    default  the policy as it comes
    bounds   a bound, and limits of time, that nobody meets

It prints throughput and the proxy's CPU time for a transaction as ratios, each with its interval of 95 %.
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

from cells import OURS
from load import TURN_S
from pgbench import Pgbench
from poolers import Place, Pooler, Starter, copied_sources
from rich.console import Console
from rich.progress import track
from rich.table import Table

from holdfast.local.bringup import temporary_cluster
from holdfast.local.orders import order

BASELINE = "off"
DEFAULT: dict[str, Any] = {"admission": None, "statements_max": None, "classes": {"normal": None}}
OFF = {**DEFAULT, "admission": False}
LIMITS = {"statement_max_ms": 60_000, "idle_in_transaction_max_ms": 60_000}
BOUNDS = {**DEFAULT, "statements_max": 1000, "classes": {"normal": LIMITS}}
WAYS = {BASELINE: OFF, "again": OFF, "default": DEFAULT, "bounds": BOUNDS}
SETTLE_S = 0.1
"""For a policy to reach everybody."""
WARM_S = 2.0
POOL_SIZE = 16


class Turn(NamedTuple):
    """From when to when one way had the load (Unix time), and what the proxy used meanwhile."""

    begin_s: float
    end_s: float
    cpu_s: float


async def by_turns(place: Place, proxy: Pooler, count: int, console: Console) -> dict[str, list[Turn]]:
    """Give each way so many turns of a load that runs."""
    turns: dict[str, list[Turn]] = {way: [] for way in WAYS}
    await asyncio.sleep(WARM_S)
    for _ in track(range(count), proxy.name, console=console, auto_refresh=False):
        for way in random.sample(list(WAYS), len(WAYS)):
            await order(place.cluster, "/policy", WAYS[way])
            await asyncio.sleep(SETTLE_S)
            begin_s, cpu_s = time.time(), proxy.ran_s()
            await asyncio.sleep(TURN_S)
            turns[way].append(Turn(begin_s, time.time(), proxy.ran_s() - cpu_s))
    await asyncio.sleep(WARM_S)  # pgbench writes its log in blocks
    return turns


async def measure(place: Place, proxy: Pooler, arguments: argparse.Namespace, console: Console) -> dict[str, Any]:
    """The figures of each way; raises SystemExit if pgbench fails."""
    pgbench, log = Pgbench(place.cluster), place.scratch / f"log-{proxy.name}"
    load = "-n", "-S", "-M", arguments.mode, "-c", str(arguments.clients), "-T", "86400", "-l", f"--log-prefix={log}"
    command = pgbench.command(proxy.port, *load)
    running = await asyncio.create_subprocess_exec(*command, env=pgbench.environment(), stdout=subprocess.DEVNULL)
    try:
        turns = await by_turns(place, proxy, arguments.turns, console)
    finally:
        if running.returncode is not None:
            raise SystemExit("pgbench failed: its message is above")
        running.kill()
        await running.wait()
    return figures(turns, log.with_suffix(f".{running.pid}"))


def figures(turns: dict[str, list[Turn]], log: Path) -> dict[str, Any]:
    """Each turn is held against that of the baseline in the same round."""
    lines = log.read_text().split("\n")[:-1]
    ends_s = sorted(int(fields[4]) + int(fields[5]) / 1e6 for fields in map(str.split, lines))
    tps, cpu_us = {}, {}
    for way, own in turns.items():
        counted = [(turn, max(1, bisect(ends_s, turn.end_s) - bisect(ends_s, turn.begin_s))) for turn in own]
        tps[way] = [count / (turn.end_s - turn.begin_s) for turn, count in counted]
        cpu_us[way] = [turn.cpu_s * 1e6 / count for turn, count in counted]
    return {
        way: {
            "tps": round(statistics.median(tps[way])),
            "tps_ratio": ratio(tps[way], tps[BASELINE]),
            "cpu_us": round(statistics.median(cpu_us[way]), 1),
            "cpu_ratio": ratio(cpu_us[way], cpu_us[BASELINE]),
        }
        for way in turns
    }


def ratio(values: list[float], baseline: list[float]) -> dict[str, float]:
    """The geometric mean of the ratios, and by how much the true one may differ from it."""
    logs = [math.log(value / base) for value, base in zip(values, baseline, strict=True)]
    error = 1.96 * statistics.stdev(logs) / math.sqrt(len(logs))
    return {"mean": round(math.exp(statistics.fmean(logs)), 3), "error": round(error, 3)}


def show(found: dict[str, dict[str, Any]]) -> None:
    """One line for each proxy and way."""
    table = Table("proxy", "admission", "tps", "ratio", "CPU µs", "ratio")
    for name, ways in found.items():
        for way, said in ways.items():
            tps, cpu = ("{mean:.3f} ± {error:.3f}".format(**said[key]) for key in ("tps_ratio", "cpu_ratio"))
            table.add_row(name, way, f"{said['tps']:,}", tps, str(said["cpu_us"]), cpu)
    Console().print(table)


async def main() -> None:
    """Parse, run, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=100, help="that each way has")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--mode", choices=("simple", "extended", "prepared"), default="simple")
    parser.add_argument("--json", type=Path)
    arguments, console, found = parser.parse_args(), Console(stderr=True), {}
    if arguments.turns < 2:
        parser.error("--turns must be at least 2")
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        console.print("  compiling")
        sources = {name: copy for name in OURS if (copy := copied_sources(name, Path(directory))) is not None}
        async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
            port = cluster.file.ports.write
            Pgbench(cluster).run(port, "-i", "-q", "-s", "5")
            place = Place(cluster, port, Path(directory), None, POOL_SIZE, POOL_SIZE, arguments.clients + 100)
            starter = Starter(place, {}, sources)
            for name in sources:
                try:
                    found[name] = await measure(place, starter.start(name, "transaction"), arguments, console)
                finally:
                    starter.stop()
    show(found)
    if arguments.json:
        arguments.json.write_text(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
