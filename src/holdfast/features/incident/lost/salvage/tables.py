"""Reading of tuples from the salvage server by the locations recorded in the WAL."""

import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

import psycopg
from psycopg.errors import LockNotAvailable

from holdfast.core.model.quoting import format_name, quote_identifier
from holdfast.features.incident.lost.salvage.isolated_server import IsolatedCopy
from holdfast.features.incident.lost.salvage.spool import Image
from holdfast.features.incident.lost.types import RowValues, TableDefinition
from holdfast.postgres.exemption import exempt
from holdfast.postgres.isolated_server import Connection
from holdfast.postgres.session import format_error
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, TupleLocation

TupleCallback = Callable[[TupleLocation, int, Image], Awaitable[None]]
"""Receiver of a tuple's location, ``xmin`` and image."""

_COPY_ESCAPE = re.compile(r"\\(.)")
_ESCAPED_CHARACTERS = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\"}
"""All that COPY TO emits (manual, "COPY", "Text Format")."""
_DATABASES_QUERY = "SELECT oid::text, datname FROM pg_catalog.pg_database WHERE datallowconn"
_TABLE_QUERY = """
SELECT c.oid::bigint, c.xmin::text::bigint, n.nspname, c.relname,
       coalesce(rn.nspname, n.nspname), coalesce(r.relname, c.relname),
       c.relkind = 'r' AND n.nspname NOT IN ('pg_catalog', 'pg_toast', 'information_schema')
  FROM pg_catalog.pg_class c
  JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN pg_catalog.pg_class r ON c.relispartition AND r.oid = pg_catalog.pg_partition_root(c.oid)
  LEFT JOIN pg_catalog.pg_namespace rn ON rn.oid = r.relnamespace
 WHERE c.oid = pg_catalog.pg_filenode_relation(%s, %s)
"""
_COLUMNS_QUERY = """
SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
 WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_TRIGGERS_QUERY = """
SELECT DISTINCT tgname FROM pg_trigger, CAST(%s AS oid) AS id
 WHERE tgrelid = ANY (id || ARRAY(SELECT relid::oid FROM pg_partition_tree(pg_partition_root(id))))
   AND NOT tgisinternal AND tgenabled IN ('O', 'A') ORDER BY 1
"""
_SEQUENCE_QUERY = """
SELECT nspname, relname, pg_sequence_last_value(c.oid) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
 WHERE c.oid = pg_filenode_relation(%s, %s) AND relkind = 'S' AND relpersistence = 'p'
"""
# The copy is a standby, where no login can be created. If no existing one can see all rows of a table, only the
# superuser remains. The planner evaluates parts of index and statistics expressions, so this check must precede that.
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
   AND r.rolname !~ '^holdfast_'
   AND (NOT %s OR pg_has_role(r.oid, c.relowner, 'MEMBER') OR pg_has_role(c.relowner, r.oid, 'MEMBER'))
   AND has_database_privilege(r.oid, current_database(), 'CONNECT')
   AND has_schema_privilege(r.oid, c.relnamespace, 'USAGE') AND has_table_privilege(r.oid, c.oid, 'SELECT')
   AND (NOT c.relrowsecurity OR r.rolbypassrls OR pg_has_role(r.oid, c.relowner, 'USAGE') AND NOT c.relforcerowsecurity)
   AND NOT has_function_privilege(r.oid, 'lo_export(oid, text)', 'EXECUTE')
   AND NOT EXISTS (SELECT FROM pg_roles p WHERE pg_has_role(r.oid, p.oid, 'MEMBER') AND (p.rolsuper
                   OR p.rolname IN ('pg_execute_server_program', 'pg_write_server_files', 'pg_read_server_files')))
 ORDER BY r.oid <> c.relowner, NOT pg_has_role(r.oid, c.relowner, 'USAGE'), r.oid LIMIT 1
"""
"""A role that can read a table, but cannot reach the host from the copy; the owner if possible.

If the table runs users' code, one of that role and the owner must be a member of the other.
"""


@dataclass(frozen=True, slots=True)
class _Relation:
    """Relation that a filenode currently belongs to. ``table`` is None for catalogs and TOAST tables."""

    name: str
    table: TableDefinition | None


@dataclass(slots=True)
class TupleReader:
    """Reader of the tuples visible at the current replay position. ``names`` collects the relation names seen."""

    copy: IsolatedCopy
    hides_messages: bool
    """If true, errors are described without the server's message, which can quote a row's values."""
    definitions: list[TableDefinition] = field(default_factory=list)
    """The definitions with which images were read."""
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

    def describe_error(self, error: psycopg.Error) -> str:
        if self.hides_messages and error.sqlstate is not None:
            return f"SQLSTATE {error.sqlstate} ({type(error).__name__})"
        return format_error(error)

    def parse(self, image: Image | None) -> RowValues | None:
        """Return the values of an image by column."""
        if image is None:
            return None
        _ctid, _xmin, *values = image.data[:-1].decode(errors="surrogateescape").split("\t")
        columns = self.definitions[image.definition].columns
        return {name: _unescape(value) for (name, _), value in zip(columns, values, strict=True)}

    async def read(self, locations: Iterable[TupleLocation], on_tuple: TupleCallback) -> None:
        """Pass on the visible tuples at the given locations, skipping locked tables. Raises `psycopg.Error`."""
        by_relation: dict[str, list[TupleLocation]] = defaultdict(list)
        for location in dict.fromkeys(locations):
            by_relation[location.relation].append(location)
        for key, relation_locations in by_relation.items():
            relation = await self._get_relation(key)
            if relation is not None and relation.table is not None:
                with suppress(LockNotAvailable):  # held by a transaction that ends later in the WAL
                    await self._read_table(relation.name, relation.table, relation_locations, on_tuple)

    async def _read_table(
        self, full_name: str, table: TableDefinition, locations: list[TupleLocation], on_tuple: TupleCallback
    ) -> None:
        session = await self.copy.connect(table.database)
        tablespace, _, filenode = locations[0].relation.split("/")
        access = await (await session.execute(_USER_CODE_QUERY, (int(tablespace), int(filenode)))).fetchone()
        if access is None:
            return
        *name, runs_user_code = access
        failure = "an index calls a user's function, and no unprivileged login of the table's owner can read them"
        parameters = int(tablespace), int(filenode), runs_user_code
        login = await (await session.execute(_LOGIN_ROLE_QUERY, parameters)).fetchone()
        if login is not None:
            try:
                unprivileged = await self.copy.connect(table.database, login[0])
                async with unprivileged.transaction(force_rollback=True):
                    await self._copy_tuples(unprivileged, quote_identifier(*name), table, locations, on_tuple)
            except LockNotAvailable:
                raise
            except psycopg.Error as error:  # user code must not end the salvage of other tables
                failure = f"as role {format_name(login[0])}: {self.describe_error(error)}"
            else:
                return
        if runs_user_code:
            self.skipped_tables[full_name] = failure
        else:
            await self._copy_tuples(session, quote_identifier(*name), table, locations, on_tuple)

    async def _copy_tuples(
        self,
        session: Connection,
        name: str,
        table: TableDefinition,
        locations: list[TupleLocation],
        on_tuple: TupleCallback,
    ) -> None:
        """Read with COPY, which holds only one row in memory at a time, however wide the rows are."""
        definition = len(self.definitions)
        self.definitions.append(table)
        values = ", ".join(["ctid", "xmin", *(quote_identifier(column) for column, _ in table.columns)])
        for condition in _build_conditions(locations):
            statement = f"COPY (SELECT {values} FROM ONLY {name} WHERE {condition}) TO STDOUT"
            async with session.cursor().copy(exempt(statement).encode()) as lines:
                while data := bytes(await lines.read()):
                    ctid, xmin = data.split(b"\t", 2)[:2]
                    block, offset = ctid[1:-1].split(b",")
                    location = TupleLocation(locations[0].relation, int(block), int(offset))
                    await on_tuple(location, int(xmin), Image(definition, data))

    async def read_system_identifier(self) -> int:
        session = await self.copy.connect("postgres")
        ((identifier,),) = await (await session.execute("SELECT system_identifier FROM pg_control_system()")).fetchall()
        return int(identifier)

    async def read_sequence(self, key: str) -> tuple[str, str, str, int] | None:
        """Return the database, schema, name and last value of a used sequence. Raises `psycopg.Error`."""
        with suppress(LockNotAvailable):
            if await self._get_relation(key) is not None and (database := self.get_database(key)) is not None:
                tablespace, _, filenode = key.split("/")
                session = await self.copy.connect(database)
                row = await (await session.execute(_SEQUENCE_QUERY, (int(tablespace), int(filenode)))).fetchone()
                if row is not None and row[2] is not None:
                    return database, row[0], row[1], row[2]
        return None

    def get_database(self, key: str) -> str | None:
        """Return the database of a relation that has been looked up, or None for a shared catalog."""
        return self._databases.get(key.split("/")[1])

    async def find_table(self, key: str) -> TableDefinition | None:
        """Return the user table that has a filenode at the current replay position. Raises `psycopg.Error`."""
        relation = await self._get_relation(key)
        return None if relation is None else relation.table

    async def _get_relation(self, key: str) -> _Relation | None:
        relation = self._relations.get(key)
        if relation is None:
            relation = await self._look_up(key)
            if relation is not None:
                self._relations[key] = relation
                self.names[key] = relation.name
        return relation

    async def _look_up(self, relation: str) -> _Relation | None:
        if not self._databases:
            session = await self.copy.connect("postgres")
            self._databases = dict(await (await session.execute(_DATABASES_QUERY)).fetchall())
        tablespace, database_oid, filenode = relation.split("/")
        database = "postgres" if database_oid == "0" else self._databases.get(database_oid)
        if database is None:
            self.unreadable_databases.add(database_oid)
            return None
        session = await self.copy.connect(database)
        row = await (await session.execute(_TABLE_QUERY, (int(tablespace), int(filenode)))).fetchone()
        if row is None:
            return None
        oid, xmin, schema, name, root_schema, root, is_user_table = row
        full_name = format_name(database, schema, name)
        if not is_user_table:
            if schema == "pg_catalog":
                self.catalogs[relation] = format_name(schema, name)
            return _Relation(full_name, None)
        columns = tuple(await (await session.execute(_COLUMNS_QUERY, (oid,))).fetchall())
        triggers = tuple(record[0] for record in await (await session.execute(_TRIGGERS_QUERY, (oid,))).fetchall())
        is_partition = (root_schema, root) != (schema, name)
        partition = format_name(schema, name) if is_partition else None
        return _Relation(full_name, TableDefinition(database, root_schema, root, columns, triggers, partition, xmin))


def _build_conditions(locations: list[TupleLocation]) -> Iterator[str]:
    if exact := [f'"({p.block},{p.offset})"' for p in locations if p.offset != UNKNOWN_OFFSET]:
        yield f"ctid = ANY ('{{{','.join(exact)}}}')"
    for location in locations:
        if location.offset == UNKNOWN_OFFSET:
            yield f"ctid >= '({location.block},0)' AND ctid < '({location.block + 1},0)'"


def _unescape(value: str) -> str | None:
    if "\\" not in value:
        return value
    return None if value == "\\N" else _COPY_ESCAPE.sub(lambda match: _ESCAPED_CHARACTERS[match[1]], value)
