"""The scenario of ``transaction-replay``: crashes at four points of a transaction, then a check of every commit."""

import asyncio
import contextlib
import itertools
import math
import os
import signal
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg

from holdfast.api.requests import send_request
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.replay import checks
from holdfast_lab.drill.replay.clients import EXPECTED_BY_KIND, Clients, find_jdbc_command
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

DEFAULT_CRASHES: Final = 30
_POLICY: Final = {"transaction_replay": ["*"], "capture_timeout_s": 0}  # other drills cover captures
_UNREPLICATED: Final = "while commits have reached no standby"
_LOCKED: Final = "while statements wait for a lock"
_UNCONFIRMED: Final = "while the standbys have not confirmed the commits sent to them"
_MOMENTS: Final = (_UNREPLICATED, _LOCKED, _UNCONFIRMED, "at an arbitrary moment")
_GATHER_S: Final = 0.4
"""Time in which most clients begin a transaction and reach the point at which it is blocked."""
_STOP_TIMEOUT_S: Final = 60


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    crashes: int
    acknowledged: int
    lost: int
    eligible_interrupted: int
    eligible_without_error: int
    kinds: dict[str, checks.KindStats]
    problems: list[str]
    targets: list[Measurement] = field(default_factory=list)


async def run_replay_drill(report: Callable[[str], None], crashes: int = DEFAULT_CRASHES) -> ReplayResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a program is missing or a step fails."""
    jdbc_command = find_jdbc_command()
    async with temporary_cluster(nodes=3, progress=report) as cluster:
        await send_request(cluster, "/policy", _POLICY)
        with tempfile.TemporaryDirectory(prefix="holdfast-replay-") as directory:
            pgbench = str(Path(cluster.file.postgresql.path, "pgbench"))
            clients = Clients(cluster.write_dsn, pgbench, jdbc_command, Path(directory))
            report("starting pgbench, psycopg and pgjdbc, all through the proxy")
            await clients.create_tables()
            try:
                async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as group:
                    for run in clients.list_runs():
                        group.create_task(run)
                    crashes_ms = await _crash_repeatedly(cluster, crashes, report)
                    clients.stopping.set()
                    deadline.reschedule(asyncio.get_running_loop().time() + _STOP_TIMEOUT_S)
            except TimeoutError:
                raise FaultInjectionError(f"a client did not finish its transaction in {_STOP_TIMEOUT_S} s") from None
            except ExceptionGroup as errors:
                if not isinstance(errors.exceptions[0], HoldfastError | psycopg.Error):
                    raise
                raise FaultInjectionError(f"could not finish the drill: {errors.exceptions[0]}") from errors
        return await _evaluate(cluster, clients.attempts, crashes_ms, report)


async def _crash_repeatedly(cluster: LocalCluster, crashes: int, report: Callable[[str], None]) -> list[float]:
    """Return the times of the crashes in Unix milliseconds."""
    # Both drivers switch to named prepared statements after a few executions.
    started = "SELECT 1 FROM entries WHERE client LIKE 'pgjdbc%' AND number > 10 LIMIT 1"
    await wait_for(lambda: fetch(cluster.write_dsn, started), "the clients to start")
    crashes_ms = []
    for number, moment in zip(range(1, crashes + 1), itertools.cycle(_MOMENTS)):
        primary = await wait_for_primary(cluster)
        report(f"crash {number} of {crashes}: SIGKILL of {primary} {moment}")
        async with contextlib.AsyncExitStack() as stack:
            await _block_transactions(cluster, primary, moment, stack)
            await asyncio.sleep(_GATHER_S)
            crashes_ms.append(await cluster.kill_postgres(primary))
        await wait_for_successor(cluster, primary)
    await wait_for_primary(cluster)
    return crashes_ms


async def _block_transactions(
    cluster: LocalCluster, primary: str, moment: str, stack: contextlib.AsyncExitStack
) -> None:
    """Stop the clients' transactions at ``moment``, so that a light load has many of them open at the crash."""
    if moment == _LOCKED:
        session = await psycopg.AsyncConnection.connect(await cluster.direct_dsn(primary))
        stack.push_async_callback(session.close)
        await session.execute("LOCK pgbench_history, counters IN SHARE MODE")
    elif moment in (_UNREPLICATED, _UNCONFIRMED):
        # A stopped walreceiver still finds the WAL in its socket after the crash.
        view = "pg_stat_replication" if moment == _UNREPLICATED else "pg_stat_wal_receiver"
        for node in cluster.nodes:
            for (pid,) in await fetch(await cluster.direct_dsn(node), f"SELECT pid FROM {view}"):
                os.kill(pid, signal.SIGSTOP)
                stack.callback(_resume, pid)


def _resume(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


async def verify_rows(dsn: str, attempts: list[checks.Attempt]) -> tuple[list[checks.Row], list[str]]:
    """Return the stored rows of the clients, and their differences from what the clients were told."""
    history = await fetch(dsn, "SELECT client, delta, aid, tid, bid FROM pgbench_history ORDER BY id")
    entries = await fetch(dsn, "SELECT client, number, produced, counter FROM entries")
    rows = checks.number_history((row[0], row[1:]) for row in history) + [checks.Row(*row[:3]) for row in entries]
    problems = checks.check_rows(attempts, rows)
    for column, name in enumerate(("accounts", "tellers", "branches"), 2):
        table = f"pgbench_{name}"
        key = f"{name[0]}id"
        balance = f"{name[0]}balance"
        balances = dict(await fetch(dsn, f"SELECT {key}, {balance} FROM {table} WHERE {balance} <> 0"))
        problems += checks.check_totals(table, balances, ((row[column], row[1]) for row in history))
    counters = dict(await fetch(dsn, "SELECT name, value FROM counters"))
    problems += checks.check_totals("counters", counters, ((row[3], 1) for row in entries if row[3] in counters))
    return rows, problems


async def _evaluate(
    cluster: LocalCluster, attempts: list[checks.Attempt], crashes_ms: list[float], report: Callable[[str], None]
) -> ReplayResult:
    rows, problems = await verify_rows(await cluster.reader_dsn(await wait_for_primary(cluster)), attempts)
    failovers_ms = [event.at_ms for event in await cluster.events() if event.kind == "epoch.opened"]
    outages = [(at_ms, min((ms for ms in failovers_ms if ms > at_ms), default=math.inf)) for at_ms in crashes_ms]
    kinds = checks.summarize(attempts, outages)
    problems += checks.check_interruptions(kinds, len(outages), EXPECTED_BY_KIND)
    for kind, stats in kinds.items():
        errors = ", ".join(f"{count} {error}" for error, count in sorted(stats.errors.items())) or "none"
        report(f"{kind}: {stats.acknowledged} acknowledged, {stats.interrupted} interrupted; errors: {errors}")
    interrupted, unaffected = checks.count_eligible(kinds, EXPECTED_BY_KIND)
    report(f"{unaffected} of {interrupted} eligible interrupted transactions saw no error")
    acknowledged = sum(stats.acknowledged for stats in kinds.values())
    lost = len(checks.find_lost(attempts, rows))
    version = cluster.postgresql_version
    return ReplayResult(version, len(outages), acknowledged, lost, interrupted, unaffected, kinds, problems)


TRANSACTION_REPLAY: Final = DrillDefinition(
    name="transaction-replay",
    title="Transactions of pgbench, psycopg and pgjdbc continue through 30 crashes",
    fault="SIGKILL of the primary during statements, between them, and before and after commits are replicated",
    proves="99 % of eligible transactions see no error; none is lost, duplicated or committed after a mismatch.",
    scenarios=("A17",),
    run=lambda options: run_replay_drill(options.report, options.crashes or DEFAULT_CRASHES),
)
