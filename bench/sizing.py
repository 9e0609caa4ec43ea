"""Measurements for sizing a deployment; see docs/admin/sizing.md.

    python bench/sizing.py proxy [--rounds 3] [--seconds 3] [--clients 32] [--output FILE]
    python bench/sizing.py nodes [--nodes 3,5,9] [--failovers 5] [--seconds 3] [--output FILE]

`proxy` runs pgbench through the compiled proxy with the default policy. It reports the proxy's CPU time per read
(select-only), write transaction (TPC-B, seven statements) and single insert, and its memory per idle client. Both the
client and the server connections use TLS.

`nodes` creates a cluster of each size in turn. It reports the resources of the idle cluster, the latency of one
client's single-row INSERT with and without waiting for the standbys, and the write stall after SIGKILL of the primary.
All nodes share this machine's cores and disk, and there is no network delay.
"""

import argparse
import asyncio
import contextlib
import json
import random
import statistics
import tempfile
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

import psutil
import psycopg
from idle import MB, SETTLE_S
from load import SCRIPTS, PgbenchLoad, measure_idle_memory
from poolers import PoolerEnvironment, PoolerLauncher, copy_sources
from raw_clients import raise_file_limit
from results import COMPILED, BenchCase, BenchSample, MemorySample, percentile, to_json
from rich.console import Console
from rich.table import Table

from holdfast.features.incident.phases import PHASES, compute_phase_durations
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import ETCD_NAME
from holdfast_lab.sandbox.startup import temporary_cluster

POOL_MODES = ("session", "transaction")
POOL_SIZE = 20
"""The default of ``proxy.default_pool_size``."""
SCALE = 10
IDLE_CLIENTS = 500
WARM_UP_S = 1.0
TIMEOUT_S = 60.0
_CONNECTIONS_SQL = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"

console = Console(stderr=True)


@dataclass(frozen=True, slots=True)
class FailoverSample:
    """One failover. The stall starts at the last acknowledgment, and the phases at the fault."""

    stall_ms: float
    phases_ms: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class ProcessCost:
    """Resource use of one process of an idle cluster."""

    cpu_percent: float
    rss_mb: float


@dataclass(frozen=True, slots=True)
class ClusterSample:
    """Measurements of a cluster of one size."""

    nodes: int
    idle: Mapping[str, ProcessCost]
    connections: int
    """Connections of the agents and the proxy to the idle primary, without those for replication."""
    commit_ms: Mapping[str, float]
    failovers: list[FailoverSample]


async def wait_until_healthy(cluster: LocalCluster) -> None:
    if not await cluster.wait_until_healthy(TIMEOUT_S):
        raise SystemExit(f"the cluster was not healthy within {TIMEOUT_S:g} s")


async def measure_failover(cluster: LocalCluster, number: int) -> FailoverSample:
    """Kill the primary under load, and wait until it has rejoined so that it does not disturb the next failover."""
    before = await cluster.read_cluster_state()
    if before is None:
        raise SystemExit("the DCS has no cluster state")
    primary = before.committed.leader.node
    workload = Workload(cluster.write_dsn, cluster.read_dsn, run_id=f"round_{number}", readers=0, idle=0)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(workload.close)
        await workload.setup()
        await workload.start()
        await asyncio.sleep(WARM_UP_S + random.uniform(0, 0.5))  # vary the phase of the heartbeat
        fault_at_ms = await cluster.kill_postgres(primary)
        resumed = workload.history.acknowledged + 100  # more than can have been in flight

        async def has_resumed() -> bool:
            return workload.history.acknowledged >= resumed

        if not await wait_until(has_resumed, TIMEOUT_S):
            raise SystemExit(f"writes did not resume within {TIMEOUT_S:g} s")
        await workload.stop()
    await wait_until_healthy(cluster)
    acknowledged_ms = workload.history.acknowledged_at_ms()
    phases_ms = compute_phase_durations(
        await cluster.events(), began_at_ms=fault_at_ms, epoch_before=before.epoch, acknowledged_at_ms=acknowledged_ms
    )
    return FailoverSample(max(b - a for a, b in pairwise(acknowledged_ms) if b > fault_at_ms), phases_ms)


def find_agent(cluster: LocalCluster, node: str) -> psutil.Process:
    process = cluster.read_supervisor_state().processes[node].process
    if process is None:
        raise SystemExit(f"the agent of {node} is not running")
    return psutil.Process(process.pid)


def read_cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of all threads, and of the programs that the process has run."""
    times = process.cpu_times()
    return times.user + times.system + times.children_user + times.children_system


def report_progress(step: str) -> None:
    console.print(f"  {step}", soft_wrap=True)


def format_range(values: Iterable[float], digits: int = 0) -> str:
    """Return the median, followed by the range in parentheses."""
    ordered = sorted(values)
    return f"{statistics.median(ordered):,.{digits}f} ({ordered[0]:,.{digits}f}-{ordered[-1]:,.{digits}f})"


def measure_proxy(
    pooler_env: PoolerEnvironment, sources: Path, options: argparse.Namespace
) -> tuple[list[BenchSample], MemorySample]:
    """Run each script in each pool mode, then measure the memory of a new proxy."""
    tls = pooler_env.cluster.file.tls
    load = PgbenchLoad(pooler_env, options.seconds)
    load.prepare(SCALE)
    launcher = PoolerLauncher(pooler_env, {}, {COMPILED: sources})
    samples = []
    try:
        for pool_mode in POOL_MODES:
            proxy = launcher.start(COMPILED, pool_mode)
            for number in range(options.rounds):
                for script in SCRIPTS:
                    case = BenchCase(script, "extended", options.clients, tls, pool_mode)
                    samples += load.run(number, case, {COMPILED: proxy})
                    report_progress(f"round {number + 1}: {script}, {pool_mode}: {samples[-1].cpu_us:.1f} µs")
            proxy.stop()
        proxy = launcher.start(COMPILED, "transaction")
        report_progress(f"private memory of a proxy without clients: {proxy.memory_bytes() / MB:.0f} MB")
        return samples, MemorySample(COMPILED, tls, IDLE_CLIENTS, measure_idle_memory(load, proxy, IDLE_CLIENTS, tls))
    finally:
        launcher.stop()


async def run_proxy(options: argparse.Namespace) -> object:
    raise_file_limit(IDLE_CLIENTS)
    samples: list[BenchSample] = []
    memory: list[MemorySample] = []
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        sources = copy_sources(COMPILED, scratch)
        if sources is None:
            raise SystemExit("the proxy could not be compiled")
        for tls in options.tls.split(","):
            async with temporary_cluster(nodes=3, tls=tls == "on", progress=report_progress) as cluster:
                await wait_until_healthy(cluster)
                port = cluster.file.ports.nodes[await find_primary(cluster)].postgres
                limits = POOL_SIZE, options.clients, 2 * IDLE_CLIENTS + options.clients
                pooler_env = PoolerEnvironment(cluster, port, scratch, *limits)
                new_samples, new_memory = await asyncio.to_thread(measure_proxy, pooler_env, sources, options)
            samples += new_samples
            memory.append(new_memory)
    print_proxy_results(samples, memory)
    return to_json(samples, memory)


def print_proxy_results(samples: list[BenchSample], memory: list[MemorySample]) -> None:
    table = Table("script", "pool mode", "TLS", "CPU µs per transaction", "tps", caption="median (range)")
    for case in sorted({sample.case for sample in samples}):
        rounds = [sample for sample in samples if sample.case == case]
        figures = format_range((s.cpu_us for s in rounds), 1), format_range(s.tps for s in rounds)
        table.add_row(case.script, case.pooling, "on" if case.tls else "off", *figures)
    Console(width=120).print(table)
    for entry in memory:
        print(f"{entry.bytes_per_connection / 1024:.1f} KiB per idle client{' with TLS' if entry.tls else ''}")


async def find_primary(cluster: LocalCluster) -> str:
    primary = await cluster.find_serving_primary()
    if primary is None:
        raise SystemExit("the cluster has no primary")
    return primary


async def measure_idle_cost(cluster: LocalCluster, seconds: float) -> dict[str, ProcessCost]:
    """Return the cost of etcd, of the primary's agent and of a standby's agent."""
    primary = await find_primary(cluster)
    standby = next(node for node in cluster.nodes if node != primary)
    names = {"primary's agent": primary, "standby's agent": standby, "etcd": ETCD_NAME}
    processes: dict[str, psutil.Process] = {label: find_agent(cluster, name) for label, name in names.items()}
    await asyncio.sleep(SETTLE_S)
    before_s = {label: read_cpu_s(process) for label, process in processes.items()}
    await asyncio.sleep(seconds)
    return {
        label: ProcessCost(100 * (read_cpu_s(process) - before_s[label]) / seconds, process.memory_info().rss / MB)
        for label, process in processes.items()
    }


def count_connections(dsn: str) -> int:
    """Return the highest number of other sessions within a second, which includes short-lived health checks."""
    counts = []
    with psycopg.connect(dsn, autocommit=True) as connection:
        for _ in range(100):
            counts += [count - 1 for (count,) in connection.execute(_CONNECTIONS_SQL)]
            time.sleep(0.01)
    return int(max(counts))


def measure_commit_latency(dsn: str, seconds: float) -> dict[str, float]:
    """Return percentiles in milliseconds. Commits alternately do and do not wait for the standbys."""
    latencies_ms: dict[str, list[float]] = {"on": [], "local": []}
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("CREATE TABLE committed (n int)")
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            for level, values in latencies_ms.items():
                connection.execute("SELECT set_config('synchronous_commit', %s, false)", (level,))
                time.sleep(0.005)  # let the remaining standbys finish the previous commit
                began_s = time.perf_counter()
                connection.execute("INSERT INTO committed VALUES (1)")
                values.append((time.perf_counter() - began_s) * 1000)
    return {
        f"p{rank}, synchronous_commit={level}": percentile(sorted(values), rank / 100)
        for level, values in latencies_ms.items()
        for rank in (50, 99)
    }


async def measure_cluster(nodes: int, options: argparse.Namespace) -> ClusterSample:
    async with temporary_cluster(nodes=nodes, tls=True, progress=report_progress) as cluster:
        await wait_until_healthy(cluster)
        idle = await measure_idle_cost(cluster, options.seconds)
        connections = await asyncio.to_thread(count_connections, await cluster.direct_dsn(await find_primary(cluster)))
        commit_ms = await asyncio.to_thread(measure_commit_latency, cluster.write_dsn, options.seconds)
        failovers = []
        for number in range(1, options.failovers + 1):
            failovers.append(await measure_failover(cluster, number))
            report_progress(f"{nodes} nodes, failover {number} of {options.failovers}: {failovers[-1].stall_ms:.0f} ms")
    return ClusterSample(nodes, idle, connections, commit_ms, failovers)


async def run_nodes(options: argparse.Namespace) -> object:
    samples = [await measure_cluster(nodes, options) for nodes in options.nodes]
    table = Table("", *(f"{sample.nodes} nodes" for sample in samples), caption="median (range)")
    for name in samples[0].commit_ms:
        table.add_row(f"commit, ms: {name}", *(f"{s.commit_ms[name]:.2f}" for s in samples))
    table.add_row("write stall, ms", *(format_range(f.stall_ms for f in s.failovers) for s in samples))
    for phase in PHASES:
        table.add_row(f"  {phase}", *(format_range(f.phases_ms[phase] for f in s.failovers) for s in samples))
    for name in samples[0].idle:
        costs = [sample.idle[name] for sample in samples]
        table.add_row(f"idle {name}", *(f"{cost.cpu_percent:.1f} % of a core, {cost.rss_mb:.0f} MB" for cost in costs))
    table.add_row("connections to the idle primary", *(str(sample.connections) for sample in samples))
    Console(width=140).print(table)
    return [asdict(sample) for sample in samples]


def parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def parse_counts(text: str) -> list[int]:
    return [parse_count(part) for part in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = parser.add_subparsers(required=True, metavar="PART")
    proxy = parts.add_parser("proxy", help="CPU time and memory of the proxy")
    proxy.add_argument("--rounds", type=parse_count, default=3, help="[3]")
    proxy.add_argument("--clients", type=parse_count, default=32, help="[32]")
    proxy.add_argument("--tls", choices=("off", "on", "off,on"), default="on", help="[on]")
    nodes = parts.add_parser("nodes", help="commit latency and failover time by cluster size")
    nodes.add_argument("--nodes", type=parse_counts, default=[3, 5, 9], help="list of cluster sizes [3,5,9]")
    nodes.add_argument("--failovers", type=parse_count, default=5, help="failovers of each cluster [5]")
    for part, run in ((proxy, run_proxy), (nodes, run_nodes)):
        part.add_argument("--seconds", type=parse_count, default=3, help="duration of each measurement [3]")
        part.add_argument("--output", type=Path, help="write the results to this file as JSON")
        part.set_defaults(run=run)
    options = parser.parse_args()
    results = asyncio.run(options.run(options))
    if options.output:
        options.output.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
