"""The database session of a migration: short lock waits, retries, and reconnection after a failover."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import psycopg

from holdfast.config.timeouts import (
    MIGRATION_CONNECT_TIMEOUT_S,
    MIGRATION_IDLE_TIMEOUT_MS,
    MIGRATION_MAX_COMMIT_S,
    MIGRATION_MAX_RETRY_DELAY_S,
    MIGRATION_RECONNECT_TIMEOUT_S,
)
from holdfast.migrate.types import LockWaitError, MigrationError, MigrationLimits, PrimaryChangedError
from holdfast.model.errors import ConfigurationError
from holdfast.postgres.session import ClosableConnection, format_error

T = TypeVar("T")

_LOCK_STATES: Final = ("55P03", "40P01", "40001")
_CONNECTION_STATES: Final = ("08", "57P0", "53300", "25006", "25P03", "40003")
"""Prefixes of the SQLSTATEs that a failover, a restart or the timeout of an idle transaction causes."""
_START: Final = """
SELECT pg_backend_pid(), extract(epoch FROM pg_postmaster_start_time()), set_config('lock_timeout', %s, true)
"""
_WRITEBACK: Final = "SET backend_flush_after = '256kB'"
"""Limits the dirty pages that the migration leaves in the kernel. Commits wait while a sync writes them all at once."""
_BLOCKERS: Final = """
SELECT DISTINCT a.pid, w.relation::regclass::text, coalesce(h.mode = 'ShareUpdateExclusiveLock', false),
       concat_ws(', ', a.usename, nullif(a.application_name, ''), nullif(a.backend_type, 'client backend'), a.state,
                 'transaction open for ' || date_trunc('second', clock_timestamp() - a.xact_start))
FROM pg_locks w JOIN pg_stat_activity a ON a.pid = ANY (pg_blocking_pids(w.pid))
LEFT JOIN (pg_locks h JOIN pg_class c ON c.oid = h.relation AND c.relkind IN ('r', 'p'))
       ON h.pid = a.pid AND h.relation = w.relation AND h.granted AND h.mode = 'ShareUpdateExclusiveLock'
WHERE w.pid = %s AND NOT w.granted
"""


@dataclass(frozen=True, slots=True)
class Blocker:
    """A session that holds a lock for which the migration waits."""

    pid: int
    relation: str | None
    is_maintenance: bool
    """True if it holds the lock of VACUUM. An ordinary role cannot see whether the process is autovacuum."""
    details: str

    def __str__(self) -> str:
        target = f"the lock on {self.relation}" if self.relation else "a lock"
        return f"{target} is held by process {self.pid}" + (f" ({self.details})" if self.details else "")


def _is_connection_lost(error: psycopg.Error) -> bool:
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(_CONNECTION_STATES)


def is_transient(error: psycopg.Error) -> bool:
    """Return whether `MigrationSession.transaction` retries after an error, so that its work must not catch it."""
    return error.sqlstate in _LOCK_STATES or _is_connection_lost(error)


class MigrationSession:
    """A connection as the user's role. Errors that no retry can resolve are raised as `psycopg.Error`."""

    application_name: Final = f"holdfast migrate {secrets.token_hex(4)}"
    """The name of all sessions of this process, by which a hold exempts them."""

    def __init__(self, dsn: str, limits: MigrationLimits, report: Callable[[str], None]) -> None:
        self.dsn = dsn
        self.limits = limits
        self.report = report
        self.request_count = 0
        """Transactions so far, which the proxies count among those of the clients."""
        self._connection: ClosableConnection | None = None
        self._settings: tuple[str, ...] = ()
        self._blockers: list[Blocker] = []
        self._server_start: object = None

    async def open(self) -> None:
        """Connect for the first time. Raises `ConfigurationError`."""
        try:
            await self._connect()
        except psycopg.Error as error:
            raise ConfigurationError(
                f"could not connect to the database: {format_error(error)}. Check --dbname and the PG* variables"
            ) from error

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()
            self._connection = None

    async def use_settings(self, settings: tuple[str, ...]) -> None:
        """Replace the SET commands that are in effect, here and after each reconnection."""
        if settings != self._settings:
            self._settings = settings
            await self.close()

    async def fetch(self, query: str, parameters: Sequence[Any] | None = None) -> list[tuple[Any, ...]]:
        """Run a statement once and return its rows, if any. Call it in the work of `transaction` or `retry`."""
        cursor = await (await self._connect()).execute(query.encode(), parameters)
        return await cursor.fetchall() if cursor.rownumber is not None else []

    async def execute(self, query: str, parameters: Sequence[Any] | None = None) -> int:
        """Run a statement like `fetch`, and return the number of affected rows."""
        return (await (await self._connect()).execute(query.encode(), parameters)).rowcount

    async def read(self, query: str, parameters: Sequence[Any] | None = None) -> list[tuple[Any, ...]]:
        """Run a query on the primary in a transaction of its own, with retries."""
        return await self.transaction(lambda: self.fetch(query, parameters), exclusive=False)

    async def transaction(self, work: Callable[[], Awaitable[T]], *, exclusive: bool = True, commit: bool = True) -> T:
        """Run ``work`` in a transaction with the lock timeout, and repeat it after a conflict or a disconnection.

        A commit may succeed although its connection is lost, so ``work`` must be idempotent; see `ProgressTable.once`.
        ``exclusive`` means that it takes locks that block clients. Raises `MigrationError` if the retries end, and
        `PrimaryChangedError` in the first transaction on another server.
        """

        async def attempt() -> T:
            if exclusive and commit:
                await self._wait_for_quorum()
            self.request_count += 1
            await self.execute("BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE")
            if commit:
                await self.execute(f"SET LOCAL idle_in_transaction_session_timeout = {MIGRATION_IDLE_TIMEOUT_MS}")
            await self._displace_autovacuum()
            timeout = f"{self.limits.lock_timeout_ms}ms"
            ((pid, server_start, _),) = await self.fetch(_START, [timeout])
            previous, self._server_start = self._server_start, server_start
            if previous not in (None, server_start):  # a proxy can hide a failover, so each transaction checks
                raise PrimaryChangedError("the primary has changed, and may have lost commits. Run the command again")
            async with self._observe_blockers(pid) if conflicts else contextlib.nullcontext():
                result = await work()
            await self.execute("COMMIT" if commit else "ROLLBACK")
            return result

        conflicts, delay_s, reported = 0, self.limits.lock_timeout_ms / 1000, ""
        deadline, self._blockers = time.monotonic() + self.limits.lock_wait_s, []
        while True:
            try:
                return await self.retry(attempt)
            except psycopg.Error as error:
                if error.sqlstate not in _LOCK_STATES:
                    raise
                cause = "; ".join(map(str, self._blockers)) or format_error(error)
                if conflicts and time.monotonic() > deadline:
                    raise LockWaitError(
                        f"could not get a lock within {self.limits.lock_wait_s:g} s: {cause}. "
                        "End that transaction, or raise --lock-wait-s, and run the command again"
                    ) from error
            if self._blockers and reported != (current := str([blocker.pid for blocker in self._blockers])):
                self.report(f"waiting: {cause}")
                reported = current
            conflicts, delay_s = conflicts + 1, min(2 * delay_s, MIGRATION_MAX_RETRY_DELAY_S)
            await asyncio.sleep(delay_s)

    async def retry(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run the idempotent ``work``, and repeat it on a new connection after a failover.

        Its statements run outside a transaction and wait for locks, as CREATE INDEX CONCURRENTLY must.
        """
        deadline = None
        while True:
            started_at = time.monotonic()
            try:
                return await work()
            except psycopg.Error as error:
                if not _is_connection_lost(error):
                    await self._roll_back()
                    raise
                await self.close()
                if deadline is None or time.monotonic() - started_at > MIGRATION_RECONNECT_TIMEOUT_S:
                    self.report(f"reconnecting: {format_error(error)}")
                    deadline = time.monotonic() + MIGRATION_RECONNECT_TIMEOUT_S
                elif time.monotonic() > deadline:
                    raise MigrationError(
                        f"could not reconnect to the primary: {format_error(error)}. "
                        "Check `holdfast status`, and run the command again to continue"
                    ) from error
            except BaseException:
                await self.close()  # releases the locks
                raise
            await asyncio.sleep(MIGRATION_MAX_RETRY_DELAY_S / 4)

    async def _roll_back(self) -> None:
        if self._connection is not None:
            try:
                await self._connection.rollback()
            except psycopg.Error:
                await self.close()

    async def _connect(self) -> ClosableConnection:
        if self._connection is None:
            self._connection = await ClosableConnection.connect(
                self.dsn,
                autocommit=True,
                prepare_threshold=None,
                client_encoding="UTF8",
                connect_timeout=MIGRATION_CONNECT_TIMEOUT_S,
                application_name=self.application_name,
            )
            for setting in (_WRITEBACK, *self._settings, "SET statement_timeout = 0; SET lock_timeout = 0"):
                await self._connection.execute(setting.encode())
        return self._connection

    async def _wait_for_quorum(self) -> None:
        """Wait until a commit is confirmed promptly. A commit keeps its locks while it waits, despite any timeout."""
        deadline, is_reported = time.monotonic() + self.limits.lock_wait_s, False
        await self._connect()
        while True:
            self.request_count += 1
            probe = asyncio.create_task(self.execute("SELECT pg_logical_emit_message(true, 'holdfast.migrate', '')"))
            try:
                is_prompt, _ = await asyncio.wait([probe], timeout=MIGRATION_MAX_COMMIT_S)
                if not is_prompt and not is_reported:
                    self.report("waiting: the synchronous standbys do not confirm commits promptly")
                    is_reported = True
                if not is_prompt:
                    await asyncio.wait([probe], timeout=max(0, deadline - time.monotonic()))
            finally:
                probe.cancel()
                await asyncio.wait([probe])
            if not probe.cancelled():
                probe.result()
            if is_prompt:
                return
            if time.monotonic() >= deadline:
                raise MigrationError(
                    "could not take an exclusive lock safely: the synchronous standbys do not confirm commits "
                    "promptly. Check `holdfast status`, and run the command again"
                )

    async def _displace_autovacuum(self) -> None:
        """Wait in a lock mode that blocks no client, long enough for autovacuum to be cancelled.

        Autovacuum yields only to a session that has waited for ``deadlock_timeout`` (manual, "The Autovacuum Daemon").
        """
        for relation in {blocker.relation for blocker in self._blockers if blocker.is_maintenance}:
            await self.execute(
                "SELECT set_config('lock_timeout', (2 * setting::int)::text, true) FROM pg_settings "
                f"WHERE name = 'deadlock_timeout'; LOCK TABLE ONLY {relation} IN SHARE UPDATE EXCLUSIVE MODE"
            )

    @contextlib.asynccontextmanager
    async def _observe_blockers(self, pid: int) -> AsyncIterator[None]:
        """Record the sessions that block ``pid``. That needs a second connection, because the wait is over later."""

        async def observe() -> None:
            with contextlib.suppress(psycopg.Error):
                await observer.execute("BEGIN READ WRITE")  # keeps the queries on the primary
                while not is_finished:
                    if rows := await observer.fetch(_BLOCKERS, [pid]):
                        self._blockers = [Blocker(*row) for row in rows]
                        return
                    await observer.execute("SELECT pg_stat_clear_snapshot()")
                    await asyncio.sleep(self.limits.lock_timeout_ms / 4000)

        observer, is_finished = MigrationSession(self.dsn, self.limits, self.report), False
        with contextlib.suppress(psycopg.Error):
            await observer._connect()
        task = asyncio.create_task(observe())
        try:
            yield
        finally:
            is_finished = True
            await observer.close()
            await task
            await observer.close()
