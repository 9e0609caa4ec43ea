"""Generation of the SQL script that restores lost rows. The operator reviews and runs it; Holdfast never does.

Each statement is one line. Values are string literals, parsed under the settings in `preamble`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

from holdfast.core.model.lost_transactions import IN_DOUBT_COMMENT, LostTransaction, LostTransactionReport
from holdfast.core.model.quoting import build_text_expression, format_comment, quote_identifier, quote_literal
from holdfast.incident.forensics.lost.salvage.preamble import build_call
from holdfast.incident.forensics.lost.types import RowChange, RowValues, TableColumn, TableDefinition

MAX_INLINE_VALUE_LENGTH = 200
"""Longer values are compared by their MD5 hash, to keep the script readable."""

_HEADER = """\
-- Lost transactions of {node}, replaced in epoch {epoch}: {count} after the divergence point {divergence_lsn}.
-- Holdfast does not run this script. Review it, remove unwanted changes, and run it on the primary with psql.
-- Inserts are skipped if the key now exists. Updates and deletes are skipped if the row has since been changed or
-- deleted. Each skipped statement prints a warning: review those rows manually.
-- Log in as the role that made the changes: triggers fire with your privileges. Sequences are not advanced.
-- Rows that triggers wrote are included. Remove those, or use PGOPTIONS='-c session_replication_role=replica'.
"""


def build_header(lost: LostTransactionReport) -> str:
    return _HEADER.format(
        node=lost.member.node, epoch=lost.epoch, divergence_lsn=lost.divergence_lsn, count=len(lost.client_transactions)
    )


def build_transaction(
    lost: LostTransaction, changes: Iterable[RowChange], notes: Iterable[str], *, has_ddl: bool = False
) -> Iterator[str]:
    """Yield the lines of one transaction.

    It ends with ROLLBACK, leaving the decision to the operator, if it was only prepared, may still be prepared on the
    new primary, or included DDL, which the script cannot reproduce.
    """
    prepared = lost.prepared_gid
    state = "committed" if prepared is None else f"prepared as {quote_literal(prepared)}, not committed,"
    yield f"\n-- transaction {lost.xid}, {state} {lost.committed_at}"
    yield from map(format_comment, notes)
    yield "BEGIN;"
    for change in changes:
        yield from _build_statement(change)
    if prepared is not None:
        yield f"ROLLBACK; {IN_DOUBT_COMMENT}"
    elif lost.in_doubt_gid is not None:
        yield "-- Prepared before the divergence point. If pg_prepared_xacts on the primary lists it, run this instead:"
        yield f"-- COMMIT PREPARED {quote_literal(lost.in_doubt_gid)};"
        yield "ROLLBACK; -- change to COMMIT if it is not listed and was not committed"
    else:
        yield "ROLLBACK; -- change to COMMIT after repeating its DDL manually" if has_ddl else "COMMIT;"


def _build_statement(change: RowChange) -> Iterator[str]:
    table = change.table
    before = change.before
    after = change.after
    if table.partition is not None:
        yield format_comment(f"partition {table.partition}")
    if change.missing_image == "after" or (before is None and after is None):
        yield f"-- {change.kind} in {table.full_name}: the {change.missing_image} image is unavailable"
    elif after is None and before is not None:
        yield build_call(
            table.schema, table.name, f"DELETE FROM {_format_target(table)} WHERE {_build_where(table, before)}"
        )
    elif after is not None and change.missing_image is None and before is None:
        yield build_call(table.schema, table.name, build_insert(table, after))
    elif after is not None and before is not None:
        changed = [c for c in _list_writable_columns(table) if c.name in after and before.get(c.name) != after[c.name]]
        if not changed:
            yield f"-- a row of {table.full_name} was updated without changing any value"
            return
        values = ", ".join(f"{quote_identifier(c.name)} = {quote_literal(after[c.name])}" for c in changed)
        yield build_call(
            table.schema, table.name, f"UPDATE {_format_target(table)} SET {values} WHERE {_build_where(table, before)}"
        )
    elif after is not None:
        yield from _build_update_without_before(table, after)


def _build_update_without_before(table: TableDefinition, after: RowValues) -> Iterator[str]:
    if not table.key:
        yield "-- cannot identify an updated row: no before image, and the table has no key. Its new values were:"
        yield format_comment(build_call(table.schema, table.name, build_insert(table, after)))
        return
    yield "-- the before image of this row is unavailable: check its current values before running this"
    values = ", ".join(
        f"{quote_identifier(c.name)} = {quote_literal(after[c.name])}" for c in _list_writable_columns(table)
    )
    where = " AND ".join(f"{quote_identifier(name)} = {quote_literal(after[name])}" for name in table.key)
    yield build_call(table.schema, table.name, f"UPDATE {_format_target(table)} SET {values} WHERE {where}")


def build_insert(table: TableDefinition, row: RowValues) -> str:
    columns = _list_writable_columns(table)
    if not columns:
        return f"INSERT INTO {_format_qualified_name(table)} DEFAULT VALUES"
    names = ", ".join(quote_identifier(c.name) for c in columns)
    values = ", ".join(quote_literal(row[c.name]) for c in columns)
    overriding = " OVERRIDING SYSTEM VALUE" if any(c.is_always_identity for c in columns) else ""
    return f"INSERT INTO {_format_qualified_name(table)} ({names}){overriding} VALUES ({values}) ON CONFLICT DO NOTHING"


def _build_where(table: TableDefinition, row: RowValues) -> str:
    """Build a condition that matches the entire before image. Without a key, it selects only one of any duplicates."""
    columns = sorted((c for c in _list_writable_columns(table) if c.name in row), key=lambda c: c.name not in table.key)
    conditions = " AND ".join(_build_condition(c, row[c.name], c.name in table.key) for c in columns)
    if table.key and conditions:
        return conditions
    subquery = f"SELECT tableoid, ctid FROM {_format_target(table)} WHERE {conditions or 'true'} LIMIT 1"
    return f"(tableoid, ctid) IN ({subquery})"


def _build_condition(column: TableColumn, value: str | None, is_key: bool) -> str:
    name = quote_identifier(column.name)
    if value is None:
        return f"{name} IS NULL"
    if not is_key and len(value) > MAX_INLINE_VALUE_LENGTH:
        digest = hashlib.md5(value.encode("utf-8", "surrogateescape"), usedforsecurity=False).hexdigest()
        return f"pg_catalog.md5(pg_catalog.convert_to(pg_catalog.concat({name}), 'UTF8')) = '{digest}'"
    same_text = f"{build_text_expression(name)} = {quote_literal(value)}"
    if not column.is_comparable:
        return same_text
    equal = f"{name} = {quote_literal(value)}"  # can use an index
    return equal if column.has_exact_equality else f"{equal} AND {same_text}"


def _list_writable_columns(table: TableDefinition) -> list[TableColumn]:
    return [column for column in table.columns if not column.is_generated]


def _format_target(table: TableDefinition) -> str:
    return _format_qualified_name(table) if table.partition is not None else f"ONLY {_format_qualified_name(table)}"


def _format_qualified_name(table: TableDefinition) -> str:
    return quote_identifier(table.schema, table.name)
