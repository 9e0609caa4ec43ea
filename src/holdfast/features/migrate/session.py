"""The database session of a migration, whose transactions give way to clients and are then repeated."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.pq import TransactionStatus

from holdfast.core.model.quoting import quote_literal, quote_regclass
from holdfast.features.migrate.statements import Statement
from holdfast.features.migrate.timeouts import MIGRATION_MAX_RETRY_DELAY_S
from holdfast.features.migrate.types import MigrationError, MigrationLimits, WaitError
from holdfast.postgres.session import ClosableConnection, format_error
from holdfast.system import schedule
from holdfast.system.waiting import Wait

MIGRATION_CONNECT_TIMEOUT_S = 35
"""Time for one connection attempt of a migration, which a proxy may hold during a failover."""
MIGRATION_MAX_COMMIT_S = 0.5
"""Duration of a test commit above which a migration reports that it waits for the standbys."""
MIGRATION_IDLE_TIMEOUT_MS = 20_000
"""Time after which the server ends a transaction of a migration that has stopped responding, and releases its locks."""


Row = tuple[Any, ...]

CATALOG_PATH: Final = "pg_catalog, pg_temp"
OWN_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE"

_CONFLICT_STATES: Final = ("55P03", "40P01", "40001")
_CONNECTION_STATES: Final = ("08", "57P0", "53300", "25P03", "40003")
"""Prefixes of the SQLSTATEs that a failover, a restart or the timeout of an idle transaction causes."""
_SETUP: Final = (
    "SET backend_flush_after = '256kB'; SET statement_timeout = 0; SET lock_timeout = 0; SET idle_session_timeout = 0"
)
"""Commits wait while a sync writes the dirty pages that the migration has left in the kernel, so these are limited."""
_OWN_SETTINGS: Final = "SET LOCAL statement_timeout = 0; SET LOCAL jit = off; SET LOCAL row_security = off"
_PROBE: Final = f"""{OWN_BEGIN};
SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') IN ('off', 'local');
SELECT pg_logical_emit_message(true, 'holdfast.migrate', ''); COMMIT"""
_WAITS: Final = """
SELECT a.pid, w.relation::regclass::text, coalesce(extract(epoch FROM clock_timestamp() - w.waitstart), 0)::float8,
       EXISTS (SELECT FROM pg_locks o WHERE NOT o.granted AND w.pid = ANY (pg_blocking_pids(o.pid))),
       a.pid IS NOT NULL AND a.usesysid IS NULL
       AND EXISTS (SELECT FROM pg_class WHERE oid = w.relation AND relkind IN ('r', 'p')),
       concat_ws(', ', a.usename, nullif(a.application_name, ''), nullif(a.backend_type, 'client backend'), a.state,
                 'transaction open for ' || date_trunc('second', clock_timestamp() - a.xact_start))
FROM pg_locks w LEFT JOIN pg_stat_activity a ON a.pid = ANY (pg_blocking_pids(w.pid))
WHERE w.pid = %(pid)s AND NOT w.granted AND (SELECT wait_event_type FROM pg_stat_get_activity(%(pid)s)) = 'Lock'
"""


class ConflictError(Exception):
    """A reason to roll a transaction back and to try it again later."""


class _Wait(NamedTuple):
    holder_pid: int | None
    relation: str | None
    duration_s: float
    blocks_others: bool
    is_autovacuum: bool
    details: str

    def describe(self) -> str:
        target = f"the lock on {self.relation}" if self.relation else "a lock"
        holder = f"process {self.holder_pid}" if self.holder_pid else "a prepared transaction"
        return f"{target} is held by {holder}" + (f" ({self.details})" if self.details else "")


def is_connection_lost(error: psycopg.Error) -> bool:
    """Return whether an error may be due to a failover or a restart."""
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.diag.severity_nonlocalized == "FATAL" or error.sqlstate.startswith(_CONNECTION_STATES)


def describe_error(error: psycopg.Error) -> str:
    """Return the server's message with its detail, after the line of the file if that is known."""
    detail = " ".join((error.diag.message_detail or "").split()).rstrip(".")
    message = ": ".join((*getattr(error, "__notes__", ()), format_error(error)))
    return f"{message} ({detail})" if detail else message


class MigrationSession:
    """A connection as the user's role, and a second one that watches its locks. Methods raise `psycopg.Error`."""

    application_name: Final = f"holdfast migrate {secrets.token_hex(4)}"
    """The name of all sessions of this process, by which a hold exempts them."""

    def __init__(self, dsn: str, limits: MigrationLimits, report: Callable[[str], None]) -> None:
        self.dsn = dsn
        self.limits = limits
        self.report = report
        self.request_count = 0
        """Transactions so far, which the proxies count among those of the clients."""
        self.conflict_count = 0
        """Failed attempts of the current transaction."""
        self.pid = 0
        self._connections: list[ClosableConnection] = []
        self._waits: list[_Wait] = []
        self._reported: object = None
        self._started_s = 0.0

    @property
    def is_open(self) -> bool:
        return len(self._connections) == 2 and not any(connection.closed for connection in self._connections)

    @property
    def connection(self) -> ClosableConnection:
        return self._connections[0]

    async def open(self) -> None:
        """Replace both connections."""
        await self.close()
        for setup in (_SETUP, f"{_SETUP}; SET search_path = {CATALOG_PATH}"):
            connection = await ClosableConnection.connect(
                self.dsn,
                autocommit=True,
                prepare_threshold=None,
                client_encoding="UTF8",
                connect_timeout=MIGRATION_CONNECT_TIMEOUT_S,
                application_name=self.application_name,
            )
            self._connections.append(connection)
            await connection.execute(setup.encode())
            # With an advisory lock, a proxy neither pools nor routes the session, and does not hide a failover from it.
            await connection.execute("SELECT pg_catalog.pg_advisory_lock(%s::bigint)", [secrets.randbits(63)])
        ((self.pid,),) = await self.fetch("SELECT pg_catalog.pg_backend_pid()")

    async def close(self) -> None:
        while self._connections:
            await self._connections.pop().close()

    async def fetch(self, query: str, parameters: Sequence[Any] | None = None) -> list[Row]:
        """Run a query with the file's search path, where any unqualified operator or function can be a user's."""
        return await (await self.connection.execute(query.encode(), parameters)).fetchall()

    async def execute(self, query: str) -> int:
        """Run statements, and return the number of rows that the first has affected."""
        return (await self.connection.execute(query.encode())).rowcount

    async def read_catalog(self, query: str, parameters: Sequence[Any] | None = None) -> list[Row]:
        """Run a query in which no other role's function or operator can take the place of a built-in one."""
        async with self.setting("search_path", CATALOG_PATH):
            return await self.fetch(query, parameters)

    async def find_relation(self, *names: str) -> int:
        """Return the OID that a name has in the file's search path, or 0. Empty parts of the name are ignored."""
        name = quote_regclass(*filter(None, names))
        ((oid,),) = await self.fetch(f"SELECT pg_catalog.to_regclass({name})::pg_catalog.oid")
        return int(oid or 0)

    @contextlib.asynccontextmanager
    async def setting(self, name: str, value: str) -> AsyncIterator[None]:
        """Change a setting for the duration of the block."""
        is_local = self.connection.info.transaction_status is not TransactionStatus.IDLE
        change = f"pg_catalog.set_config({quote_literal(name)}, %s, {is_local})"
        ((previous, _),) = await self.fetch(f"SELECT pg_catalog.current_setting(%s), {change}", [name, value])
        try:
            yield
        finally:
            if self.connection.info.transaction_status in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
                await self.fetch(f"SELECT {change}", [previous])

    async def run_statement(self, statement: Statement, text: str | None = None) -> int:
        """Run a statement of the file, or ``text`` in its place, in the work of `transaction`.

        Code can catch a lock timeout with ``EXCEPTION WHEN OTHERS`` and skip its work, so it is cancelled instead.
        """

        def show(notice: psycopg.errors.Diagnostic) -> None:
            self.report(f"line {statement.line}: {notice.severity}: {notice.message_primary}")

        timeout_ms = 0 if statement.runs_code else self.limits.lock_timeout_ms
        await self.execute(f"SET LOCAL lock_timeout = {timeout_ms}")
        self.connection.add_notice_handler(show)
        try:
            async with self._watch(may_cancel=True) if statement.runs_code else contextlib.nullcontext():
                return await self.execute(text or statement.text)
        except psycopg.Error as error:
            error.add_note(f"line {statement.line}")
            raise
        finally:
            self.connection.remove_notice_handler(show)

    async def own_transaction[T](self, work: Callable[[], Awaitable[T]], *, end: str = "COMMIT") -> T:
        """Run Holdfast's own statements in a `transaction`, with only the built-in functions in the search path."""
        begin = f"{OWN_BEGIN}; {_OWN_SETTINGS}; SET LOCAL search_path = {CATALOG_PATH}"
        return await self.transaction(work, begin=begin, end=end)

    async def run_ddl(self, sql: str) -> None:
        """Run Holdfast's own statements that block clients briefly, with the file's search path."""

        async def work() -> None:
            await self.confirm_commit()
            await self.execute(sql)

        await self.transaction(work, begin=f"{OWN_BEGIN}; {_OWN_SETTINGS}")

    async def transaction[T](self, work: Callable[[], Awaitable[T]], *, begin: str, end: str = "COMMIT") -> T:
        """Run ``work`` with the lock timeout, and repeat it after a conflict. It may call `end` itself.

        Raises `WaitError` after ``lock_wait_s``. If the connection is lost, the outcome is unknown.
        """
        wait = Wait.fixed(self.limits.lock_wait_s)
        delay_s = self.limits.lock_timeout_ms / 1000
        self.conflict_count = 0
        self._waits = []
        while True:
            try:
                await self._begin(begin)
                async with self._watch(may_cancel=False) if self.conflict_count else contextlib.nullcontext():
                    result = await work()
                await self.end(end)
            except psycopg.Error as error:
                if is_connection_lost(error):
                    raise
                await self.end("ROLLBACK")
                if error.sqlstate not in _CONFLICT_STATES:
                    raise
                cause = self._describe_waits() or format_error(error)
            except ConflictError as error:
                await self.end("ROLLBACK")
                cause = str(error)
                self._report_once(cause, cause)
            except MigrationError:
                await self.end("ROLLBACK")
                raise
            else:
                return result
            if self.conflict_count and wait.has_expired():
                raise WaitError(
                    f"could not get a lock within {self.limits.lock_wait_s:g} s: {cause}. "
                    "End that transaction, or raise --lock-wait-s"
                )
            self.conflict_count += 1
            delay_s = min(2 * delay_s, MIGRATION_MAX_RETRY_DELAY_S)
            await schedule.back_off(delay_s)

    async def end(self, command: str) -> None:
        """Run COMMIT or ROLLBACK if a transaction is open."""
        if self.connection.info.transaction_status is not TransactionStatus.IDLE:
            await self.execute(command)

    async def _begin(self, begin: str) -> None:
        self.request_count += 1
        self._started_s = time.monotonic()
        statements = [begin, f"SET LOCAL idle_in_transaction_session_timeout = {MIGRATION_IDLE_TIMEOUT_MS}"]
        for relation in {wait.relation for wait in self._waits if wait.is_autovacuum}:
            # Autovacuum yields after deadlock_timeout (manual, "The Autovacuum Daemon"). This wait blocks no client.
            ((timeout_ms,),) = await self._observe(
                "SELECT 2 * setting::int FROM pg_settings WHERE name = 'deadlock_timeout'"
            )
            statements += [
                f"SET LOCAL lock_timeout = {timeout_ms}",
                f"LOCK ONLY {relation} IN SHARE UPDATE EXCLUSIVE MODE",
            ]
        await self.execute("; ".join((*statements, f"SET LOCAL lock_timeout = {self.limits.lock_timeout_ms}")))

    async def confirm_commit(self) -> None:
        """Commit on the second connection, which makes every earlier transaction ID durable.

        A commit keeps its locks while it waits for the synchronous standbys, so this also precedes each blocking lock.
        Raises `WaitError` if they do not answer within ``lock_wait_s``.
        """
        self.request_count += 1
        message = "the synchronous standbys do not confirm commits"
        probe = asyncio.create_task(self._connections[1].execute(_PROBE.encode()))
        try:
            await asyncio.wait([probe], timeout=MIGRATION_MAX_COMMIT_S)
            deadline = time.monotonic() + self.limits.lock_wait_s
            while not probe.done():
                self._report_once(message, f"{message} promptly")
                await self.execute("SHOW lock_timeout")  # restarts the timeout of the idle transaction
                await asyncio.wait([probe], timeout=MIGRATION_MAX_RETRY_DELAY_S)
                if not probe.done() and time.monotonic() > deadline:
                    raise WaitError(f"could not take a lock safely: {message}. Check `holdfast status`")
            probe.result()
        finally:
            if not probe.done():
                await self._connections[1].close()
            await asyncio.gather(probe, return_exceptions=True)

    async def _observe(self, query: str) -> list[Row]:
        self.request_count += 1
        return await (await self._connections[1].execute(query.encode(), {"pid": self.pid})).fetchall()

    def _describe_waits(self) -> str:
        return "; ".join(wait.describe() for wait in self._waits)

    def _report_once(self, key: object, cause: str) -> None:
        if key != self._reported:
            self._reported = key
            self.report(f"waiting: {cause}")

    def _must_yield(self, wait: _Wait) -> bool:
        limit_s = self.limits.lock_timeout_ms / 1000
        if wait.relation is None:  # a long UPDATE is not repeated because of a short wait for one row
            limit_s = max(limit_s, (time.monotonic() - self._started_s) / 2)
        return wait.duration_s > (limit_s if wait.blocks_others else self.limits.lock_wait_s)

    @contextlib.asynccontextmanager
    async def _watch(self, *, may_cancel: bool) -> AsyncIterator[None]:
        """Report the holders of the locks for which the block waits. Raises `ConflictError` if it was cancelled."""
        finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def watch() -> bool:
            while not (await asyncio.wait([finished], timeout=self.limits.lock_timeout_ms / 3000))[0]:
                if waits := [_Wait(*row) for row in await self._observe(_WAITS)]:
                    self._waits = waits
                    self._report_once([wait.holder_pid for wait in waits], self._describe_waits())
                    if may_cancel and self._must_yield(waits[0]):
                        await self._observe("SELECT pg_cancel_backend(%(pid)s)")
                        return True
            return False

        task = asyncio.create_task(watch())
        failure: psycopg.Error | None = None
        try:
            yield
        except psycopg.errors.QueryCanceled as error:
            failure = error
        finally:
            finished.set_result(None)
            await asyncio.gather(task, return_exceptions=True)
        if task.result():  # also if the code has caught the cancellation
            raise ConflictError(self._describe_waits())
        if failure is not None:
            raise failure
