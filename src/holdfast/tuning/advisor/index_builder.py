"""Execution of CREATE INDEX CONCURRENTLY, with cleanup after a failed build.

The build blocks ALTER TABLE and LOCK TABLE, and other sessions queue behind those, so it is aborted in that case.
``lock_timeout`` is not used, because the build itself waits for old transactions and would fail when nearly done.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql

from holdfast.model.errors import PostgresError
from holdfast.model.quoting import format_name
from holdfast.postgres.session import APPLICATION_NAME, UNTRACKED, connect, format_error
from holdfast.tuning.advisor.build_rules import INDEX_NAME_PREFIX, IndexBuildProgress, should_abort_build
from holdfast.tuning.advisor.queries import build_create_index, read_table
from holdfast.tuning.advisor.types import IndexProposal, TableStats

_POLL_S: Final = 0.25
_CLEANUP_TIMEOUT_S: Final = 20.0
"""Timeout for dropping an invalid index, which old transactions can delay."""
# Stop the build if this process disconnects. The agent's application_name exempts it from traffic class limits.
_SETTINGS = {"client_connection_check_interval": "2s", **UNTRACKED}
_PROGRESS_QUERY = """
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
_INVALID_INDEXES_QUERY = """
SELECT n.nspname, i.relname, t.relname
  FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_class t ON t.oid = x.indrelid
  JOIN pg_namespace n ON n.oid = i.relnamespace
 WHERE NOT x.indisvalid AND i.relkind = 'i' AND starts_with(i.relname, %s)
   AND NOT EXISTS (SELECT FROM pg_stat_progress_create_index p
                    WHERE p.index_relid = x.indexrelid AND p.datname = current_database())
 ORDER BY n.nspname, i.relname
"""

BuildProgressCallback = Callable[[IndexBuildProgress], None]


class BuildYieldedError(PostgresError):
    """Abort of a build that was blocking another session's table lock."""


@dataclass(frozen=True, slots=True)
class InvalidIndex:
    """Index left by a failed build. Queries cannot use it, but writes still maintain it."""

    schema: str
    name: str
    table: str

    def __str__(self) -> str:
        return format_name(self.schema, self.name)


class IndexBuilder:
    """Connection to one database on the primary. All methods can raise `PostgresError`."""

    def __init__(self, conninfo: str, connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> None:
        self._conninfo = conninfo
        self._connection = connection
        self._index_oid: int | None = None
        """OID of the index being built, once the progress view has shown it."""

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[IndexBuilder]:
        """Connect to a database. ``dsn`` must name a superuser."""
        async with await _connect(dsn) as connection:
            yield cls(dsn, connection)

    async def list_databases(self) -> list[str]:
        return [name for (name,) in await self._fetch("SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1")]

    async def describe_table(self, schema: str, name: str) -> TableStats | None:
        return await read_table(self._fetch, schema, name)

    async def list_invalid_indexes(self) -> list[InvalidIndex]:
        """Return Holdfast's invalid indexes, except those still being built."""
        return [InvalidIndex(*row) for row in await self._fetch(_INVALID_INDEXES_QUERY, (INDEX_NAME_PREFIX,))]

    async def build(self, proposal: IndexProposal, name: str, on_progress: BuildProgressCallback) -> None:
        """Build the index, and try to drop it after any failure or cancellation. Raises `BuildYieldedError`."""
        is_built, self._index_oid = False, None
        try:
            await self._execute_monitored(build_create_index(proposal, name), on_progress)
            is_built = True
        finally:
            if not is_built:
                await self._clean_up(InvalidIndex(proposal.schema, name, proposal.table))

    async def drop_invalid(self, index: InvalidIndex) -> None:
        """Drop an index concurrently, if `list_invalid_indexes` still returns it. Raises `BuildYieldedError`."""
        if index in await self.list_invalid_indexes():
            await self._drop(index)

    async def _drop(self, index: InvalidIndex) -> None:
        name = sql.Identifier(index.schema, index.name)
        await self._execute_monitored(sql.SQL("DROP INDEX CONCURRENTLY IF EXISTS {}").format(name), lambda _: None)

    async def _clean_up(self, index: InvalidIndex) -> None:
        """Drop the index over a new connection, even if the build finished just before it was cancelled."""
        try:
            async with asyncio.timeout(_CLEANUP_TIMEOUT_S), await _connect(self._conninfo) as connection:
                builder = IndexBuilder(self._conninfo, connection)
                index_exists = await builder._fetch("SELECT FROM pg_class WHERE oid = %s", (self._index_oid,))
                if index_exists or index in await builder.list_invalid_indexes():
                    await builder._drop(index)
        except (PostgresError, TimeoutError):
            return  # `holdfast index list` reports the invalid index

    async def _execute_monitored(self, statement: sql.Composed, on_progress: BuildProgressCallback) -> None:
        """Execute a statement while polling its progress over a second connection."""
        async with await _connect(self._conninfo) as monitor:
            task = asyncio.create_task(self._connection.execute(statement))
            try:
                while not (await asyncio.wait({task}, timeout=_POLL_S))[0]:
                    progress = await self._poll_progress(monitor)
                    on_progress(progress)
                    if should_abort_build(progress):
                        raise BuildYieldedError("aborted because it blocked a table lock that writers queue behind")
                await task
            except psycopg.Error as error:
                raise PostgresError(format_error(error)) from error
            finally:
                task.cancel()  # psycopg sends a cancel request
                await asyncio.gather(task, return_exceptions=True)

    async def _poll_progress(self, monitor: psycopg.AsyncConnection[tuple[Any, ...]]) -> IndexBuildProgress:
        row = await (await monitor.execute(_PROGRESS_QUERY, (self._connection.info.backend_pid,))).fetchone()
        phase, total, done, others_wait_ms, index_oid = row or (None, None, None, None, None)
        self._index_oid = index_oid or self._index_oid
        waits_ms = max(0, others_wait_ms or 0)
        return (
            IndexBuildProgress(blocking_ms=waits_ms)
            if phase is None
            else IndexBuildProgress(phase, done, total, waits_ms)
        )

    async def _fetch(self, query: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        try:
            return await (await self._connection.execute(query.encode(), values or None)).fetchall()
        except psycopg.Error as error:
            raise PostgresError(format_error(error)) from error


async def _connect(conninfo: str) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    try:
        return await connect(conninfo, _SETTINGS, connect_timeout=10, application_name=APPLICATION_NAME)
    except psycopg.Error as error:
        raise PostgresError(format_error(error)) from error
