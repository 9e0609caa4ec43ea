"""Reading of the inventory from a primary or a standby.

The queries run no code of a database's owner. Except in `check_unlogged`, they use only catalogs and built-in
functions, and wait for no lock on a user's table.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.inventory import DatabaseInventory, Inventory, Tablespace, UnloggedCheck
from holdfast.core.model.quoting import format_name
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.catalog_files import MAX_UNLOGGED_SCAN_BYTES
from holdfast.postgres.exemption import exempt
from holdfast.postgres.session import APPLICATION_NAME, DATABASE, format_error

INVENTORY_TIMEOUT_S = 60
"""Time for connecting to one database and listing its objects."""


Fetch = Callable[[str], Awaitable[list[tuple[Any, ...]]]]
"""A function that returns the rows of a query, with only ``pg_catalog`` and ``pg_temp`` in the search path."""

_DATABASES: Final = "SELECT datname, datallowconn FROM pg_database d WHERE datconnlimit <> -2"
"""A connection limit of -2 marks a database whose DROP was interrupted."""
UNLOGGED_DATABASES_QUERY: Final = f"""{_DATABASES} AND EXISTS (
SELECT FROM pg_tablespace t, pg_control_system(), pg_ls_dir(CASE spcname WHEN 'pg_default' THEN 'base/' || d.oid
       ELSE format('pg_tblspc/%s/PG_%s_%s/%s', t.oid, current_setting('server_version_num')::int / 10000,
                   catalog_version_no, d.oid) END, true, false) AS file
 WHERE right(file, 5) = '_init') ORDER BY 1
"""
"""Each unlogged relation has such a file (PostgreSQL manual, "The Initialization Fork")."""
_TABLESPACES_QUERY: Final = (
    "SELECT spcname, pg_tablespace_location(oid) FROM pg_tablespace WHERE oid >= 16384 ORDER BY 1"
)
_UNLOGGED_QUERY: Final = """
SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class c
 WHERE oid >= 16384 AND relpersistence = 'u' AND (relkind = 'r' OR relkind = 'S' AND NOT EXISTS (
       SELECT FROM pg_depend JOIN pg_class t ON (t.tableoid, t.oid) = (refclassid, refobjid)
        WHERE (classid, objid) = (c.tableoid, c.oid) AND t.relpersistence = 'u' AND t.relkind = 'r'))
 ORDER BY 1
"""
FIRST_UNLOGGED_QUERY: Final = f"{_UNLOGGED_QUERY} LIMIT 1000"
"""The part of the inventory that the process of the HA loop reads, for its messages."""
_MAX_EXAMINED: Final = 1000
_UNLOGGED_FILES_QUERY: Final = f"""
SELECT c.oid, c.relkind,
       format('%s.%I', coalesce(t.relnamespace, c.relnamespace)::regnamespace, coalesce(t.relname, c.relname)),
       pg_relation_filepath(c.oid),
       ARRAY(SELECT pg_relation_filepath(indexrelid) FROM pg_index WHERE indrelid IN (c.oid, c.reltoastrelid)
             UNION ALL SELECT pg_relation_filepath(c.reltoastrelid) WHERE c.reltoastrelid <> 0)
  FROM pg_class c LEFT JOIN pg_class t ON c.relkind = 'S' AND t.relpersistence = 'u' AND t.oid = (
       SELECT min(refobjid) FROM pg_depend WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid))
 WHERE c.oid >= 16384 AND c.relpersistence = 'u' AND c.relkind IN ('r', 'S') LIMIT {_MAX_EXAMINED}
"""
"""Each table and sequence, its file, and those of its indexes and TOAST. A column's sequence has its table's name."""
_HORIZON_QUERY: Final = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint"
_READ_LIMITS: Final = "SET lock_timeout = '1s'; SET statement_timeout = '5s'"
# pg_publication_namespace does not exist in PostgreSQL 14, but each of its rows depends on its publication and schema.
_DATABASE_QUERY: Final = f"""
SELECT json_build_object(
    'name', current_database(),
    'encoding', getdatabaseencoding(),
    'publications', ARRAY(
        SELECT json_build_object('name', pubname, 'has_all_tables', puballtables, 'schemas', ARRAY(
            SELECT nspname FROM pg_depend a JOIN pg_depend b USING (classid, objid)
              JOIN pg_namespace n ON (n.tableoid, n.oid) = (b.refclassid, b.refobjid)
             WHERE (a.refclassid, a.refobjid) = (p.tableoid, p.oid) ORDER BY 1))
          FROM pg_publication p ORDER BY pubname),
    'subscriptions', ARRAY(
        SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
         WHERE datname = current_database() ORDER BY 1),
    'unlogged_relations', ARRAY({_UNLOGGED_QUERY}),
    'event_triggers', ARRAY(
        SELECT json_build_object('name', evtname, 'mode', evtenabled, 'tags', coalesce(evttags, '{{}}'))
          FROM pg_event_trigger WHERE evtenabled <> 'D' AND evtevent <> 'login'
           AND evtname <> 'holdfast_subscriptions' ORDER BY evtname),
    'extensions', ARRAY(SELECT extname FROM pg_extension ORDER BY 1),
    'materialized_views', ARRAY(
        SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class
         WHERE oid >= 16384 AND relkind = 'm' ORDER BY 1),
    'has_large_objects', EXISTS (SELECT FROM pg_largeobject_metadata))::text
"""


def bind_fetch(connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> Fetch:
    """Return the `Fetch` of a connection from `holdfast.postgres.session.connect`. It raises psycopg.Error."""

    async def fetch(query: str) -> list[tuple[Any, ...]]:
        cursor = await connection.execute(query.encode())
        return [] if cursor.description is None else await cursor.fetchall()

    return fetch


async def read_database_inventory(fetch: Fetch) -> DatabaseInventory:
    """Return the objects of the current database, in one snapshot. Any role can read them. Raises like ``fetch``."""
    ((document,),) = await fetch(_DATABASE_QUERY)
    return DatabaseInventory.from_json(document.encode())


async def read_inventory(conninfo: str) -> Inventory:
    """Return the objects of all databases as a superuser. Raises `PostgresError`."""
    async with _open(conninfo, DATABASE) as fetch:
        rows = await fetch(f"{_DATABASES} AND datname <> 'template0' ORDER BY 1")
        tablespaces = tuple(Tablespace(*row) for row in await fetch(_TABLESPACES_QUERY))
    databases = [await _read_database(conninfo, name) for name, is_open in rows if is_open]
    closed = tuple(name for name, is_open in rows if not is_open)
    return Inventory(tuple(databases), closed, tablespaces)


async def list_unlogged_relations(conninfo: str) -> list[str]:
    """Return ``database.schema.name`` of the unlogged relations, at most 1,000 for each database.

    This needs a superuser, and raises `PostgresError`. Only the databases that have one are opened. If one of them
    accepts no connections, its entry is ``database.*``.
    """
    async with _open(conninfo, DATABASE) as fetch:
        rows = await fetch(UNLOGGED_DATABASES_QUERY)
    names = []
    for database, is_open in rows:
        relations = [("*",)]
        if is_open:
            async with _open(conninfo, database) as fetch:
                relations = await fetch(FIRST_UNLOGGED_QUERY)
        names += [f"{format_name(database)}.{relation}" for (relation,) in relations]
    return names


async def check_unlogged(conninfo: str, is_disposable: Callable[[str], bool]) -> UnloggedCheck:
    """Find out which unlogged relations have contents. This needs a superuser, and raises `PostgresError`."""
    async with _open(conninfo, DATABASE) as fetch:
        ((horizon_xid,),) = await fetch(_HORIZON_QUERY)
        databases = await fetch(UNLOGGED_DATABASES_QUERY)
    has_contents: dict[str, bool] = {}
    expendable: set[str] = set()
    for database, is_open in databases:
        prefix = format_name(database)
        if not is_open:
            has_contents[f"{prefix}.*"] = True
            continue
        async with _open(conninfo, database) as fetch:
            await fetch(_READ_LIMITS)
            relations = await fetch(_UNLOGGED_FILES_QUERY)
            if len(relations) == _MAX_EXAMINED:
                has_contents[f"{prefix}.*"] = True
            for oid, kind, relation, file, dependent_files in relations:
                name = f"{prefix}.{relation}"
                expendable.update(dependent_files)
                if is_disposable(name):
                    expendable.add(file)
                elif not has_contents.get(name):
                    has_contents[name] = not await _is_empty(fetch, oid, kind, relation)
    names = tuple(sorted(has_contents))
    with_contents = tuple(filter(has_contents.get, names))
    return UnloggedCheck(names, with_contents, frozenset(expendable), horizon_xid if databases else None)


async def _is_empty(fetch: Fetch, oid: int, kind: str, name: str) -> bool:
    """Return whether a relation is a table without rows. A large one counts as having some."""
    if kind == "S":  # even an unused one, which PostgreSQL 15.18 can leave unreadable on the promoted standby
        return False
    ((heap_bytes, total_bytes),) = await fetch(f"SELECT pg_relation_size({oid:d}), pg_table_size({oid:d})")
    if not heap_bytes or total_bytes > MAX_UNLOGGED_SCAN_BYTES:
        return not heap_bytes
    # A query would be planned, which can run the owner's code. COPY is not, and accepts no view. The counters show
    # that it has read this table, whatever the name has come to mean.
    counters = f"pg_stat_get_xact_numscans({oid:d}), pg_stat_get_xact_tuples_returned({oid:d})"
    await fetch("BEGIN; SET LOCAL track_counts = on")
    ((scans, rows),) = await fetch(f"SELECT {counters}")
    await fetch(exempt(f"COPY {name} TO '/dev/null'"))
    is_empty = await fetch(f"SELECT {counters}") == [(scans + 1, rows)]
    await fetch("ROLLBACK")
    return is_empty


async def _read_database(conninfo: str, database: str) -> DatabaseInventory:
    async with _open(conninfo, database) as fetch:
        return await read_database_inventory(fetch)


@asynccontextmanager
async def _open(conninfo: str, database: str) -> AsyncIterator[Fetch]:
    failure = f'could not list the objects of database "{database}"'
    try:
        async with asyncio.timeout(INVENTORY_TIMEOUT_S):
            connection = await connect_admin(
                conninfo, dbname=database, application_name=APPLICATION_NAME, close_on_cancel=True
            )
            async with connection:
                yield bind_fetch(connection)
    except TimeoutError:
        raise PostgresError(f"{failure}: no response within {INVENTORY_TIMEOUT_S} s") from None
    except psycopg.Error as error:
        raise PostgresError(f"{failure}: {format_error(error)}") from error
