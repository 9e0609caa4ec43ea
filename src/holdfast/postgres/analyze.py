"""Collection of statistics. ANALYZE evaluates the expressions of indexes and statistics."""

from collections.abc import Mapping, Sequence
from typing import Final

import psycopg

from holdfast.core.model.quoting import format_name
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.exemption import exempt
from holdfast.postgres.owner_login import NO_LOGIN_TRIGGERS, PrivilegedOwnerError, create_login
from holdfast.postgres.session import Connection, format_error

# A partitioned table includes its partitions, so it stands for them only if they have the same owner.
# Since PostgreSQL 18, any other table includes its children unless ONLY is given.
_TABLES_QUERY: Final = """
WITH mixed AS (
    SELECT r.oid FROM pg_class p JOIN pg_class r ON r.oid = pg_partition_root(p.oid) WHERE p.relowner <> r.relowner)
SELECT pg_get_userbyid(relowner),
       array_agg(concat(CASE WHEN %(has_only)s AND relkind = 'r' THEN 'ONLY ' END, oid::regclass))
  FROM pg_class
 WHERE relkind IN ('r', 'm', 'p') AND relpersistence <> 't' AND CASE
       WHEN %(only)s::text[] IS NOT NULL
           THEN relkind <> 'p' AND oid IN (SELECT to_regclass(name) FROM unnest(%(only)s::text[]) AS name)
       WHEN pg_partition_root(oid) IN (TABLE mixed) THEN relkind <> 'p'
       ELSE NOT relispartition END
 GROUP BY relowner
"""


async def analyze_as_owners(
    dsn: str, only: list[str] | None = None, settings: Mapping[str, str] | None = None
) -> list[str]:
    """Analyze the tables of the database in the superuser's ``dsn``, or ``only`` some, each in its owner's login.

    Returns a message for each table or login that failed. Raises `PostgresError` and psycopg.Error.
    """
    failures = []
    async with await connect_admin(dsn, settings) as admin:
        parameters = {"only": only, "has_only": admin.info.server_version >= 180000}
        for owner, tables in await (await admin.execute(_TABLES_QUERY, parameters)).fetchall():
            try:
                async with create_login(dsn, owner, {**NO_LOGIN_TRIGGERS, **(settings or {})}) as login:
                    try:
                        session = await login.connect(dsn)
                    except psycopg.OperationalError as error:  # the database may have a connection limit of 0
                        failures.append(f"tables of role {format_name(owner)}: {format_error(error)}")
                        continue
                    async with session:
                        failures += await _analyze(session, tables)
            except PrivilegedOwnerError:  # in any session, PostgreSQL would run the expressions as that owner
                failures += await _analyze(admin, tables)
    return failures


async def _analyze(session: Connection, tables: Sequence[str]) -> list[str]:
    failures = []
    for table in tables:
        try:
            await session.execute(exempt(f"ANALYZE {table}").encode())
        except psycopg.DatabaseError as error:
            if session.closed:
                raise
            failures.append(f"table {table.removeprefix('ONLY ')}: {format_error(error)}")
    return failures
