"""Which blocks a server has in its cache, and how those that another has are read into it.

What is hot is told as text, one line for up to 64 neighbouring blocks of a file, those used most first: the oids of
database, tablespace and file, the fork, which 64 they are, and a bit for each that is cached. A standby has the same
files under the same numbers. PostgreSQL manual: pg_buffercache, pg_prewarm.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any, Final

from holdfast.model.errors import PostgresError
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession

MIN_LINE_BYTES: Final = 16
"""The shortest line of a list: so many are looked at at most before their lengths are added up."""
BATCH_BLOCKS: Final = 128
"""Read at once, 1 MB: whoever needs the disk, or a lock on the table, does not wait long."""
MAX_SESSIONS: Final = 4
"""Databases in which a session is held at the same time."""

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
# Nobody is asked for the extension where usually nobody works: in templates, and in the database with Holdfast's rows.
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
# What is wanted is cut at three quarters of the cache: the rest is for what this server is asked for itself.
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
# Files that are gone, and ends of files that were cut off meanwhile, are left out.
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
    SELECT * FROM runs WHERE last < pg_relation_size(relation, fork) / current_setting('block_size')::int
)
SELECT coalesce(sum({schema}.pg_prewarm(relation, 'buffer'::text, fork, first, last)), 0)::bigint FROM there
"""


class ExtensionMissingError(PostgresError):
    """An extension is not there in a database; the message names the fix."""

    def __init__(self, extension: str, database: str) -> None:
        super().__init__(
            f"database {database} has no extension {extension}: run `CREATE EXTENSION {extension}` there on the "
            "primary, as a superuser (it comes with PostgreSQL; some systems have it in a package postgresql-contrib)"
        )


@dataclass(frozen=True, slots=True)
class PrewarmBatch:
    """Blocks of one database that are read at once; ``lines`` is for `BufferCache.prewarm`."""

    database: str
    blocks: int
    lines: str


@dataclass(frozen=True, slots=True)
class PrewarmPlan:
    """What a cache lacks of a list: ``hot_blocks`` is how much of the list it can hold, ``portions`` the rest to read.

    Those used most come first.
    """

    hot_blocks: int
    batches: tuple[PrewarmBatch, ...]

    @property
    def blocks(self) -> int:
        """How many are missing."""
        return sum(batch.blocks for batch in self.batches)


class BufferCache:
    """The cache of one server. Every call may raise PostgresError, and ExtensionMissing."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._sessions: dict[str, tuple[SuperuserSession, str]] = {}
        """In each database: a session, and the schema of pg_prewarm."""
        self._close_at_s = 0.0

    async def list_hot_blocks(self, max_bytes: int) -> str:
        """The list of what is cached and in use. PostgreSQL looks at every buffer: a second for eight gigabytes."""
        return str((await self._query_buffercache(_HOT_BLOCKS_QUERY, max_bytes // MIN_LINE_BYTES, max_bytes))[0])

    async def plan_prewarm(self, hot_list: str) -> PrewarmPlan:
        """What of a list is not in this server's cache."""
        hot_blocks, batches = await self._query_buffercache(_MISSING_BLOCKS_QUERY, hot_list, BATCH_BLOCKS)
        return PrewarmPlan(hot_blocks, tuple(PrewarmBatch(*batch) for batch in batches))

    async def prewarm(self, batch: PrewarmBatch) -> int:
        """Read a portion into the cache; how many blocks were there to be read."""
        if time.monotonic() >= self._close_at_s:
            await self.close_sessions()
            self._close_at_s = time.monotonic() + SESSION_LIFETIME_S
        session, schema = await self._get_session(batch.database)
        return int((await session.fetch(_PREWARM_QUERY.format(schema=schema), (batch.lines,)))[0][0])

    async def close_sessions(self) -> None:
        """Close the sessions in databases of applications: who wants to drop one is not to meet them."""
        while self._sessions:
            await self._sessions.popitem()[1][0].close()

    async def _query_buffercache(self, query: str, *parameters: object) -> tuple[Any, ...]:
        session, deadline_ms = self._instance.get_session("caches"), self._instance.timeouts.start_timeout_ms
        schema = await _find_extension_schema(session, "pg_buffercache", "postgres")
        query = query.format(cached=_CACHED_BLOCKS_QUERY.format(schema=schema))
        return (await session.fetch(query, parameters, deadline_ms=deadline_ms))[0]

    async def _get_session(self, database: str) -> tuple[SuperuserSession, str]:
        if database not in self._sessions:
            while len(self._sessions) >= MAX_SESSIONS:
                await self._sessions.pop(next(iter(self._sessions)))[0].close()
            session = self._instance.new_session(database=database)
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
