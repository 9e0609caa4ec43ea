"""Benchmark of the CPU time and memory of idle agents, with and without TLS.

    python bench/idle.py [--seconds 30] [--tls off,on] [--output FILE]

Creates a temporary cluster of three nodes with default settings and no clients, and reads each agent's user and system
time and its resident set size (RSS) from /proc. PostgreSQL's work for the agent's queries is not included. Other load
on the machine raises the CPU time, because it evicts the agent from the CPU caches. Exits with status 1 if an agent
exceeds a target.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.startup import temporary_cluster

TARGET_CPU_PERCENT = 2.0
TARGET_RSS_MB = 80.0
MB = 1 << 20
SETTLE_S = 5.0
"""Time for the work that follows the start of a cluster to end."""


@dataclass(frozen=True, slots=True)
class IdleCost:
    """Resource use of one agent. A megabyte is 2^20 bytes, as in PostgreSQL."""

    tls: bool
    node: str
    role: str
    cpu_percent: float
    rss_mb: float
    private_mb: float
    """The part of the RSS that is not mapped from files, such as shared libraries."""


def find_agent(cluster: LocalCluster, node: str) -> psutil.Process:
    process = cluster.read_supervisor_state().processes[node].process
    if process is None:
        raise SystemExit(f"the agent of {node} is not running")
    return psutil.Process(process.pid)


def read_cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of all threads, and of the programs that the process has run."""
    times = process.cpu_times()
    return times.user + times.system + times.children_user + times.children_system


async def measure(cluster: LocalCluster, seconds: float) -> list[IdleCost]:
    if not await cluster.wait_until_healthy(60):
        raise SystemExit("the cluster was not healthy within 60 s")
    primary = await cluster.find_serving_primary()
    agents = {node: find_agent(cluster, node) for node in cluster.nodes}
    await asyncio.sleep(SETTLE_S)
    started_s, before_s = time.monotonic(), {node: read_cpu_s(agent) for node, agent in agents.items()}
    await asyncio.sleep(seconds)
    costs = []
    for node, agent in agents.items():
        percent = 100 * (read_cpu_s(agent) - before_s[node]) / (time.monotonic() - started_s)
        memory, role = agent.memory_info(), "primary" if node == primary else "standby"
        costs.append(
            IdleCost(cluster.file.tls, node, role, percent, memory.rss / MB, (memory.rss - memory.shared) / MB)
        )
    return costs


def print_results(costs: list[IdleCost]) -> None:
    table = Table("TLS", "node", "role", "% of a core", "RSS, MB", "private, MB", title="Idle agents")
    for cost in costs:
        figures = f"{cost.cpu_percent:.2f}", f"{cost.rss_mb:.1f}", f"{cost.private_mb:.1f}"
        table.add_row("on" if cost.tls else "off", cost.node, cost.role, *figures)
    table.add_row("target", "", "", f"{TARGET_CPU_PERCENT:.2f}", f"{TARGET_RSS_MB:.1f}", "")
    Console().print(table)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of each measurement [30]")
    parser.add_argument("--tls", choices=("off", "on", "off,on"), default="off,on", help="[off,on]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    console, costs = Console(stderr=True), []
    for tls in options.tls.split(","):
        async with temporary_cluster(nodes=3, tls=tls == "on", progress=lambda s: console.print(f"  {s}")) as cluster:
            costs += await measure(cluster, options.seconds)
    print_results(costs)
    if options.output:
        options.output.write_text(json.dumps([asdict(cost) for cost in costs], indent=2))
    sys.exit(any(cost.cpu_percent > TARGET_CPU_PERCENT or cost.rss_mb > TARGET_RSS_MB for cost in costs))


if __name__ == "__main__":
    asyncio.run(main())
