"""Listing and loading of shared buffers, using pg_buffercache and pg_prewarm.

The hot block list is text, hottest first. Each line covers 64 adjacent blocks: database OID, tablespace OID, filenode,
fork number, block number / 64, and a bitmap of the cached blocks. These numbers are the same on a standby.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any, Final

from holdfast.core.model.errors import PostgresError
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import UNLOGGED, SuperuserSession

MIN_LINE_BYTES: Final = 16
"""Minimum line length, used to bound the number of lines before their sizes are summed."""
BATCH_BLOCKS: Final = 128
"""1 MB, small enough not to delay other I/O or lock requests."""
MAX_SESSIONS: Final = 4
"""Number of databases with an open connection at a time."""

SESSION_LIFETIME_S: Final = 1.0
"""DROP DATABASE and CREATE DATABASE wait only five seconds for other sessions to leave the database or template."""

_EXTENSION_SCHEMA_QUERY = (
    "SELECT quote_ident(nspname) FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace WHERE extname = %s"
)
_CACHED_BLOCKS_QUERY = """
SELECT reldatabase AS database, reltablespace AS tablespace, relfilenode AS file, relforknumber AS fork,
       relblocknumber / 64 AS piece, bit_or(1::bigint << mod(relblocknumber, 64)::int) AS mask, sum(usagecount) AS heat
  FROM {schema}.pg_buffercache
 WHERE reldatabase <> 0 AND relforknumber <= 2
 GROUP BY 1, 2, 3, 4, 5
"""
# Skip templates, and database postgres unless it has pg_prewarm, so that the extension is not required there.
_HOT_BLOCKS_QUERY = """
WITH cached AS ({cached}), served AS (
    SELECT oid FROM pg_database
     WHERE datallowconn AND NOT datistemplate
       AND (datname <> current_database() OR EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_prewarm'))
), hot AS (
    SELECT row_number() OVER (ORDER BY heat DESC, database, tablespace, file, fork, piece) AS place,
           concat_ws(' ', database, tablespace, file, fork, piece, mask) AS line
      FROM cached WHERE heat > 0 AND database IN (SELECT oid FROM served)
     ORDER BY place LIMIT %s
)
SELECT coalesce(string_agg(line, E'\\n' ORDER BY place), '')
  FROM (SELECT *, sum(length(line) + 1) OVER (ORDER BY place) AS bytes FROM hot) AS h WHERE bytes <= %s
"""
# Fill at most three quarters of shared_buffers, leaving the rest for this server's own queries.
_MISSING_BLOCKS_QUERY = """
WITH listed AS (
    SELECT place, f[1]::oid AS database, f[2]::oid AS tablespace, f[3]::oid AS file, f[4]::smallint AS fork,
           f[5]::bigint AS piece, f[6]::bigint AS mask,
           sum(bit_count(f[6]::bigint::bit(64))) OVER (ORDER BY place) AS so_far
      FROM string_to_table(%s, E'\\n') WITH ORDINALITY AS l (line, place), string_to_array(line, ' ') AS f
     WHERE line <> ''
), wanted AS (
    SELECT * FROM listed
     WHERE so_far <= (SELECT 3 * setting::bigint / 4 FROM pg_settings WHERE name = 'shared_buffers')
), lacking AS (
    SELECT place, w.database, concat_ws(' ', w.tablespace, file, fork, piece, w.mask & ~coalesce(c.mask, 0)) AS line,
           bit_count((w.mask & ~coalesce(c.mask, 0))::bit(64)) AS blocks
      FROM wanted AS w LEFT JOIN ({cached}) AS c USING (database, tablespace, file, fork, piece)
), portions AS (
    SELECT datname, portion, sum(blocks) AS blocks, string_agg(line, E'\\n' ORDER BY place) AS lines
      FROM (SELECT *, (sum(blocks) OVER (ORDER BY place) - 1)::bigint / %s AS portion
              FROM lacking WHERE blocks > 0) AS l
      JOIN pg_database AS d ON d.oid = l.database AND datallowconn
     GROUP BY datname, portion
)
SELECT (SELECT coalesce(sum(bit_count(mask::bit(64))), 0)::bigint FROM wanted),
       (SELECT coalesce(json_agg(json_build_array(datname, blocks, lines) ORDER BY portion, datname), '[]')
          FROM portions)
"""
# Skip dropped relations, and blocks beyond the end of the file: truncated ones, and the empty blocks that a bulk load
# appends on the primary without writing WAL.
_PREWARM_QUERY = """
WITH pieces AS MATERIALIZED (
    SELECT pg_filenode_relation(f[1]::oid, f[2]::oid) AS relation, (ARRAY['main', 'fsm', 'vm'])[f[3]::int + 1] AS fork,
           64 * f[4]::bigint AS first, f[5]::bigint AS mask
      FROM string_to_table(%s, E'\\n') AS line, string_to_array(line, ' ') AS f
), blocks AS (
    SELECT relation, fork, first + bit AS block,
           first + bit - row_number() OVER (PARTITION BY relation, fork, first ORDER BY bit) AS run
      FROM pieces, generate_series(0, 63) AS bit
     WHERE relation IS NOT NULL AND (mask >> bit) & 1 = 1
), runs AS MATERIALIZED (
    SELECT relation, fork, min(block) AS first, max(block) AS last FROM blocks GROUP BY relation, fork, run
), there AS MATERIALIZED (
    SELECT relation, fork, first, least(last, size::bigint - 1) AS last
      FROM runs, div(pg_relation_size(relation, fork), current_setting('block_size')::int) AS size WHERE first < size
)
SELECT coalesce(sum({schema}.pg_prewarm(relation, 'buffer'::text, fork, first, last)), 0)::bigint FROM there
"""


class ExtensionMissingError(PostgresError):
    """Required extension that is not installed in a database."""

    def __init__(self, extension: str, database: str) -> None:
        super().__init__(
            f"extension {extension} is not installed in database {database}. Run `CREATE EXTENSION {extension}` there "
            "on the primary as a superuser (some systems need the package postgresql-contrib)"
        )


@dataclass(frozen=True, slots=True)
class PrewarmBatch:
    """Blocks of one database to load in a single call. ``lines`` holds hot block list lines without the database."""

    database: str
    blocks: int
    lines: str


@dataclass(frozen=True, slots=True)
class PrewarmPlan:
    """Missing blocks, hottest first. ``hot_blocks`` counts the listed blocks that fit in the cache."""

    hot_blocks: int
    batches: tuple[PrewarmBatch, ...]

    @property
    def blocks(self) -> int:
        return sum(batch.blocks for batch in self.batches)


class BufferCache:
    """Shared buffers of one server. All methods can raise `PostgresError`, including `ExtensionMissingError`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._sessions: dict[str, tuple[SuperuserSession, str]] = {}
        """Connection and the schema of pg_prewarm, by database."""
        self._close_at_s = 0.0

    async def list_hot_blocks(self, max_bytes: int) -> str:
        """Return the hot block list. This scans all buffers, which takes about one second per 8 GB."""
        return str((await self._query_buffercache(_HOT_BLOCKS_QUERY, max_bytes // MIN_LINE_BYTES, max_bytes))[0])

    async def plan_prewarm(self, hot_list: str) -> PrewarmPlan:
        hot_blocks, batches = await self._query_buffercache(_MISSING_BLOCKS_QUERY, hot_list, BATCH_BLOCKS)
        return PrewarmPlan(hot_blocks, tuple(PrewarmBatch(*batch) for batch in batches))

    async def prewarm(self, batch: PrewarmBatch) -> int:
        """Load a batch and return the number of blocks read."""
        if time.monotonic() >= self._close_at_s:
            await self.close_sessions()
            self._close_at_s = time.monotonic() + SESSION_LIFETIME_S
        session, schema = await self._get_session(batch.database)
        return int((await session.fetch(_PREWARM_QUERY.format(schema=schema), (batch.lines,)))[0][0])

    async def close_sessions(self) -> None:
        """Close the connections to application databases, so that they do not block DROP DATABASE."""
        while self._sessions:
            await self._sessions.popitem()[1][0].close()

    async def _query_buffercache(self, query: str, *parameters: object) -> tuple[Any, ...]:
        session = self._instance.get_session("caches")
        deadline_ms = self._instance.timeouts.start_timeout_ms
        schema = await _find_extension_schema(session, "pg_buffercache", "postgres")
        query = query.format(cached=_CACHED_BLOCKS_QUERY.format(schema=schema))
        return (await session.fetch(query, parameters, deadline_ms=deadline_ms))[0]

    async def _get_session(self, database: str) -> tuple[SuperuserSession, str]:
        if database not in self._sessions:
            while len(self._sessions) >= MAX_SESSIONS:
                await self._sessions.pop(next(iter(self._sessions)))[0].close()
            session = new_admin_session(self._instance, database, settings=UNLOGGED)
            try:
                schema = await _find_extension_schema(session, "pg_prewarm", database)
            except PostgresError:
                await session.close()
                raise
            self._sessions[database] = session, schema
        return self._sessions[database]


async def _find_extension_schema(session: SuperuserSession, extension: str, database: str) -> str:
    rows = await session.fetch(_EXTENSION_SCHEMA_QUERY, (extension,))
    if not rows:
        raise ExtensionMissingError(extension, database)
    return str(rows[0][0]).replace("%", "%%")
