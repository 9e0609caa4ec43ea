"""Queries that read checksums and row versions of table chunks on a primary or standby."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import psycopg

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import build_text_expression, format_name, quote_identifier
from holdfast.incident.forensics.consistency.rules import RowVersion
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.owner_login import OwnerLogin, create_login, read_table
from holdfast.postgres.session import Connection, format_error
from holdfast.system import schedule
from holdfast.system.waiting import Wait

T = TypeVar("T")

CHUNK_BLOCKS = 512
"""4 MB, small enough that a query on a standby delays replay only briefly."""
_MAX_CONFLICT_ATTEMPTS = 20
_CONFLICT_PAUSE_S = 0.25
_REPLAY_POLL_S = 0.01

_SETTINGS = {
    "application_name": "holdfast_consistency",
    "lock_timeout": "5s",
    "max_parallel_workers_per_gather": "0",
    "synchronize_seqscans": "off",
    "enable_seqscan": "off",
}
_DATABASES_QUERY = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY datname"
_TABLES_QUERY = """
SELECT c.oid::bigint, n.nspname, c.relname, pg_relation_filenode(c.oid)::bigint,
       (pg_relation_size(c.oid) / current_setting('block_size')::int)::bigint,
       ARRAY(SELECT a.attname
               FROM pg_index i, unnest(i.indkey) WITH ORDINALITY AS k (attnum, place)
               JOIN pg_attribute a ON a.attnum = k.attnum
              WHERE i.indrelid = c.oid AND a.attrelid = c.oid AND i.indisprimary AND k.place <= i.indnkeyatts
              ORDER BY k.place)::text[]
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relkind IN ('r', 'm') AND c.relpersistence = 'p'
   AND n.nspname NOT IN ('pg_catalog', 'information_schema') AND n.nspname !~ '^pg_t(emp|oast)'
 ORDER BY c.relowner, pg_relation_size(c.oid), n.nspname, c.relname
"""
_OLDEST_XID_QUERY = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint & 4294967295"
_OWNER_QUERY = "SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = %s::oid"
_IS_FULL_QUERY = """
SELECT 1 FROM pg_database
 WHERE datname = current_database() AND datconnlimit BETWEEN 0 AND pg_stat_get_db_numbackends(oid)
"""
_FILENODE_QUERY = "SELECT pg_relation_filenode(%s::oid)::bigint"
_DIGEST = 'hashtextextended(concat(t.*) COLLATE "C", 0)'
_CHECKSUM_COLUMNS = (
    "count(*)::text, "
    f"""coalesce(bit_xor(hashtextextended(concat_ws(',', t.ctid, t.xmin, {_DIGEST}) COLLATE "C", 0)), 0)::text"""
)
_ROW_COLUMNS = f"t.ctid::text, t.xmin::text, t.xmax::text, {_DIGEST}::text"
_INDEXES_QUERY = """
SELECT i.indexrelid::bigint, n.nspname, c.relname,
       (SELECT quote_ident(en.nspname) FROM pg_extension e JOIN pg_namespace en ON en.oid = e.extnamespace
         WHERE e.extname = 'amcheck')
  FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am m ON m.oid = c.relam
  JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE i.indrelid = %s::oid AND m.amname = 'btree' AND i.indisvalid AND c.relpersistence = 'p'
"""


@dataclass(frozen=True, slots=True)
class ComparedTable:
    """Table as listed on the primary at the start of the check."""

    oid: int
    database: str
    schema: str
    name: str
    filenode: int
    blocks: int
    key: tuple[str, ...]

    def __str__(self) -> str:
        return format_name(self.database, self.schema, self.name)

    def split_into_chunks(self) -> list[BlockRange]:
        """Return the block ranges. The last one is open-ended, to cover blocks added during the check."""
        starts = range(0, max(self.blocks, 1), CHUNK_BLOCKS)
        return [
            BlockRange(first, first + CHUNK_BLOCKS if first + CHUNK_BLOCKS < self.blocks else None) for first in starts
        ]


@dataclass(frozen=True, slots=True)
class BlockRange:
    """Blocks from ``first`` up to but excluding ``end``. None means the end of the table."""

    first: int
    end: int | None


@dataclass(frozen=True, slots=True)
class ChunkChecksum:
    """Row count and hash of the visible rows in a block range."""

    rows: int
    digest: int


@dataclass(frozen=True, slots=True)
class ChunkRows:
    """Visible rows of a block range, and the oldest XID running before the read."""

    versions: list[RowVersion]
    oldest_running: int


class ComparisonAbortedError(PostgresError):
    """Lost connection or stalled replay, which ends the entire comparison."""


class DataCorruptedError(PostgresError):
    """Data or index corruption reported by the server on ``node``."""

    def __init__(self, node: str, message: str) -> None:
        super().__init__(message)
        self.node = node


class ConsistencyReader:
    """Connection to one database on one server.

    Before a table is read, call `get_login` on the primary, and then `log_in` on both servers.
    """

    def __init__(self, node: str, dsn: str, connection: Connection) -> None:
        self._node = node
        self._dsn = dsn
        self._connection = connection
        self._login_stack = AsyncExitStack()
        self._login: tuple[str, OwnerLogin] | None = None
        """The current owner and its login."""
        self._session: Connection | None = None

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str, node: str) -> AsyncIterator[ConsistencyReader]:
        """Connect to the server of ``node``. Raises `PostgresError`."""
        try:
            connection = await connect_admin(dsn, _SETTINGS, connect_timeout=10, prepare_threshold=None)
        except psycopg.Error as error:
            raise PostgresError(format_error(error)) from error
        reader = cls(node, dsn, connection)
        async with connection, reader._login_stack:
            try:
                yield reader
            finally:
                await reader._log_out()

    async def list_databases(self) -> list[str]:
        return [name for (name,) in await self._fetch(_DATABASES_QUERY)]

    async def list_tables(self, database: str) -> list[ComparedTable]:
        """Return the permanent user tables and materialized views by owner, smallest first."""
        return [
            ComparedTable(oid, database, schema, name, filenode, blocks, tuple(key))
            for oid, schema, name, filenode, blocks, key in await self._fetch(_TABLES_QUERY)
        ]

    async def has_same_filenode(self, table: ComparedTable) -> bool:
        """Return True if the table has been neither dropped nor rewritten."""
        return await self._fetch(_FILENODE_QUERY, (table.oid,)) == [(table.filenode,)]

    async def get_login(self, table: ComparedTable) -> OwnerLogin:
        """Return a login of the table's owner, and drop that of the previous owner. Raises `PostgresError`."""
        rows = await self._fetch(_OWNER_QUERY, (table.oid,))
        if not rows:
            raise PostgresError(f"table {table} was dropped")
        ((owner,),) = rows
        if self._login is None or self._login[0] != owner:
            await self._log_out()
            await self._login_stack.aclose()
            try:
                login = await self._login_stack.enter_async_context(create_login(self._dsn, owner, is_reader=True))
            except (psycopg.Error, PostgresError) as error:
                raise ComparisonAbortedError(f"could not create a login to read {table}: {error}") from error
            self._login = owner, login
        return self._login[1]

    async def log_in(self, login: OwnerLogin) -> None:
        """Read tables as ``login``, whose creation the server must have replayed.

        Raises `PostgresError` if the database has reached its own connection limit, or else `ComparisonAbortedError`.
        """
        await self._log_out()
        try:
            self._session = await login.connect(self._dsn, _SETTINGS)
        except psycopg.Error as error:
            error_type = PostgresError if await self._fetch(_IS_FULL_QUERY) else ComparisonAbortedError
            raise error_type(f"could not log in on {self._node}: {format_error(error)}") from error

    async def _log_out(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def compute_checksum(self, table: ComparedTable, chunk: BlockRange) -> ChunkChecksum:
        ((rows, digest),) = await self._read(_CHECKSUM_COLUMNS, table, chunk)
        return ChunkChecksum(int(rows), int(digest))

    async def read_row_versions(self, table: ComparedTable, chunk: BlockRange) -> ChunkRows:
        ((oldest,),) = await self._fetch(_OLDEST_XID_QUERY)
        columns = ", ".join(f"t.{quote_identifier(name)}" for name in table.key)
        key_text = build_text_expression(f"ROW({columns})") if table.key else "''"
        versions = []
        rows = await self._read(f"{_ROW_COLUMNS}, {key_text}", table, chunk)
        for ctid, xmin, xmax, digest, key in rows:
            block, offset = map(int, ctid.strip("()").split(","))
            versions.append(RowVersion(block, offset, int(xmin), int(xmax), int(digest), key))
        return ChunkRows(versions, oldest)

    async def read_insert_lsn(self) -> Lsn:
        ((text,),) = await self._fetch("SELECT pg_current_wal_insert_lsn()::text")
        return Lsn.parse(text)

    async def read_replay_lsn(self) -> Lsn:
        ((text,),) = await self._fetch("SELECT coalesce(pg_last_wal_replay_lsn(), '0/0')::text")
        return Lsn.parse(text)

    async def read_block_size(self) -> int:
        ((size,),) = await self._fetch("SELECT current_setting('block_size')::int")
        return int(size)

    async def wait_for_replay(self, lsn: Lsn, stall_timeout_s: float) -> None:
        """Wait until the standby has replayed up to ``lsn``, for as long as its replay advances.

        Raises `ComparisonAbortedError` after ``stall_timeout_s`` without progress.
        """
        wait = Wait(stall_timeout_s, poll_s=_REPLAY_POLL_S)
        while True:
            ((is_reached, replay_lsn),) = await self._fetch(
                "SELECT coalesce(pg_last_wal_replay_lsn() >= %s::pg_lsn, true), pg_last_wal_replay_lsn()::text",
                (str(lsn),),
            )
            if is_reached:
                return
            wait.observe(replay_lsn)
            if not await wait.pause():
                raise ComparisonAbortedError(
                    f"standby replay stalled at {replay_lsn} and did not reach {lsn}. See `holdfast status`"
                )

    async def check_indexes(self, table: ComparedTable) -> tuple[int, list[str]] | None:
        """Check the table's B-tree indexes. Return their number and the errors, or None if amcheck is not installed."""
        errors: list[str] = []
        indexes = await self._fetch(_INDEXES_QUERY, (table.oid,))
        for oid, *name, schema in indexes:
            if schema is None:
                return None
            try:
                await self._fetch(f"SELECT {schema}.bt_index_check({oid:d}::oid::regclass, true)")
            except DataCorruptedError as error:
                errors.append(f"{format_name(table.database, *name)}: {error}")
        return len(indexes), errors

    async def _read(self, values: str, table: ComparedTable, chunk: BlockRange) -> list[tuple[Any, ...]]:
        """Select ``values``, expressions of type text, from a chunk with the privileges of the table's owner."""
        name = table.schema, table.name
        condition = f"t.ctid >= '({chunk.first},0)'::tid"
        if chunk.end is not None:
            condition += f" AND t.ctid < '({chunk.end},0)'::tid"
        if (session := self._session) is None:
            raise ConfigurationError(
                "no login was given. Use the same version of Holdfast for the command and the agents"
            )
        return await self._retry(session, lambda: read_table(session, table.oid, name, values, condition))

    async def _fetch(self, query: str, values: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        async def fetch() -> list[tuple[Any, ...]]:
            return await (await self._connection.execute(query.encode(), values or None)).fetchall()

        return await self._retry(self._connection, fetch)

    async def _retry(self, connection: Connection, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation, retrying after recovery conflicts, and convert errors to `PostgresError` or a subclass."""
        for attempt in range(_MAX_CONFLICT_ATTEMPTS):
            try:
                return await operation()
            except (psycopg.errors.SerializationFailure, psycopg.errors.QueryCanceled) as error:
                if attempt == _MAX_CONFLICT_ATTEMPTS - 1:
                    raise PostgresError(format_error(error)) from error
                await schedule.back_off(_CONFLICT_PAUSE_S)
            except (psycopg.errors.DataCorrupted, psycopg.errors.IndexCorrupted) as error:
                raise DataCorruptedError(self._node, format_error(error)) from error
            except psycopg.Error as error:
                error_type = ComparisonAbortedError if connection.closed else PostgresError
                raise error_type(format_error(error)) from error
        raise AssertionError("unreachable")
