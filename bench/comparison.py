"""Comparison of Holdfast with Patroni, PgBouncer and HAProxy on the same hosts. It needs root and the package haproxy.

    python bench/comparison.py run [--rounds 1] [--systems holdfast patroni patroni-minimum] [--logs DIR]
    python bench/comparison.py table
    python bench/comparison.py throughput [--rounds 1] [--seconds 6] [--copy-rows 2000000]

In each round, `run` creates a new cluster of each system on the test bed, measures its idle cost, its throughput and
three faults, and adds the figures to --results. Delete that file to start over. `table` writes them to
docs/comparison.md. The exit status is 1 if a write was lost. `throughput` measures only that, and the duration of COPY
through Holdfast, and prints the medians. docs/internals/benchmarks.md describes the method.
"""

import argparse
import asyncio
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import idle
import patroni_stack
import peers
import psutil
from comparison_table import (
    FAULTS,
    PAGE,
    RESULTS,
    SYSTEMS,
    WRITERS,
    ComparisonResults,
    FaultSample,
    SystemRun,
    format_median,
    format_table,
    insert_table,
    read_results,
)
from copy_load import measure_copy
from idle import report_progress
from patroni_stack import PARAMETERS, TIMEOUT_S, PatroniPrograms, PatroniStack

from holdfast.cluster.switchover import switch_over
from holdfast_lab.drill.checks.history_checker import check_history, find_slowest_client_ms
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT, WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import query_value, wait_until
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.load.workload import Workload

TIMERS = {"patroni": patroni_stack.DEFAULT_TIMERS, "patroni-minimum": patroni_stack.MINIMUM_TIMERS}
LOADS = {"Reads": "select-only", "TPC-B": "tpcb-like"}
IDLE_S = 20
"""A multiple of Patroni's `loop_wait`."""
LOAD_S = 6
DIRECT = "a direct connection"
STEADY_WRITES = 30
"""Successive acknowledgments, about 2 s of them, after which a writer counts as served."""


class HoldfastStack:
    """The unchanged output of ``holdfast init``, with the interface of `PatroniStack`."""

    def __init__(self, cluster: HostCluster) -> None:
        self.cluster = cluster
        self.units: Mapping[str, str] = {name: unit for name, unit in idle.UNITS.items() if name != "vip"}
        self.check_period_s = 1.0
        self.write_dsns = cluster.write_dsns

    def build_pooler_dsn(self, node: str) -> str:
        return self.cluster.app_dsn([node], WRITE_PORT)

    async def install(self) -> None:
        await self.cluster.install()

    async def find_primary(self) -> str | None:
        return await self.cluster.find_serving_primary()

    async def is_healthy(self) -> bool:
        return await self.cluster.wait_until_healthy(0)

    async def switch_over(self, _primary: str, candidate: str) -> None:
        await switch_over(self.cluster, candidate)


Stack = HoldfastStack | PatroniStack


async def wait_for_redundancy(stack: Stack) -> str:
    """Return the primary once its commits wait for one of two standbys that have caught up. Raises SystemExit."""
    query = """
        SELECT count(*) = 2 AND current_setting('synchronous_standby_names') LIKE 'ANY 1 %' FROM pg_stat_replication
        WHERE sync_state = 'quorum' AND state = 'streaming' AND pg_current_wal_lsn() - replay_lsn < 1e6
    """

    async def is_redundant() -> bool:
        node = await stack.find_primary()
        return node is not None and await stack.is_healthy() and await stack.cluster.sql(query, node) == [(True,)]

    if not await wait_until(is_redundant, TIMEOUT_S, interval_s=1.0) or not (primary := await stack.find_primary()):
        raise SystemExit(f"the cluster was not healthy within {TIMEOUT_S:g} s")
    return primary


async def check_parameters(cluster: HostCluster, primary: str) -> None:
    """Raise SystemExit unless a standby has the parameters that all systems must share."""
    # The timers of the WAL receiver matter only on a standby.
    dsn = await cluster.reader_dsn(next(node for node in cluster.hosts if node != primary))
    for name, value in {**PARAMETERS, "data_checksums": "on"}.items():
        if (actual := await query_value(dsn, f"SHOW {name}", TIMEOUT_S)) != value:
            raise SystemExit(f"{name} is {actual} instead of {value}: update patroni_stack.PARAMETERS")


async def measure_idle(stack: Stack) -> tuple[idle.Figures, idle.Figures]:
    """Return the CPU time in percent of a core, and the memory in MB, by component."""
    services = idle.find_host_processes(stack.cluster, stack.units)
    await asyncio.sleep(idle.SETTLE_S)
    cpu_percent = await idle.measure_cpu_percent(services, IDLE_S)
    memory_mb = idle.measure_memory_mb(services)
    if idle.find_host_processes(stack.cluster, stack.units) != services:
        raise SystemExit("a service of the idle cluster has restarted")
    del cpu_percent[idle.TOTAL], memory_mb[idle.TOTAL]
    return cpu_percent, memory_mb


def build_routes(stack: Stack, primary: str) -> dict[str, str]:
    """Return connection strings by route. The route to the primary's own pooler bypasses HAProxy."""
    return {"a standby's host": stack.write_dsns[0], "the primary's pooler": stack.build_pooler_dsn(primary)}


async def measure_throughput(stack: Stack, seconds: int) -> dict[str, float]:
    """Return pgbench's transactions per second. Raises SystemExit."""
    cluster = stack.cluster
    await idle.run_pgbench(cluster, "--initialize", "--scale=5", dsn=stack.write_dsns[0])
    primary = await wait_for_redundancy(stack)
    await cluster.sql("CHECKPOINT", primary)
    routes = build_routes(stack, primary)
    if not await query_value(stack.build_pooler_dsn(primary), "SELECT inet_client_addr() IS NULL", TIMEOUT_S):
        raise SystemExit("the primary's pooler does not use the Unix socket")
    tps = {}
    for load, script in LOADS.items():
        options = "--no-vacuum", "--client=16", "--jobs=2", f"--builtin={script}"
        await idle.run_pgbench(cluster, *options, "--time=2", dsn=stack.write_dsns[0])  # fills the caches
        for route, dsn in routes.items():
            output = await idle.run_pgbench(cluster, *options, f"--time={seconds}", dsn=dsn)
            tps[f"{load} through {route}"] = float(re.findall(r"tps = ([\d.]+)", output)[0])
            # The last lines include the duration of the logins, which shortens the measured period.
            report_progress(f"{load} through {route}: {'; '.join(output.splitlines()[-2:])}")
    return tps


async def wait_for_writers(workload: Workload) -> None:
    """Wait until every writer's last `STEADY_WRITES` writes have succeeded, counting from now. Raises SystemExit."""
    since_ms = workload.now_ms()

    async def is_steady() -> bool:
        streaks = [0] * WRITERS
        for attempt in workload.history.iter_since(since_ms):
            is_acknowledged = attempt.outcome is WriteOutcome.ACKNOWLEDGED
            streaks[attempt.writer] = streaks[attempt.writer] + 1 if is_acknowledged else 0
        return min(streaks) >= STEADY_WRITES

    if not await wait_until(is_steady, TIMEOUT_S, interval_s=0.5):
        raise SystemExit(f"not all clients could write within {TIMEOUT_S:g} s: {workload.history.count_sqlstates()}")


async def inject(stack: Stack, fault: str, primary: str) -> None:
    cluster = stack.cluster
    match fault:
        case "switchover":
            await stack.switch_over(primary, next(node for node in cluster.hosts if node != primary))
        case "postgres-killed":
            await cluster.kill_postgres(primary)
        case "power-loss":
            await asyncio.to_thread(cluster.hosts[primary].power_off)
        case _:
            raise ValueError(f"unknown fault {fault}")


async def measure_fault(stack: Stack, fault: str) -> FaultSample:
    """Inject a fault under load, and compare the acknowledged writes with the primary's rows. Raises SystemExit."""
    primary = await wait_for_redundancy(stack)
    # Patroni restarts a crashed primary, whose recovery must not include the WAL of earlier measurements.
    await stack.cluster.sql("CHECKPOINT", primary)
    workload = Workload(
        stack.write_dsns,
        "",
        run_id=fault.replace("-", "_"),
        writers=WRITERS,
        block_writers=WRITERS // 2,
        rate_per_s=200,
        readers=0,
        idle=0,
    )
    history = workload.history
    try:
        await workload.setup()
        await workload.start()
        await wait_for_writers(workload)
        # A cluster becomes healthy just after a periodic check, which would be the worst moment for every fault.
        await asyncio.sleep(random.uniform(0, stack.check_period_s))
        if history.acknowledged != len(history):
            raise SystemExit(f"writes failed before the fault: {history.count_sqlstates()}")
        fault_at_ms = workload.now_ms()
        await inject(stack, fault, primary)
        injection_ms = workload.now_ms() - fault_at_ms
        await wait_for_writers(workload)
        stopped_at_ms = workload.now_ms()
        await workload.stop()
    finally:
        await workload.close()
    successor = await stack.find_primary()
    if successor is None or (successor == primary and fault != "postgres-killed"):
        raise SystemExit(f"no other node is the primary after the fault {fault}")
    rows = await workload.fetch_rows(await stack.cluster.direct_dsn(successor))
    checked = check_history(
        history, rows, fault_at_ms=fault_at_ms, stopped_at_ms=stopped_at_ms, injection_ms=injection_ms
    )
    if checked.duplicated or checked.false_errors:
        raise SystemExit(f"writes were stored twice, or despite an error: {checked.duplicated + checked.false_errors}")
    slowest_ms = find_slowest_client_ms(
        history, WRITERS, fault_at_ms=fault_at_ms, stopped_at_ms=stopped_at_ms, injection_ms=injection_ms
    )
    return FaultSample(
        stall_s=checked.rto_ms / 1000,
        # The stall ignores more of the former primary's late responses than a single writer's figure can.
        slowest_client_s=max(slowest_ms, checked.rto_ms) / 1000,
        clients_with_errors=len({write.writer for write in history if write.outcome is not WriteOutcome.ACKNOWLEDGED}),
        errors=history.count_sqlstates(),
        failed_connects=workload.connection_counters.failed_connects,
        acknowledged=history.acknowledged,
        lost=len(checked.lost),
        has_new_primary=successor != primary,
    )


async def measure_system(system: str, stack: Stack, seconds: int) -> SystemRun:
    report_progress(f"{system}: installing")
    await stack.install()
    await check_parameters(stack.cluster, await wait_for_redundancy(stack))
    report_progress(f"{system}: measuring without clients")
    cpu_percent, memory_mb = await measure_idle(stack)
    report_progress(f"{system}: measuring the throughput")
    tps = await measure_throughput(stack, seconds)
    faults = {}
    for fault in FAULTS:
        faults[fault] = await measure_fault(stack, fault)
        report_progress(f"{system}, {fault}: {faults[fault]}")
    return SystemRun(system=system, faults=faults, tps=tps, idle_cpu_percent=cpu_percent, idle_memory_mb=memory_mb)


def describe_machine() -> str:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text()) or [os.uname().machine]
    model = re.sub(r"\((R|TM)\)| Proc\w+", "", models[0])
    memory_gib = psutil.virtual_memory().total / 2**30
    return f"{len(os.sched_getaffinity(0))} cores of {model}, {memory_gib:.0f} GiB of memory"


def read_build() -> dict[str, Any]:
    return dict(json.loads(subprocess.check_output([sys.executable, "-m", "holdfast.cli", "version", "--json"])))


def open_results(path: Path, cluster: HostCluster, programs: PatroniPrograms) -> ComparisonResults:
    """Return the results to which a run is added. Raises SystemExit if they were measured under other conditions."""
    build = read_build()
    versions = {
        "Holdfast": build["holdfast"] + ("" if build["proxy_compiled"] else " (proxy not compiled)"),
        **programs.read_versions(),
        "PostgreSQL": cluster.postgresql_version,
        "etcd": cluster.etcd_version,
    }
    machine = describe_machine()
    results = read_results(path) or ComparisonResults(machine=machine, versions=versions, runs=[])
    if (results.machine, results.versions) != (machine, versions):
        raise SystemExit(f"{path} is from another machine or other versions: delete it, or use --results")
    return results


def create_stack(system: str, cluster: HostCluster, programs: PatroniPrograms) -> Stack:
    return PatroniStack(cluster, programs, TIMERS[system]) if system in TIMERS else HoldfastStack(cluster)


async def record_run(system: str, programs: PatroniPrograms, options: argparse.Namespace) -> SystemRun:
    async with host_cluster(progress=report_progress, install=False) as cluster:
        results = open_results(options.results, cluster, programs)
        stack = create_stack(system, cluster, programs)
        try:
            run = await measure_system(system, stack, options.seconds)
        finally:
            if options.logs:
                directory = options.logs / f"{len(results.runs) + 1}-{system}"
                shutil.copytree(cluster.collect_logs(), directory, dirs_exist_ok=True)
    results.runs.append(run)
    options.results.write_text(results.model_dump_json(indent=2) + "\n")
    return run


async def measure_loads(
    system: str, programs: PatroniPrograms, options: argparse.Namespace
) -> tuple[dict[str, float], dict[tuple[str, str], float]]:
    """Return a new cluster's throughputs and, for Holdfast, the seconds that COPY takes by load and route."""
    async with host_cluster(progress=report_progress, install=False) as cluster:
        stack = create_stack(system, cluster, programs)
        report_progress(f"{system}: installing")
        await stack.install()
        await check_parameters(cluster, await wait_for_redundancy(stack))
        tps = await measure_throughput(stack, options.seconds)
        if system in TIMERS:
            return tps, {}
        primary = await wait_for_redundancy(stack)
        routes = {DIRECT: cluster.app_dsn([primary], POSTGRES_PORT), **build_routes(stack, primary)}
        return tps, await asyncio.to_thread(measure_copy, cluster.bed.postgresql.bin_dir, routes, options.copy_rows)


def compare_throughput(programs: PatroniPrograms, options: argparse.Namespace) -> None:
    """Print the medians of alternating runs, with Holdfast's ratio to each other system and to direct COPY."""
    tps: dict[tuple[str, str], list[float]] = defaultdict(list)
    copy_s: dict[tuple[str, str], list[float]] = defaultdict(list)
    for system in options.systems * options.rounds:
        rates, durations = asyncio.run(measure_loads(system, programs, options))
        for load, rate in rates.items():
            tps[load, system].append(rate)
        for key, duration_s in durations.items():
            copy_s[key].append(duration_s)
    for (load, system), samples in sorted(tps.items()):
        line = f"{load}, {system}: {format_median(samples)} tps"
        if system in TIMERS and (own := tps.get((load, "holdfast"))):
            line += f"; Holdfast has {statistics.median(own) / statistics.median(samples):.2f} of that"
        print(line)
    for (load, route), samples in sorted(copy_s.items()):
        ratio = statistics.median(samples) / statistics.median(copy_s[load, DIRECT])
        print(f"{load} through {route}: {format_median(samples, 2)} s, {ratio:.2f} times the direct duration")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("command", choices=("run", "table", "throughput"))
    add("--rounds", type=int, default=1, help="runs of each system [1]")
    add("--systems", nargs="+", choices=SYSTEMS, default=["holdfast", "patroni"], help="[holdfast patroni]")
    add("--seconds", type=int, default=LOAD_S, help="duration of each pgbench load [%(default)s]")
    add("--copy-rows", type=int, default=2_000_000, help="rows of each COPY of `throughput` [%(default)s]")
    add("--results", type=Path, default=RESULTS, help="[lab/results/comparison.json]")
    add("--logs", type=Path, help="keep the hosts' logs in this directory")
    add("--suite", default="sid", help="Debian suite from which PgBouncer is unpacked [sid]")
    add("--mirror", default="http://deb.debian.org/debian")
    add("--cache", type=Path, default=peers.cache_directory(), help="download directory")
    options = parser.parse_args()
    if options.command == "table":
        if (results := read_results(options.results)) is None:
            parser.error(f"{options.results} does not exist: use the command run first")
        PAGE.write_text(insert_table(PAGE.read_text(), results))
        return
    if options.command == "throughput" and not read_build()["proxy_compiled"]:
        parser.error(f"the proxy is not compiled: run `python -m tools.launcher.building {sys.prefix}`")
    programs = patroni_stack.fetch_programs(options.cache.resolve(), options.mirror, options.suite)
    namespaces.enter_namespace([sys.executable, *sys.argv])
    if options.command == "throughput":
        compare_throughput(programs, options)
        return
    runs = [asyncio.run(record_run(system, programs, options)) for system in options.systems * options.rounds]
    print(format_table(read_results(options.results)))
    sys.exit(any(sample.lost for run in runs for sample in run.faults.values()))


if __name__ == "__main__":
    main()
