"""The script that brings lost rows back: for a person to read, change and run. Nothing here runs it. Pure.

Values are written as strings and read by the types' input functions, under the settings of `preamble`. Each
statement is one line.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

from holdfast.forensics.lost.salvage.preamble import FINISH, build_call
from holdfast.forensics.lost.types import RowChange, RowValues, TableColumn, TableDefinition
from holdfast.model.lost_transactions import IN_DOUBT_COMMENT, LostTransaction, LostTransactionReport
from holdfast.model.quoting import format_comment, quote_identifier, quote_literal
from holdfast.postgres.as_owner import build_text_expression

MAX_INLINE_VALUE_LENGTH = 200
"""Longer values are compared by their MD5: nobody reads them, and they stand in the statement once already."""

_HEADER = """\
-- What {node} had committed and nobody else had, when epoch {epoch} replaced it: {count} transactions beyond {fork}.
-- Holdfast runs none of this. Read it, take out what must not come back, and run it on the primary with psql.
-- A row that was inserted meanwhile under the same key stays as it is; one that was changed or removed meanwhile is
-- left alone. Each such statement prints a warning: look at those yourself.
-- Triggers fire and foreign keys are checked, with the privileges of the table's owner. Sequences are not moved.
-- Keep the calls of holdfast_apply and holdfast_finish: without them, the owner's code would run with your privileges.
-- To keep triggers from firing, a superuser may say after connecting: SET session_replication_role = replica;
"""


def build_header(lost: LostTransactionReport) -> str:
    """The beginning of the script."""
    return _HEADER.format(
        node=lost.member.node, epoch=lost.epoch, fork=lost.divergence_lsn, count=len(lost.client_transactions)
    )


def build_transaction(
    lost: LostTransaction, changes: Iterable[RowChange], notes: Iterable[str], *, has_ddl: bool = False
) -> Iterator[str]:
    """The lines of one transaction.

    It ends with ROLLBACK, for a person to change, if nobody had decided to commit it, if the new primary may still hold
    it prepared, or if its DDL is not in it.
    """
    prepared = lost.prepared_gid
    state = "committed" if prepared is None else f"prepared as {quote_literal(prepared)}, not committed,"
    yield f"\n-- transaction {lost.xid}, {state} {lost.committed_at}"
    yield from map(format_comment, notes)
    yield "BEGIN;"
    for change in changes:
        yield from _build_statement(change)
    yield FINISH
    if prepared is not None:
        yield f"ROLLBACK; {IN_DOUBT_COMMENT}"
    elif lost.in_doubt_gid is not None:
        yield "-- It was prepared before. If it still is (pg_prepared_xacts on the primary), run this instead:"
        yield f"-- COMMIT PREPARED {quote_literal(lost.in_doubt_gid)};"
        yield "ROLLBACK; -- COMMIT if it is not there and was not committed"
    else:
        yield "ROLLBACK; -- COMMIT when you have done what it did to the catalog" if has_ddl else "COMMIT;"


def _build_statement(change: RowChange) -> Iterator[str]:
    table, before, after = change.table, change.before, change.after
    if table.partition is not None:
        yield format_comment(f"partition {table.partition}")
    if change.missing_image == "after" or (before is None and after is None):
        yield f"-- {change.kind} in {table.full_name}: the row {change.missing_image} is not known any more"
    elif after is None and before is not None:
        yield build_call(
            table.schema, table.name, f"DELETE FROM {_format_target(table)} WHERE {_build_where(table, before)}"
        )
    elif after is not None and change.missing_image is None and before is None:
        yield build_call(table.schema, table.name, build_insert(table, after))
    elif after is not None and before is not None:
        changed = [c for c in _list_writable_columns(table) if c.name in after and before.get(c.name) != after[c.name]]
        if not changed:
            yield f"-- a row of {table.full_name} was updated to what it was"
            return
        values = ", ".join(f"{quote_identifier(c.name)} = {quote_literal(after[c.name])}" for c in changed)
        yield build_call(
            table.schema, table.name, f"UPDATE {_format_target(table)} SET {values} WHERE {_build_where(table, before)}"
        )
    elif after is not None:
        yield from _build_update_without_before(table, after)


def _build_update_without_before(table: TableDefinition, after: RowValues) -> Iterator[str]:
    if not table.key:
        yield "-- an updated row; which one it was is not known any more, for the table has no key. It became:"
        yield format_comment(build_call(table.schema, table.name, build_insert(table, after)))
        return
    yield "-- what this row was before is not known any more: compare before you run it"
    values = ", ".join(
        f"{quote_identifier(c.name)} = {quote_literal(after[c.name])}" for c in _list_writable_columns(table)
    )
    where = " AND ".join(f"{quote_identifier(name)} = {quote_literal(after[name])}" for name in table.key)
    yield build_call(table.schema, table.name, f"UPDATE {_format_target(table)} SET {values} WHERE {where}")


def build_insert(table: TableDefinition, row: RowValues) -> str:
    """One INSERT."""
    columns = _list_writable_columns(table)
    if not columns:
        return f"INSERT INTO {_format_qualified_name(table)} DEFAULT VALUES"
    names = ", ".join(quote_identifier(c.name) for c in columns)
    values = ", ".join(quote_literal(row[c.name]) for c in columns)
    overriding = " OVERRIDING SYSTEM VALUE" if any(c.is_always_identity for c in columns) else ""
    return f"INSERT INTO {_format_qualified_name(table)} ({names}){overriding} VALUES ({values}) ON CONFLICT DO NOTHING"


def _build_where(table: TableDefinition, row: RowValues) -> str:
    """The whole row as it was; of a table without a key one such row, for there may be more of them."""
    columns = sorted((c for c in _list_writable_columns(table) if c.name in row), key=lambda c: c.name not in table.key)
    conditions = " AND ".join(_build_condition(c, row[c.name], c.name in table.key) for c in columns)
    if table.key or not conditions:
        return conditions or "true"
    subquery = f"SELECT tableoid, ctid FROM {_format_target(table)} WHERE {conditions} LIMIT 1"
    return f"(tableoid, ctid) IN ({subquery})"


def _build_condition(column: TableColumn, value: str | None, is_key: bool) -> str:
    name = quote_identifier(column.name)
    if value is None:
        return f"{name} IS NULL"
    if not is_key and len(value) > MAX_INLINE_VALUE_LENGTH:
        digest = hashlib.md5(value.encode("utf-8", "surrogateescape"), usedforsecurity=False).hexdigest()
        return f"pg_catalog.md5(pg_catalog.convert_to(pg_catalog.concat({name}), 'UTF8')) = '{digest}'"
    if not column.is_comparable:
        return f"{build_text_expression(name)} = {quote_literal(value)}"
    return f"{name} = {quote_literal(value)}"


def _list_writable_columns(table: TableDefinition) -> list[TableColumn]:
    return [column for column in table.columns if not column.is_generated]


def _format_target(table: TableDefinition) -> str:
    return _format_qualified_name(table) if table.partition is not None else f"ONLY {_format_qualified_name(table)}"


def _format_qualified_name(table: TableDefinition) -> str:
    return quote_identifier(table.schema, table.name)
