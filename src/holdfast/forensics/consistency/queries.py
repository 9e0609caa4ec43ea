"""Looks at tables of a primary and of a standby, chunk by chunk, for `holdfast.forensics.consistency.rules` to compare."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import psycopg

from holdfast.forensics.consistency.rules import RowVersion
from holdfast.model.errors import PostgresError
from holdfast.model.lsn import Lsn
from holdfast.model.quoting import format_name, quote_identifier
from holdfast.postgres.as_owner import SETTINGS, OwnerReader, build_text_expression, fetch_bound
from holdfast.postgres.session import connect, format_error

T = TypeVar("T")

CHUNK_BLOCKS = 512
"""4 MB: a standby that holds a chunk's rows up is in nobody's way for long."""
_MAX_CONFLICT_ATTEMPTS = 20
_CONFLICT_PAUSE_S = 0.25
_REPLAY_POLL_S = 0.01

_SETTINGS = {
    **SETTINGS,
    "application_name": "holdfast_consistency",
    "lock_timeout": "5s",
    "max_parallel_workers_per_gather": "0",
    "synchronize_seqscans": "off",
    "enable_seqscan": "off",
}
_DATABASES_QUERY = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY datname"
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
 ORDER BY pg_relation_size(c.oid), n.nspname, c.relname
"""
_OLDEST_XID_QUERY = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint & 4294967295"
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
    """A table as the primary had it when the comparison came to it."""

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
        """The table in parts; the last one has no end, for what comes in meanwhile."""
        starts = range(0, max(self.blocks, 1), CHUNK_BLOCKS)
        return [
            BlockRange(first, first + CHUNK_BLOCKS if first + CHUNK_BLOCKS < self.blocks else None) for first in starts
        ]


@dataclass(frozen=True, slots=True)
class BlockRange:
    """Blocks of a table: from ``first`` up to ``end``, which is not among them (None: all from there on)."""

    first: int
    end: int | None


@dataclass(frozen=True, slots=True)
class ChunkChecksum:
    """What equal chunks have in common."""

    rows: int
    digest: int


class ComparisonAbortedError(PostgresError):
    """The session with a server is gone, or its replay does not go on: no table can be compared."""


class DataCorruptedError(PostgresError):
    """A server cannot read what it has. ``node``: which one."""

    def __init__(self, node: str, message: str) -> None:
        super().__init__(message)
        self.node = node


class ConsistencyReader:
    """One server, in one database."""

    def __init__(
        self, node: str, connection: psycopg.AsyncConnection[tuple[Any, ...]], primary: ConsistencyReader | None
    ) -> None:
        self._node = node
        self._connection = connection
        self._reader: OwnerReader = OwnerReader(connection) if primary is None else primary._reader

    @classmethod
    @asynccontextmanager
    async def open(
        cls, node: str, dsn: str, primary: ConsistencyReader | None = None
    ) -> AsyncIterator[ConsistencyReader]:
        """Open a session for comparing; raises PostgresError.

        A standby reads through functions of its ``primary``: it can read a chunk after the primary has read it and
        `replayed` has returned.
        """
        try:
            connection = await connect(dsn, _SETTINGS, connect_timeout=10, prepare_threshold=None)
        except psycopg.Error as error:
            raise PostgresError(format_error(error)) from error
        async with connection:
            yield cls(node, connection, primary)

    async def list_databases(self) -> list[str]:
        """The databases that take sessions."""
        return [name for (name,) in await self._fetch(_DATABASES_QUERY)]

    async def list_tables(self, database: str) -> list[ComparedTable]:
        """The tables of this database whose rows a standby has as well, small ones first."""
        return [
            ComparedTable(oid, database, schema, name, filenode, blocks, tuple(key))
            for oid, schema, name, filenode, blocks, key in await self._fetch(_TABLES_QUERY)
        ]

    async def has_same_filenode(self, table: ComparedTable) -> bool:
        """Whether the table is still in the file that it was in: neither dropped nor rewritten."""
        return await self._fetch(_FILENODE_QUERY, (table.oid,)) == [(table.filenode,)]

    async def compute_checksum(self, table: ComparedTable, chunk: BlockRange) -> ChunkChecksum:
        """A digest of what is visible in a chunk."""
        ((rows, digest),) = await self._read(_CHECKSUM_COLUMNS, table, chunk)
        return ChunkChecksum(int(rows), int(digest))

    async def read_row_versions(self, table: ComparedTable, chunk: BlockRange) -> tuple[list[RowVersion], int]:
        """What is visible in a chunk, and the oldest transaction that was still running before that look."""
        ((oldest,),) = await self._fetch(_OLDEST_XID_QUERY)
        columns = ", ".join(f"t.{quote_identifier(name)}" for name in table.key)
        key_text = build_text_expression(f"ROW({columns})") if table.key else "''"
        versions = []
        for ctid, xmin, xmax, digest, key in await self._read(f"{_ROW_COLUMNS}, {key_text}", table, chunk):
            block, offset = map(int, ctid.strip("()").split(","))
            versions.append(RowVersion(block, offset, int(xmin), int(xmax), int(digest), key))
        return versions, oldest

    async def release_table(self) -> None:
        """Drop the temporary objects that depend on the table last read. Raises PostgresError."""
        await self._retry(self._reader.drop_views)

    async def read_insert_lsn(self) -> Lsn:
        """Of a primary: beyond everything that could be seen until now."""
        ((text,),) = await self._fetch("SELECT pg_current_wal_insert_lsn()::text")
        return Lsn.parse(text)

    async def read_replay_lsn(self) -> Lsn:
        """Of a standby: how far it has replayed."""
        ((text,),) = await self._fetch("SELECT coalesce(pg_last_wal_replay_lsn(), '0/0')::text")
        return Lsn.parse(text)

    async def read_block_size(self) -> int:
        """The size of a block."""
        ((size,),) = await self._fetch("SELECT current_setting('block_size')::int")
        return int(size)

    async def wait_for_replay(self, lsn: Lsn, deadline_s: float) -> None:
        """Of a standby: wait until it has replayed that far; raises CannotCompare if it does not in time."""
        expires_s = asyncio.get_running_loop().time() + deadline_s
        while True:
            ((is_reached, replay_lsn),) = await self._fetch(
                "SELECT coalesce(pg_last_wal_replay_lsn() >= %s::pg_lsn, true), pg_last_wal_replay_lsn()::text",
                (str(lsn),),
            )
            if is_reached:
                return
            if asyncio.get_running_loop().time() > expires_s:
                raise ComparisonAbortedError(
                    f"the standby has replayed up to {replay_lsn}, and does not come to {lsn}: replay stands still"
                )
            await asyncio.sleep(_REPLAY_POLL_S)

    async def check_indexes(self, table: ComparedTable) -> tuple[int, list[str]] | None:
        """Let amcheck go through the B-trees: how many, and its words against some; None where it is not installed."""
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

    async def _read(self, values: str, table: ComparedTable, chunk: BlockRange) -> list[list[Any]]:
        """Select ``values``, expressions of type text, from a chunk with the privileges of the table's owner."""
        name = quote_identifier(table.schema, table.name)
        query = f"SELECT ARRAY[{values}] FROM ONLY {name} AS t WHERE t.ctid >= '({chunk.first},0)'::tid"
        if chunk.end is not None:
            query += f" AND t.ctid < '({chunk.end},0)'::tid"

        async def read() -> list[list[Any]]:
            return await fetch_bound(
                self._connection, await self._reader.bind(table.oid, (table.schema, table.name), query)
            )

        return await self._retry(read)

    async def _fetch(self, query: str, values: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        async def fetch() -> list[tuple[Any, ...]]:
            return await (await self._connection.execute(query.encode(), values or None)).fetchall()

        return await self._retry(fetch)

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Raises PostgresError, Damaged, CannotCompare; what a recovery conflict ended is asked again."""
        for attempt in range(_MAX_CONFLICT_ATTEMPTS):
            try:
                return await operation()
            except (psycopg.errors.SerializationFailure, psycopg.errors.QueryCanceled) as error:
                if attempt == _MAX_CONFLICT_ATTEMPTS - 1:
                    raise PostgresError(format_error(error)) from error
                await asyncio.sleep(_CONFLICT_PAUSE_S)
            except (psycopg.errors.DataCorrupted, psycopg.errors.IndexCorrupted) as error:
                raise DataCorruptedError(self._node, format_error(error)) from error
            except psycopg.Error as error:
                error_type = ComparisonAbortedError if self._connection.closed else PostgresError
                raise error_type(format_error(error)) from error
        raise AssertionError("unreachable")
