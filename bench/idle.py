"""Benchmark of the CPU time and memory of an idle cluster with TLS, by component.

    python bench/idle.py [--baseline CHECKOUT | --hosts] [--seconds 60] [--output FILE]

Runs `holdfast up --tls` (three nodes, one etcd member, one proxy, default settings) without clients. CPU time includes
processes that end during the measurement, such as the backends of probes. The cluster of --baseline runs at the same
time, so that other load on the machine affects both alike; the exit status is 1 if the ratio exceeds the target.
--hosts measures the output of `holdfast init` (etcd and a proxy on each node) on the test bed, and needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.sandbox.servers import find_etcd

TARGET_RATIO = 0.3
COMPONENTS = ("agents", "PostgreSQL", "etcd", "proxies")
CHECKOUT = Path(__file__).resolve().parents[1]
MB = 1 << 20
SETTLE_S = 15.0
"""Time for the work that follows the start of a cluster to end."""

Processes = Mapping[psutil.Process, str]
"""The main process of each service, with its component."""


@dataclass(frozen=True, slots=True)
class IdleCost:
    """Resource use of one cluster."""

    cpu_percent: dict[str, float]
    """Percent of one core, by component and as "total"."""
    agent_rss_mb: float
    """Largest resident set size of an agent. A megabyte is 2^20 bytes, as in PostgreSQL."""


def report_progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr)


@contextlib.contextmanager
def run_local_cluster(checkout: Path) -> Iterator[Processes]:
    """Run a cluster with the code of ``checkout``, through its commands, because its modules may differ from ours."""
    with tempfile.TemporaryDirectory(prefix="holdfast-idle-") as temporary:
        os.chmod(temporary, 0o755)  # PostgreSQL may run as another user
        directory = Path(temporary, "cluster")
        etcd = find_etcd(Path(temporary, "programs"), None)
        sources = os.pathsep.join(str(checkout / path) for path in ("src", "lab/src"))
        environment = {**os.environ, "PYTHONPATH": sources, "HOLDFAST_ETCD": etcd.path}

        def run(*arguments: str) -> None:
            command = [sys.executable, "-m", "holdfast.cli", *arguments, "--dir", str(directory)]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            if done.returncode != 0:
                raise SystemExit(f"`holdfast {arguments[0]}` of {checkout} failed: {done.stdout}{done.stderr}")

        report_progress(f"starting the cluster of {checkout}")
        try:
            run("up", "--tls")
            yield find_local_processes(directory)
            run("status")  # a cluster that has failed would be cheap
        finally:
            if directory.exists():
                run("down")


def find_local_processes(directory: Path) -> Processes:
    processes = {}
    for pid_file in directory.rglob("postmaster.pid"):
        processes[psutil.Process(int(pid_file.read_text().split()[0]))] = "PostgreSQL"
    for process in psutil.process_iter(["cmdline"]):
        command = process.info["cmdline"] or []
        if any(str(directory) in argument for argument in command):
            words = {Path(command[0]).name, *command}
            for word, component in (("agent", "agents"), ("etcd", "etcd"), ("proxy", "proxies")):
                if word in words:
                    processes[process] = component
    if missing := set(COMPONENTS) - set(processes.values()):
        raise SystemExit(f"could not find the processes of {', '.join(missing)} in {directory}")
    return processes


def read_tree_cpu_s(process: psutil.Process, services: Processes) -> float:
    """Return the CPU time of a process and of its running and ended descendants, except other services."""
    times = process.cpu_times()
    cpu_s = times.user + times.system + times.children_user + times.children_system
    for child in process.children():
        if child not in services:
            with contextlib.suppress(psutil.NoSuchProcess):
                cpu_s += read_tree_cpu_s(child, services)
    return cpu_s


async def measure(services: Processes, seconds: float) -> IdleCost:
    await asyncio.sleep(SETTLE_S)
    before = {process: (time.monotonic(), read_tree_cpu_s(process, services)) for process in services}
    await asyncio.sleep(seconds)
    percent = dict.fromkeys(COMPONENTS, 0.0)
    for process, (started_s, cpu_s) in before.items():
        elapsed_s = time.monotonic() - started_s
        percent[services[process]] += 100 * (read_tree_cpu_s(process, services) - cpu_s) / elapsed_s
    rss_bytes = max(process.memory_info().rss for process in services if services[process] == "agents")
    return IdleCost({**percent, "total": sum(percent.values())}, rss_bytes / MB)


async def measure_checkouts(checkouts: Mapping[str, Path], seconds: float) -> dict[str, IdleCost]:
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(run_local_cluster(checkout)) for checkout in checkouts.values()]
        costs = await asyncio.gather(*(measure(services, seconds) for services in clusters))
    return dict(zip(checkouts, costs, strict=True))


def find_host_processes(cluster: HostCluster) -> Processes:
    finders = cluster.agent, cluster.postmaster, cluster.dcs_member, cluster.proxy
    services = {}
    for component, find in zip(COMPONENTS, finders, strict=True):
        for node in cluster.nodes:
            if (handle := find(node)) is None:
                raise SystemExit(f"could not find the process of {component} on {node}")
            services[psutil.Process(handle.pid)] = component
    return services


async def measure_hosts(seconds: float) -> dict[str, IdleCost]:
    async with host_cluster(progress=report_progress) as cluster:
        return {"current": await measure(find_host_processes(cluster), seconds)}


def print_results(costs: Mapping[str, IdleCost], ratios: Mapping[str, float]) -> None:
    table = Table("% of a core", *costs, *(["ratio"] if ratios else []), title="Idle cluster with TLS")
    for name in (*COMPONENTS, "total"):
        figures = [f"{cost.cpu_percent[name]:.1f}" for cost in costs.values()]
        table.add_row(name, *figures, *([f"{ratios[name]:.2f}"] if ratios else []))
    if ratios:
        table.add_row("target", "", "", f"{TARGET_RATIO:.2f}")
    table.add_section()
    table.add_row("RSS of an agent, MB", *(f"{cost.agent_rss_mb:.0f}" for cost in costs.values()))
    Console().print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    layout = parser.add_mutually_exclusive_group()
    layout.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure this checkout of Holdfast")
    layout.add_argument("--hosts", action="store_true", help="measure the output of `holdfast init` on the test bed")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the measurement [60]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    checkouts = {"current": CHECKOUT}
    if options.baseline:
        if not (options.baseline / "src/holdfast").is_dir():
            parser.error(f"--baseline: {options.baseline} is not a checkout of Holdfast")
        checkouts["baseline"] = options.baseline.resolve()
    if options.hosts:
        namespaces.enter_namespace([sys.executable, *sys.argv])
        costs = asyncio.run(measure_hosts(options.seconds))
    else:
        costs = asyncio.run(measure_checkouts(checkouts, options.seconds))
    baseline = costs["baseline"].cpu_percent if options.baseline else {}
    ratios = {name: costs["current"].cpu_percent[name] / percent for name, percent in baseline.items()}
    print_results(costs, ratios)
    if options.output:
        results = {name: asdict(cost) for name, cost in costs.items()}
        options.output.write_text(json.dumps({**results, "ratios": ratios}, indent=2))
    sys.exit(ratios.get("total", 0) > TARGET_RATIO)


if __name__ == "__main__":
    main()
