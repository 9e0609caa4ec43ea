"""Queries of pg_stat_statements, through the extension in database ``postgres``."""

import shlex
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_identifier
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
_TEXTS_QUERY: Final = """
SELECT id, left(query, %s) FROM {schema}.pg_stat_statements(true), concat_ws(':', dbid, userid, queryid) AS id
 WHERE toplevel AND query IS NOT NULL AND id = ANY (%s)
"""


class Extension(NamedTuple):
    """The quoted schema of pg_stat_statements, which no user can rename."""

    schema: str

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
    return Extension(quote_identifier(schema))


async def read_texts(
    session: SuperuserSession, extension: Extension, ids: Collection[str], length_max: int = TEXT_LENGTH_MAX
) -> dict[str, str]:
    """Return the beginnings of statements by ID. They can contain secrets. Raises `PostgresError`."""
    return dict(await extension.fetch(session, _TEXTS_QUERY, length_max, list(ids)))
