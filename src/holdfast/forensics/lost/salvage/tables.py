"""Reading of tuples from the salvage server by the locations recorded in the WAL."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psycopg
from psycopg.errors import LockNotAvailable

from holdfast.forensics.lost.salvage.isolated_server import IsolatedCopy
from holdfast.forensics.lost.types import RowValues, TableColumn, TableDefinition
from holdfast.model.errors import PostgresError
from holdfast.model.quoting import format_name, quote_identifier
from holdfast.postgres.isolated_server import Connection
from holdfast.postgres.session import format_error
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, TupleLocation

_BATCH_ROWS = 200
"""Rows per query, limited because values may be large."""
_DATABASES_QUERY = "SELECT oid::text, datname FROM pg_catalog.pg_database WHERE datallowconn"
_TABLE_QUERY = """
SELECT c.oid::bigint, n.nspname, c.relname, coalesce(rn.nspname, n.nspname), coalesce(r.relname, c.relname),
       c.relkind = 'r' AND n.nspname NOT IN ('pg_catalog', 'pg_toast', 'information_schema')
  FROM pg_catalog.pg_class c
  JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN pg_catalog.pg_class r ON c.relispartition AND r.oid = pg_catalog.pg_partition_root(c.oid)
  LEFT JOIN pg_catalog.pg_namespace rn ON rn.oid = r.relnamespace
 WHERE c.oid = pg_catalog.pg_filenode_relation(%s, %s)
"""
_COLUMNS_QUERY = """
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
_KEY_QUERY = """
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
_USER_CODE_QUERY = """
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
_LOGIN_ROLE_QUERY = """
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


class VisibleTuple(NamedTuple):
    """Tuple visible at the current replay position."""

    location: TupleLocation
    xmin: int
    table: TableDefinition
    row: RowValues


@dataclass(frozen=True, slots=True)
class _Relation:
    """Relation that a filenode currently belongs to. ``table`` is None for catalogs and TOAST tables."""

    name: str
    table: TableDefinition | None


@dataclass(slots=True)
class TupleReader:
    """Reader of the tuples visible at the current replay position. ``names`` collects the relation names seen."""

    copy: IsolatedCopy
    names: dict[str, str] = field(default_factory=dict)
    unreadable_databases: set[str] = field(default_factory=set)
    """OIDs of databases that do not allow connections."""
    skipped_tables: dict[str, str] = field(default_factory=dict)
    """Tables that could not be read without running their owner's code as the superuser, with the reason."""
    catalogs: dict[str, str] = field(default_factory=dict)
    """Schema-qualified names of the system catalogs seen."""
    _databases: dict[str, str] = field(default_factory=dict)
    _relations: dict[str, _Relation] = field(default_factory=dict)

    def clear_cache(self) -> None:
        """Forget table definitions after a catalog change."""
        self._databases.clear()
        self._relations.clear()

    async def read(self, locations: Iterable[TupleLocation]) -> list[VisibleTuple]:
        """Return the visible tuples at the given locations, skipping locked tables. Raises `PostgresError`."""
        by_relation: dict[str, list[TupleLocation]] = defaultdict(list)
        for location in dict.fromkeys(locations):
            by_relation[location.relation].append(location)
        tuples: list[VisibleTuple] = []
        try:
            for relation_locations in by_relation.values():
                relation = await self._get_relation(relation_locations[0])
                if relation is not None and relation.table is not None:
                    with suppress(LockNotAvailable):  # held by a transaction that ends later in the WAL
                        tuples += await self._read_table(relation.name, relation.table, relation_locations)
        except psycopg.Error as error:
            raise PostgresError(f"could not query the salvage server: {str(error).strip()}") from error
        return tuples

    async def _read_table(
        self, full_name: str, table: TableDefinition, locations: list[TupleLocation]
    ) -> list[VisibleTuple]:
        session = await self.copy.connect(table.database)
        tablespace, _, filenode = locations[0].relation.split("/")
        access = await (await session.execute(_USER_CODE_QUERY, (int(tablespace), int(filenode)))).fetchone()
        if access is None:
            return []
        *name, runs_user_code = access
        if not runs_user_code:
            return [t async for t in _read_tuples(session, quote_identifier(*name), table, locations)]
        login = await (await session.execute(_LOGIN_ROLE_QUERY, (int(tablespace), int(filenode)))).fetchone()
        if login is None:
            self.skipped_tables[full_name] = (
                "an index calls a user's function, and no unprivileged login role can read them"
            )
            return []
        try:
            session = await self.copy.connect(table.database, login[0])
            async with session.transaction(force_rollback=True):
                return [t async for t in _read_tuples(session, quote_identifier(*name), table, locations)]
        except LockNotAvailable:
            raise
        except psycopg.Error as error:  # user code must not end the salvage of other tables
            self.skipped_tables[full_name] = f"as role {format_name(login[0])}: {format_error(error)}"
            return []

    async def find_table(self, location: TupleLocation) -> TableDefinition | None:
        """Return the user table that contains a location, or None if there is none at the current replay position."""
        try:
            relation = await self._get_relation(location)
        except psycopg.Error as error:
            raise PostgresError(f"could not query the salvage server: {str(error).strip()}") from error
        return None if relation is None else relation.table

    async def _get_relation(self, location: TupleLocation) -> _Relation | None:
        relation = self._relations.get(location.relation)
        if relation is None:
            relation = await self._look_up(location)
            if relation is not None:
                self._relations[location.relation] = relation
                self.names[location.relation] = relation.name
        return relation

    async def _look_up(self, location: TupleLocation) -> _Relation | None:
        if not self._databases:
            session = await self.copy.connect("postgres")
            self._databases = dict(await (await session.execute(_DATABASES_QUERY)).fetchall())
        tablespace, _, filenode = location.relation.split("/")
        database = self._databases.get(location.database)
        if database is None:
            if location.database != "0":
                self.unreadable_databases.add(location.database)
            return None
        session = await self.copy.connect(database)
        row = await (await session.execute(_TABLE_QUERY, (int(tablespace), int(filenode)))).fetchone()
        if row is None:
            return None
        oid, schema, name, root_schema, root, is_user_table = row
        full_name = format_name(database, schema, name)
        if not is_user_table:
            if schema == "pg_catalog":
                self.catalogs[location.relation] = format_name(schema, name)
            return _Relation(full_name, None)
        columns = [TableColumn(*record) for record in await (await session.execute(_COLUMNS_QUERY, (oid,))).fetchall()]
        key = [record[0] for record in await (await session.execute(_KEY_QUERY, (oid,))).fetchall()]
        is_partition = (root_schema, root) != (schema, name)
        partition = format_name(schema, name) if is_partition else None
        return _Relation(full_name, TableDefinition(database, root_schema, root, tuple(columns), tuple(key), partition))


async def _read_tuples(
    session: Connection, name: str, table: TableDefinition, locations: list[TupleLocation]
) -> AsyncIterator[VisibleTuple]:
    values = ", ".join(["ctid", "xmin", *(quote_identifier(column.name) for column in table.columns)])
    exact = [f'"({p.block},{p.offset})"' for p in locations if p.offset != UNKNOWN_OFFSET]
    conditions = [
        f"ctid = ANY ('{{{','.join(exact[start : start + _BATCH_ROWS])}}}')"
        for start in range(0, len(exact), _BATCH_ROWS)
    ]
    conditions += [
        f"ctid >= '({p.block},0)' AND ctid < '({p.block + 1},0)'" for p in locations if p.offset == UNKNOWN_OFFSET
    ]
    for condition in conditions:
        cursor = await session.execute(f"SELECT {values} FROM ONLY {name} WHERE {condition}".encode())
        for visible in _parse_tuples(cursor, locations[0].relation, table):
            yield visible


def _parse_tuples(cursor: psycopg.AsyncCursor[Any], relation: str, table: TableDefinition) -> Iterator[VisibleTuple]:
    """Yield tuples with their raw text values, bypassing psycopg's type conversion."""
    result = cursor.pgresult
    assert result is not None
    for number in range(result.ntuples):
        ctid, xmin, *values = (_decode(result.get_value(number, i)) for i in range(result.nfields))
        block, offset = str(ctid).strip("()").split(",")
        row = {column.name: value for column, value in zip(table.columns, values, strict=True)}
        yield VisibleTuple(TupleLocation(relation, int(block), int(offset)), int(str(xmin)), table, row)


def _decode(raw: bytes | None) -> str | None:
    return None if raw is None else raw.decode("utf-8", "surrogateescape")
