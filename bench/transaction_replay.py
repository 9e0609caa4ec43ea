"""Benchmark of the cost of recording transactions for replay, on a temporary cluster.

    python bench/transaction_replay.py [--rounds 30] [--clients 16] [--mode simple] [--pool-mode transaction]

Runs pgbench's TPC-B and select-only scripts through the compiled proxy, and switches `transaction_replay` off and on
every 250 ms, in random order. Reports throughput and proxy CPU time per transaction as ratios, with 95 % confidence
intervals.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from pathlib import Path
from typing import Any

from admission import BASELINE, POOL_SIZE, measure
from pgbench import Pgbench
from poolers import PoolerEnvironment, PoolerLauncher, copy_sources
from results import COMPILED
from rich.console import Console

from holdfast_lab.sandbox.startup import temporary_cluster

VARIANTS: dict[str, dict[str, Any]] = {BASELINE: {"transaction_replay": "off"}, "on": {"transaction_replay": None}}


async def run(arguments: argparse.Namespace, scratch: Path, console: Console) -> None:
    sources = copy_sources(COMPILED, scratch)
    if sources is None:
        raise SystemExit(1)
    async with temporary_cluster(nodes=3, tls=True, progress=lambda step: console.print(f"  {step}")) as cluster:
        port = cluster.file.ports.write
        limit = arguments.clients + 100
        Pgbench(cluster).run(port, "-i", "-q", "-s", "5")
        pooler_env = PoolerEnvironment(cluster, port, scratch, POOL_SIZE, limit, limit)
        launcher = PoolerLauncher(pooler_env, {}, {COMPILED: sources})
        try:
            proxy = launcher.start(COMPILED, arguments.pool_mode)
            for script in ("tpcb-like", "select-only"):
                results = await measure(pooler_env, proxy, arguments, console, VARIANTS, f"-b{script}")
                tps = results["on"]["tps_ratio"]
                cpu = results["on"]["cpu_ratio"]
                print(
                    f"{script:12} throughput {tps['mean']:.3f} ± {tps['error']:.3f}, proxy CPU {cpu['mean']:.3f} ± "
                    f"{cpu['error']:.3f} ({results[BASELINE]['cpu_us']} µs per transaction without replay)"
                )
        finally:
            launcher.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30, help="measurements per setting [30]")
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--mode", choices=("simple", "extended", "prepared"), default="simple")
    parser.add_argument("--pool-mode", choices=("session", "transaction"), default="session")
    arguments = parser.parse_args()
    if arguments.rounds < 4:
        parser.error("--rounds must be at least 4")
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        asyncio.run(run(arguments, Path(directory), Console(stderr=True)))


if __name__ == "__main__":
    main()
