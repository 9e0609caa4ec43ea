"""Builds an index beside everybody's work, and removes what is left of a build that did not end.

CREATE INDEX CONCURRENTLY lets everybody read and write. But who wants the table for himself meanwhile (ALTER TABLE,
LOCK TABLE) waits for it, and all who come after him wait behind him: then the build gives way. It waits for old
transactions itself, so that a `lock_timeout` would only end it when it is nearly done.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from holdfast.core.indexing.building import PREFIX, BuildLook, gives_way
from holdfast.model.errors import PostgresError
from holdfast.model.index import IndexProposal, Table
from holdfast.model.quoting import format_name
from holdfast.postgres.indexes import order_for, read_table
from holdfast.postgres.session import APPLICATION_NAME, connect, message_of

_LOOK_S: Final = 0.25
_CLEANING_S: Final = 20.0
"""What is left of a build is removed at once, unless old transactions hold that up for longer."""
# The agent's name: the limits of time for clients do not count. A server whose client is gone stops building.
_SETTINGS = {"client_connection_check_interval": "2s"}
_LOOK = """
SELECT p.phase, coalesce(nullif(p.lockers_total, 0), nullif(p.blocks_total, 0), p.tuples_total),
       CASE WHEN p.lockers_total > 0 THEN p.lockers_done WHEN p.blocks_total > 0 THEN p.blocks_done
            ELSE p.tuples_done END,
       (SELECT (1000 * extract(epoch FROM clock_timestamp() - min(l.waitstart)))::bigint
          FROM pg_locks l
         WHERE NOT l.granted AND l.locktype = 'relation'
           AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
           AND w.pid = ANY (pg_blocking_pids(l.pid))),
       p.index_relid
  FROM (SELECT %s::int AS pid) w LEFT JOIN pg_stat_progress_create_index p ON p.pid = w.pid
"""
_LEFTOVERS = """
SELECT n.nspname, i.relname, t.relname
  FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_class t ON t.oid = x.indrelid
  JOIN pg_namespace n ON n.oid = i.relnamespace
 WHERE NOT x.indisvalid AND i.relkind = 'i' AND starts_with(i.relname, %s)
   AND NOT EXISTS (SELECT FROM pg_stat_progress_create_index p
                    WHERE p.index_relid = x.indexrelid AND p.datname = current_database())
 ORDER BY n.nspname, i.relname
"""

Tell = Callable[[BuildLook], None]


class GaveWay(PostgresError):
    """The build was given up for somebody who wanted the table for himself."""


@dataclass(frozen=True, slots=True)
class Leftover:
    """An index of a build that did not end: no query uses it, and every write keeps it up to date."""

    schema: str
    name: str
    table: str

    def __str__(self) -> str:
        return format_name(self.schema, self.name)


class Workshop:
    """One database of the primary. Every call raises PostgresError."""

    def __init__(self, place: str, connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> None:
        self._place = place
        self._connection = connection
        self._index_oid: int | None = None
        """Of what this session builds, once it was seen at it."""

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str, database: str) -> AsyncIterator[Workshop]:
        """``dsn`` is a superuser's, to any database of the server."""
        place = make_conninfo(dsn, dbname=database)
        async with await _connect(place) as connection:
            yield cls(place, connection)

    async def databases(self) -> list[str]:
        """The databases that take sessions."""
        return [name for (name,) in await self._fetch("SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1")]

    async def table(self, schema: str, name: str) -> Table | None:
        """See `read_table`."""
        return await read_table(self._fetch, schema, name)

    async def leftovers(self) -> list[Leftover]:
        """What is left of builds that did not end, and on which nobody works."""
        return [Leftover(*row) for row in await self._fetch(_LEFTOVERS, (PREFIX,))]

    async def build(self, proposal: IndexProposal, name: str, tell: Tell) -> None:
        """Build the index; ended before its time, by whatever, it leaves none. Raises GaveWay."""
        is_built, self._index_oid = False, None
        try:
            await self._work(order_for(proposal, name), tell)
            is_built = True
        finally:
            if not is_built:
                await self._clean(Leftover(proposal.schema, name, proposal.table))

    async def drop(self, leftover: Leftover) -> None:
        """Remove what is left of a build, and keep nobody out meanwhile. Raises GaveWay."""
        name = sql.Identifier(leftover.schema, leftover.name)
        await self._work(sql.SQL("DROP INDEX CONCURRENTLY IF EXISTS {}").format(name), lambda look: None)

    async def _clean(self, built: Leftover) -> None:
        """Remove what is left of the build, all of it if it was done before its end came; its session may be gone."""
        try:
            async with asyncio.timeout(_CLEANING_S), await _connect(self._place) as connection:
                other = Workshop(self._place, connection)
                is_whole = await other._fetch("SELECT FROM pg_class WHERE oid = %s", (self._index_oid,))
                if is_whole or built in await other.leftovers():
                    await other.drop(built)
        except (PostgresError, TimeoutError):
            return  # `leftovers` tells of it

    async def _work(self, order: sql.Composed, tell: Tell) -> None:
        """Run an order in this session, and look at it from another one."""
        async with await _connect(self._place) as watch:
            working = asyncio.create_task(self._connection.execute(order))
            try:
                while not (await asyncio.wait({working}, timeout=_LOOK_S))[0]:
                    look = await self._look(watch)
                    tell(look)
                    if gives_way(look):
                        raise GaveWay("somebody wants the table for himself, and writers would have queued behind him")
                await working
            except psycopg.Error as error:
                raise PostgresError(message_of(error)) from error
            finally:
                working.cancel()  # psycopg tells the server
                await asyncio.gather(working, return_exceptions=True)

    async def _look(self, watch: psycopg.AsyncConnection[tuple[Any, ...]]) -> BuildLook:
        row = await (await watch.execute(_LOOK, (self._connection.info.backend_pid,))).fetchone()
        phase, total, done, others_wait_ms, index_oid = row or (None, None, None, None, None)
        self._index_oid = index_oid or self._index_oid
        waits_ms = max(0, others_wait_ms or 0)
        return BuildLook(others_wait_ms=waits_ms) if phase is None else BuildLook(phase, done, total, waits_ms)

    async def _fetch(self, query: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        try:
            return await (await self._connection.execute(query.encode(), values or None)).fetchall()
        except psycopg.Error as error:
            raise PostgresError(message_of(error)) from error


async def _connect(place: str) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    try:
        return await connect(place, _SETTINGS, connect_timeout=10, application_name=APPLICATION_NAME)
    except psycopg.Error as error:
        raise PostgresError(message_of(error)) from error
