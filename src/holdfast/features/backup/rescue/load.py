"""The primary's part of a rescue: creation of the copy, and the SQL that puts its rows back.

The rows are loaded by a superuser, so the copy has only types whose input runs no user-defined code. Its schema
belongs to a superuser, so that no user can give the copy's name to another table meanwhile.
"""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.core.model.inventory import DatabaseInventory, format_names
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import format_name, quote_identifier, quote_regclass
from holdfast.features.backup.rescue.source import build_copy_clause
from holdfast.features.backup.rescue.types import (
    END_OF_DATA,
    EventKind,
    LoadRequest,
    RescuedTable,
    RescueSubject,
    SourceColumn,
)
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.exemption import exempt
from holdfast.postgres.inventory import bind_fetch, read_database_inventory
from holdfast.postgres.session import Connection

_SUBJECT_QUERY = """
SELECT parse_ident(%s)::name[]::text[], oid, pg_encoding_to_char(encoding),
       pg_logical_emit_message(true, 'holdfast_rescue', '')
  FROM pg_database WHERE datname = current_database()
"""
"""The message makes the commit flush the WAL, including that of a DROP with ``synchronous_commit = off``."""
_TYPES_QUERY = """
SELECT (SELECT format_type(t.oid, %(base_modifier)s::int)
          FROM pg_type t JOIN pg_type e ON e.oid = coalesce(nullif(t.typelem, 0), t.oid)
         WHERE t.oid = %(base)s::oid AND CASE e.typtype
               WHEN 'b' THEN e.typinput::text !~ '^(reg[a-z]+in|aclitemin)$'  -- these look up names
               WHEN 'e' THEN %(labels)s::text[] <@ ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = e.oid)
               ELSE e.typtype IN ('r', 'm') AND e.typnamespace = 'pg_catalog'::regnamespace END),
       (SELECT format_type(oid, %(modifier)s::int) FROM pg_type WHERE oid = %(type)s::oid),
       (SELECT oid::regcollation::text FROM pg_collation WHERE oid = %(collation)s::oid)
"""
_OWNER_QUERY = "SELECT coalesce((SELECT rolname FROM pg_roles WHERE oid = %s::oid), current_user)"
_SCHEMA_QUERY = """
SELECT r.rolsuper, EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = %s)
  FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner WHERE n.nspname = %s
"""
_COLUMN_TYPES_QUERY = """
SELECT atttypid FROM pg_attribute WHERE attrelid = format('%%I.%%I', %s::text, %s::text)::regclass AND attnum > 0
 ORDER BY attnum
"""
_TEXT_OID = 25
_GRANTEES_QUERY = """
SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
  FROM pg_class, aclexplode(relacl) WHERE oid = {table}::regclass AND grantee <> relowner
"""
_LIVE_TABLE_QUERY = """
SELECT a.attname, format_type(a.atttypid, -1), a.attgenerated <> '',
       EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_attribute a ON a.attrelid = c.oid
 WHERE n.nspname = %s AND c.relname = %s AND c.relkind IN ('r', 'p') AND NOT a.attisdropped
"""


@dataclass(frozen=True, slots=True)
class _Column:
    """A column with the SQL names of its base type, type and collation; None for one that cannot be used."""

    source: SourceColumn
    base_type: str | None
    original_type: str | None
    collation: str | None

    def build_definition(self, type_name: str | None) -> str:
        collate = "" if self.collation in (None, '"default"') else f" COLLATE {self.collation}"
        return f"{quote_identifier(self.source.name)} {type_name or 'text'}{collate}"


async def resolve_subject(connection: Connection, table: str) -> RescueSubject:
    """Parse a table's name, and commit a transaction. Raises `ConfigurationError` and psycopg.Error."""
    ((parts, oid, encoding, _),) = await _fetch(connection, _SUBJECT_QUERY, (table,))
    if len(parts) > 2:
        raise ConfigurationError(
            f"invalid table name {table!r}: write [SCHEMA.]TABLE, and use --dbname for the database"
        )
    ((lsn,),) = await _fetch(connection, "SELECT pg_current_wal_flush_lsn()::text", ())
    schema, name = ["public", *parts][-2:]
    return RescueSubject(oid, encoding, schema, name, Lsn.parse(lsn))


async def load_table(connection: Connection, request: LoadRequest, data: AsyncIterator[bytes]) -> RescuedTable:
    """Create and fill the copy in one transaction. Raises `BackupError` and psycopg.Error."""
    schema = request.into_schema
    name = request.subject.name
    async with connection.transaction():
        ((owner,),) = await _fetch(connection, _OWNER_QUERY, (request.table.owner_oid,))
        columns = [await _resolve_column(connection, column) for column in request.table.columns]
        existing = await _fetch(connection, _SCHEMA_QUERY, (name, schema))
        for is_trusted, is_taken in existing:
            if is_taken or not is_trusted:
                problem = f"{format_name(schema, name)} already exists" if is_taken else "no superuser owns that schema"
                raise BackupError(
                    f"could not create the copy in schema {format_name(schema)}: {problem}. "
                    "Nothing was changed. Choose another schema with --into"
                )
        objects = await read_database_inventory(bind_fetch(connection))
        rows = None
        if not request.check_only:
            is_published = bool(objects.list_publications_of_new_table(schema))
            if not existing:  # this fails if a user has created it meanwhile
                await run_without_event_triggers(bind_fetch(connection), f"CREATE SCHEMA {quote_identifier(schema)}")
            await _create_copy(connection, request, columns, owner, is_unlogged=is_published)
            rows = await _copy_rows(connection, request, data)
        statements, notes = await _build_restore_sql(connection, request, columns, owner)
        notes += _list_caveats(objects, request, columns)
    return RescuedTable(schema, name, owner, rows, tuple(statements), tuple(notes))


async def _resolve_column(connection: Connection, column: SourceColumn) -> _Column:
    parameters = {
        "base": column.base_oid,
        "base_modifier": column.base_modifier,
        "labels": column.enum_labels,
        "type": column.type_oid,
        "modifier": column.type_modifier,
        "collation": column.collation_oid,
    }
    return _Column(column, *(await _fetch(connection, _TYPES_QUERY, parameters))[0])


async def _create_copy(
    connection: Connection, request: LoadRequest, columns: Sequence[_Column], owner: str, *, is_unlogged: bool
) -> None:
    schema = quote_identifier(request.into_schema)
    role = quote_identifier(owner)
    parts = request.into_schema, request.subject.name
    table = quote_identifier(*parts)
    definitions = ", ".join(c.build_definition(c.base_type) for c in columns)
    kind = "UNLOGGED TABLE" if is_unlogged else "TABLE"
    create = f"CREATE {kind} {table} ({definitions}) USING heap"
    await run_without_event_triggers(bind_fetch(connection), exempt(create))
    types = await _fetch(connection, _COLUMN_TYPES_QUERY, (request.into_schema, request.subject.name))
    if types != [(c.source.base_oid if c.base_type else _TEXT_OID,) for c in columns]:  # a domain can run code
        raise BackupError("the type of a column was renamed, and nothing was changed: run the command again")
    cursor = await connection.execute(_GRANTEES_QUERY.format(table=quote_regclass(*parts)).encode())
    statements = [f"REVOKE ALL ON {table} FROM {grantee}" for (grantee,) in await cursor.fetchall()]  # default ones
    statements += [f"ALTER TABLE {table} OWNER TO {role}", f"GRANT USAGE ON SCHEMA {schema} TO {role}"]
    if request.table.has_row_security:  # without policies, this hides all rows from members of pg_read_all_data
        statements.append(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    await run_without_event_triggers(bind_fetch(connection), *statements)


async def _copy_rows(connection: Connection, request: LoadRequest, data: AsyncIterator[bytes]) -> int:
    table = quote_identifier(request.into_schema, request.subject.name)
    clause = build_copy_clause(request.table.columns, "FROM STDIN", request.subject.encoding)
    cursor = connection.cursor()
    tail = b"\n"
    async with cursor.copy(exempt(f"COPY {table} {clause}").encode()) as copy:
        async for chunk in data:
            await copy.write(chunk)
            tail = (tail + chunk[-4:])[-4:]
        if tail != b"\n" + END_OF_DATA:
            raise BackupError(
                "the transfer of the rows was interrupted, and nothing was changed: run the command again"
            )
    return cursor.rowcount


async def _build_restore_sql(
    connection: Connection, request: LoadRequest, columns: Sequence[_Column], owner: str
) -> tuple[list[str], list[str]]:
    """Return the statements that put the rows back into the table that now has the name, and notes on them."""
    subject = request.subject
    statements = []
    notes = []
    table = quote_identifier(subject.schema, subject.name)
    role = quote_identifier(owner)
    live = await _fetch(connection, _LIVE_TABLE_QUERY, (subject.schema, subject.name))  # includes system columns
    types = {name: type_name for name, type_name, is_generated, _ in live if not is_generated}
    if not live:
        types = {c.source.name: c.original_type or c.base_type or "text" for c in columns}
        if not await _fetch(connection, "SELECT FROM pg_namespace WHERE nspname = %s", (subject.schema,)):
            statements.append(f"CREATE SCHEMA {quote_identifier(subject.schema)} AUTHORIZATION {role}")
        statements.append(
            f"CREATE TABLE {table} ({', '.join(c.build_definition(types[c.source.name]) for c in columns)})"
        )
        security = ", ENABLE ROW LEVEL SECURITY" if request.table.has_row_security else ""
        statements.append(f"ALTER TABLE {table} OWNER TO {role}{security}")
        notes.append(
            "The CREATE TABLE statement has no indexes, constraints, defaults, partitions or privileges. "
            "If possible, create the table from the application's schema instead, and run only the INSERT."
        )
    elif absent := [format_name(c.source.name) for c in columns if c.source.name not in {row[0] for row in live}]:
        notes.append(f"The INSERT omits columns that the current table lacks: {', '.join(absent)}.")
    shared = [(quote_identifier(c.source.name), c) for c in columns if c.source.name in types]
    names = ", ".join(name for name, _ in shared)
    values = ", ".join(name if c.base_type else f"{name}::{types[c.source.name]}" for name, c in shared)
    copy = quote_identifier(request.into_schema, subject.name)
    insert = f"INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE SELECT {values} FROM {copy}"
    if live and request.kind in (EventKind.TIME, EventKind.REWRITE):  # the table still has some of the rows
        insert += " ON CONFLICT DO NOTHING" if live[0][3] else f" EXCEPT ALL SELECT {names} FROM {table}"
        effect = "leaves an updated row as it is now" if live[0][3] else "ADDS the former version of each updated row"
        notes.append(f"The INSERT only undoes a DELETE. It {effect}; to undo an UPDATE, write an UPDATE from the copy.")
    return [f"{statement};" for statement in (*statements, insert)], notes


def _list_caveats(objects: DatabaseInventory, request: LoadRequest, columns: Sequence[_Column]) -> list[str]:
    notes = []
    for column in columns:
        name = format_name(column.source.name)
        if column.base_type is None or column.source.base_oid != column.source.type_oid:
            notes.append(f"Column {name} has type {column.base_type or 'text'} instead of {column.source.type_name}.")
        if column.base_type == "oid":
            notes.append(f"If column {name} refers to large objects that were unlinked, use `holdfast restore`.")
        if column.source.collation_oid and column.collation is None:
            notes.append(f"Column {name} has the default collation, because its own was dropped.")
    if request.table.has_row_security:
        notes.append("Row-level security has no policies and is not forced, so the owner can read every row.")
    if request.table.has_inheritance_children:
        notes.append("The copy has no rows of tables that inherit from this one. Rescue each of them separately.")
    if publications := objects.list_publications_of_new_table(request.into_schema):
        notes.append(
            f"The copy is unlogged, because it would otherwise stop the subscribers of {format_names(publications)}. "
            "A crash or failover empties it; in that case, drop it and run the command again."
        )
    return notes


async def _fetch(connection: Connection, query: str, parameters: Any) -> list[tuple[Any, ...]]:
    return await (await connection.execute(query.encode(), parameters)).fetchall()
