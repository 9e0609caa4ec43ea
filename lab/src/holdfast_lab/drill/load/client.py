"""Drill clients: writers, readers and idle sessions, each with one connection through the proxy.

Like an ordinary application, they reconnect with a short backoff. They never retry a write.
"""

import asyncio
import hashlib
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import psycopg
from psycopg import AsyncConnection, sql
from psycopg.conninfo import conninfo_to_dict

from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.load.history import ClientHistory, PrimaryRead, ServerIdentity, WriteAttempt, WriteOutcome
from holdfast_lab.timeouts import DrillTimeouts

Connection = AsyncConnection[tuple[object, ...]]

ABORTED_SQLSTATE_CLASSES = frozenset({"0A", "21", "22", "23", "25", "26", "34", "40", "42", "53", "54", "55", "P0"})
"""SQLSTATE classes (PostgreSQL manual, appendix A) for which an ERROR proves that the transaction did not commit."""

ABORTED_SQLSTATES = frozenset({"57014", "57P03"})
"""Canceled before commit (canceling the wait for standbys is not an ERROR), or rejected for lack of a primary."""

IN_DOUBT_SQLSTATES = frozenset({"40002", "40003"})
"""Exceptions within class 40: statement_completion_unknown and, conservatively, deferred constraint violations."""

REJECTED_FATAL_SQLSTATES = frozenset({"40001", "53100", "53300", "53400", "55000", "57P03"})
"""FATAL errors with which the proxy states that a statement was not executed, or was rolled back."""


@dataclass(slots=True)
class ConnectionCounters:
    """Connection failures of all clients."""

    dropped_writers: int = 0
    dropped_readers: int = 0
    dropped_idle: int = 0
    failed_connects: int = 0
    primary_read_errors: int = 0

    @property
    def dropped(self) -> int:
        return self.dropped_writers + self.dropped_readers + self.dropped_idle


@dataclass(frozen=True, slots=True)
class WorkloadContext:
    """State shared by the clients of a workload. `now_ms` is a monotonic clock in Unix milliseconds."""

    schema: str
    seed: int
    history: ClientHistory
    connection_counters: ConnectionCounters
    now_ms: Callable[[], float]
    timeouts: DrillTimeouts
    stopping: asyncio.Event

    def table(self, name: str) -> sql.Composable:
        return sql.Identifier(self.schema, name)


def make_payload(seed: int, writer: int, sequence: int) -> str:
    """Derive a row's payload from its ID, so that the checker can detect altered rows."""
    return hashlib.blake2b(f"{seed}/{writer}/{sequence}".encode(), digest_size=24).hexdigest()


def classify_error(error: psycopg.Error) -> WriteOutcome:
    """Return the outcome that an error implies for the autocommit statement that caused it."""
    sqlstate = error.sqlstate
    if sqlstate is None or sqlstate in IN_DOUBT_SQLSTATES:
        return WriteOutcome.UNKNOWN
    severity = error.diag.severity_nonlocalized or error.diag.severity
    if severity == "PANIC":
        return WriteOutcome.UNKNOWN
    if severity == "FATAL":
        return WriteOutcome.ERROR if sqlstate in REJECTED_FATAL_SQLSTATES else WriteOutcome.UNKNOWN
    is_aborted = sqlstate in ABORTED_SQLSTATES or sqlstate[:2] in ABORTED_SQLSTATE_CLASSES
    return WriteOutcome.ERROR if is_aborted else WriteOutcome.UNKNOWN


async def connect(dsn: str, application_name: str, timeouts: DrillTimeouts) -> Connection:
    """Open an autocommit session. Raises `psycopg.Error`.

    Named prepared statements are disabled, because the server behind the connection changes in a failover.
    """
    return await ClosableConnection.connect(
        dsn,
        autocommit=True,
        prepare_threshold=None,
        application_name=application_name,
        connect_timeout=conninfo_to_dict(dsn).get("connect_timeout", timeouts.connect_timeout_s),
        gssencmode="disable",
    )


class WorkloadClient(ABC):
    """Client with one connection, which it reopens with backoff."""

    def __init__(self, dsn: str, name: str, context: WorkloadContext) -> None:
        self._dsn = dsn
        self._name = name
        self._context = context
        self._connection: Connection | None = None

    @abstractmethod
    async def run(self) -> None:
        """Run until the workload stops."""

    async def _ensure_connected(self) -> Connection | None:
        """Return an open connection, or None if the workload stops first."""
        context = self._context
        pause_ms = context.timeouts.min_reconnect_delay_ms
        while not context.stopping.is_set():
            if self._connection is not None and not self._connection.closed:
                return self._connection
            try:
                self._connection = await connect(self._dsn, f"holdfast_drill_{self._name}", context.timeouts)
            except psycopg.Error:
                context.connection_counters.failed_connects += 1
                await self._pause(pause_ms)
                pause_ms = min(pause_ms * 2, context.timeouts.max_reconnect_delay_ms)
        return None

    async def cancel(self) -> bool:
        """Send a cancel request through the proxy. Return False if there is no connection."""
        connection = self._connection
        if connection is None or connection.closed:
            return False
        await asyncio.to_thread(connection.cancel)
        return True

    async def _pause(self, pause_ms: float) -> None:
        """Sleep, returning early if the workload stops."""
        if pause_ms <= 0:
            await asyncio.sleep(0)
            return
        try:
            async with asyncio.timeout(pause_ms / 1000):
                await self._context.stopping.wait()
        except TimeoutError:
            return

    async def _discard_if_lost(self) -> bool:
        """Discard the connection if it was lost, and return True in that case."""
        if self._connection is None or not self._connection.closed:
            return False
        await self.close()
        return True

    async def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()


class Pacer:
    """Schedule of evenly spaced requests with jitter. Missed requests are skipped to avoid a burst after a stall."""

    def __init__(self, interval_ms: float, rng: random.Random) -> None:
        self._interval_ms = interval_ms
        self._rng = rng
        self._next_ms = 0.0

    def next_delay_ms(self, now_ms: float) -> float:
        if self._next_ms == 0.0:
            self._next_ms = now_ms + self._rng.uniform(0, self._interval_ms)
        due_ms = self._next_ms
        self._next_ms = max(due_ms, now_ms) + self._interval_ms * self._rng.uniform(0.7, 1.3)
        return max(0.0, due_ms - now_ms)


def _build_plain_insert(context: WorkloadContext) -> sql.Composed:
    statement = sql.SQL("INSERT INTO {} (writer, sequence, sent_at, payload) VALUES (%s, %s, to_timestamp(%s), %s)")
    return statement.format(context.table("writes"))


def build_insert(context: WorkloadContext) -> sql.Composed:
    """Build the writers' INSERT, which returns the server's address and timeline."""
    return _build_plain_insert(context) + sql.SQL(
        # A connection through the Unix socket has no address.
        " RETURNING coalesce(host(inet_server_addr()), split_part(current_setting('listen_addresses'), ',', 1)) "
        "|| ':' || current_setting('port'), "
        "left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)"
    )


def _parse_server(row: tuple[object, ...] | None) -> ServerIdentity | None:
    return None if row is None else ServerIdentity(str(row[0]), int(str(row[1]), 16))


class Writer(WorkloadClient):
    """Client that inserts one row at a time and records each outcome.

    With `uses_blocks`, it sends BEGIN and COMMIT around each INSERT. It then does not ask which server it is using,
    because that result would differ in every replay.
    """

    def __init__(
        self, dsn: str, number: int, interval_ms: float, context: WorkloadContext, *, uses_blocks: bool = False
    ) -> None:
        super().__init__(dsn, f"writer{number}", context)
        self._number = number
        self._pacer = Pacer(interval_ms, random.Random(f"{context.seed}/writer/{number}"))
        self._uses_blocks = uses_blocks
        self._insert = _build_plain_insert(context) if uses_blocks else build_insert(context)

    async def run(self) -> None:
        sequence = 0
        while (connection := await self._ensure_connected()) is not None:
            sequence += 1
            await self._write(connection, sequence)
            await self._pause(self._pacer.next_delay_ms(self._context.now_ms()))

    async def _write(self, connection: Connection, sequence: int) -> None:
        context = self._context
        payload = make_payload(context.seed, self._number, sequence)
        # In a block, any failure before COMMIT is sent is a definite error.
        outcome = WriteOutcome.ERROR if self._uses_blocks else WriteOutcome.UNKNOWN
        sqlstate = None
        server = None
        start_ms = context.now_ms()
        try:
            async with asyncio.timeout(context.timeouts.statement_timeout_s):
                values = (self._number, sequence, start_ms / 1000, payload)
                if self._uses_blocks:
                    await connection.execute("BEGIN")
                    await connection.execute(self._insert, values)
                    outcome = WriteOutcome.UNKNOWN
                    await connection.execute("COMMIT")
                else:
                    server = _parse_server(await (await connection.execute(self._insert, values)).fetchone())
            outcome = WriteOutcome.ACKNOWLEDGED
        except psycopg.Error as error:
            outcome = outcome if outcome is WriteOutcome.ERROR else classify_error(error)
            sqlstate = error.sqlstate
        except TimeoutError:
            await self.close()
        finally:
            # Record the attempt even on cancellation, since the statement may have been sent.
            server = server if outcome is WriteOutcome.ACKNOWLEDGED else None
            end_ms = context.now_ms()
            context.history.record(WriteAttempt(self._number, sequence, outcome, start_ms, end_ms, sqlstate, server))
        if await self._discard_if_lost():
            context.connection_counters.dropped_writers += 1
        elif self._uses_blocks and outcome is not WriteOutcome.ACKNOWLEDGED:
            with suppress(psycopg.Error):
                await connection.rollback()


class LongTransactionWriter(WorkloadClient):
    """Client that inserts a row and keeps the transaction open for a while before it commits."""

    def __init__(self, dsn: str, number: int, duration_ms: float, context: WorkloadContext) -> None:
        super().__init__(dsn, f"long{number}", context)
        self._number = number
        self._duration_ms = duration_ms
        self._insert = build_insert(context)

    async def run(self) -> None:
        sequence = 0
        while (connection := await self._ensure_connected()) is not None:
            sequence += 1
            await self._run_transaction(connection, sequence)
            await self._pause(self._duration_ms / 10)

    async def _run_transaction(self, connection: Connection, sequence: int) -> None:
        context = self._context
        payload = make_payload(context.seed, self._number, sequence)
        # Any failure before COMMIT is sent is a definite error.
        outcome = WriteOutcome.ERROR
        sqlstate = None
        server = None
        start_ms = context.now_ms()
        try:
            async with asyncio.timeout(context.timeouts.statement_timeout_s):
                await connection.execute("BEGIN")
                values = (self._number, sequence, start_ms / 1000, payload)
                server = _parse_server(await (await connection.execute(self._insert, values)).fetchone())
                await self._pause(self._duration_ms)
                outcome = WriteOutcome.UNKNOWN
                start_ms = context.now_ms()
                status = (await connection.execute("COMMIT")).statusmessage
            outcome = WriteOutcome.ACKNOWLEDGED if status == "COMMIT" else WriteOutcome.ERROR
        except psycopg.Error as error:
            outcome = outcome if outcome is WriteOutcome.ERROR else classify_error(error)
            sqlstate = error.sqlstate
        except TimeoutError:
            await self.close()
        finally:
            server = server if outcome is WriteOutcome.ACKNOWLEDGED else None
            end_ms = context.now_ms()
            context.history.record(WriteAttempt(self._number, sequence, outcome, start_ms, end_ms, sqlstate, server))
        if await self._discard_if_lost():
            context.connection_counters.dropped_writers += 1
        elif outcome is not WriteOutcome.ACKNOWLEDGED and self._connection is not None:
            with suppress(psycopg.Error):
                await self._connection.execute("ROLLBACK")


class PrimaryReader(WorkloadClient):
    """Client that reads a random writer's latest row on the read-write port, where results must never be stale."""

    def __init__(self, dsn: str, number: int, writers: int, interval_ms: float, context: WorkloadContext) -> None:
        super().__init__(dsn, f"primary_reader{number}", context)
        self._rng = random.Random(f"{context.seed}/fresh/{number}")
        self._writers = writers
        self._pacer = Pacer(interval_ms, self._rng)
        self._select = sql.SQL("SELECT max(sequence) FROM {} WHERE writer = %s").format(context.table("writes"))

    async def run(self) -> None:
        context = self._context
        while (connection := await self._ensure_connected()) is not None:
            writer = self._rng.randrange(self._writers)
            start_ms = context.now_ms()
            try:
                async with asyncio.timeout(context.timeouts.statement_timeout_s):
                    row = await (await connection.execute(self._select, (writer,))).fetchone()
            except psycopg.Error:
                context.connection_counters.primary_read_errors += 1
            except TimeoutError:
                context.connection_counters.primary_read_errors += 1
                await self.close()
            else:
                newest = row[0] if row is not None and isinstance(row[0], int) else 0
                context.history.primary_reads.append(PrimaryRead(start_ms, context.now_ms(), writer, newest))
            if await self._discard_if_lost():
                context.connection_counters.dropped_readers += 1
            await self._pause(self._pacer.next_delay_ms(context.now_ms()))


class StandbyReader(WorkloadClient):
    """Client that reads a random writer's latest row on the read-only port."""

    def __init__(self, dsn: str, number: int, writers: int, interval_ms: float, context: WorkloadContext) -> None:
        super().__init__(dsn, f"reader{number}", context)
        self._rng = random.Random(f"{context.seed}/reader/{number}")
        self._writers = writers
        self._pacer = Pacer(interval_ms, self._rng)
        self._select = sql.SQL("SELECT max(sequence) FROM {} WHERE writer = %s").format(context.table("writes"))

    async def run(self) -> None:
        while (connection := await self._ensure_connected()) is not None:
            await self._read(connection, self._rng.randrange(self._writers))
            await self._pause(self._pacer.next_delay_ms(self._context.now_ms()))

    async def _read(self, connection: Connection, writer: int) -> None:
        context = self._context
        start_ms = context.now_ms()
        try:
            async with asyncio.timeout(context.timeouts.statement_timeout_s):
                row = await (await connection.execute(self._select, (writer,))).fetchone()
        except psycopg.Error:
            context.history.record_read_error(context.now_ms())
        except TimeoutError:
            context.history.record_read_error(context.now_ms())
            await self.close()
        else:
            newest = row[0] if row is not None else None
            seen = (writer, newest) if isinstance(newest, int) else None
            context.history.record_read(start_ms, context.now_ms(), seen)
        if await self._discard_if_lost():
            context.connection_counters.dropped_readers += 1


class IdleSession:
    """Session that stays idle during the drill and must still be usable afterwards."""

    def __init__(self, dsn: str, number: int, context: WorkloadContext) -> None:
        self._dsn = dsn
        self._name = f"holdfast_drill_idle{number}"
        self._context = context
        self._connection: Connection | None = None

    async def open(self) -> None:
        self._connection = await connect(self._dsn, self._name, self._context.timeouts)
        await self._connection.execute("SELECT 1")

    async def check(self) -> None:
        """Run a query on the original connection, and count the session as dropped if it fails."""
        if self._connection is None:
            return
        try:
            async with asyncio.timeout(self._context.timeouts.statement_timeout_s):
                await self._connection.execute("SELECT 1")
        except psycopg.Error, TimeoutError:
            self._context.connection_counters.dropped_idle += 1

    async def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()
