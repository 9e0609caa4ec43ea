"""Dumps of a live database that describe exactly one snapshot of it.

pg_dump lists the objects in its snapshot, but the server prints their expressions with the newest names and
definitions. An owner who exchanges two schemas meanwhile therefore changes which function an expression calls, and no
lock prevents that. See docs/internals/upgrade-second-cluster.md#code-of-other-roles.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from holdfast.core.model.errors import PostgresError
from holdfast.postgres.inventory import Fetch

_ATTEMPTS: Final = 5
_DISABLE_TIMEOUTS: Final = """
SELECT set_config(name, '0', true) FROM pg_settings
 WHERE name IN ('statement_timeout', 'transaction_timeout', 'idle_in_transaction_session_timeout')
"""
"""pg_dump does the same for its own session."""
# The server finds definitions by OID. TRUNCATE and GRANT write pg_class, so a relation is represented by its row type,
# which has the same name and schema. Sequences and indexes have none, but nothing is evaluated through their names.
_CATALOGS: Final = """
SELECT relname FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attname = 'oid'
 WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r' AND NOT relisshared
   AND relname NOT IN ('pg_class', 'pg_largeobject_metadata') AND has_table_privilege(c.oid, 'SELECT')
"""
_OBJECT_VERSIONS: Final = """
SELECT tableoid, oid, 0, xmin::text FROM {catalog} c WHERE CASE WHEN xmax::text <> '0' THEN NOT EXISTS (
       SELECT FROM jsonb_each_text(to_jsonb(c)) WHERE key ~ 'namespace$' AND value IN (TABLE temporary_schema)
           OR key IN ('adrelid', 'tgrelid', 'polrelid', 'ev_class') AND value IN (TABLE temporary_relation)) END
"""
_TOUCHED_VERSIONS: Final = """
WITH temporary_schema AS (SELECT oid::text FROM pg_namespace WHERE nspname ~ '^pg_(toast_)?temp_'),
     temporary_relation AS (SELECT oid::text FROM pg_class WHERE relpersistence = 't')
SELECT a.tableoid, attrelid, attnum, a.xmin::text FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
 WHERE a.xmax::text <> '0' AND relpersistence <> 't' AND reltype <> 0
"""
"""The visible row versions of permanent objects that any transaction has begun to update or delete."""


class DefinitionsChangedError(PostgresError):
    """Objects were altered or dropped during every attempt to dump a database."""

    def __init__(self) -> None:
        super().__init__(f"objects were altered or dropped during each of {_ATTEMPTS} attempts to dump the schema")


async def dump_unchanged[T](fetch: Fetch, dump: Callable[[str], Awaitable[T]]) -> T:
    """Return the result of a call of ``dump`` during which no object of its snapshot was altered or dropped.

    ``dump`` receives pg_dump's option for that snapshot. What it checks with ``fetch`` meanwhile also holds for the
    dump. The session of ``fetch`` must not be in a transaction. Raises `DefinitionsChangedError`, and what the two
    functions raise.
    """
    catalogs = [_OBJECT_VERSIONS.format(catalog=name) for (name,) in await fetch(_CATALOGS)]
    query = " UNION ALL ".join((_TOUCHED_VERSIONS, *catalogs))
    for _ in range(_ATTEMPTS):
        await fetch("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        try:
            await fetch(_DISABLE_TIMEOUTS)
            ((snapshot,),) = await fetch("SELECT pg_export_snapshot()")
            result = await dump(f"--snapshot={snapshot}")
            touched = set(await fetch(query))
        finally:
            await fetch("ROLLBACK")
        # A version is still visible only if the change has not committed. Undoing a change makes another version.
        if touched.issubset(await fetch(query)):
            return result
    raise DefinitionsChangedError
