"""Comparison of Holdfast with Patroni, PgBouncer and HAProxy on the same hosts. It needs root.

    python bench/comparison.py [--layouts NAME ...] [--seconds 10] [--logs DIR] [--output FILE]

Creates a new cluster for each layout, and measures its idle cost, its latency and throughput, and three faults. The
exit status is 1 if a write was lost or a layout could not be measured. `python -m tools.measure --only comparison`
repeats and records it. docs/internals/benchmarks.md describes the method.
"""

import argparse
import asyncio
import contextlib
import random
import re
import shutil
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import idle
import patroni_stack
import peers
import psycopg
from application_host import NODES, measure_round_trip_ms, run_on_application_host, run_pgbench
from idle import report_progress
from patroni_stack import (
    DEFAULT_TIMERS,
    MINIMUM_TIMERS,
    PARAMETERS,
    TIMEOUT_S,
    PatroniPrograms,
    PatroniStack,
    PatroniTimers,
)
from run_result import write_result

from holdfast.cluster.switchover import switch_over
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.checks.history_checker import check_history, find_slowest_client_ms
from holdfast_lab.drill.errors import list_messages
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import query_value, wait_until
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.results.measurement import Measurement

ROUND_TRIP_MS = 1.0
LOADS = {"Read": "select-only", "TPC-B": "tpcb-like"}
SCALE = 10
CLIENTS = 16
WRITERS = 12
SWITCHOVER = "Switchover"
CRASH = "PostgreSQL killed"
POWER_LOSS = "Power loss"
STEADY_WRITES = 30
"""Successive acknowledgments, about 2 s of them, after which a writer counts as served."""


@dataclass(frozen=True, slots=True)
class Layout:
    """A system and the place of its pooler. Without ``timers``, the system is Holdfast."""

    title: str
    has_sidecar: bool
    timers: PatroniTimers | None = None


LAYOUTS = {
    "holdfast": Layout("Holdfast, virtual address", has_sidecar=False),
    "holdfast-sidecar": Layout("Holdfast, sidecar", has_sidecar=True),
    "patroni": Layout("Patroni, default timers", has_sidecar=False, timers=DEFAULT_TIMERS),
    "patroni-minimum": Layout("Patroni, minimum timers", has_sidecar=False, timers=MINIMUM_TIMERS),
    "patroni-sidecar": Layout("Patroni, minimum timers, sidecar", has_sidecar=True, timers=MINIMUM_TIMERS),
}


@dataclass(slots=True)
class ComparisonResult:
    """The results of all layouts. Each measurement and problem begins with the title of its layout."""

    software: dict[str, str]
    measurements: list[Measurement] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def add(self, layout: Layout, measurements: list[Measurement]) -> None:
        for measurement in measurements:
            titled = measurement.with_prefix(layout.title)
            report_progress(str(titled))
            self.measurements.append(titled)
            if not titled.met:
                self.problems.append(str(titled))


class HoldfastStack:
    """The unchanged output of ``holdfast init``, with the interface of `PatroniStack`."""

    proxy_components = ("proxies",)
    check_period_s = 1.0

    def __init__(self, cluster: HostCluster) -> None:
        self.cluster = cluster
        self.units = {node: dict(idle.NODE_UNITS) for node in NODES}
        if cluster.vip is None:
            self.dsn = cluster.sidecar_dsn
            self.units[SIDECAR_HOST] = {"proxies": "holdfast-proxy"}
        else:
            self.dsn = cluster.write_dsns[0]
            for node in NODES:
                self.units[node]["virtual address"] = "holdfast-vip"

    async def install(self) -> None:
        await self.cluster.install()
        if self.cluster.vip is not None:
            await asyncio.to_thread(self.cluster.hosts[SIDECAR_HOST].run, "systemctl stop holdfast-proxy")

    async def find_primary(self) -> str | None:
        return await self.cluster.find_serving_primary()

    async def is_healthy(self) -> bool:
        return await self.cluster.wait_until_healthy(0)

    async def switch_over(self, _primary: str, candidate: str) -> None:
        await switch_over(self.cluster, candidate)


Stack = HoldfastStack | PatroniStack


async def wait_for_redundancy(stack: Stack) -> str:
    """Return the primary once its commits wait for one of two standbys that have caught up. Raises `HoldfastError`."""
    query = """
        SELECT count(*) = 2 AND current_setting('synchronous_standby_names') LIKE 'ANY 1 %' FROM pg_stat_replication
        WHERE sync_state = 'quorum' AND state = 'streaming' AND pg_current_wal_lsn() - replay_lsn < 1e6
    """

    async def is_redundant() -> bool:
        node = await stack.find_primary()
        return node is not None and await stack.is_healthy() and await stack.cluster.sql(query, node) == [(True,)]

    if not await wait_until(is_redundant, TIMEOUT_S, interval_s=1.0) or not (primary := await stack.find_primary()):
        raise HoldfastError(f"the cluster was not healthy within {TIMEOUT_S:g} s")
    return primary


async def check_parameters(cluster: HostCluster, primary: str) -> None:
    """Raise `HoldfastError` unless a standby has the parameters that all systems must share."""
    # The timers of the WAL receiver matter only on a standby.
    dsn = await cluster.reader_dsn(next(node for node in NODES if node != primary))
    for name, value in {**PARAMETERS, "data_checksums": "on"}.items():
        if (actual := await query_value(dsn, f"SHOW {name}", TIMEOUT_S)) != value:
            raise HoldfastError(f"{name} is {actual} instead of {value}: update patroni_stack.PARAMETERS")


async def measure_idle(stack: Stack, seconds: int) -> list[Measurement]:
    """Return the CPU time and the memory of all hosts. Raises `HoldfastError`."""
    services = idle.find_host_processes(stack.cluster, stack.units)
    await asyncio.sleep(idle.SETTLE_S)
    cpu_percent = await idle.measure_cpu_percent(services, seconds)
    report_progress(", ".join(f"{component} {percent:.1f} %" for component, percent in cpu_percent.items()))
    memory_mb = idle.measure_memory_mb(services)
    if idle.find_host_processes(stack.cluster, stack.units) != services:
        raise HoldfastError("a service of the idle cluster has restarted")
    return [
        Measurement("Idle CPU", "note", sum(cpu_percent.values()), "% of a core"),
        Measurement("Idle memory (PSS)", "note", memory_mb, "MB"),
    ]


def parse_figure(output: str, label: str) -> float:
    """Return the number after ``label`` in pgbench's output."""
    return float(re.findall(rf"{label}\s*([\d.]+)", output)[0])


async def measure_load(stack: Stack, load: str, seconds: int) -> list[Measurement]:
    """Return the latency of one client, and the throughput and cost of `CLIENTS`. Raises `HoldfastError`."""
    services = idle.find_host_processes(stack.cluster, stack.units)
    proxies = [process for process, component in services.items() if component in stack.proxy_components]

    def read_proxy_cpu_s() -> float:
        return sum(idle.read_tree_cpu_s(process, services) for process in proxies)

    async def run(clients: int, duration_s: int) -> str:
        options = "--no-vacuum", f"--builtin={LOADS[load]}", f"--client={clients}", f"--time={duration_s}"
        return await run_pgbench(stack.cluster, stack.dsn, *options)

    await run(CLIENTS, 2)  # fills the caches
    latency_ms = parse_figure(await run(1, seconds), "latency average =")
    before_s = read_proxy_cpu_s()
    output = await run(CLIENTS, seconds)
    transactions = parse_figure(output, "actually processed:")
    if not transactions:
        raise HoldfastError(f"the logins of pgbench took all of its {seconds} s: raise --seconds")
    cpu_us = 1e6 * (read_proxy_cpu_s() - before_s) / transactions
    return [
        Measurement(f"{load}: latency of one client", "note", latency_ms, "ms"),
        Measurement(f"{load}: throughput of {CLIENTS} clients", "note", parse_figure(output, "tps ="), "tps"),
        Measurement(f"{load}: CPU time of the proxies", "note", cpu_us, "µs"),
    ]


async def wait_for_writers(workload: Workload) -> None:
    """Wait until every writer has had `STEADY_WRITES` further successes in a row. Raises `HoldfastError`."""
    since_ms = workload.now_ms()

    async def is_steady() -> bool:
        streaks = [0] * WRITERS
        for attempt in workload.history.iter_since(since_ms):
            is_acknowledged = attempt.outcome is WriteOutcome.ACKNOWLEDGED
            streaks[attempt.writer] = streaks[attempt.writer] + 1 if is_acknowledged else 0
        return min(streaks) >= STEADY_WRITES

    if not await wait_until(is_steady, TIMEOUT_S, interval_s=0.5):
        raise HoldfastError(f"not all clients could write within {TIMEOUT_S:g} s: {workload.history.count_sqlstates()}")


async def inject(stack: Stack, fault: str, primary: str) -> None:
    if fault == SWITCHOVER:
        await stack.switch_over(primary, next(node for node in NODES if node != primary))
    elif fault == CRASH:
        await stack.cluster.kill_postgres(primary)
    else:
        await asyncio.to_thread(stack.cluster.hosts[primary].power_off)


async def write_through_fault(stack: Stack, fault: str, primary: str, workload: Workload) -> tuple[float, float, float]:
    """Run the writers until they have recovered from a fault. Raises `HoldfastError`.

    Returns the time of the fault, the duration of its injection and the time of the end, in milliseconds.
    """
    loop = asyncio.get_running_loop()

    async def write() -> tuple[float, float, float]:
        try:
            await workload.setup()
            await workload.start()
            await wait_for_writers(workload)
            # A cluster becomes healthy just after a periodic check, which would be the worst moment for every fault.
            await asyncio.sleep(random.uniform(0, stack.check_period_s))
            if workload.history.acknowledged != len(workload.history):
                raise HoldfastError(f"writes failed before the fault: {workload.history.count_sqlstates()}")
            fault_at_ms = workload.now_ms()
            # Only the original loop has the operator's connections and the network in which the links are.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(inject(stack, fault, primary), loop))
            injection_ms = workload.now_ms() - fault_at_ms
            await wait_for_writers(workload)
            stopped_at_ms = workload.now_ms()
            await workload.stop()
        finally:
            await workload.close()
        return fault_at_ms, injection_ms, stopped_at_ms

    return await run_on_application_host(stack.cluster, write())


async def measure_fault(stack: Stack, fault: str) -> list[Measurement]:
    """Inject a fault under load, and compare the acknowledged writes with the rows. Raises `HoldfastError`."""
    primary = await wait_for_redundancy(stack)
    # Patroni restarts a crashed primary, whose recovery must not include the WAL of earlier measurements.
    await stack.cluster.sql("CHECKPOINT", primary)
    workload = Workload(
        stack.dsn,
        "",
        run_id=fault.lower().replace(" ", "_"),
        writers=WRITERS,
        block_writers=WRITERS // 2,
        rate_per_s=200,
        readers=0,
        idle=0,
    )
    fault_at_ms, injection_ms, stopped_at_ms = await write_through_fault(stack, fault, primary, workload)
    successor = await stack.find_primary()
    if successor is None or (successor == primary and fault != CRASH):
        raise HoldfastError(f"{fault}: no other node is the primary")
    history = workload.history
    report_progress(f"{fault}: {history.acknowledged} writes acknowledged, errors {history.count_sqlstates()}")
    rows = await workload.fetch_rows(await stack.cluster.direct_dsn(successor))
    checked = check_history(
        history, rows, fault_at_ms=fault_at_ms, stopped_at_ms=stopped_at_ms, injection_ms=injection_ms
    )
    if checked.duplicated or checked.false_errors:
        raise HoldfastError(
            f"writes were stored twice, or despite an error: {checked.duplicated + checked.false_errors}"
        )
    slowest_ms = find_slowest_client_ms(
        history, WRITERS, fault_at_ms=fault_at_ms, stopped_at_ms=stopped_at_ms, injection_ms=injection_ms
    )
    failed_writers = {write.writer for write in history if write.outcome is not WriteOutcome.ACKNOWLEDGED}
    measurements = [
        Measurement("no writes", "note", checked.rto_ms / 1000, "s"),
        # The stall ignores more of the former primary's late responses than a single writer's figure can.
        Measurement("slowest client", "note", max(slowest_ms, checked.rto_ms) / 1000, "s"),
        Measurement(f"clients with errors, of {WRITERS}", "note", len(failed_writers)),
        Measurement("acknowledged writes lost", "invariant", len(checked.lost), at_most=0),
    ]
    return [measurement.with_prefix(fault) for measurement in measurements]


@contextlib.asynccontextmanager
async def place_primary_at_address(stack: Stack) -> AsyncIterator[None]:
    """Make the holder of the virtual address, if there is one, the primary for the block. Raises `HoldfastError`."""
    cluster = stack.cluster
    if cluster.vip is None:
        yield
        return
    # Without a client, the address would leave the primary's host.
    async with await psycopg.AsyncConnection.connect(stack.dsn, autocommit=True):
        primary = await wait_for_redundancy(stack)
        holder = await cluster.find_vip_holder()
        if holder is not None and holder != primary:
            await stack.switch_over(primary, holder)
        if await wait_for_redundancy(stack) != await cluster.find_vip_holder():
            raise HoldfastError("could not make the holder of the virtual address the primary")
        yield


async def measure_stack(layout: Layout, stack: Stack, seconds: int, result: ComparisonResult) -> None:
    """Add each measurement to ``result`` as soon as it is known. Raises `HoldfastError`."""
    cluster = stack.cluster
    report_progress(f"{layout.title}: installing")
    await stack.install()
    await check_parameters(cluster, await wait_for_redundancy(stack))
    idle_cost = await measure_idle(stack, 2 * seconds)
    round_trip_ms = await measure_round_trip_ms(cluster)
    # The steps create and fill the tables on the server, so the rows do not cross the application's link.
    await run_pgbench(cluster, stack.dsn, "--initialize", "--init-steps=dtGvp", f"--scale={SCALE}")
    await cluster.sql("CHECKPOINT", await wait_for_redundancy(stack))
    result.add(
        layout, [Measurement("Round trip between hosts", "requirement", round_trip_ms, "ms", at_least=ROUND_TRIP_MS)]
    )
    result.add(layout, idle_cost)
    for load in LOADS:
        result.add(layout, await measure_load(stack, load, seconds))
    for fault in (SWITCHOVER, CRASH):
        result.add(layout, await measure_fault(stack, fault))
    async with place_primary_at_address(stack):  # the worst case for the clients
        result.add(layout, await measure_fault(stack, POWER_LOSS))


async def measure_layout(
    name: str, programs: PatroniPrograms, options: argparse.Namespace, result: ComparisonResult
) -> None:
    layout = LAYOUTS[name]
    async with host_cluster(
        progress=report_progress,
        install=False,
        with_sidecar=True,
        with_vip=layout.timers is None and not layout.has_sidecar,
        round_trip_ms=ROUND_TRIP_MS,
    ) as cluster:
        result.software["PostgreSQL"] = cluster.postgresql_version
        result.software["etcd"] = cluster.etcd_version
        stack: Stack
        if layout.timers is None:
            stack = HoldfastStack(cluster)
        else:
            stack = PatroniStack(cluster, programs, layout.timers, has_sidecar=layout.has_sidecar)
        try:
            await measure_stack(layout, stack, options.seconds, result)
        finally:
            if options.logs:
                shutil.copytree(cluster.collect_logs(), options.logs / name, dirs_exist_ok=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS), help="[all]")
    add("--seconds", type=int, default=10, help="duration of each load; the idle cost takes twice as long [10]")
    add("--output", type=Path, help="write the results to this file as JSON")
    add("--logs", type=Path, help="keep the hosts' logs in this directory")
    add("--suite", default="sid", help="Debian suite from which PgBouncer is unpacked [sid]")
    add("--mirror", default=peers.MIRROR)
    add("--cache", type=Path, default=peers.cache_directory(), help="download directory")
    options = parser.parse_args()
    if "holdfast" in options.layouts and not all(
        shutil.which(name, path="/usr/sbin") for name in ("keepalived", "nft")
    ):
        parser.error("the virtual address needs further programs: install the packages keepalived and nftables")
    programs = patroni_stack.fetch_programs(options.cache.resolve(), options.mirror, options.suite)
    namespaces.enter_namespace([sys.executable, *sys.argv])
    result = ComparisonResult(programs.read_versions())
    for name in options.layouts:
        try:
            asyncio.run(measure_layout(name, programs, options, result))
        except* (HoldfastError, psycopg.Error, TimeoutError) as errors:
            for message in list_messages(errors):
                report_progress(f"{LAYOUTS[name].title} failed: {message}")
                result.problems.append(f"{LAYOUTS[name].title}: {message}")
    if options.output:
        write_result(options.output, result.measurements, result.problems, result.software)
    sys.exit("\n".join(result.problems) or 0)


if __name__ == "__main__":
    main()
