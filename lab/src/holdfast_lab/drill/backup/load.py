"""A write load whose commits have a known order, so that the content of a restore is exactly predictable."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import psycopg

from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.hosts.probes import fetch

_WRITERS: Final = 3
_WRITE_INTERVAL_S: Final = 0.05
_CREATE_SQL: Final = """
CREATE TABLE counter AS SELECT 0 AS position;
CREATE TABLE commits (id int PRIMARY KEY, position int, xid bigint, lsn pg_lsn, at timestamptz)
"""
# The row lock lasts until the commit, so the time and the LSN lie between the previous commit and this one.
_WRITE_SQL: Final = """
WITH next AS (UPDATE counter SET position = position + 1 RETURNING position)
INSERT INTO commits
SELECT %s, position, pg_current_xact_id()::text::bigint, pg_current_wal_insert_lsn(), clock_timestamp() FROM next
"""


@dataclass(frozen=True, slots=True)
class Commit:
    """A row of table ``commits``. ``lsn`` and ``at`` follow the commit of the previous position and precede its own."""

    id: int
    position: int
    xid: int
    lsn: str
    at: datetime


async def read_commits(dsn: str) -> list[Commit]:
    """Return the rows of table ``commits`` in the order of their commits."""
    rows = await fetch(dsn, "SELECT id, position, xid, lsn::text, at FROM public.commits ORDER BY position, id")
    return list(itertools.starmap(Commit, rows))


class CommitLoad:
    """Clients that insert one row per transaction through the proxy, and reconnect after any error."""

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn
        self._ids = itertools.count(1)
        self._writers: list[asyncio.Task[None]] = []
        self.acknowledged: dict[int, datetime] = {}
        """The time of each acknowledgement, by row ID."""
        self.errors: list[str] = []

    def measure_stall_s(self, since_s: float) -> float:
        """Return the longest interval between two acknowledgements that ended after the Unix time ``since_s``."""
        times = sorted(at.timestamp() for at in self.acknowledged.values())
        return max(later - earlier for earlier, later in itertools.pairwise(times) if later > since_s)

    async def create_tables(self) -> None:
        await fetch(self._dsn, _CREATE_SQL)

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Write until the block ends. A transaction that is running then may still commit."""
        self.start()
        try:
            yield
        finally:
            await self.stop()

    def start(self) -> None:
        self._writers = [asyncio.create_task(self._write()) for _ in range(_WRITERS)]

    async def stop(self) -> None:
        writers = self._writers
        self._writers = []
        await cancel_and_wait(*writers)

    async def wait_for_commits(self, count: int = 20) -> None:
        """Wait for further acknowledgements. Raises `FaultInjectionError` on timeout."""
        target = len(self.acknowledged) + count

        async def has_written() -> bool:
            return len(self.acknowledged) >= target

        await wait_for(has_written, "further acknowledged commits")

    async def _write(self) -> None:
        while True:
            try:
                async with await psycopg.AsyncConnection.connect(self._dsn, autocommit=True) as connection:
                    for row_id in self._ids:
                        await connection.execute(_WRITE_SQL, (row_id,))
                        self.acknowledged[row_id] = datetime.now().astimezone()
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            except psycopg.Error as error:
                self.errors.append(str(error))
            await asyncio.sleep(_WRITE_INTERVAL_S)
