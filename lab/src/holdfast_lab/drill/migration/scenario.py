"""The scenario of ``online-migration``: a referenced key becomes ``bigint`` under load, despite two failures."""

import asyncio
import contextlib
import itertools
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import psycopg

from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import HOLDFAST, wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary, wait_for_successor
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.migration.load import (
    APPLICATION_NAME,
    CLIENTS,
    Client,
    History,
    Request,
    compare_rows,
    create_tables,
)
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.sandbox.layout import APP_DATABASE
from holdfast_lab.sandbox.startup import temporary_cluster

DEFAULT_ROWS: Final = 5_000_000
TARGET_STALL_MS: Final = 200
_MIGRATION: Final = """\
ALTER TABLE accounts ALTER COLUMN id TYPE bigint;
ALTER SEQUENCE accounts_id_seq AS bigint;
ALTER TABLE entries ALTER COLUMN account_id TYPE bigint;
"""
_CRASH_FRACTION: Final = 0.2
_KILL_FRACTION: Final = 0.5
_STEADY_S: Final = 3
_SAMPLE_INTERVAL_S: Final = 0.02
_FAILOVER_STATES: Final = ("connection", "08", "57P", "40001", "40003", "25006")
"""Prefixes of the SQLSTATEs that the crash of a primary explains."""
_COPY_QUERY: Final = """
SELECT oid::regclass::text FROM pg_class WHERE relname = 'accounts'
   AND relnamespace::regnamespace::text ~ '^holdfast_migrate_'
"""
_WAITS_QUERY: Final = f"""
SELECT coalesce(max(extract(epoch FROM clock_timestamp() - waitstart)), 0)::float8,
       coalesce(array_agg(coalesce(wait_event, 'CPU')) FILTER (WHERE state = 'active'), '{{}}')
  FROM pg_stat_activity a LEFT JOIN pg_locks l ON l.pid = a.pid AND NOT granted
 WHERE application_name = '{APPLICATION_NAME}'
"""
_SCHEMA_QUERY: Final = """
WITH n AS (SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'),
     c AS (SELECT * FROM pg_class WHERE relnamespace IN (SELECT oid FROM n))
SELECT 'schema ' || nspname FROM n
UNION ALL SELECT concat_ws(' ', oid::regclass, relkind, relowner::regrole, relacl, reloptions, relpersistence) FROM c
UNION ALL SELECT concat_ws(' ', attrelid::regclass, attnum, attname, atttypid::regtype, attnotnull,
                           pg_get_expr(adbin, adrelid))
            FROM pg_attribute JOIN c ON c.oid = attrelid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
           WHERE attnum > 0
UNION ALL SELECT concat_ws(' ', pg_get_indexdef(indexrelid), indisvalid) FROM pg_index JOIN c ON c.oid = indrelid
UNION ALL SELECT concat_ws(' ', conrelid::regclass, conname, pg_get_constraintdef(k.oid))
            FROM pg_constraint k JOIN c ON c.oid = conrelid
UNION ALL SELECT pg_get_triggerdef(t.oid) FROM pg_trigger t JOIN c ON c.oid = tgrelid WHERE NOT tgisinternal
UNION ALL SELECT concat_ws(' ', seqrelid::regclass, seqtypid::regtype, seqmax) FROM pg_sequence
UNION ALL SELECT oid::regprocedure::text FROM pg_proc WHERE pronamespace IN (SELECT oid FROM n)
UNION ALL SELECT concat_ws(' ', 'owned', pg_get_serial_sequence(t, 'id')) FROM unnest('{accounts,entries}'::text[]) t
"""


class _Sample(NamedTuple):
    """The clients' longest current lock wait, and the wait event of each of their running statements."""

    at_s: float
    lock_wait_s: float
    wait_events: list[str]


@dataclass(slots=True)
class MigrationDrillResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    rows: int
    acknowledged: int = 0
    lost: int = 0
    duration_s: float = 0
    """From the first start of `holdfast migrate run` to the end of the last one."""
    max_stall_ms: int = 0
    """The longest statement during the migration, outside the failover. It includes waits for the CPU and the disk."""
    max_lock_wait_ms: int = 0
    """The longest wait of a client that was seen in ``pg_locks`` in the same period."""
    baseline_stall_ms: int = 0
    plain_stall_ms: int = 0
    failover_stall_ms: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    """The clients' errors during the migration, outside the failover, by SQLSTATE."""
    failover_errors: dict[str, int] = field(default_factory=dict)
    plain_errors: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def run_migration_drill(
    report: Callable[[str], None], seed: int = 1, rows: int = DEFAULT_ROWS
) -> MigrationDrillResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a step fails or times out."""
    async with temporary_cluster(nodes=3, progress=report) as cluster:
        await wait_for_primary(cluster)
        report(f"loading {rows:,} accounts, and the entries that reference them")
        await create_tables(cluster.write_dsn, rows)
        with tempfile.TemporaryDirectory(prefix="holdfast-migration-") as directory:
            return await _Scenario(cluster, Path(directory, "bigint.sql"), report, seed, rows).run()


class _Scenario:
    """State of one run. Times are those of `time.monotonic`."""

    def __init__(self, cluster: LocalCluster, file: Path, report: Callable[[str], None], seed: int, rows: int) -> None:
        file.write_text(_MIGRATION)
        self._cluster = cluster
        self._file = str(file)
        self._report = report
        self._history = History(rows)
        self._clients = [Client(number, cluster.write_dsn, self._history, seed) for number in range(CLIENTS)]
        self._result = MigrationDrillResult(cluster.postgresql_version, rows)
        self._samples: list[_Sample] = []

    async def run(self) -> MigrationDrillResult:
        result = self._result
        stop = asyncio.Event()
        dsn = self._cluster.write_dsn
        await wait_for_primary(self._cluster)
        clients = [asyncio.create_task(client.run(stop)) for client in self._clients]
        sampler = asyncio.create_task(self._sample_waits())
        try:
            await self._wait_for_clients()
            result.baseline_stall_ms, _ = self._measure(time.monotonic(), await self._run_steadily())
            expected_schema = await self._run_plain()
            started_s = time.monotonic()
            failover = await self._migrate()
            result.duration_s = round(time.monotonic() - started_s, 1)
            await self._run_steadily()
            stop.set()
            await asyncio.gather(*clients)
        finally:
            await cancel_and_wait(sampler, *clients)
        self._evaluate_requests(started_s, *failover)
        result.acknowledged = self._history.acknowledged
        result.lost, problems = await compare_rows(dsn, self._history)
        result.problems += problems
        schema = {line for (line,) in await fetch(dsn, _SCHEMA_QUERY)}
        result.problems += [f"the schema lacks: {line}" for line in sorted(expected_schema - schema)]
        result.problems += [f"the schema has in addition: {line}" for line in sorted(schema - expected_schema)]
        return result

    async def _run_steadily(self) -> float:
        await asyncio.sleep(_STEADY_S)
        return time.monotonic()

    async def _wait_for_clients(self) -> float:
        """Wait until each client has completed a new request, and return the time."""
        since_s = time.monotonic()

        async def have_succeeded() -> bool:
            return all(client.last_success_s > since_s for client in self._clients)

        await wait_for(have_succeeded, "a successful request of each client")
        return time.monotonic()

    async def _run_plain(self) -> set[str]:
        """Measure the file as written, and return the schema that it creates. The rollback preserves the data."""
        self._report("control: running the statements as written, in a transaction that is rolled back")
        while True:
            started_s = time.monotonic()
            async with await connect(self._cluster.write_dsn, {"search_path": "public"}) as session:
                with contextlib.suppress(psycopg.errors.DeadlockDetected):
                    async with session.transaction(force_rollback=True):
                        await session.execute(_MIGRATION)
                        schema = {line for (line,) in await (await session.execute(_SCHEMA_QUERY)).fetchall()}
                    break
        result = self._result
        result.plain_stall_ms, result.plain_errors = self._measure(started_s, await self._wait_for_clients())
        await wait_for_primary(self._cluster)
        await self._wait_for_clients()
        return schema

    async def _migrate(self) -> tuple[float, float]:
        """Run the migration with both failures, and return the start and the end of the failover."""
        cluster = self._cluster
        rows = self._result.rows
        primary = await wait_for_primary(cluster)
        async with self._start_command("run", self._file) as process:
            copied = await self._wait_for_copy(process, rows * _CRASH_FRACTION)
            self._report(f"SIGKILL of the primary {primary}, with {copied:,} rows copied")
            crashed_s = time.monotonic()
            await cluster.kill_postgres(primary)
            await wait_for_successor(cluster, primary)
            recovered_s = await self._wait_for_clients()
            copied = await self._wait_for_copy(process, max(rows * _KILL_FRACTION, copied + 1))
            process.kill()
            self._report(f"SIGKILL of the command, with {copied:,} rows copied")
        async with self._start_command("run", self._file) as process:
            if status := await process.wait():
                raise FaultInjectionError(f"`holdfast migrate run` exited with status {status}")
        return crashed_s, recovered_s

    @contextlib.asynccontextmanager
    async def _start_command(self, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Yield a running `holdfast migrate`, whose output is reported."""
        self._report(f"holdfast migrate {arguments[0]}")
        process = await asyncio.create_subprocess_exec(
            *HOLDFAST,
            "migrate",
            *arguments,
            "--dbname",
            APP_DATABASE,
            "--dir",
            self._cluster.layout.root,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )

        async def relay(stream: asyncio.StreamReader) -> None:
            async for line in stream:
                self._report(f"  | {line.decode(errors='replace').rstrip()}")

        assert process.stdout is not None
        reader = asyncio.create_task(relay(process.stdout))
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await asyncio.gather(process.wait(), reader)

    async def _wait_for_copy(self, process: asyncio.subprocess.Process, rows: float) -> int:
        """Wait until an unfinished copy has at least ``rows`` rows, and return their number."""
        while process.returncode is None:
            with contextlib.suppress(psycopg.Error):
                async with await connect(self._cluster.write_dsn, close_on_cancel=True) as session:
                    while process.returncode is None:
                        for (copy,) in await (await session.execute(_COPY_QUERY)).fetchall():
                            ((copied,),) = await (await session.execute(f"SELECT max(id) FROM {copy}")).fetchall()
                            if (copied or 0) >= rows:
                                return int(copied)
                        await asyncio.sleep(5 * _SAMPLE_INTERVAL_S)
            await asyncio.sleep(5 * _SAMPLE_INTERVAL_S)
        raise FaultInjectionError(f"`holdfast migrate run` exited with status {process.returncode} before the fault")

    async def _sample_waits(self) -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(self._cluster.write_dsn, close_on_cancel=True) as session:
                    while True:
                        (row,) = await (await session.execute(_WAITS_QUERY)).fetchall()
                        self._samples.append(_Sample(time.monotonic(), *row))
                        await asyncio.sleep(_SAMPLE_INTERVAL_S)
            await asyncio.sleep(_SAMPLE_INTERVAL_S)

    def _measure(self, start_s: float, end_s: float) -> tuple[int, dict[str, int]]:
        return _summarize([r for r in self._history.requests if r.ended_s >= start_s and r.started_s <= end_s])

    def _evaluate_requests(self, started_s: float, crashed_s: float, recovered_s: float) -> None:
        result = self._result
        requests = [r for r in self._history.requests if r.started_s >= started_s]
        outside = [r for r in requests if r.ended_s < crashed_s or r.started_s > recovered_s]
        result.max_stall_ms, result.errors = _summarize(outside)
        result.failover_stall_ms, result.failover_errors = self._measure(crashed_s, recovered_s)
        waits_s = [s.lock_wait_s for s in self._samples if started_s <= s.at_s < crashed_s or s.at_s > recovered_s]
        result.max_lock_wait_ms = round(1000 * max(waits_s, default=0))
        unexplained = outside + [r for r in requests if r.sqlstate and not r.sqlstate.startswith(_FAILOVER_STATES)]
        errors = Counter(f"{r.sqlstate}: {r.message}" for r in set(unexplained) if r.sqlstate)
        result.problems += [
            f"{count} client errors that the crash does not explain: {e}" for e, count in errors.items()
        ]
        result.targets.append(
            make_target(
                "longest statement", result.max_stall_ms, "ms", at_most=TARGET_STALL_MS, control=result.plain_stall_ms
            )
        )
        slow = [r for r in outside if r.ended_s - r.started_s > TARGET_STALL_MS / 1000]
        for line in (
            f"without a migration: longest statement {result.baseline_stall_ms:,} ms",
            f"plain ALTER TABLE:   longest statement {result.plain_stall_ms:,} ms, errors {result.plain_errors}",
            f"holdfast migrate:    longest statement {result.max_stall_ms:,} ms, errors {result.errors}",
            f"  longest wait of a client in pg_locks: {result.max_lock_wait_ms:,} ms",
            f"  target of {TARGET_STALL_MS} ms exceeded by {len(slow):,} of "
            f"{len(outside):,} statements in {result.duration_s} s",
            *self._describe_stalls(slow, started_s),
            f"failover ({recovered_s - crashed_s:.1f} s): longest statement {result.failover_stall_ms:,} ms, "
            f"errors {result.failover_errors}",
        ):
            self._report(line)

    def _describe_stalls(self, slow: list[Request], started_s: float) -> Iterator[str]:
        """Yield a line for each second in which slow statements began, with the clients' sampled wait events."""
        for second, group in itertools.groupby(sorted(slow), lambda r: int(r.started_s - started_s)):
            requests = list(group)
            start_s = requests[0].started_s
            end_s = max(r.ended_s for r in requests)
            events = Counter(e for s in self._samples if start_s <= s.at_s <= end_s for e in s.wait_events)
            yield (
                f"    second {second}: {len(requests)} statements of up to {_summarize(requests)[0]:,} ms, "
                f"wait events {dict(events.most_common(3))}"
            )


def _summarize(requests: list[Request]) -> tuple[int, dict[str, int]]:
    """Return the longest duration in ms, and the errors by SQLSTATE."""
    stall_ms = round(1000 * max((r.ended_s - r.started_s for r in requests), default=0))
    return stall_ms, dict(Counter(r.sqlstate for r in requests if r.sqlstate))


ONLINE_MIGRATION: Final = DrillDefinition(
    name="online-migration",
    title="A referenced primary key becomes bigint on 5 million rows under load",
    fault="SIGKILL of the primary and of `holdfast migrate run` during the copy",
    proves="The rows match the clients' history, the schema is that of a plain run, and no client error is caused.",
    scenarios=("D1",),
    run=lambda options: run_migration_drill(options.report, options.seed, options.rows or DEFAULT_ROWS),
)
