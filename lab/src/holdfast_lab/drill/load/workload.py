"""The workload of a drill: its clients and their tables.

Call `setup`, `start` and `stop` in that order, and always call `close`.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

import psycopg
from psycopg import sql

from holdfast.core.model.errors import HoldfastError
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.load import ledger
from holdfast_lab.drill.load.client import (
    Connection,
    ConnectionCounters,
    IdleSession,
    LongTransactionWriter,
    PrimaryReader,
    StandbyReader,
    WorkloadClient,
    WorkloadContext,
    Writer,
    connect,
    make_payload,
)
from holdfast_lab.drill.load.history import ClientHistory, WrittenRow
from holdfast_lab.drill.load.ledger import LedgerClient
from holdfast_lab.timeouts import DrillTimeouts

RATE_PER_S = 400.0
"""Total write rate.

It resolves a stall to 2.5 ms and uses about 5 % of a CPU; unthrottled, eight writers saturate two CPUs at about 15,000
writes per second.
"""

READS_PER_S = 25.0
"""Read rate of each reader."""

MAX_CONCURRENT_IDLE_CONNECTS = 8
"""Limit on concurrent logins, each of which costs a SCRAM key derivation on both sides."""


def make_monotonic_clock() -> Callable[[], float]:
    """Return a clock in Unix milliseconds that is unaffected by changes to the system time."""
    offset_s = time.time() - time.monotonic()
    return lambda: (time.monotonic() + offset_s) * 1000


@dataclass(frozen=True, slots=True)
class WorkloadCounters:
    """Snapshot of the workload's progress, for display."""

    at_ms: float
    acknowledged: int
    errors: int
    unknown: int
    reads: int
    read_errors: int
    dropped: int


class Workload:
    """Clients on the read-write and read-only ports of a cluster.

    `rate_per_s` is the total target rate of the writers; 0 means unthrottled. The schema ``drill_<run_id>`` must not
    exist yet. If `write_dsn` is a tuple, clients are distributed over its elements.
    """

    def __init__(
        self,
        write_dsn: str | tuple[str, ...],
        read_dsn: str,
        *,
        run_id: str,
        writers: int = 8,
        block_writers: int = 0,
        readers: int = 2,
        idle: int = 100,
        primary_readers: int = 0,
        long_writers: int = 0,
        long_transaction_ms: float = 700.0,
        ledger_clients: int = 0,
        seed: int = 1,
        rate_per_s: float = RATE_PER_S,
        now_ms: Callable[[], float] | None = None,
        timeouts: DrillTimeouts | None = None,
    ) -> None:
        dsns = (write_dsn,) if isinstance(write_dsn, str) else write_dsn
        self._write_dsn = dsns[0]
        self._read_dsn = read_dsn
        self._timeouts = timeouts or DrillTimeouts()
        self.history = ClientHistory()
        self.connection_counters = ConnectionCounters()
        self.now_ms = now_ms or make_monotonic_clock()
        self.schema = f"drill_{run_id}"
        self.seed = seed
        self.stopped_at_ms: float | None = None
        self._stopping = asyncio.Event()
        self._context = WorkloadContext(
            self.schema, seed, self.history, self.connection_counters, self.now_ms, self._timeouts, self._stopping
        )
        interval_ms = 1000 * writers / rate_per_s if rate_per_s > 0 else 0.0
        self._added_writers: set[int] = set()
        self.block_writers = range(writers - block_writers, writers + long_writers)
        """The numbers of the writers that use transaction blocks."""
        self._writers: list[WorkloadClient] = [
            Writer(dsns[n % len(dsns)], n, interval_ms, self._context, uses_blocks=n in self.block_writers)
            for n in range(writers)
        ]
        self._writers += [
            LongTransactionWriter(dsns[n % len(dsns)], n, long_transaction_ms, self._context)
            for n in range(writers, writers + long_writers)
        ]
        self.ledger_clients = [LedgerClient(dsns[n % len(dsns)], n, self._context) for n in range(ledger_clients)]
        read_interval_ms = 1000 / READS_PER_S
        self._readers = [StandbyReader(read_dsn, n, writers, read_interval_ms, self._context) for n in range(readers)]
        self._primary_readers = [
            PrimaryReader(dsns[n % len(dsns)], n, writers, read_interval_ms, self._context)
            for n in range(primary_readers)
        ]
        self._idle = [IdleSession(dsns[n % len(dsns)], n, self._context) for n in range(idle)]
        self._tasks: list[asyncio.Task[None]] = []

    async def setup(self) -> None:
        """Create the tables and wait until they are visible on the read-only port. Raises `HoldfastError`.

        The table has no unique constraint, which would hide duplicates.
        """
        statements = (
            sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(self.schema)),
            sql.SQL(
                "CREATE TABLE {} (writer int NOT NULL, sequence bigint NOT NULL, "
                "sent_at timestamptz NOT NULL, payload text NOT NULL)"
            ).format(self._context.table("writes")),
            sql.SQL("CREATE INDEX ON {} (writer, sequence)").format(self._context.table("writes")),
            *(ledger.build_schema_statements(self._context, len(self.ledger_clients)) if self.ledger_clients else ()),
        )
        try:
            async with await connect(self._write_dsn, "holdfast_drill_setup", self._timeouts) as connection:
                for statement in statements:
                    await connection.execute(statement)
        except psycopg.Error as error:
            raise HoldfastError(
                f"could not create table {self.schema}.writes through the read-write port: {str(error).strip()}. "
                "Check that a primary is writable (holdfast status) and that the role may create schemas"
            ) from error
        await self._wait_until_readable()

    async def _wait_until_readable(self) -> None:
        if not self._readers:
            return
        problem = "the table does not exist"
        try:
            async with asyncio.timeout(self._timeouts.read_port_timeout_s):
                while True:
                    try:
                        if await self._is_readable():
                            return
                    except psycopg.Error as error:
                        problem = str(error).strip()
                    await asyncio.sleep(self._timeouts.min_reconnect_delay_ms / 1000)
        except TimeoutError:
            raise HoldfastError(
                "the drill's table did not appear on the read-only port within "
                f"{self._timeouts.read_port_timeout_s:g} s ({problem}). See holdfast status"
            ) from None

    async def _is_readable(self) -> bool:
        async with await connect(self._read_dsn, "holdfast_drill_setup", self._timeouts) as connection:
            cursor = await connection.execute("SELECT to_regclass(%s) IS NOT NULL", (f"{self.schema}.writes",))
            return await cursor.fetchone() == (True,)

    async def start(self) -> None:
        """Start the clients and wait until all idle sessions are open. Raises `HoldfastError`."""
        self._tasks = [asyncio.create_task(writer.run()) for writer in self._writers]
        self._tasks += [
            asyncio.create_task(c.run()) for c in (*self._readers, *self._primary_readers, *self.ledger_clients)
        ]
        sessions = iter(self._idle)
        errors: list[psycopg.Error] = []

        async def open_sessions() -> None:
            while not errors and (session := next(sessions, None)) is not None:
                try:
                    await session.open()
                except psycopg.Error as error:
                    errors.append(error)

        # No login may outlive this call: closing a connection that another task is using crashes psycopg's C code.
        async with asyncio.TaskGroup() as logins:
            for _ in range(MAX_CONCURRENT_IDLE_CONNECTS):
                logins.create_task(open_sessions())
        if errors:
            raise HoldfastError(
                f"one of {len(self._idle)} idle sessions could not be opened: {str(errors[0]).strip()}. "
                "Lower the number of idle sessions, or raise max_connections and the proxy's max_client_conn"
            ) from errors[0]

    def add_writer(self, dsn: str, first: int, interval_ms: float = 50.0) -> None:
        """Start another writer, using the lowest free number from `first`."""
        number = next(number for number in count(first) if number not in self._added_writers)
        self._added_writers.add(number)
        writer = Writer(dsn, number, interval_ms, self._context)
        self._writers.append(writer)
        self._tasks.append(asyncio.create_task(writer.run()))

    async def cancel_writers(self) -> int:
        """Send a cancel request for each writer and return the number sent."""
        return sum(await asyncio.gather(*(writer.cancel() for writer in self._writers)))

    async def stop(self) -> None:
        """Let statements in flight finish, then check that the idle sessions are still connected."""
        self.stopped_at_ms = self.now_ms()
        self._stopping.set()
        await self._finish_tasks(self._timeouts.stop_timeout_s)
        await asyncio.gather(*(session.check() for session in self._idle))

    async def _finish_tasks(self, grace_s: float) -> None:
        tasks = self._tasks
        self._tasks = []
        if not tasks:
            return
        try:
            done, _ = await asyncio.wait(tasks, timeout=grace_s)
        finally:
            await cancel_and_wait(*tasks)  # also after an interrupt, because their connections are closed next
        for task in done:
            task.result()

    async def close(self) -> None:
        self._stopping.set()
        try:
            await self._finish_tasks(0.0)
        finally:
            clients: list[WorkloadClient | IdleSession] = [*self._writers, *self._readers, *self._primary_readers]
            clients += [*self.ledger_clients, *self._idle]
            await asyncio.gather(*(client.close() for client in clients))

    def counters(self) -> WorkloadCounters:
        history = self.history
        return WorkloadCounters(
            at_ms=self.now_ms(),
            acknowledged=history.acknowledged,
            errors=history.errors,
            unknown=history.unknown,
            reads=len(history.read_end_ms),
            read_errors=len(history.read_error_ms),
            dropped=self.connection_counters.dropped,
        )

    def expected_payload(self, writer: int, sequence: int) -> str:
        return make_payload(self.seed, writer, sequence)

    async def fetch_rows(self, dsn: str) -> list[WrittenRow]:
        """Return all rows on one server."""
        async with await connect(dsn, "holdfast_drill_checker", self._timeouts) as connection:
            return await read_rows(connection, self.schema)

    async def drop(self) -> None:
        async with await connect(self._write_dsn, "holdfast_drill_setup", self._timeouts) as connection:
            await connection.execute(sql.SQL("DROP SCHEMA {} CASCADE").format(sql.Identifier(self.schema)))


async def read_rows(connection: Connection, schema: str) -> list[WrittenRow]:
    """Return all rows by sequential scan, since a corrupt index could hide or invent rows. Raises `psycopg.Error`."""
    for path in ("indexscan", "indexonlyscan", "bitmapscan"):
        await connection.execute(sql.SQL("SET {} = off").format(sql.Identifier(f"enable_{path}")))
    query = sql.SQL("SELECT writer, sequence, payload FROM {}").format(sql.Identifier(schema, "writes"))
    cursor = await connection.execute(query)
    return [WrittenRow(*row) for row in await cursor.fetchall()]  # type: ignore[arg-type]
