"""The effect of a transaction on the rows of one table, followed statement by statement.

Columns are identified by their numbers on the copy of the schema, which a rename does not change.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final

import postgast
from postgast import pg_query_pb2 as ast

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.forms import Catalog, Check, Column, Effect, Shadow, Value
from holdfast.features.migrate.statements import (
    Node,
    find_nodes,
    format_expression,
    get_definition,
    get_kind,
    list_commands,
    parse_expression,
)
from holdfast.features.migrate.types import NoOnlineFormError

ROW_CHANGES: Final = ("UpdateStmt", "DeleteStmt")

_INTEGERS: Final = {"smallint", "integer", "bigint"}
_INTEGER_NAMES: Final = ("int2", "int4", "int8")
_STRINGS: Final = {"text", "character varying"}
_LENGTH_FUNCTIONS: Final = {"character varying": 'pg_catalog."varchar"', "character": "pg_catalog.bpchar"}
_EXPRESSION_KINDS: Final = (
    "A_ArrayExpr", "A_Const", "A_Expr", "A_Indices", "A_Indirection", "BitString", "BoolExpr", "Boolean", "BooleanTest",
    "CaseExpr", "CaseWhen", "CoalesceExpr", "CollateClause", "ColumnRef", "Float", "FuncCall", "Integer", "List",
    "MinMaxExpr", "NullTest", "String", "TypeCast", "TypeName",
)  # fmt: skip
_CLOCK_WORDS: Final = re.compile(r"\b(now|today|tomorrow|yesterday)\b|\bage\(", re.IGNORECASE)
_RANDOM_CALL: Final = re.compile(r"\b(random|gen_random_uuid|uuid_generate_v4|uuidv4|uuidv7)\b")
"""The volatile functions that `check_expressions` accepts."""
_MARKER: Final = "holdfast_column_"
_MAX_EXPRESSION_CHARS: Final = 100_000
"""Each statement that reads and sets a column can double the length of its expression."""


def list_assignments(effect: Effect) -> dict[str, Node]:
    """Return the expression of each column that a statement adds, converts or updates."""
    if effect.statement.kind == "UpdateStmt":
        return {item.res_target.name: item.res_target.val for item in effect.statement.node.target_list}
    old_numbers = {column.number for column in effect.before.columns.values()}
    added = {name for name, column in effect.after.columns.items() if column.number not in old_numbers}
    values = {}
    for command in list_commands(effect.statement):
        column = get_definition(command).column_def
        if command.subtype == ast.AT_AlterColumnType and command.name in effect.after.columns:
            if command.name in values:
                raise NoOnlineFormError(f"line {effect.statement.line} converts column {command.name} twice")
            itself = parse_expression(quote_identifier(command.name))
            values[command.name] = column.raw_default if column.HasField("raw_default") else itself
        elif command.subtype == ast.AT_AddColumn and column.colname in added:
            defaults = (c.raw_expr for c in find_nodes(column, "Constraint") if c.contype == ast.CONSTR_DEFAULT)
            values.setdefault(column.colname, next(defaults, parse_expression("NULL")))
    return values


def find_changed_columns(effect: Effect) -> set[int]:
    """Return the columns that a statement adds, or whose values it may change."""
    columns = effect.after.columns
    assigned = list_assignments(effect).items()
    changed = {columns[name].number for name, value in assigned if not _keeps_values(effect, name, value)}
    if effect.statement.kind == "UpdateStmt" or any(
        command.subtype == ast.AT_SetExpression for command in list_commands(effect.statement)
    ):
        changed |= {column.number for column in columns.values() if column.is_generated}
    return changed


def _keeps_values(effect: Effect, name: str, value: Node) -> bool:
    """Return whether an assignment is a change of type that leaves each value equal to what it was."""
    old = effect.before.columns.get(name)
    new = effect.after.columns[name]
    if old is None or (old.number, old.collation) != (new.number, new.collation) or not list_commands(effect.statement):
        return False
    are_integers = {old.type, new.type} <= _INTEGERS
    if value.HasField("type_cast"):
        is_to_integer = value.type_cast.type_name.names[-1].string.sval in _INTEGER_NAMES
        if (are_integers and is_to_integer) or effect.target not in effect.rewritten:
            value = value.type_cast.arg
    if [field.string.sval for field in value.column_ref.fields] != [name]:
        return False
    if {old.type, new.type} <= _STRINGS:  # a shorter type removes trailing spaces
        return new.modifier < 0 or 0 <= old.modifier <= new.modifier
    return are_integers or (old.type == new.type and effect.target not in effect.rewritten)


def _converts_integer_to_text(effect: Effect, name: str, value: Node) -> bool:
    """Return whether an assignment replaces each integer by its complete text, with the default collation."""
    old = effect.before.columns.get(name)
    new = effect.after.columns[name]
    if old is None or old.type not in _INTEGERS or new.type not in _STRINGS or new.collation != 0:
        return False
    itself = format_expression(parse_expression(quote_identifier(name)))
    return format_expression(value) in (itself, f"{itself}::text")


def _has_implicit_value(effect: Effect, name: str, value: Node) -> bool:
    """Return whether a new column may get values that `list_assignments` does not show, as a serial column does."""
    is_added = effect.after.columns[name].number not in {column.number for column in effect.before.columns.values()}
    if not is_added or not value.a_const.isnull:
        return False
    types = [c.type_name for c in find_nodes(effect.statement.node, "ColumnDef") if c.colname == name]
    is_serial = any(t.names[-1].string.sval.rstrip("248").endswith("serial") for t in types)
    return is_serial or effect.after.columns[name].has_implicit_default


class History:
    """The columns of a table that still have the values from the start of the transaction, and those that are null."""

    def __init__(self, catalog: Catalog) -> None:
        self.unchanged = {column.number: name for name, column in catalog.columns.items()}
        """The name that each had at the start."""
        self.nulls: set[int] = set()
        self.has_deletions = False

    def record(self, effect: Effect) -> None:
        for number in find_changed_columns(effect):
            self.unchanged.pop(number, None)
            self.nulls.discard(number)
        self.has_deletions |= effect.statement.kind == "DeleteStmt"
        if effect.statement.kind == "AlterTableStmt":
            for name, value in list_assignments(effect).items():
                column = effect.after.columns[name]
                if value.a_const.isnull and not column.is_generated and not _has_implicit_value(effect, name, value):
                    self.nulls.add(column.number)


class RowMapping:
    """The composition of a table's statements into one expression per column, which reads only the original row.

    The result is written to ``shadow``. ``retarget_types`` returns a copy of a node that names the prepared types.
    Methods raise `NoOnlineFormError`.
    """

    def __init__(self, shadow: Shadow, catalog: Catalog, retarget_types: Callable[[Node], Node]) -> None:
        self._shadow = shadow
        self._retarget_types = retarget_types
        self._history = History(catalog)
        self._originals = dict(self._history.unchanged)
        self._values: dict[int, Value] = {}
        """Those that have been assigned, before the cast to the column's type."""
        self._pending: set[Check] = set()
        """The checks that PostgreSQL would have made so far. The shadow table makes them only on the final rows."""
        self._has_collations = False
        self._has_written_rows = False
        self._line = 0

    def record(self, effect: Effect) -> None:
        statement = effect.statement
        self._line = statement.line
        self._has_collations |= any(c.collation for c in effect.before.columns.values())
        self._has_collations |= any(True for _ in find_nodes(statement.node, "CollateClause"))
        condition = self._translate_condition(effect) if statement.kind in ROW_CHANGES else ""
        values = {
            effect.after.columns[name].number: self._translate_value(effect, name, node, condition)
            for name, node in list_assignments(effect).items()
        }
        self._follow_checks(effect, values)
        kept = {column.number for column in effect.after.columns.values()} - set(values)
        for name, column in effect.before.columns.items():
            if column.number in self._values and (column.number not in kept or statement.kind == "DeleteStmt"):
                # The condition is never true. It raises the errors of a value that may not reach the shadow table.
                value = self._read(name, column)
                self._shadow.deletions.append(f"pg_catalog.num_nulls({value}) OPERATOR(pg_catalog.<) 0")
        if statement.kind == "DeleteStmt":
            self._shadow.deletions.append(condition or "true")
        self._values |= values
        self._history.record(effect)
        self._has_written_rows |= statement.kind == "UpdateStmt" or effect.target in effect.rewritten
        self._shadow.values = {name: self._get_value(column.number) for name, column in effect.after.columns.items()}

    def _get_value(self, number: int) -> Value:
        value = self._values.get(number) or Value(quote_identifier(self._originals[number]))
        return value._replace(original=self._history.unchanged.get(number, ""))

    def _refuse(self, problem: str) -> NoOnlineFormError:
        return NoOnlineFormError(f"line {self._line} {problem}")

    def _translate_condition(self, effect: Effect) -> str:
        """Check that an UPDATE or DELETE treats each row by itself, and return its WHERE condition, if any."""
        node = effect.statement.node
        clauses = {field.name for field, _ in node.ListFields()}
        if not clauses <= {"relation", "target_list", "where_clause"}:
            raise self._refuse("has a FROM, USING, WITH or RETURNING clause")
        if any(target.indirection for target in find_nodes(node, "ResTarget")):
            raise self._refuse("sets a part of a column")
        changed = {(effect.target, number) for number in find_changed_columns(effect)}
        for constraint in effect.before.constraints:
            if effect.statement.kind == "DeleteStmt":
                is_involved = constraint.referenced_table == effect.target
            elif constraint.kind == "f":
                # A row that the transaction has written is checked even if its key stays the same.
                may_fail = self._has_written_rows and ("DEFERRABLE" in constraint.definition or not constraint.is_valid)
                is_involved = may_fail or not changed.isdisjoint(constraint.columns)
            else:
                is_involved = not constraint.is_valid
            if is_involved:
                raise self._refuse(f"changes rows to which constraint {constraint.name} applies")
        self._shadow.row_changes.add(effect.statement.kind)
        condition = self._translate(effect, node.where_clause) if "where_clause" in clauses else ""
        if _RANDOM_CALL.search(condition):
            raise self._refuse("selects rows at random")
        return condition

    def _translate_value(self, effect: Effect, name: str, node: Node, condition: str) -> Value:
        column = effect.after.columns[name]
        if _has_implicit_value(effect, name, node):
            raise self._refuse(f"fills column {name} from a domain's default, or numbers rows in their physical order")
        sql = self._translate(effect, node)
        if _converts_integer_to_text(effect, name, node):
            return Value(sql, text_of=self._history.unchanged.get(column.number, ""))
        if not condition:
            return Value(sql, is_literal=node.HasField("a_const"))
        return Value(f"CASE WHEN {condition} THEN {self._cast(sql, column)} ELSE {self._read(name, column)} END")

    def _translate(self, effect: Effect, expression: Node) -> str:
        """Return an expression of the statement in terms of the original row."""
        is_known = all(get_kind(node) in _EXPRESSION_KINDS for _, node in postgast.walk(expression))
        if not is_known or _CLOCK_WORDS.search(format_expression(expression)) or _MARKER in effect.statement.text:
            raise self._refuse("has an expression that may depend on more than the row, such as a subquery or the time")
        self._shadow.expressions.append(expression)
        result = self._retarget_types(expression)
        inputs: list[str] = []
        for reference in list(find_nodes(result, "ColumnRef")):
            name = reference.fields[-1].string.sval
            if name not in effect.before.columns:
                raise self._refuse("reads the whole row or a system column")
            # The inputs are inserted as text, because the deparser omits some necessary parentheses.
            reference.CopyFrom(parse_expression(f"{_MARKER}{len(inputs)}").column_ref)
            inputs.append(self._read(name, effect.before.columns[name]))
        return re.sub(rf"{_MARKER}(\d+)", lambda match: f"({inputs[int(match[1])]})", format_expression(result))

    def _read(self, name: str, column: Column) -> str:
        """Return the expression for the value that a column has before the current statement."""
        value = self._get_value(column.number)
        if column.number not in self._values and value.original:
            return value.sql
        if column.is_generated or _RANDOM_CALL.search(value.sql) or len(value.sql) > _MAX_EXPRESSION_CHARS:
            raise self._refuse(f"uses column {name}, whose value from an earlier line cannot be computed again")
        if self._has_collations and column.collation is not None:
            raise self._refuse(f"uses column {name}, which an earlier line sets, and collations are involved")
        return self._cast(value.sql, column)

    def _cast(self, sql: str, column: Column) -> str:
        """Return a value as the column would store it. CAST alone would truncate a string that is too long."""
        if function := _LENGTH_FUNCTIONS.get(column.type):
            return f"{function}(CAST(({sql}) AS {function}), {column.modifier}, false)"
        if not column.has_exact_cast:
            raise self._refuse(f"needs an intermediate value of type {column.declared_type}")
        cast = parse_expression(f"NULL::{column.declared_type}")
        prepared = self._retarget_types(cast)
        name = column.declared_type if prepared == cast else format_expression(prepared).removeprefix("NULL::")
        return f"CAST(({sql}) AS {name})"

    def _follow_checks(self, effect: Effect, values: Mapping[int, Value]) -> None:
        """Refuse a statement after which the final rows would no longer show that an earlier one fails."""
        dropped = {c.name for c in list_commands(effect.statement) if c.subtype == ast.AT_DropConstraint}
        dropped &= {constraint.name for constraint in effect.before.constraints}
        kept = {check for check in effect.before.checks & effect.after.checks if check.name not in dropped}
        changed = find_changed_columns(effect)
        for check in self._pending:
            if check not in kept or check.reads({*values, *changed}) or effect.statement.kind == "DeleteStmt":
                raise self._refuse("changes what an earlier line checks")
        filled = {number for number, value in values.items() if value.is_literal and value.sql != "NULL"}
        for check in effect.after.checks:
            if check.is_unique and effect.statement.kind == "UpdateStmt" and check.reads(changed):
                raise self._refuse(f"updates a key of index {check.name}, so the order of the rows may matter")
            is_satisfied = not check.name and check.columns <= filled
            if (check not in kept or check.reads(changed)) and not is_satisfied:
                self._pending.add(check)
