"""Queries of pg_stat_statements, through the extension in database ``postgres``."""

import shlex
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_identifier
from holdfast.features.monitoring.statements.rules import ENTRIES_MAX, Counters
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.exemption import exempt
from holdfast.postgres.session import SuperuserSession

TEXT_LENGTH_MAX: Final = 1000

_EXTENSION_QUERY: Final = """
SELECT current_setting('shared_preload_libraries'),
       EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.max'), current_setting('compute_query_id'),
       n.nspname, substring(e.extversion FROM '^1\\.(\\d+)')::int,
       (SELECT rolsuper FROM pg_roles WHERE oid = CASE nspowner WHEN 'pg_database_owner'::regrole
           THEN (SELECT datdba FROM pg_database WHERE datname = current_database()) ELSE nspowner END)
  FROM (SELECT) AS one LEFT JOIN pg_extension e ON e.extname = 'pg_stat_statements'
  LEFT JOIN pg_namespace n ON n.oid = e.extnamespace
"""
# Nested statements are omitted, because their callers include their time.
_COUNTERS_QUERY: Final = f"""
SELECT concat_ws(':', dbid, userid, queryid), d.datname, r.rolname, calls, rows, total_exec_time,
       (shared_blks_read + shared_blks_written + local_blks_read + local_blks_written + temp_blks_read
        + temp_blks_written) * (SELECT current_setting('block_size')::int), wal_bytes::bigint, {{reset_columns}}::text
  FROM {{schema}}.pg_stat_statements(false) s JOIN pg_database d ON d.oid = dbid JOIN pg_roles r ON r.oid = userid
 WHERE toplevel AND calls > 0 AND r.rolname <> '{REPLICATION_ROLE}' ORDER BY total_exec_time DESC LIMIT {ENTRIES_MAX}
"""
_TEXTS_QUERY: Final = """
SELECT id, left(query, %s) FROM {schema}.pg_stat_statements(true), concat_ws(':', dbid, userid, queryid) AS id
 WHERE toplevel AND query IS NOT NULL AND id = ANY (%s)
"""


class Extension(NamedTuple):
    """The quoted schema of pg_stat_statements, which no user can rename, and the second part of its version."""

    schema: str
    minor_version: int

    async def fetch(self, session: SuperuserSession, template: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run a query that calls the extension's functions in ``{schema}``. Raises `PostgresError`."""
        schema = self.schema.replace("%", "%%") if parameters else self.schema
        return await session.fetch(exempt(template.replace("{schema}", schema)), parameters)


async def find_extension(session: SuperuserSession) -> Extension:
    """Return the extension. Raises `PostgresError`, which lists the fixes if it is not usable."""
    ((libraries, is_loaded, compute_query_id, schema, minor_version, is_fixed),) = await session.fetch(_EXTENSION_QUERY)
    fixes = []
    if not is_loaded:
        value = shlex.quote(",".join(filter(None, (*map(str.strip, libraries.split(",")), "pg_stat_statements"))))
        fixes += [f"`holdfast config set shared_preload_libraries={value}`", "`holdfast restart --rolling`"]
    if compute_query_id == "off":
        fixes.append("`holdfast config set compute_query_id=auto`")
    if schema is None:
        fixes.append("CREATE EXTENSION pg_stat_statements in database postgres on the primary")
    elif not is_fixed:  # its owner could exchange the schema for one with functions of the same names
        fixes.append("ALTER EXTENSION pg_stat_statements SET SCHEMA with a superuser's schema, in database postgres")
    elif (minor_version or 0) < 9:
        fixes.append("ALTER EXTENSION pg_stat_statements UPDATE in database postgres on the primary")
    if fixes:
        raise PostgresError(f"pg_stat_statements is not available. Run {', then '.join(fixes)}")
    return Extension(quote_identifier(schema), minor_version)


async def read_counters(session: SuperuserSession, extension: Extension) -> dict[str, Counters]:
    """Return the entries by ID, without loading the file of statement texts. Raises `PostgresError`."""
    reset_columns = "0::float8, 0::float8, stats_since"
    if extension.minor_version < 11:
        last_reset = "(SELECT stats_reset FROM {schema}.pg_stat_statements_info())"
        reset_columns = f"min_exec_time, max_exec_time, {last_reset}"
    rows = await extension.fetch(session, _COUNTERS_QUERY.replace("{reset_columns}", reset_columns))
    return {row[0]: Counters(*row) for row in rows}


async def read_texts(
    session: SuperuserSession, extension: Extension, ids: Collection[str], length_max: int = TEXT_LENGTH_MAX
) -> dict[str, str]:
    """Return the beginnings of statements by ID. They can contain secrets. Raises `PostgresError`."""
    return dict(await extension.fetch(session, _TEXTS_QUERY, length_max, list(ids)))
