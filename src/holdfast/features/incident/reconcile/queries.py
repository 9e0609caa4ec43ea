"""Lookup of a table's current rows by key, in the same text format as salvaged rows."""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass

import psycopg

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.quoting import build_text_expression, format_name, quote_identifier, quote_literal
from holdfast.features.incident.lost.types import RowValues
from holdfast.features.incident.reconcile.values import is_supported_type
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.owner_login import create_login, read_table
from holdfast.postgres.session import Connection

_SETTINGS = {"application_name": "holdfast_reconcile", "lock_timeout": "100ms"}
_TABLES_QUERY = """
SELECT c.oid::bigint, n.nspname, c.relname, pg_get_userbyid(c.relowner)
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relkind IN ('r', 'p')
"""
# Only superusers create base types. Any other type may have a built-in type's name, but is compared as text.
_COLUMNS_QUERY = """
SELECT a.attname, pg_catalog.format_type(b.oid, -1) || CASE WHEN b.typtype = 'b' THEN '' ELSE ' (compared as text)' END
  FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
  JOIN pg_catalog.pg_type b ON b.oid = CASE WHEN t.typtype = 'd' THEN t.typbasetype ELSE t.oid END
 WHERE a.attrelid = %s AND a.attnum > 0 AND NOT a.attisdropped
 ORDER BY a.attnum
"""
_FOREIGN_CHILD_QUERY = """
WITH RECURSIVE tree (id, root_owner) AS (
  SELECT oid, relowner FROM pg_class WHERE oid = %s
   UNION SELECT inhrelid, root_owner FROM tree JOIN pg_inherits ON inhparent = id)
SELECT n.nspname, c.relname FROM tree JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE NOT pg_has_role(c.relowner, root_owner, 'USAGE') LIMIT 1
"""
"""A partition or child table whose code would gain privileges in a query on the parent."""
_UNIQUE_INDEX_QUERY = """
SELECT EXISTS (
  SELECT FROM pg_catalog.pg_index i
   WHERE i.indrelid = %s AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND i.indexprs IS NULL
     AND NOT EXISTS (
       SELECT FROM unnest(i.indkey) WITH ORDINALITY AS k (attnum, place)
         JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
        WHERE k.place <= i.indnkeyatts AND a.attname <> ALL (%s::text[])))
"""


@dataclass(slots=True)
class KeyedTable:
    """Table with an open connection. ``types`` maps columns to type names, using the base type of a domain."""

    schema: str
    name: str
    types: dict[str, str]
    _oid: int
    _session: Connection

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str, name: str) -> AsyncIterator[KeyedTable]:
        """Open the table ``schema.table``. Raises `ConfigurationError` if it does not exist, or `PostgresError`."""
        try:
            session = await connect_admin(dsn, _SETTINGS)
        except psycopg.Error as error:
            raise PostgresError(f"could not connect to the primary: {str(error).strip()}") from error
        async with session, AsyncExitStack() as stack:
            with _translate_errors(name):
                tables = await (await session.execute(_TABLES_QUERY)).fetchall()
                row = next((row for row in tables if format_name(*row[1:3]) == name), None)
                if row is None:
                    raise ConfigurationError(f"--table: table {name} does not exist in {session.info.dbname}")
                oid, schema, table, owner = row
                child = await (await session.execute(_FOREIGN_CHILD_QUERY, (oid,))).fetchone()
                if child is not None:
                    raise PostgresError(
                        f"cannot read {name}: its child table {format_name(*child)} has another owner, whose code "
                        "would gain privileges. Give both tables to the same unprivileged role"
                    )
                types: dict[str, str] = dict(await (await session.execute(_COLUMNS_QUERY, (oid,))).fetchall())
                await session.close()
                login = await stack.enter_async_context(create_login(dsn, owner, is_reader=True))
                reader = await stack.enter_async_context(await login.connect(dsn, _SETTINGS))
            yield cls(schema, table, types, oid, reader)

    async def get_column_types(self) -> dict[str, str]:
        return self.types

    async def is_unique(self, columns: Sequence[str]) -> bool:
        """Return True if a unique index covers these columns or a subset of them."""
        with _translate_errors(format_name(self.schema, self.name)):
            row = await (await self._session.execute(_UNIQUE_INDEX_QUERY, (self._oid, list(columns)))).fetchone()
        return row is not None and bool(row[0])

    async def fetch_rows(self, columns: Sequence[str], keys: Sequence[tuple[str, ...]]) -> list[RowValues]:
        """Return the rows with the given keys.

        Unsupported types are compared as text, so no key value causes an error.
        """
        column_expressions = []
        key_expressions = []
        arrays = []
        for number, column in enumerate(columns):
            type_name = self.types[column]
            value = f"t.{quote_identifier(column)}"
            column_expressions.append(value if is_supported_type(type_name) else build_text_expression(value))
            key_expressions.append(f"u.k{number}::{type_name}" if is_supported_type(type_name) else f"u.k{number}")
            arrays.append(f"ARRAY[{', '.join(quote_literal(key[number]) for key in keys)}]::text[]")
        name = self.schema, self.name
        values = ", ".join(build_text_expression(f"t.{quote_identifier(column)}") for column in self.types)
        aliases = ", ".join(f"k{number}" for number in range(len(columns)))
        condition = (
            f"({', '.join(column_expressions)}) "
            f"IN (SELECT {', '.join(key_expressions)} FROM unnest({', '.join(arrays)}) AS u ({aliases}))"
        )
        with _translate_errors(format_name(self.schema, self.name)):
            rows = await read_table(self._session, self._oid, name, values, condition, includes_children=True)
        return [dict(zip(self.types, row, strict=True)) for row in rows]


@contextmanager
def _translate_errors(table: str) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        raise PostgresError(f"could not read {table} on the primary: {str(error).strip()}") from error
