"""The foreign keys of an online transaction.

A key is added as NOT VALID, which reads no rows, and is validated after the commit. Its actions thus begin exactly as
they do in psql. This module provides the proof that the validation will succeed.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from postgast import pg_query_pb2 as ast

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.forms import Constraint, Prebuilt, Reference, Table
from holdfast.features.migrate.rows import History
from holdfast.features.migrate.statements import Node, Statement, copy_node, get_definition, list_commands
from holdfast.features.migrate.types import NoOnlineFormError, name_preparation

_MATCH_FULL: Final = "f"


def remove_foreign_keys(statement: Statement) -> Iterator[Node]:
    """Yield the actions of an ALTER TABLE statement without the foreign keys that they add."""
    for original in list_commands(statement):
        if get_definition(original).constraint.contype == ast.CONSTR_FOREIGN:
            continue
        command = copy_node(original)
        is_foreign = False
        for item in get_definition(original).column_def.constraints:
            # DEFERRABLE and the like are separate items, which follow their constraint.
            if not ast.ConstrType.Name(item.constraint.contype).startswith("CONSTR_ATTR_"):
                is_foreign = item.constraint.contype == ast.CONSTR_FOREIGN
            if is_foreign:
                get_definition(command).column_def.constraints.remove(item)
        yield command


def prove_key(
    key: Constraint, old_keys: Sequence[Constraint], tables: Mapping[int, Table], histories: Mapping[int, History]
) -> Prebuilt | None:
    """Return the preparation that shows that the rows satisfy a new key, or None if no row can violate it.

    ``old_keys`` and ``tables`` describe the start of the transaction, which must not have filled the key's table.
    Raises `NoOnlineFormError`.
    """
    history = histories[key.table]
    nulls = [number in history.nulls for number in key.key]
    if key.table not in tables or (all(nulls) if key.match == _MATCH_FULL else any(nulls)):
        return None
    if key.referenced_table not in tables:
        raise NoOnlineFormError(f"foreign key {key.name} refers to a new table from columns that may have values")
    for oid, number in key.columns:
        if oid in histories and (number not in histories[oid].unchanged or histories[oid].has_deletions):
            raise NoOnlineFormError(f"the transaction changes the values that foreign key {key.name} checks")
    if ", PERIOD " in key.definition:
        raise NoOnlineFormError(f"foreign key {key.name} has a period")
    return recheck_key(key, old_keys, tables, histories) or _build_proof(key, tables, histories)


def recheck_key(
    key: Constraint, old_keys: Sequence[Constraint], tables: Mapping[int, Table], histories: Mapping[int, History]
) -> Prebuilt | None:
    """Return the proof of a key whose values one of ``old_keys`` enforces, or else None.

    It is only a query, which finds the violations among rows that were loaded with triggers disabled.
    """
    is_enforced = any(old.is_valid and (old.columns, old.match) == (key.columns, key.match) for old in old_keys)
    is_unchanged = all(number in histories[oid].unchanged for oid, number in key.columns if oid in histories)
    if not (key.is_valid and is_enforced and is_unchanged):
        return None
    return replace(_build_proof(key, tables, histories), create="", drop="", logged=None)


def _quote_original_names(history: History | None, numbers: Sequence[int], names: Sequence[str]) -> list[str]:
    originals = names if history is None else [history.unchanged[number] for number in numbers]
    return [quote_identifier(name) for name in originals]


def _build_proof(key: Constraint, tables: Mapping[int, Table], histories: Mapping[int, History]) -> Prebuilt:
    """Return a temporary key or a log of the same columns, under the names that they have before the transaction."""
    table = tables[key.table]
    parent = tables[key.referenced_table]
    own = _quote_original_names(histories.get(key.table), key.key, key.names)
    referenced = _quote_original_names(histories.get(key.referenced_table), key.referenced_key, key.referenced_names)
    # Being deferred, it accepts every transaction that leaves no violation.
    definition = (
        f"FOREIGN KEY ({', '.join(own)}) REFERENCES {parent.sql} ({', '.join(referenced)}) "
        f"MATCH {'FULL' if key.match == _MATCH_FULL else 'SIMPLE'} DEFERRABLE INITIALLY DEFERRED NOT VALID"
    )
    name = name_preparation(table, key.name, definition)
    title = f"constraint {key.name}"
    # These are the operators, casts and collations with which PostgreSQL validates the key.
    pairs = zip(referenced, own, key.comparisons, strict=True)
    matches = " AND ".join(f"p.{left}{operator} c.{right}{suffix}" for left, right, (operator, suffix) in pairs)
    is_checked = (" OR " if key.match == _MATCH_FULL else " AND ").join(f"c.{column} IS NOT NULL" for column in own)
    violations = (
        f"SELECT FROM {_format_rows(table)} AS c WHERE ({is_checked}) "
        f"AND NOT EXISTS (SELECT FROM {_format_rows(parent)} AS p WHERE {matches}) LIMIT 1"
    )
    if key.has_action:
        reference = Reference(own, parent, referenced, f"({is_checked})", matches)
        return Prebuilt(table, name, title, "", violations, f"DROP SCHEMA {name} CASCADE", reference)
    create = f"ALTER TABLE {table.sql} ADD CONSTRAINT {name} {definition}"
    return Prebuilt(table, name, title, create, violations, f"ALTER TABLE {table.sql} DROP CONSTRAINT {name}")


def _format_rows(table: Table) -> str:
    """Return the FROM item for the rows to which a foreign key applies."""
    return table.sql if table.kind == "p" else f"ONLY {table.sql}"
