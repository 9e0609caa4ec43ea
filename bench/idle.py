"""Benchmark of the CPU time and memory of a cluster that is idle or lightly used, by component. It needs root.

    python bench/idle.py [--baseline CHECKOUT] [--seconds 40] [--output FILE]

Runs the output of `holdfast init --vip` on three hosts of the test bed, first without clients and then with pgbench's
TPC-B at 20 transactions a second through the virtual address. A component includes all descendants of its service,
also those that end during the measurement. The cluster of --baseline runs afterwards, in the environment that its
launcher has created; the exit status is 1 if a ratio exceeds its target.
"""

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from rich.console import Console
from rich.table import Table

if TYPE_CHECKING or find_spec("holdfast_lab"):
    from holdfast_lab.drill.hosts import namespaces
    from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
else:  # a baseline from before the lab became a distribution
    from holdfast.lab.drill.hosts import namespaces
    from holdfast.lab.drill.hosts.cluster import HostCluster, host_cluster

RATE_TPS = 20
CLIENTS = 4
IDLE = "CPU when idle, % of a core"
LIGHT = f"CPU at {RATE_TPS} transactions a second, % of a core"
MEMORY = "Memory (proportional set size), MB"
TARGET_RATIOS = {IDLE: 0.4, LIGHT: 0.4, MEMORY: 0.7}
UNITS = {"agents": "holdfast-agent", "etcd": "holdfast-etcd", "proxies": "holdfast-proxy", "vip": "holdfast-vip"}
POSTGRESQL = "PostgreSQL"
TOTAL = "all but PostgreSQL"
MB = 1 << 20
SETTLE_S = 15.0
"""Time for the work that follows the start of a cluster to end."""
WARM_UP_S = 5

Processes = Mapping[psutil.Process, str]
"""The main process of each service, with its component."""
Figures = dict[str, float]
"""One measure, by component."""


def report_progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr)


def find_host_processes(cluster: HostCluster, units: Mapping[str, str] = UNITS) -> Processes:
    services = {}
    for node in cluster.hosts:
        handles = {component: cluster.hosts[node].find_main_process(unit) for component, unit in units.items()}
        if cluster.vip is None:
            handles.pop("vip", None)
        for component, handle in {**handles, POSTGRESQL: cluster.postmaster(node)}.items():
            if handle is None:
                raise SystemExit(f"could not find the process of {component} on {node}")
            services[psutil.Process(handle.pid)] = component
    return services


def list_tree(process: psutil.Process, services: Processes) -> Iterator[psutil.Process]:
    """Yield a process and its descendants, except other services."""
    yield process
    with contextlib.suppress(psutil.NoSuchProcess):
        for child in process.children():
            if child not in services:
                yield from list_tree(child, services)


def read_tree_cpu_s(service: psutil.Process, services: Processes) -> float:
    """Return the CPU time of a service and of its running and ended descendants."""
    cpu_s = 0.0
    for process in list_tree(service, services):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            cpu_s += times.user + times.system + times.children_user + times.children_system
    return cpu_s


def add_total(figures: Figures) -> Figures:
    return {**figures, TOTAL: sum(figures.values()) - figures[POSTGRESQL]}


async def measure_cpu_percent(services: Processes, seconds: float) -> Figures:
    before = {process: (time.monotonic(), read_tree_cpu_s(process, services)) for process in services}
    await asyncio.sleep(seconds)
    percent = dict.fromkeys(services.values(), 0.0)
    for process, (started_s, cpu_s) in before.items():
        elapsed_s = time.monotonic() - started_s
        percent[services[process]] += 100 * (read_tree_cpu_s(process, services) - cpu_s) / elapsed_s
    return add_total(percent)


async def measure_settled_percent(services: Processes, seconds: float) -> Figures:
    """Return the CPU time after `SETTLE_S`, with a "total" that includes PostgreSQL."""
    await asyncio.sleep(SETTLE_S)
    percent = await measure_cpu_percent(services, seconds)
    percent["total"] = percent.pop(TOTAL) + percent[POSTGRESQL]
    return percent


def measure_memory_mb(services: Processes) -> Figures:
    memory_mb = dict.fromkeys(services.values(), 0.0)
    for service, component in services.items():
        for process in list_tree(service, services):
            with contextlib.suppress(psutil.NoSuchProcess):
                memory_mb[component] += process.memory_full_info().pss / MB
    return add_total(memory_mb)


async def run_pgbench(cluster: HostCluster, *options: str, dsn: str | None = None) -> str:
    """Return the output of pgbench, which by default connects to the first proxy. Raises SystemExit."""
    parameters = conninfo_to_dict(dsn or cluster.write_dsns[0])
    environment = {**os.environ, "PGPASSWORD": str(parameters.pop("password"))}
    command = [str(cluster.bed.postgresql.bin_dir / "pgbench"), *options, make_conninfo("", **parameters)]
    done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"pgbench failed: {done.stderr}")
    return done.stdout


async def measure_hosts(seconds: int) -> dict[str, Figures]:
    async with host_cluster(progress=report_progress, with_vip=True) as cluster:
        await run_pgbench(cluster, "--initialize")
        services = find_host_processes(cluster)
        await asyncio.sleep(SETTLE_S)
        report_progress("measuring without clients")
        results = {IDLE: await measure_cpu_percent(services, seconds)}
        options = "--no-vacuum", f"--client={CLIENTS}", f"--rate={RATE_TPS}", f"--time={seconds + 2 * WARM_UP_S}"
        traffic = asyncio.create_task(run_pgbench(cluster, *options))
        await asyncio.sleep(WARM_UP_S)
        report_progress("measuring with clients")
        results[LIGHT] = await measure_cpu_percent(services, seconds)
        results[MEMORY] = measure_memory_mb(services)
        await traffic
        # A cluster that has failed would be cheap.
        if find_host_processes(cluster) != services or not await cluster.wait_until_healthy(SETTLE_S):
            raise SystemExit("the cluster did not stay healthy")
        return results


def find_interpreters(checkout: Path) -> list[Path]:
    """Return the interpreters that can run Holdfast. The launcher also has an environment for compiling."""
    directory = checkout.resolve() / ".venv-holdfast"
    return [path for kind in ("run", "dev") for path in sorted(directory.glob(f"{kind}-*/bin/python"))]


def measure_with(python: str, seconds: int) -> dict[str, Figures]:
    """Measure the Holdfast that the interpreter ``python`` imports."""
    command = [python, __file__, "--json", f"--seconds={seconds}"]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        raise SystemExit(f"the measurement with {python} failed")
    return dict(json.loads(done.stdout.splitlines()[-1]))  # log messages can precede the figures


def print_results(current: Mapping[str, Figures], baseline: Mapping[str, Figures]) -> None:
    for measure, figures in current.items():
        table = Table(measure, "current", *(["baseline", "ratio"] if baseline else []))
        for component, value in figures.items():
            row = [component, f"{value:.1f}"]
            if baseline:
                previous = baseline[measure][component]
                row += [f"{previous:.1f}", f"{value / previous:.2f}"]
            table.add_row(*row)
        if baseline:
            table.add_row("target", "", "", f"{TARGET_RATIOS[measure]:.2f}")
        Console().print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure this checkout of Holdfast")
    mode.add_argument("--json", action="store_true", help="print the figures of this environment as JSON")
    parser.add_argument("--seconds", type=int, default=40, help="duration of each measurement [40]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    if options.json:
        namespaces.enter_namespace([sys.executable, *sys.argv])
        print(json.dumps(asyncio.run(measure_hosts(options.seconds))))
        return
    interpreters = find_interpreters(options.baseline) if options.baseline else []
    if options.baseline and not interpreters:
        parser.error(f"--baseline: {options.baseline} has no environment: run `./holdfast version` there")
    current = measure_with(sys.executable, options.seconds)
    print_results(current, {})
    baseline: dict[str, Figures] = {}
    if interpreters:
        baseline = measure_with(str(interpreters[0]), options.seconds)
        print_results(current, baseline)
    ratios = {measure: current[measure][TOTAL] / figures[TOTAL] for measure, figures in baseline.items()}
    if options.output:
        options.output.write_text(json.dumps({"current": current, "baseline": baseline, "ratios": ratios}, indent=2))
    sys.exit(any(ratio > TARGET_RATIOS[measure] for measure, ratio in ratios.items()))


if __name__ == "__main__":
    main()
