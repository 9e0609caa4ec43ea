"""Reads tuples of the isolated copy by where the log says that they lie."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psycopg
from psycopg.errors import LockNotAvailable

from holdfast.model.errors import PostgresError
from holdfast.model.quoting import format_name, quote_identifier
from holdfast.model.rows import Column, Row, Table
from holdfast.postgres.rowwrites import ANYWHERE, Place
from holdfast.postgres.salvage.copy import Connection, IsolatedCopy
from holdfast.postgres.session import message_of

_ROWS_AT_ONCE = 200
"""Values may be large: so many rows are asked for at a time."""
_DATABASES = "SELECT oid::text, datname FROM pg_catalog.pg_database WHERE datallowconn"
_TABLE = """
SELECT c.oid::bigint, n.nspname, c.relname, coalesce(rn.nspname, n.nspname), coalesce(r.relname, c.relname),
       c.relkind = 'r' AND n.nspname NOT IN ('pg_catalog', 'pg_toast', 'information_schema')
  FROM pg_catalog.pg_class c
  JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN pg_catalog.pg_class r ON c.relispartition AND r.oid = pg_catalog.pg_partition_root(c.oid)
  LEFT JOIN pg_catalog.pg_namespace rn ON rn.oid = r.relnamespace
 WHERE c.oid = pg_catalog.pg_filenode_relation(%s, %s)
"""
_COLUMNS = """
SELECT a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod), a.attgenerated <> '', a.attidentity = 'a',
       k.typcategory IN ('S', 'N', 'B', 'D', 'T', 'I', 'R') OR EXISTS (
         SELECT FROM pg_catalog.pg_operator o
          WHERE o.oprname = '=' AND o.oprnamespace = 'pg_catalog'::regnamespace
            AND o.oprleft = k.oid AND o.oprright = k.oid)
  FROM pg_catalog.pg_attribute a
  JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
  JOIN pg_catalog.pg_type k ON k.oid = CASE WHEN t.typcategory = 'A' THEN t.typelem ELSE t.oid END
 WHERE a.attrelid = %s AND a.attnum > 0 AND NOT a.attisdropped
 ORDER BY a.attnum
"""
_KEY = """
SELECT a.attname
  FROM pg_catalog.pg_index i, unnest(i.indkey) WITH ORDINALITY AS k (attnum, place)
  JOIN pg_catalog.pg_attribute a ON a.attnum = k.attnum
 WHERE i.indrelid = %s AND a.attrelid = i.indrelid AND k.place <= i.indnkeyatts
   AND i.indexrelid = (SELECT indexrelid FROM pg_catalog.pg_index
                        WHERE indrelid = i.indrelid AND (indisprimary OR indisreplident) AND indisvalid
                        ORDER BY indisprimary DESC LIMIT 1)
 ORDER BY k.place
"""
# The planner evaluates parts of index and statistics expressions. The copy is a standby, where no function can be
# created to contain that code (`holdfast.postgres.as_owner`), but it trusts every local login.
_ACCESS = """
SELECT n.nspname, c.relname, EXISTS (
    SELECT FROM (SELECT 'pg_class'::regclass, indexrelid FROM pg_index WHERE indrelid = c.oid
                 UNION ALL SELECT tableoid, oid FROM pg_statistic_ext WHERE stxrelid = c.oid) AS planned (class, id)
      JOIN pg_depend d ON (d.classid, d.objid) = (class, id)
      JOIN pg_roles author ON NOT author.rolsuper AND author.oid = CASE d.refclassid
           WHEN 'pg_proc'::regclass THEN (SELECT proowner FROM pg_proc WHERE oid = d.refobjid)
           WHEN 'pg_operator'::regclass THEN (SELECT oprowner FROM pg_operator WHERE oid = d.refobjid)
           WHEN 'pg_type'::regclass THEN (SELECT typowner FROM pg_type WHERE oid = d.refobjid AND typtype <> 'e') END)
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.oid = pg_filenode_relation(%s, %s) AND c.relkind = 'r'
"""
"""A table's current name, and whether planning a query on it can run code of a role that is not a superuser."""
_LOGIN = """
SELECT r.rolname FROM pg_roles r, pg_class c
 WHERE c.oid = pg_filenode_relation(%s, %s) AND r.rolcanlogin AND r.rolconnlimit <> 0
   AND has_database_privilege(r.oid, current_database(), 'CONNECT')
   AND has_schema_privilege(r.oid, c.relnamespace, 'USAGE') AND has_table_privilege(r.oid, c.oid, 'SELECT')
   AND NOT has_function_privilege(r.oid, 'lo_export(oid, text)', 'EXECUTE')
   AND NOT EXISTS (SELECT FROM pg_roles p WHERE pg_has_role(r.oid, p.oid, 'MEMBER') AND (p.rolsuper
                   OR p.rolname IN ('pg_execute_server_program', 'pg_write_server_files', 'pg_read_server_files')))
 ORDER BY r.oid <> c.relowner, NOT pg_has_role(r.oid, c.relowner, 'USAGE'), r.oid LIMIT 1
"""
"""A role that can read a table, but cannot reach the host from the copy; the owner if possible."""


class Tuple(NamedTuple):
    """A tuple that is visible now; ``xmin`` is who wrote it."""

    place: Place
    xmin: int
    table: Table
    row: Row


@dataclass(frozen=True, slots=True)
class _Relation:
    """What a filenode is now: ``table`` is None for what has no rows of users (catalog, TOAST)."""

    name: str
    table: Table | None


@dataclass(slots=True)
class Reader:
    """Reads what is visible in the copy at the moment. ``names`` remembers what the relations were called."""

    copy: IsolatedCopy
    names: dict[str, str] = field(default_factory=dict)
    unreadable: set[str] = field(default_factory=set)
    """Databases that take no sessions."""
    refused: dict[str, str] = field(default_factory=dict)
    """Tables that could not be read without running their owner's code as the superuser, with the reason."""
    catalogs: dict[str, str] = field(default_factory=dict)
    """Names of the system catalogs among the relations, without the database."""
    _databases: dict[str, str] = field(default_factory=dict)
    _relations: dict[str, _Relation] = field(default_factory=dict)

    def forget(self) -> None:
        """The catalog has changed: what was learnt of tables may be wrong."""
        self._databases.clear()
        self._relations.clear()

    async def read(self, places: Iterable[Place]) -> list[Tuple]:
        """Every visible tuple at these places, except of tables that are locked; raises PostgresError."""
        by_relation: dict[str, list[Place]] = defaultdict(list)
        for place in dict.fromkeys(places):
            by_relation[place.relation].append(place)
        found: list[Tuple] = []
        try:
            for wanted in by_relation.values():
                relation = await self._relation(wanted[0])
                if relation is not None and relation.table is not None:
                    with suppress(LockNotAvailable):  # by a transaction that ends only when more of the log is shown
                        found += await self._read_table(relation.name, relation.table, wanted)
        except psycopg.Error as error:
            raise PostgresError(f"the copy for the salvage cannot be read: {str(error).strip()}") from error
        return found

    async def _read_table(self, full_name: str, table: Table, places: list[Place]) -> list[Tuple]:
        session = await self.copy.connect(table.database)
        space, _, node = places[0].relation.split("/")
        access = await (await session.execute(_ACCESS, (int(space), int(node)))).fetchone()
        if access is None:
            return []
        *name, runs_user_code = access
        if not runs_user_code:
            return [t async for t in _read(session, quote_identifier(*name), table, places)]
        login = await (await session.execute(_LOGIN, (int(space), int(node)))).fetchone()
        if login is None:
            self.refused[full_name] = "an index calls a user's function, and no unprivileged login role can read them"
            return []
        try:
            session = await self.copy.connect(table.database, login[0])
            async with session.transaction(force_rollback=True):
                return [t async for t in _read(session, quote_identifier(*name), table, places)]
        except LockNotAvailable:
            raise
        except psycopg.Error as error:  # user code must not end the salvage of other tables
            self.refused[full_name] = f"as role {format_name(login[0])}: {message_of(error)}"
            return []

    async def table(self, place: Place) -> Table | None:
        """The table that a place lies in; None if it is none of the users', or not there now."""
        try:
            relation = await self._relation(place)
        except psycopg.Error as error:
            raise PostgresError(f"the copy for the salvage cannot be read: {str(error).strip()}") from error
        return None if relation is None else relation.table

    async def _relation(self, place: Place) -> _Relation | None:
        known = self._relations.get(place.relation)
        if known is None:
            known = await self._look_up(place)
            if known is not None:
                self._relations[place.relation] = known
                self.names[place.relation] = known.name
        return known

    async def _look_up(self, place: Place) -> _Relation | None:
        if not self._databases:
            session = await self.copy.connect("postgres")
            self._databases = dict(await (await session.execute(_DATABASES)).fetchall())
        space, _, node = place.relation.split("/")
        database = self._databases.get(place.database)
        if database is None:
            if place.database != "0":
                self.unreadable.add(place.database)
            return None
        session = await self.copy.connect(database)
        row = await (await session.execute(_TABLE, (int(space), int(node)))).fetchone()
        if row is None:
            return None
        oid, schema, name, root_schema, root, is_users = row
        full_name = format_name(database, schema, name)
        if not is_users:
            if schema == "pg_catalog":
                self.catalogs[place.relation] = format_name(schema, name)
            return _Relation(full_name, None)
        columns = [Column(*found) for found in await (await session.execute(_COLUMNS, (oid,))).fetchall()]
        key = [found[0] for found in await (await session.execute(_KEY, (oid,))).fetchall()]
        is_partition = (root_schema, root) != (schema, name)
        partition = format_name(schema, name) if is_partition else None
        return _Relation(full_name, Table(database, root_schema, root, tuple(columns), tuple(key), partition))


async def _read(session: Connection, name: str, table: Table, places: list[Place]) -> AsyncIterator[Tuple]:
    values = ", ".join(["ctid", "xmin", *(quote_identifier(column.name) for column in table.columns)])
    exact = [f'"({p.block},{p.offset})"' for p in places if p.offset != ANYWHERE]
    conditions = [
        f"ctid = ANY ('{{{','.join(exact[at : at + _ROWS_AT_ONCE])}}}')" for at in range(0, len(exact), _ROWS_AT_ONCE)
    ]
    conditions += [f"ctid >= '({p.block},0)' AND ctid < '({p.block + 1},0)'" for p in places if p.offset == ANYWHERE]
    for condition in conditions:
        cursor = await session.execute(f"SELECT {values} FROM ONLY {name} WHERE {condition}".encode())
        for found in _tuples(cursor, places[0].relation, table):
            yield found


def _tuples(cursor: psycopg.AsyncCursor[Any], relation: str, table: Table) -> Iterator[Tuple]:
    """The values as they came over the wire: what the types' output functions print."""
    result = cursor.pgresult
    assert result is not None
    for number in range(result.ntuples):
        place, xmin, *values = (_text(result.get_value(number, i)) for i in range(result.nfields))
        block, offset = str(place).strip("()").split(",")
        row = {column.name: value for column, value in zip(table.columns, values, strict=True)}
        yield Tuple(Place(relation, int(block), int(offset)), int(str(xmin)), table, row)


def _text(raw: bytes | None) -> str | None:
    return None if raw is None else raw.decode("utf-8", "surrogateescape")
