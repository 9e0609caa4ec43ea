"""Benchmark of failover, rejoin, status, login and idle CPU time with much data, or many databases, tables or roles.

    python bench/scale.py [--sizes NAME ...] [--fraction 1] [--rounds 3] [--seconds 60] [--logs DIR] [--output FILE]

Each size gets a new cluster from the output of `holdfast init`, with TLS and default settings. A row of a Markdown
table is printed after each size, with ratios to the size `small`. The size `data` needs 40 GB of disk space. Exits with
status 1 if a drill's check fails. The ratios of the crash stall and of the total idle CPU time have a target.
docs/internals/benchmarks.md describes the method.
"""

import argparse
import asyncio
import json
import math
import shutil
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import psycopg
from idle import NODE_UNITS, SETTLE_S, find_host_processes, measure_cpu_percent, report_progress
from run_result import write_result

from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast_lab.drill.faults.machines import CrashPostgres, FreezeDatabase, FreezeScope
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import query_value, wait_until
from holdfast_lab.drill.observer import NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import Drill, DrillStep, Expectation, FaultTarget, WorkloadSpec
from holdfast_lab.sandbox.layout import APP_USER
from holdfast_lab.timeouts import DrillTimeouts

TARGET_RATIO = 1.5
TIMEOUT_S = 600.0
PAGES_PER_MB = 128
BATCH_SIZE = 100
DIVERGE_S = 0.2
"""Long enough for several statements per writer, but too short for failure detection."""
LOAD = WorkloadSpec(
    writers=6, rate_per_s=200, long_writers=6, long_transaction_ms=10, readers=0, primary_readers=3, idle=0
)
"""Half of the writers use transaction blocks, whose interrupted commits the proxy has to look up."""
STALL = "Crash stall (s)"
SALVAGE = "Rejoin with salvage (s)"
TOTAL_CPU = "Total, with etcd"
COLUMNS = {
    STALL: ".2f",
    "Rejoin (s)": ".1f",
    SALVAGE: ".1f",
    "`status` (s)": ".2f",
    "First login (ms)": ".0f",
    "Login (ms)": ".0f",
    "Idle CPU (% of a core): Holdfast": ".1f",
    "PostgreSQL": ".1f",
    TOTAL_CPU: ".1f",
}
"""The title and the format of each figure."""

Figures = dict[str, float]


def split(count: int) -> Iterator[range]:
    return (range(first, min(count, first + BATCH_SIZE)) for first in range(0, count, BATCH_SIZE))


def build_data(size_mb: int) -> Iterator[str]:
    """Put one row on each page, so that loading writes little WAL. No measured operation reads these rows."""
    for batch in split(size_mb):
        table = f"data_{batch.start}"
        yield f"""CREATE TABLE {table} WITH (fillfactor = 10) AS
                  SELECT id, repeat('x', 400) AS body FROM generate_series(1, {len(batch) * PAGES_PER_MB}) id"""
        yield f"VACUUM (ANALYZE) {table}"  # while its pages are cached


def build_databases(count: int) -> Iterator[str]:
    return (f"CREATE DATABASE database_{number} OWNER {APP_USER}" for number in range(count))


def build_tables(count: int) -> Iterator[str]:
    for batch in split(count):
        yield ";".join(f"CREATE TABLE table_{number} (id bigint PRIMARY KEY, amount int)" for number in batch)


def build_roles(count: int) -> Iterator[str]:
    yield "CREATE ROLE staff"
    for batch in split(count):
        yield ";".join(f"CREATE ROLE role_{number} LOGIN IN ROLE staff" for number in batch)


class Size(NamedTuple):
    """One row of the table, with the function that builds the statements for `amount`."""

    title: str
    amount: int
    build_statements: Callable[[int], Iterable[str]]


SIZES = {
    "small": Size("Small", 0, lambda _: ()),
    "roles": Size("{:,} roles", 2000, build_roles),
    "databases": Size("{:,} databases", 200, build_databases),
    "tables": Size("{:,} tables", 50_000, build_tables),
    "data": Size("{:,} MB of data", 10_240, build_data),
}


async def find_primary(cluster: HostCluster) -> tuple[str, int]:
    """Return the primary and its epoch."""
    state = await cluster.read_cluster_state()
    if state is None:
        raise HoldfastError("the DCS has no cluster state")
    return state.committed.leader.node, state.epoch


async def load(cluster: HostCluster, statements: Iterable[str]) -> None:
    """Run the statements, and finish the work that they leave for autovacuum, replay and checkpoints."""
    primary, _ = await find_primary(cluster)
    async with await psycopg.AsyncConnection.connect(await cluster.direct_dsn(primary), autocommit=True) as connection:
        for statement in statements:
            await connection.execute(statement.encode())
        cursor = await connection.execute("SELECT relname FROM pg_stat_sys_tables WHERE schemaname = 'pg_catalog'")
        await connection.execute(f"VACUUM (ANALYZE) {', '.join([name async for (name,) in cursor])}".encode())
        await connection.execute("CHECKPOINT")
    ((lsn,),) = await cluster.sql("SELECT pg_current_wal_lsn()::text", primary)

    async def has_replayed() -> bool:
        query = f"SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{lsn}'"
        return await cluster.sql(query, primary) == [(len(cluster.nodes) - 1,)]

    if not await wait_until(has_replayed, TIMEOUT_S, interval_s=0.5):
        raise HoldfastError(f"the standbys did not replay the load within {TIMEOUT_S:g} s")
    await asyncio.gather(*(cluster.sql("CHECKPOINT", node) for node in cluster.nodes if node != primary))


async def time_s(operation: Awaitable[object]) -> float:
    started_s = time.monotonic()
    await operation
    return time.monotonic() - started_s


async def run_status(cluster: HostCluster) -> None:
    done = await cluster.holdfast("status")
    if done.returncode != 0:
        report_progress(f"`holdfast status` exited with status {done.returncode}: {done.stdout}{done.stderr}")


async def time_logins_ms(dsns: Iterable[str]) -> float:
    return 1000 * statistics.median([await time_s(query_value(dsn, "SELECT 1", TIMEOUT_S)) for dsn in dsns])


def find_rejoin_method(events: Sequence[Event], node: str, epoch: int) -> str:
    """Determine from the event log how ``node`` rejoined after ``epoch`` was opened."""
    began = max((n for n, e in enumerate(events) if e.kind == "epoch.opened" and e.epoch == epoch), default=0)
    kinds = [e.kind for e in events[began:] if e.source == node]
    return "clone" if "clone.done" in kinds else "rewind" if "rewind.done" in kinds else "start"


async def crash(cluster: HostCluster, seed: int, *, diverge: bool) -> DrillResult:
    steps = [DrillStep(CrashPostgres(FaultTarget.PRIMARY), delay_s=DIVERGE_S if diverge else 0)]
    if diverge:
        steps.insert(0, DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.WALSENDERS)))
    expect = Expectation(failover=True, target_stall_ms=math.inf, max_stall_ms=math.inf)
    drill = Drill("postgres-killed", title="postgres-killed", proves="", steps=tuple(steps), expect=expect, load=LOAD)
    primary, epoch = await find_primary(cluster)
    options = DrillOptions(seed=seed, timeouts=DrillTimeouts(rejoin_timeout_s=TIMEOUT_S))
    result = await run_drill(drill, cluster, options, NullObserver())
    method = find_rejoin_method(await cluster.events(), primary, epoch + 1)
    phases = ", ".join(f"{phase} {ms:.0f}" for phase, ms in result.phases_ms.in_order())
    report_progress(
        f"{result.fault_at:%T} crash of {primary}: first write {result.rto_ms:.0f} ms ({phases}), "
        f"slowest client {result.slowest_client_ms} ms, rejoin by {method} {result.rejoin_ms} ms"
    )
    if not result.passed:
        raise HoldfastError(f"the drill failed: {'; '.join(result.problems)}")
    if diverge and method != "rewind":
        raise HoldfastError(f"{primary} rejoined by {method} instead of a rewind")
    return result


async def run_hourly_checks(cluster: HostCluster) -> None:
    """Run them now. Their first run would otherwise fall into the idle minute of a size that loads for four minutes."""

    async def has_results() -> bool:
        return json.loads((await cluster.holdfast("status", "--json")).stdout)["scheduled_age_s"] is not None

    await cluster.holdfast("check")
    if not await wait_until(has_results, TIMEOUT_S, interval_s=5):
        raise HoldfastError(f"the hourly checks did not end within {TIMEOUT_S:g} s")


async def measure_idle(cluster: HostCluster, seconds: float) -> dict[str, float]:
    services = find_host_processes(cluster, dict.fromkeys(cluster.hosts, NODE_UNITS))
    await asyncio.sleep(SETTLE_S)
    return await measure_cpu_percent(services, seconds)


async def measure_cluster(cluster: HostCluster, options: argparse.Namespace) -> Figures:
    first_login_ms = await time_logins_ms(cluster.write_dsns)
    login_ms = await time_logins_ms(cluster.write_dsns * 10)
    status_s = statistics.median([await time_s(run_status(cluster)) for _ in range(3)])
    report_progress(f"first login {first_login_ms:.0f} ms, login {login_ms:.0f} ms, status {status_s:.2f} s")
    report_progress(f"the hourly checks took {await time_s(run_hourly_checks(cluster)):.0f} s")
    cpu = await measure_idle(cluster, options.seconds)
    report_progress("idle: " + ", ".join(f"{component} {percent:.1f} %" for component, percent in cpu.items()))
    crashes = [await crash(cluster, seed, diverge=False) for seed in range(1, options.rounds + 1)]
    diverged = await crash(cluster, options.rounds + 1, diverge=True)
    figures = (
        statistics.median(result.slowest_client_ms or math.inf for result in crashes) / 1000,
        statistics.median(result.rejoin_ms or math.inf for result in crashes) / 1000,
        (diverged.rejoin_ms or math.inf) / 1000,
        status_s,
        first_login_ms,
        login_ms,
        cpu["agents"] + cpu["proxies"],
        cpu["PostgreSQL"],
        sum(cpu.values()),
    )
    return dict(zip(COLUMNS, figures, strict=True))


async def measure_size(name: str, amount: int, options: argparse.Namespace) -> Figures:
    async with host_cluster(progress=report_progress) as cluster:
        try:
            load_s = await time_s(load(cluster, SIZES[name].build_statements(amount)))
            report_progress(f"loaded the size {name} in {load_s:.0f} s")
            return await measure_cluster(cluster, options)
        finally:
            if options.logs:
                shutil.copytree(cluster.collect_logs(), options.logs / name, dirs_exist_ok=True)


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def format_figure(column: str, figures: Figures, small: Figures | None) -> str:
    text = format(figures[column], COLUMNS[column])
    return text if small is None else f"{text} ({figures[column] / small[column]:.2f}x)"


def list_measurements(figures: Figures, small: Figures | None) -> Iterator[Measurement]:
    """Yield the main figures of a size, with targets for their ratios to ``small`` if that has been measured."""
    yield Measurement("crash stall", "note", figures[STALL], "s")
    yield Measurement("rejoin with salvage", "note", figures[SALVAGE], "s")
    if small is not None:
        for name, column in (("relative crash stall", STALL), ("relative idle CPU", TOTAL_CPU)):
            yield make_target(name, figures[column] / small[column], "× small", at_most=TARGET_RATIO)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES), help="ratios need `small` [all]")
    parser.add_argument("--fraction", type=float, default=1.0, help="load only this fraction of each size [1]")
    parser.add_argument("--rounds", type=int, default=3, help="crashes for the stall and the rejoin [3]")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the idle measurement [60]")
    parser.add_argument("--logs", type=Path, help="keep the hosts' logs in this directory")
    parser.add_argument("--output", type=Path, help="write the main figures to this file as JSON")
    options = parser.parse_args()
    if min(options.fraction, options.rounds, options.seconds) <= 0:
        parser.error("--fraction, --rounds and --seconds must be positive")
    namespaces.enter_namespace([sys.executable, *sys.argv])
    print_row("Size", *COLUMNS)
    print_row(*["---"] * (len(COLUMNS) + 1))
    small = None
    problems = []
    measurements = []
    for name in (name for name in SIZES if name in options.sizes):
        amount = math.ceil(SIZES[name].amount * options.fraction)
        title = SIZES[name].title.format(amount)
        try:
            figures = asyncio.run(measure_size(name, amount, options))
        except (HoldfastError, psycopg.Error) as error:
            print_row(title, "failed")
            problems.append(f"{title}: {error}")
            continue
        print_row(title, *(format_figure(column, figures, small) for column in COLUMNS))
        measurements += [measurement.with_prefix(title) for measurement in list_measurements(figures, small)]
        if name == "small":
            small = figures
    for measurement in measurements:
        print(measurement)
    if options.output:
        write_result(options.output, measurements, problems, {})
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
