"""Read-your-writes check using pairs of a write and a read.

Each client increments its own row and reads it back, either in the same session or in another one that waits for the
write's LSN. Reads served by standbys are counted from the standbys' statistics, not the proxy's.
"""

import asyncio
import random
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg import sql

from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.load.client_group import CLIENT_TIMEOUT, CONNECTION_LOST, STALE, StatementResult

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

AUTO_ROUTE_OPTIONS: Final = "-c holdfast.route=auto"
STATISTICS_TIMEOUT_S: Final = 15.0
"""Time for servers to publish the statistics of sessions that have ended."""
STATEMENT_TIMEOUT_S: Final = 45.0
"""Statement timeout, longer than the proxy's hold timeout."""


@dataclass(slots=True)
class PairCounters:
    """Results of one kind of write-read pair."""

    pairs: int = 0
    stale: int = 0
    errors: int = 0
    examples: list[str] = field(default_factory=list)


class ReadYourWritesChecker:
    """Clients that run write-read pairs until `stop` is called or `limit` pairs are complete.

    If `read_dsn` is given, all reads go there instead, which provides an unprotected baseline.
    """

    def __init__(
        self,
        write_dsns: tuple[str, ...],
        *,
        clients: int,
        schema: str,
        think_ms: float = 20.0,
        limit: int | None = None,
        seed: int = 1,
        read_dsn: str | None = None,
    ) -> None:
        self.session = PairCounters()
        self.token = PairCounters()
        self.results: list[StatementResult] = []
        """Result of each pair. Durations exclude the think time between write and read."""
        self._dsns = write_dsns
        self._read_dsn = read_dsn
        self._clients = clients
        self._table = sql.Identifier(schema, "pairs")
        self._schema = schema
        self._think_s = think_ms / 1000
        self._limit = limit
        self._rng = random.Random(seed)
        self._stopping = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def completed(self) -> int:
        return self.session.pairs + self.token.pairs

    async def setup(self) -> None:
        async with await _connect(self._dsns[0]) as connection:
            await connection.execute(sql.SQL("CREATE SCHEMA IF NOT EXISTS {}").format(sql.Identifier(self._schema)))
            await connection.execute(sql.SQL("DROP TABLE IF EXISTS {}").format(self._table))
            create = sql.SQL("CREATE TABLE {} AS SELECT id, 0::bigint AS n FROM generate_series(0, {}) AS made(id)")
            await connection.execute(create.format(self._table, sql.Literal(self._clients - 1)))
            await connection.execute(sql.SQL("ALTER TABLE {} ADD PRIMARY KEY (id)").format(self._table))

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run_client(number)) for number in range(self._clients)]

    async def wait(self) -> None:
        """Wait until `limit` pairs are complete."""
        await asyncio.gather(*self._tasks)

    async def stop(self) -> None:
        """Stop each client after its current pair."""
        self._stopping.set()
        await self.wait()

    async def close(self) -> None:
        """Cancel all clients."""
        await cancel_and_wait(*self._tasks)

    @property
    def _is_finished(self) -> bool:
        return self._stopping.is_set() or (self._limit is not None and self.completed >= self._limit)

    async def _run_client(self, number: int) -> None:
        dsn = self._dsns[number % len(self._dsns)]
        other_dsn = self._read_dsn or self._dsns[(number + 1) % len(self._dsns)]
        written = 0
        while not self._is_finished:
            with suppress(psycopg.Error, TimeoutError):  # already counted; reconnect
                async with await _connect(dsn) as writer, await _connect(other_dsn) as other:
                    while not self._is_finished:
                        by_token = self._read_dsn is None and self._rng.random() < 0.5
                        count = self.token if by_token else self.session
                        written += 1
                        started_s = time.time()
                        think_s = self._rng.random() * self._think_s
                        try:
                            async with asyncio.timeout(STATEMENT_TIMEOUT_S):
                                read_value = await self._write_then_read(
                                    number, written, writer, other, think_s, by_token=by_token
                                )
                        except (psycopg.Error, TimeoutError) as error:
                            count.errors += 1
                            sqlstate = error.sqlstate if isinstance(error, psycopg.Error) else CLIENT_TIMEOUT
                            self._record(started_s, think_s, sqlstate or CONNECTION_LOST)
                            _add_example(count, f"client {number}, pair {written}: {type(error).__name__}: {error}")
                            raise
                        count.pairs += 1
                        self._record(started_s, think_s, STALE if read_value < written else "")
                        if read_value < written:
                            count.stale += 1
                            _add_example(count, f"client {number} wrote {written} and read {read_value}")
            await asyncio.sleep(0.02)

    def _record(self, started_s: float, think_s: float, error: str) -> None:
        now_s = time.time()
        self.results.append(StatementResult(now_s * 1000, max(0.0, now_s - started_s - think_s) * 1000, error))

    async def _write_then_read(
        self, number: int, value: int, writer: Connection, other: Connection, think_s: float, *, by_token: bool
    ) -> int:
        write = sql.SQL("UPDATE {} SET n = %s WHERE id = %s").format(self._table)
        read = sql.SQL("SELECT n FROM {} WHERE id = %s").format(self._table)
        await writer.execute(write, (value, number))
        reader = writer if self._read_dsn is None else other
        if by_token:
            cursor = await writer.execute("SHOW holdfast.lsn")
            row = await cursor.fetchone()
            assert row is not None
            await other.execute(sql.SQL("SET holdfast.wait_for = {}").format(sql.Literal(row[0])))
            reader = other
        await asyncio.sleep(think_s)
        cursor = await reader.execute(read, (number,))
        row = await cursor.fetchone()
        assert row is not None
        return int(row[0])

    async def count_reads_on(self, standby_dsns: Iterable[str]) -> int:
        """Return the number of reads that these servers report. Call it after the sessions have ended."""
        return sum(await asyncio.gather(*(self._count_scans(dsn) for dsn in standby_dsns)))

    async def _count_scans(self, dsn: str) -> int:
        query = sql.SQL(
            "SELECT coalesce(sum(seq_scan + coalesce(idx_scan, 0)), 0)::bigint FROM pg_stat_user_tables "
            "WHERE schemaname = {} AND relname = 'pairs'"
        ).format(sql.Literal(self._schema))
        scans = 0
        stable_polls = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(STATISTICS_TIMEOUT_S):
                while stable_polls < 4:
                    with suppress(psycopg.OperationalError):  # recovery conflict
                        now = await _query_int(dsn, query)
                        scans, stable_polls = now, stable_polls + 1 if now == scans else 0
                    await asyncio.sleep(0.5)
        return scans


async def _query_int(dsn: str, query: sql.Composed) -> int:
    async with await _connect(dsn, options="") as connection:
        row = await (await connection.execute(query)).fetchone()
    return int(row[0]) if row is not None else 0


def _add_example(count: PairCounters, message: str) -> None:
    if len(count.examples) < 5:
        count.examples.append(message.strip())


async def _connect(dsn: str, options: str = AUTO_ROUTE_OPTIONS) -> Connection:
    return await psycopg.AsyncConnection.connect(
        dsn, autocommit=True, options=options, application_name="holdfast_pairs", connect_timeout=40
    )
