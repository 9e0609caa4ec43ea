"""The planner's model of a database while it simulates a file in a transaction that is rolled back.

No statement runs on an existing table. The server shows the effect of ALTER TABLE on an empty temporary copy.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg

from holdfast.migrate.session import MigrationSession, is_transient
from holdfast.migrate.types import SCHEMA
from holdfast.model.quoting import quote_identifier
from holdfast.postgres.session import format_error

_TABLES: Final = """
SELECT n.nspname, c.relname, c.relkind, (
    WITH RECURSIVE tree (oid) AS (SELECT c.oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid)
    SELECT coalesce(sum(pg_total_relation_size(oid)), 0)::bigint FROM tree WHERE pg_relation_size(oid) > 0
), array(
    SELECT relname::text FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indrelid = c.oid
    UNION SELECT conname FROM pg_constraint WHERE conrelid = c.oid
    UNION SELECT relname FROM pg_depend JOIN pg_class ON oid = objid WHERE refobjid = c.oid AND relkind = 'S'
)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relname = ANY (%s) AND c.relpersistence <> 't' AND c.relkind <> 'c' AND c.oid >= 16384
"""
_STORAGE: Final = """
SELECT pg_relation_filenode(t), array(SELECT pg_relation_filenode(indexrelid) FROM pg_index WHERE indrelid = t),
       pg_stat_get_xact_numscans(t) FROM CAST(%s AS regclass) AS t
"""


@dataclass(slots=True)
class Table:
    """A relation at some point of the file."""

    schema: str
    name: str
    kind: str = "r"
    is_large: bool = False
    original: str = ""
    """Its quoted name before the migration; empty if the file creates it."""
    is_empty: bool = True
    dependents: Collection[str] = ()
    new_columns: set[str] = field(default_factory=set)
    former_columns: dict[str, bool] = field(default_factory=dict)
    """The names that existing columns have lost: True for a rename, and False for a drop."""
    rewritten_on_line: int = 0
    copy: str = ""
    columns: Collection[str] = ()
    """The key columns of an index that the file creates."""

    def __str__(self) -> str:
        return quote_identifier(self.schema, self.name)


@dataclass(frozen=True, slots=True)
class Effect:
    """The work that a statement causes in proportion to the table's size, or its error."""

    rewrites: bool = False
    scans: bool = False
    error: psycopg.Error | None = None


class Catalog:
    """The relations that a file names. Methods must be called in one transaction."""

    def __init__(self, session: MigrationSession, *, is_exact: bool = True) -> None:
        self.session = session
        self.tables: dict[tuple[str, str], Table] = {}
        self.former_tables: dict[tuple[str, str], bool] = {}
        """The names that existing tables have lost: True for a rename, and False for a drop."""
        self.is_exact = is_exact
        """False after a statement whose effect is not simulated, which may cause errors in later ones."""
        self._settings: tuple[str, ...] | None = None
        self._copy_count = 0

    async def load(self, names: Collection[str]) -> None:
        for schema, name, kind, size_bytes, dependents in await self.session.fetch(_TABLES, [list(names)]):
            is_large = kind in "rpm" and size_bytes > self.session.limits.large_table_bytes
            original = quote_identifier(schema, name)
            self.tables[schema, name] = Table(schema, name, kind, is_large, original, not size_bytes, dependents)

    async def apply_settings(self, settings: tuple[str, ...]) -> None:
        if settings != self._settings:
            own = f"SET lock_timeout = {self.session.limits.lock_timeout_ms}; SET check_function_bodies = off"
            await self.session.execute("; ".join(("RESET ROLE; RESET ALL", *settings, own)))
            self._settings = settings

    async def list_schemas(self, name: tuple[str, ...]) -> list[str]:
        """Return the schemas in which the server looks for ``name``."""
        schemas: list[str] = [*name[-2:-1]] or (await self.session.fetch("SELECT current_schemas(false)::text[]"))[0][0]
        return schemas

    async def find(self, name: tuple[str, ...]) -> Table | None:
        keys = [(schema, name[-1]) for schema in await self.list_schemas(name)] if name else []
        return next((self.tables[key] for key in keys if key in self.tables), None)

    def list_named(self, names: Collection[str]) -> list[Table]:
        return [table for table in self.tables.values() if table.name in names]

    def remove(self, table: Table, *, is_renamed: bool = False) -> None:
        self.tables.pop((table.schema, table.name), None)
        if table.original and table.kind in "rp":
            self.former_tables[table.schema, table.name] = is_renamed

    def rename(self, table: Table, name: str, schema: str = "") -> None:
        self.remove(table, is_renamed=True)
        table.name, table.schema = name, schema or table.schema
        self.tables[table.schema, name] = table

    async def attempt(self, sql: str, *, keep: bool = True) -> list[tuple[Any, ...]] | psycopg.Error:
        """Return the rows or the error of a statement. Without ``keep``, its effect is rolled back."""
        await self.session.execute("SAVEPOINT attempt")
        result: list[tuple[Any, ...]] | psycopg.Error
        try:
            result = await self.session.fetch(sql)
        except psycopg.Error as error:
            if is_transient(error):
                raise
            result, keep = error, False
        await self.session.execute("RELEASE attempt" if keep else "ROLLBACK TO attempt; RELEASE attempt")
        return result

    async def get_copy(self, table: Table) -> str:
        if not table.copy:
            self._copy_count += 1
            table.copy = f"pg_temp.{SCHEMA}_{self._copy_count}"
            await self.session.execute(f"CREATE TABLE {table.copy} (LIKE {table.original} INCLUDING ALL)")
        return table.copy

    def describe_error(self, error: psycopg.Error) -> str:
        """Return the message of an error, with the names of the tables in place of those of their copies."""
        message = format_error(error)
        for table in self.tables.values():
            if table.copy:
                message = message.replace(f'"{table.copy.removeprefix("pg_temp.")}"', f'"{table.name}"')
        return message

    async def alter_copy(self, table: Table, action: str) -> Effect:
        copy = await self.get_copy(table)
        ((file, index_files, scans),) = await self.session.fetch(_STORAGE, [copy])
        if isinstance(result := await self.attempt(f"ALTER TABLE {copy} {action}"), psycopg.Error):
            return Effect(error=result)
        ((new_file, new_index_files, new_scans),) = await self.session.fetch(_STORAGE, [copy])
        return Effect(new_file != file, new_scans != scans or not set(new_index_files) <= set(index_files))

    async def read_column(self, table: Table, column: str) -> tuple[str, bool] | None:
        """Return a column's type and whether an INSERT must supply it, or None if it does not exist."""
        rows = await self.session.fetch(
            "SELECT format_type(atttypid, atttypmod), attnotnull AND NOT atthasdef AND attidentity = '' "
            "FROM pg_attribute WHERE attrelid = %s::regclass AND attname = %s",
            [await self.get_copy(table), column],
        )
        return (rows[0][0], rows[0][1]) if rows else None
