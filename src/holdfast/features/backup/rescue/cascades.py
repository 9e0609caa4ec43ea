"""The other tables that lost rows or values together with a rescued table, and the SQL that finds those rows (pure)."""

import shlex
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from holdfast.core.model.quoting import format_name, quote_identifier
from holdfast.features.backup.rescue.types import Cascade, RescueRequest, TableEvent

TableName = tuple[str, str]

_CASCADE: Final = "c"
_SET_NULL: Final = "n"
_ACTIONS: Final = {_CASCADE: "CASCADE", _SET_NULL: "SET NULL", "d": "SET DEFAULT"}
"""The values of ``confdeltype`` and ``confupdtype`` in pg_constraint that change the referencing rows."""


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key. ``parent_oids`` has the referenced table, its partitions and those of which it is a partition."""

    name: str
    table_oid: int
    columns: list[str]
    primary_key: list[str]
    parent: TableName
    parent_oids: list[int]
    parent_columns: list[str]
    on_delete: str
    on_update: str


@dataclass(frozen=True, slots=True)
class Dependent:
    """A table that the foreign key ``key`` changes, or else one that the same transaction dropped or truncated."""

    table: TableName
    is_logged: bool
    key: ForeignKey | None = None


def follow_foreign_keys(table_oid: int, candidates: Sequence[Dependent]) -> list[Dependent]:
    """Return the foreign keys through which a DELETE or UPDATE of a table spreads, each after those that lead to it."""
    keys = {index: candidate.key for index, candidate in enumerate(candidates) if candidate.key is not None}
    visited: set[tuple[int, bool]] = set()
    finished: list[int] = []

    def visit(oid: int, updated_columns: Collection[str] | None) -> None:
        is_delete = updated_columns is None
        for index, key in reversed(keys.items()):
            action = key.on_delete if is_delete else key.on_update
            if oid not in key.parent_oids or action not in _ACTIONS or (index, is_delete) in visited:
                continue
            if updated_columns is not None and set(updated_columns).isdisjoint(key.parent_columns):
                continue
            visited.add((index, is_delete))
            visit(key.table_oid, None if is_delete and action == _CASCADE else key.columns)
            finished.append(index)

    visit(table_oid, None)
    visit(table_oid, {column for key in keys.values() for column in key.parent_columns})
    return [candidates[index] for index in reversed(dict.fromkeys(finished))]


def describe_cascades(
    request: RescueRequest, event: TableEvent, table: TableName, schema: str, dependents: Sequence[Dependent]
) -> tuple[Cascade, ...]:
    """Return how to get back the rows of ``dependents``, given that the copy of ``table`` is in ``schema``."""
    copies = {table: (schema, table[1])}
    cascades = []
    for number, dependent in enumerate(dependents, 1):
        name = format_name(*dependent.table)
        key = dependent.key
        cause = f"dropped or truncated by transaction {event.xid}" if key is None else _describe_key(key)
        if not dependent.is_logged:
            cascades.append(Cascade(name, cause, note="It is unlogged, so only a logical backup has its rows."))
            continue
        command = None
        if dependent.table not in copies:
            is_taken = (schema, dependent.table[1]) in copies.values()
            into = f"rescue_{event.xid}_{number}" if is_taken else schema
            copies[dependent.table] = (into, dependent.table[1])
            command = _build_command(request, event, dependent.table, into)
        if key is None:
            cascades.append(Cascade(name, cause, command))
            continue
        rows = f"cascaded_{number}"
        find_sql = _build_find_sql(key, copies[dependent.table], rows)
        cascades.append(Cascade(name, cause, command, find_sql, *_build_repair(dependent.table, key, rows)))
    return tuple(cascades)


def _describe_key(key: ForeignKey) -> str:
    actions = {"DELETE": key.on_delete, "UPDATE": key.on_update}
    clauses = " ".join(f"ON {event} {_ACTIONS[action]}" for event, action in actions.items() if action in _ACTIONS)
    return f"foreign key {format_name(key.name)} to {format_name(*key.parent)} {clauses}"


def _build_command(request: RescueRequest, event: TableEvent, table: TableName, into: str) -> str:
    selection = ["--xid", str(event.xid)]
    if request.time_ms is not None:
        selection = ["--time", datetime.fromtimestamp(request.time_ms / 1000, UTC).isoformat()]
    name = quote_identifier(*table)
    return shlex.join(["holdfast", "restore", "rescue", name, "--dbname", request.dbname, *selection, "--into", into])


def _build_find_sql(key: ForeignKey, copy: TableName, rows: str) -> str:
    """Select the former rows whose referenced key no longer exists, which holds at every depth of a cascade."""
    columns = _list_columns("c", key.columns)
    parent = f"{quote_identifier(*key.parent)} p WHERE {_list_columns('p', key.parent_columns)} = {columns}"
    return (
        f"CREATE TEMPORARY TABLE {rows} AS SELECT * FROM {quote_identifier(*copy)} c "
        f"WHERE {columns} IS NOT NULL AND NOT EXISTS (SELECT FROM {parent});"
    )


def _build_repair(table: TableName, key: ForeignKey, rows: str) -> tuple[str | None, str | None]:
    """Return the statement that undoes SET NULL or SET DEFAULT, and a note."""
    overwriting = {key.on_delete, key.on_update} & (_ACTIONS.keys() - {_CASCADE})
    if not overwriting:
        return (
            None,
            "Undoing an UPDATE of the referenced key also undoes it here." if key.on_update == _CASCADE else None,
        )
    if not key.primary_key or not set(key.primary_key).isdisjoint(key.columns):
        return (
            None,
            f"It has no primary key apart from the changed columns. Write an UPDATE from {rows}, not an INSERT.",
        )
    assignments = ", ".join(f"{name} = c.{name}" for name in map(quote_identifier, key.columns))
    match = f"{_list_columns('t', key.primary_key)} = {_list_columns('c', key.primary_key)}"
    update = f"UPDATE {quote_identifier(*table)} t SET {assignments} FROM {rows} c WHERE {match}"
    if overwriting == {_SET_NULL}:
        return f"{update} AND NOT {_list_columns('t', key.columns)} IS NOT NULL;", None
    return f"{update};", "The UPDATE also overwrites a value that has replaced the default since."


def _list_columns(alias: str, columns: Sequence[str]) -> str:
    return "(" + ", ".join(f"{alias}.{quote_identifier(column)}" for column in columns) + ")"
