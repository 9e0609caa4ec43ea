"""The online form of a transaction: the slow work that can be done beforehand without changing its result.

These rules guarantee that the rows are the same. The planner proves on a copy that the schema is the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from postgast import pg_query_pb2 as ast

from holdfast.change.migrate.forms import Constraint, Effect, PlannedTransaction, Prebuilt, Shadow, Table
from holdfast.change.migrate.statements import (
    Node,
    Statement,
    Transaction,
    can_format,
    copy_node,
    find_nodes,
    format_expression,
    format_statement,
    get_definition,
    list_commands,
    parse_statement,
    with_commands,
)
from holdfast.change.migrate.types import Method, NoOnlineFormError, name_preparation
from holdfast.core.model.quoting import quote_identifier

_MAY_PRECEDE: Final = (
    "AlterTableStmt", "IndexStmt", "CreateStmt", "DropStmt", "RenameStmt", "CommentStmt", "GrantStmt", "LockStmt",
    "AlterSeqStmt", "CreateSeqStmt", "ViewStmt", "CreateEnumStmt", "CreateTrigStmt", "ConstraintsSetStmt",
)  # fmt: skip
"""Statements that change neither rows nor the result of an expression."""
_HARMLESS_SETTINGS: Final = ("lock_timeout", "statement_timeout", "maintenance_work_mem", "client_min_messages")
_RENAMEABLE: Final = (
    ast.OBJECT_TABLE,
    ast.OBJECT_INDEX,
    ast.OBJECT_COLUMN,
    ast.OBJECT_TABCONSTRAINT,
    ast.OBJECT_SEQUENCE,
)
_CHECKING: Final = (ast.AT_AddConstraint, ast.AT_SetNotNull)
_DISCARDING: Final = (ast.AT_AlterColumnType, ast.AT_DropColumn, ast.AT_DropConstraint, ast.AT_DropNotNull)
_MOVABLE: Final = (
    *_CHECKING,
    *_DISCARDING,
    ast.AT_AddColumn,
    ast.AT_ColumnDefault,
    ast.AT_SetStatistics,
    ast.AT_SetStorage,
    ast.AT_SetTableSpace,
)
_KINDS: Final = {ast.CONSTR_CHECK: "c", ast.CONSTR_FOREIGN: "f", ast.CONSTR_PRIMARY: "p", ast.CONSTR_UNIQUE: "u"}
_INTEGERS: Final = {"smallint", "integer", "bigint"}
_INTEGER_NAMES: Final = ("int2", "int4", "int8")


def find_blocking(effects: Sequence[Effect], tables: Mapping[int, Table]) -> list[Effect]:
    """Return the statements that read a large table while clients of one of ``tables`` are blocked."""
    return [e for e in effects if e.scanned and any(oid in tables for oid in (*e.rewritten, *dict(e.locks)))]


def derive_form(
    transaction: Transaction, effects: Sequence[Effect], slow: Sequence[Effect], tables: Mapping[int, Table]
) -> PlannedTransaction:
    """Return the online form that prepares the ``slow`` statements. Raises `NoOnlineFormError`."""
    has_savepoints = any(statement.control is not None for statement in transaction.statements)
    if transaction.begin != "BEGIN" or transaction.end != "COMMIT" or has_savepoints:
        raise NoOnlineFormError("the transaction has options, a savepoint or a rollback")
    for effect in slow:
        if effect.target not in tables:
            raise NoOnlineFormError(f"line {effect.statement.line} has no online form")
    leading = effects[: effects.index(slow[-1]) + 1]
    for effect in leading:
        if not _may_precede(effect.statement):
            raise NoOnlineFormError(f"line {effect.statement.line} may affect the result")
    return _Derivation(transaction, leading, slow, tables).run()


def _may_precede(statement: Statement) -> bool:
    if statement.kind == "VariableSetStmt":
        return statement.node.name in _HARMLESS_SETTINGS
    if statement.kind == "RenameStmt":
        return statement.node.rename_type in _RENAMEABLE
    return statement.kind in _MAY_PRECEDE


def _keeps_values(effect: Effect, command: Node) -> bool:
    """Return whether a change of type leaves each value equal to what it was."""
    column = get_definition(command).column_def
    value = column.raw_default
    if value.HasField("type_cast") and value.type_cast.type_name.names[-1].string.sval in _INTEGER_NAMES:
        value = value.type_cast.arg
    is_plain = [field.string.sval for field in value.column_ref.fields] == [command.name]
    if column.HasField("raw_default") and not is_plain:
        return False
    return {effect.before.columns[command.name].type, effect.after.columns[command.name].type} <= _INTEGERS


def _find_new_constraints(effect: Effect) -> list[Constraint]:
    dropped = {command.name for command in list_commands(effect.statement) if command.subtype == ast.AT_DropConstraint}
    retypes = any(command.subtype == ast.AT_AlterColumnType for command in list_commands(effect.statement))
    kept_names = {c.name for c in effect.before.constraints if retypes} - dropped  # these get new OIDs
    kept = {c.oid for c in effect.before.constraints}
    own = (c for c in effect.after.constraints if c.table == effect.target)
    return [c for c in own if c.oid not in kept and c.name not in kept_names]


class _Derivation:
    """The state of `derive_form`."""

    def __init__(
        self, transaction: Transaction, effects: Sequence[Effect], slow: Sequence[Effect], tables: Mapping[int, Table]
    ) -> None:
        self._effects = effects
        self._slow = slow
        self._tables = tables
        self._plan = PlannedTransaction(transaction, Method.PREBUILT)
        self._shadows: dict[int, Shadow] = {}
        self._checked: set[int] = set()
        self._converted = {
            (effect.target, effect.before.columns[command.name].number)
            for effect in effects
            for command in list_commands(effect.statement)
            if command.subtype == ast.AT_AlterColumnType and effect.target and not _keeps_values(effect, command)
        }
        created = {
            c.oid for e in effects for c in e.after.constraints if c.oid not in {b.oid for b in e.before.constraints}
        }
        self._foreign_keys = [
            c for e in effects for c in e.before.constraints if c.kind == "f" and c.oid not in created
        ]
        """Those that exist when the transaction begins."""

    def run(self) -> PlannedTransaction:
        for table in dict.fromkeys(e.target for e in self._slow if e.target in e.rewritten):
            names = {c.name for c in self._foreign_keys if table in (c.table, c.referenced_table)}
            last = [e.statement for e in self._slow if e.target == table][-1]
            self._shadows[table] = Shadow(self._tables[table], names, last)
            self._plan.method = Method.SHADOW
        self._plan.shadows = list(self._shadows.values())
        unswapped = dict(self._shadows)
        for effect in self._effects:
            is_revoke = effect.statement.kind == "GrantStmt" and not effect.statement.node.is_grant
            if is_revoke and unswapped:  # the copy of the schema has no privileges, so it would not show this
                raise NoOnlineFormError(f"line {effect.statement.line} revokes a privilege before the rewrite")
            if shadow := unswapped.get(effect.target):
                self._plan.replacements[effect.statement] = list(self._move(effect, shadow))
                if shadow.swap_at is effect.statement:
                    del unswapped[effect.target]
            elif effect in self._slow:
                replace = self._prebuild_index if effect.statement.kind == "IndexStmt" else self._prebuild_constraints
                self._plan.replacements[effect.statement] = list(replace(effect))
        return self._plan

    def _is_implied(self, key: Constraint) -> bool:
        """Return whether a valid foreign key has guaranteed the same until the transaction began."""
        is_same = (old.is_valid and (old.columns, old.match) == (key.columns, key.match) for old in self._foreign_keys)
        return any(is_same) and self._converted.isdisjoint(key.columns)

    def _move(self, effect: Effect, shadow: Shadow) -> Iterator[str]:
        """Give a statement to the shadow table, and yield its actions on foreign keys, which that does not have."""
        statement = effect.statement
        for key in effect.after.constraints:
            if key.kind == "f" and key.is_valid and not self._is_implied(key):
                raise NoOnlineFormError(f"foreign key {key.name} is new, or its values are converted")
        own_keys = {c.name for c in effect.before.constraints if c.kind == "f" and c.table == effect.target}
        moved = []
        kept = []
        for command in list_commands(statement):
            if get_definition(command).constraint.contype == ast.CONSTR_FOREIGN:
                kept.append(_skip_validation(command))
            elif command.subtype == ast.AT_DropConstraint and command.name in own_keys:
                kept.append(command)
            else:
                moved.append(command)
        is_discarding = statement.kind == "DropStmt" or any(command.subtype in _DISCARDING for command in moved)
        if is_discarding and effect.target in self._checked:
            raise NoOnlineFormError(f"line {statement.line} changes what an earlier line checks")
        if statement.kind == "IndexStmt" or any(map(_is_checking, moved)):
            self._checked.add(effect.target)
        _record_values(effect, moved, shadow)
        if statement.kind != "AlterTableStmt":
            shadow.statements.append(statement.node)
        elif moved:
            shadow.statements.append(with_commands(statement.node, moved))
        if kept:
            yield format_statement(with_commands(statement.node, kept))

    def _add_index(self, table_oid: int, node: Node, title: str) -> str:
        if table_oid not in self._tables:
            raise NoOnlineFormError(f"the table of {title} is created in the same transaction")
        table = self._tables[table_oid]
        index = copy_node(node)
        index.relation.schemaname = table.schema
        index.relation.relname = table.name
        index.concurrent = True
        index.if_not_exists = False
        index.idxname = name_preparation(title, format_statement(index))
        self._plan.prebuilt.append(Prebuilt(table, index.idxname, title, format_statement(index)))
        return str(index.idxname)

    def _add_constraint(self, table: Table, command: Node, title: str, condition: str) -> str:
        node = with_commands(parse_statement(f"ALTER TABLE {table.sql} DROP x"), [_skip_validation(command)])
        name = name_preparation(title, format_statement(node))
        get_definition(node.cmds[0].alter_table_cmd).constraint.conname = name
        constraint = get_definition(command).constraint
        is_inherited = table.kind == "p" or (constraint.contype == ast.CONSTR_CHECK and not constraint.is_no_inherit)
        violations = f"SELECT FROM {'' if is_inherited else 'ONLY '}{table.sql} WHERE {condition} LIMIT 1"
        self._plan.prebuilt.append(Prebuilt(table, name, title, format_statement(node), violations))
        return name

    def _prebuild_index(self, effect: Effect) -> Iterator[str]:
        for index in effect.after.indexes:
            if index not in effect.before.indexes:
                name = self._add_index(index.table, effect.statement.node, f"index {index.name}")
                schema = self._tables[index.table].schema
                yield f"ALTER INDEX {quote_identifier(schema, name)} RENAME TO {quote_identifier(index.name)}"
        if self._tables[effect.target].kind == "p":
            yield effect.statement.text  # it attaches the partitions' indexes

    def _prebuild_constraints(self, effect: Effect) -> Iterator[str]:
        node = effect.statement.node
        table = self._tables[effect.target]
        alter = f"ALTER TABLE {quote_identifier(*filter(None, (node.relation.schemaname, node.relation.relname)))}"
        created = _find_new_constraints(effect)
        kept = []
        actions = []
        for command in list_commands(effect.statement):
            constraint = get_definition(command).constraint
            result = next((c for c in created if c.kind == _KINDS.get(constraint.contype)), None)
            if result is not None:
                created.remove(result)
            if result is None or constraint.skip_validation or constraint.indexname:
                kept.append(command)
            elif result.kind == "f" and self._is_implied(result):
                kept.append(_skip_validation(command))
            elif result.kind in "pu":
                actions.append(self._prebuild_key(constraint, result))
            else:
                condition = self._build_violation(constraint, result)
                name = self._add_constraint(table, command, f"constraint {result.name}", condition)
                actions.append(f"RENAME CONSTRAINT {name} TO {quote_identifier(result.name)}")
        for name, column in effect.before.columns.items():
            if not column.is_not_null and effect.after.columns.get(name) == column._replace(is_not_null=True):
                quoted = quote_identifier(name)  # a valid check spares the scan (manual, "ALTER TABLE")
                check = parse_statement(f"ALTER TABLE t ADD CHECK ({quoted} IS NOT NULL)").cmds[0].alter_table_cmd
                helper = self._add_constraint(table, check, f"NOT NULL of column {name}", f"{quoted} IS NULL")
                actions.append(f"DROP CONSTRAINT {helper}")
        if kept:
            yield format_statement(with_commands(node, kept))
        yield from (f"{alter} {action}" for action in actions)

    def _prebuild_key(self, constraint: Node, result: Constraint) -> str:
        if constraint.deferrable:
            raise NoOnlineFormError(f"the index of {result.name} would reject writes that the deferrable key permits")
        keys = ", ".join(quote_identifier(key.string.sval) for key in constraint.keys)
        included = ", ".join(quote_identifier(key.string.sval) for key in constraint.including)
        index = parse_statement(f"CREATE UNIQUE INDEX ON t ({keys})" + (f" INCLUDE ({included})" if included else ""))
        index.options.extend(constraint.options)
        index.table_space = constraint.indexspace
        index.nulls_not_distinct = constraint.nulls_not_distinct
        name = self._add_index(result.table, index, f"index {result.name}")
        kind = "PRIMARY KEY" if result.kind == "p" else "UNIQUE"
        return f"ADD CONSTRAINT {quote_identifier(result.name)} {kind} USING INDEX {name}"

    def _build_violation(self, constraint: Node, result: Constraint) -> str:
        """Return the condition of the rows that violate a check or a foreign key."""
        if result.kind == "c":
            return f"NOT ({format_expression(constraint.raw_expr)})"
        if not {constraint.fk_del_action, constraint.fk_upd_action} <= {"a", "r"}:
            raise NoOnlineFormError(f"the action of foreign key {result.name} would change rows before the commit")
        if result.referenced_table in self._shadows or result.referenced_table not in self._tables:
            raise NoOnlineFormError(f"foreign key {result.name} refers to a new or rewritten table")
        if not result.has_plain_equality:  # as for citext; the validation finds the violations
            return "false"
        table = self._tables[result.table]
        own = [quote_identifier(table.name, column.string.sval) for column in constraint.fk_attrs]
        referenced = [quote_identifier("holdfast_referenced", name) for name in result.referenced_names]
        # The query only finds violations early, so a missing operator is harmless. Another role's would not be.
        matches = " AND ".join(f"{a} OPERATOR(pg_catalog.=) {b}" for a, b in zip(own, referenced, strict=True))
        parent = f"{self._tables[result.referenced_table].sql} AS holdfast_referenced"
        return f"({', '.join(own)}) IS NOT NULL AND NOT EXISTS (SELECT FROM {parent} WHERE {matches})"


def _skip_validation(command: Node) -> Node:
    result = copy_node(command)
    get_definition(result).constraint.skip_validation = True
    return result


def _is_checking(command: Node) -> bool:
    is_constrained = any(node.contype != ast.CONSTR_DEFAULT for node in find_nodes(command, "Constraint"))
    return command.subtype in _CHECKING or is_constrained


def _record_values(effect: Effect, commands: Sequence[Node], shadow: Shadow) -> None:
    """Record the values that one statement gives to columns. Each must depend only on the original row."""
    line = effect.statement.line
    if commands and not can_format(effect.statement.node):
        raise NoOnlineFormError(f"the parser cannot reproduce an expression of line {line} exactly")
    earlier = set(shadow.values)
    for command in commands:
        column = get_definition(command).column_def
        constraints = list(find_nodes(command, "Constraint"))
        has_other_effect = any(
            c.skip_validation or c.contype in (ast.CONSTR_FOREIGN, ast.CONSTR_IDENTITY) for c in constraints
        )
        if command.subtype not in _MOVABLE or has_other_effect:
            raise NoOnlineFormError(f"line {line} has an action that cannot be applied to a copy of the table")
        if command.subtype in (ast.AT_AlterColumnType, ast.AT_DropColumn) and command.name in shadow.values:
            raise NoOnlineFormError(f"column {command.name} is changed twice")
        if command.subtype == ast.AT_DropColumn:
            shadow.changed.add(command.name)
        elif command.subtype == ast.AT_AlterColumnType:
            itself = parse_statement(f"SELECT {quote_identifier(command.name)}").target_list[0].res_target.val
            value = column.raw_default if column.HasField("raw_default") else itself
            names = {reference.fields[-1].string.sval for reference in find_nodes(value, "ColumnRef")}
            if not names <= set(effect.before.columns) - earlier:
                raise NoOnlineFormError(f"line {line} reads the whole row, or a column that an earlier line changes")
            shadow.values[command.name] = value
            if not _keeps_values(effect, command):
                shadow.changed.add(command.name)
        elif command.subtype == ast.AT_AddColumn and _is_added(effect, column.colname):
            default = next((c.raw_expr for c in constraints if c.contype == ast.CONSTR_DEFAULT), None)
            if column.type_name.names[-1].string.sval.rstrip("248").endswith("serial"):
                raise NoOnlineFormError(f"column {column.colname} numbers the rows in their physical order")
            shadow.values.setdefault(column.colname, default)
            shadow.changed.add(column.colname)


def _is_added(effect: Effect, name: str) -> bool:
    before = effect.before.columns.get(name)
    return before is None or before.number != effect.after.columns[name].number
