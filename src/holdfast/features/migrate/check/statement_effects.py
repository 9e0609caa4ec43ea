"""Measurement of the locks, rewrites and duration of statements, on a server that has no other client."""

import asyncio
import time
from collections.abc import Mapping
from typing import Final, NamedTuple

import psycopg
from psycopg.pq import TransactionStatus

from holdfast.core.sql.lexer import TransactionControl, classify_control, split_standard
from holdfast.features.migrate.check.types import RehearsedStatement
from holdfast.features.migrate.session import MigrationSession
from holdfast.postgres.isolated_server import NO_CONNECTIONS_PATH, Connection
from holdfast.postgres.session import format_error
from holdfast.system.tasks import cancel_and_wait

_SAMPLE_INTERVAL_S: Final = 0.002
_LOCK_MODES: Final = (
    "AccessShareLock",
    "RowShareLock",
    "RowExclusiveLock",
    "ShareUpdateExclusiveLock",
    "ShareLock",
    "ShareRowExclusiveLock",
    "ExclusiveLock",
    "AccessExclusiveLock",
)
"""From the weakest to the strongest (manual, "Table-Level Locks")."""
_RELATIONS_QUERY: Final = """
SELECT c.oid, format('%I.%I', n.nspname, c.relname), c.relkind IN ('r', 'm'), c.relfilenode, i.indrelid
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace LEFT JOIN pg_index i ON i.indexrelid = c.oid
 WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
"""
_LOCKS_QUERY: Final = "SELECT relation, mode FROM pg_catalog.pg_locks WHERE pid = %s AND locktype = 'relation'"
_NEEDS_AUTOCOMMIT: Final = (psycopg.errors.ActiveSqlTransaction, psycopg.errors.InvalidTransactionTermination)

_Locks = set[tuple[int, str]]


class _Relation(NamedTuple):
    name: str
    is_table: bool
    filenode: int
    indexed_table: int | None


class StatementObserver:
    """Runs statements in ``session``, and observes their locks through ``monitor``. Both use autocommit."""

    def __init__(self, session: MigrationSession, monitor: Connection) -> None:
        self._session = session
        self._monitor = monitor
        self._pid = session.pid

    async def run(self, line: int, text: str) -> RehearsedStatement:
        """Run one statement. Its failure is part of the result."""
        (statement,) = split_standard(text.encode())
        started_s = time.monotonic()
        try:
            # A query of the catalog would prevent SET TRANSACTION.
            if classify_control(statement) is not TransactionControl.OTHER:
                await self._session.execute(text)
                return RehearsedStatement(line, text, 1000 * (time.monotonic() - started_s))
            return await self._observe(line, text, is_truncate=statement.word(0) == "truncate")
        except psycopg.Error as error:
            message = ": ".join(filter(None, (format_error(error), error.diag.message_detail)))
            if NO_CONNECTIONS_PATH in str(error):
                message = "the statement connects to another server, which a rehearsal does not permit"
            return RehearsedStatement(line, text, 1000 * (time.monotonic() - started_s), error=message)

    async def _observe(self, line: int, text: str, *, is_truncate: bool) -> RehearsedStatement:
        session = self._session
        is_sampled = False
        before = await self._read_relations()
        earlier_locks = await self._read_locks()
        is_in_block = session.connection.info.transaction_status is not TransactionStatus.IDLE
        try:
            duration_ms, locks = await self._run_in_transaction(text, is_in_block=is_in_block)
        except _NEEDS_AUTOCOMMIT:
            if is_in_block:
                raise
            await session.execute("ROLLBACK")
            duration_ms, locks = await self._run_with_sampling(text)
            is_sampled = True
        after = await self._read_relations()
        rewritten = {}
        indexes = []
        known = {relation.filenode for relation in before.values()} | {0}
        for oid, relation in after.items():
            if is_truncate or relation.filenode in known:
                continue
            if relation.is_table and oid in before:
                ((rewritten[relation.name],),) = await session.read_catalog("SELECT pg_table_size(%s::oid)", [oid])
            elif relation.indexed_table in before:
                indexes.append(relation.name)
        modes = _find_strongest_modes(locks - earlier_locks, before)
        return RehearsedStatement(line, text, duration_ms, modes, rewritten, tuple(sorted(indexes)), is_sampled)

    async def _run_in_transaction(self, text: str, *, is_in_block: bool) -> tuple[float, _Locks]:
        """Return the duration in ms and the exact locks, which remain until the commit."""
        if not is_in_block:
            await self._session.execute("BEGIN")
        duration_ms = await self._time(text)
        locks = await self._read_locks()
        return duration_ms + (0 if is_in_block else await self._time("COMMIT")), locks

    async def _run_with_sampling(self, text: str) -> tuple[float, _Locks]:
        locks: _Locks = set()
        task = asyncio.create_task(self._time(text))
        try:
            while not task.done():
                locks |= await self._read_locks()
                await asyncio.wait([task], timeout=_SAMPLE_INTERVAL_S)
            return task.result(), locks
        finally:
            await cancel_and_wait(task)

    async def _time(self, text: str) -> float:
        started_s = time.monotonic()
        await self._session.execute(text)
        return 1000 * (time.monotonic() - started_s)

    async def _read_relations(self) -> dict[int, _Relation]:
        return {oid: _Relation(*rest) for oid, *rest in await self._session.read_catalog(_RELATIONS_QUERY)}

    async def _read_locks(self) -> _Locks:
        return {(oid, mode) for oid, mode in await (await self._monitor.execute(_LOCKS_QUERY, (self._pid,))).fetchall()}


def _find_strongest_modes(locks: _Locks, relations: Mapping[int, _Relation]) -> dict[str, str]:
    """Return the modes by name, the strongest first. An index is omitted unless its table has a weaker lock."""
    ranks = dict(
        sorted((oid, _LOCK_MODES.index(mode)) for oid, mode in locks if oid in relations and mode in _LOCK_MODES)
    )
    return {
        relations[oid].name: _LOCK_MODES[rank]
        for oid, rank in sorted(ranks.items(), key=lambda item: -item[1])
        if rank > ranks.get(relations[oid].indexed_table or 0, -1)
    }
