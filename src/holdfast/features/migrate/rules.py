"""The online form of a transaction: the slow work that can be done beforehand without changing its result.

An index or a check on existing values is built on the table itself. For any other slow work, the table gets a shadow
table: the statements run on an empty table, which is then exchanged for a copy that already has the resulting rows.

These rules guarantee that the rows are the same. The planner proves on a copy that the schema is the same.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from postgast import pg_query_pb2 as ast

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.foreign_keys import prove_key, recheck_key, remove_foreign_keys
from holdfast.features.migrate.forms import Constraint, Effect, PlannedTransaction, Prebuilt, Shadow, Table
from holdfast.features.migrate.rows import ROW_CHANGES, History, RowMapping, find_changed_columns
from holdfast.features.migrate.statements import (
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
from holdfast.features.migrate.types import Method, NoOnlineFormError, name_preparation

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
_MOVABLE: Final = (
    ast.AT_AddConstraint,
    ast.AT_DropConstraint,
    ast.AT_SetNotNull,
    ast.AT_DropNotNull,
    ast.AT_AlterColumnType,
    ast.AT_DropColumn,
    ast.AT_AddColumn,
    ast.AT_ColumnDefault,
    ast.AT_SetStatistics,
    ast.AT_SetStorage,
    ast.AT_SetTableSpace,
)
_RESHAPING: Final = (ast.AT_AttachPartition, ast.AT_DetachPartition, ast.AT_AlterColumnType, ast.AT_SetExpression)
_WRITES: Final = (*ROW_CHANGES, "InsertStmt")
_KINDS: Final = {ast.CONSTR_CHECK: "c", ast.CONSTR_PRIMARY: "p", ast.CONSTR_UNIQUE: "u"}


def find_blocking(effects: Sequence[Effect], tables: Mapping[int, Table]) -> list[Effect]:
    """Return the statements that read a large table while clients of one of ``tables`` are blocked."""
    return [e for e in effects if e.scanned and any(oid in tables for oid in (*e.rewritten, *dict(e.locks)))]


def derive_form(
    transaction: Transaction,
    effects: Sequence[Effect],
    slow: Sequence[Effect],
    tables: Mapping[int, Table],
    foreign_keys: Sequence[Constraint],
) -> PlannedTransaction:
    """Return the online form that prepares the ``slow`` statements. Raises `NoOnlineFormError`.

    ``tables`` and ``foreign_keys`` are those at the start of the transaction.
    """
    has_savepoints = any(statement.control is not None for statement in transaction.statements)
    if transaction.begin != "BEGIN" or transaction.end != "COMMIT" or has_savepoints:
        raise NoOnlineFormError("the transaction has options, a savepoint or a rollback")
    for effect in slow:
        if not effect.target:
            raise NoOnlineFormError(f"line {effect.statement.line} has no online form")
    leading = effects[: effects.index(slow[-1]) + 1]
    shadowed = _choose_shadowed(leading, slow) | {e.target for e in slow if _checks_new_default(e, effects)}
    # A plain index is right whatever is written before it. Every other preparation depends on the rows.
    may_write = not shadowed and all(_is_plain_index(effect.statement) for effect in slow)
    for effect in leading:
        if may_write and effect.statement.kind in _WRITES:
            continue
        if effect.statement.kind in ROW_CHANGES:
            shadowed.add(effect.target)
        elif not (_may_precede(effect.statement) or (effect.insertion and effect.insertion.table not in tables)):
            raise NoOnlineFormError(f"line {effect.statement.line} may affect the result")
    derivation = _Derivation(transaction, slow, tables, foreign_keys)
    work = [effect for effect in leading if effect in slow or effect.statement.kind in ROW_CHANGES]
    for last in {effect.target: effect for effect in work if effect.target in shadowed}.values():
        derivation.add_shadow(next(effect for effect in leading if effect.target == last.target), last)
    for effect in effects:
        derivation.record(effect)
    return derivation.plan


def _may_precede(statement: Statement) -> bool:
    if statement.kind == "VariableSetStmt":
        return statement.node.name in _HARMLESS_SETTINGS
    if statement.kind == "RenameStmt":
        return statement.node.rename_type in _RENAMEABLE
    if statement.kind == "AlterEnumStmt":
        return not statement.node.old_val
    if statement.kind == "CreateFunctionStmt":  # no expression can call a trigger function
        return [name.string.sval for name in statement.node.return_type.names] == ["trigger"]
    return statement.kind in _MAY_PRECEDE


def _is_plain_index(statement: Statement) -> bool:
    node = statement.node
    if statement.kind != "IndexStmt" or node.unique or node.HasField("where_clause"):
        return False
    return all(item.index_elem.name for item in node.index_params)


def _choose_shadowed(effects: Sequence[Effect], slow: Sequence[Effect]) -> set[int]:
    """Return the tables whose slow work cannot be done on the table as it is before the transaction."""
    histories: dict[int, History] = {}
    shadowed = set()
    for effect in effects:
        history = histories.setdefault(effect.target, History(effect.before))
        if effect.statement.kind not in ROW_CHANGES:
            history.record(effect)
        if effect in slow and not _can_prebuild(effect, history):
            shadowed.add(effect.target)
    return shadowed


def _checks_new_default(effect: Effect, effects: Sequence[Effect]) -> bool:
    """Return whether a prepared constraint could reject an INSERT that the transaction's new default makes valid."""
    numbers = {
        other.before.columns[command.name].number
        for other in effects
        for command in list_commands(other.statement)
        if other.target == effect.target
        and command.subtype == ast.AT_ColumnDefault
        and command.name in other.before.columns
        and command.name in effect.before.columns
    }
    checks = effect.after.checks - effect.before.checks
    return not _is_plain_index(effect.statement) and any(check.reads(numbers) for check in checks)


def _can_prebuild(effect: Effect, history: History) -> bool:
    if effect.statement.kind in ROW_CHANGES or effect.target in effect.rewritten:
        return False
    commands = list(remove_foreign_keys(effect.statement))
    for constraint in (get_definition(command).constraint for command in commands):
        # The index of a deferrable key would reject writes that the key permits.
        if constraint.deferrable or constraint.contype == ast.CONSTR_EXCLUSION:
            return False
    new = {c.number for name, c in effect.after.columns.items() if history.unchanged.get(c.number) != name}
    # NOT NULL needs no scan for a column that the same statement adds with a default.
    filled = find_changed_columns(effect) - history.nulls
    checks = [c for c in effect.after.checks - effect.before.checks if c.name or not c.columns <= filled]
    retyped = {effect.before.columns[c.name].number for c in commands if c.subtype == ast.AT_AlterColumnType}
    if retyped and not checks and not _find_new_constraints(effect):  # it rebuilds an index or repeats a check
        return False
    return not any(check.reads(new) for check in checks)


def _find_new_constraints(effect: Effect) -> list[Constraint]:
    dropped = {command.name for command in list_commands(effect.statement) if command.subtype == ast.AT_DropConstraint}
    retypes = any(command.subtype == ast.AT_AlterColumnType for command in list_commands(effect.statement))
    kept_names = {c.name for c in effect.before.constraints if retypes} - dropped  # these get new OIDs
    kept = {c.oid for c in effect.before.constraints}
    own = (c for c in effect.after.constraints if c.table == effect.target)
    return [c for c in own if c.oid not in kept and c.name not in kept_names]


def _build_alter(node: Node) -> str:
    return f"ALTER TABLE {quote_identifier(*filter(None, (node.relation.schemaname, node.relation.relname)))}"


class _Derivation:
    """The state of `derive_form`, which follows the statements in their order."""

    def __init__(
        self,
        transaction: Transaction,
        slow: Sequence[Effect],
        tables: Mapping[int, Table],
        foreign_keys: Sequence[Constraint],
    ) -> None:
        self.plan = PlannedTransaction(transaction, Method.PREBUILT)
        self._slow = slow
        self._tables = tables
        self._foreign_keys = foreign_keys
        self._earlier: list[Effect] = []
        self._histories: dict[int, History] = {}
        self._emptied: dict[int, tuple[Shadow, RowMapping]] = {}
        """The tables that are empty at this point of the transaction."""
        self._unvalidated: set[int] = set()
        """The tables with foreign keys that are NOT VALID until after the commit."""
        self._lost_mode: Statement | None = None
        """A SET CONSTRAINTS that may name a constraint which a swap then creates again."""

    def add_shadow(self, first: Effect, last: Effect) -> None:
        """Let a shadow table do the work of a table's statements from ``first`` to ``last``."""
        oid = first.target
        if oid not in self._tables:
            raise NoOnlineFormError(f"line {last.statement.line} changes a table that the same transaction creates")
        names = {key.name for key in self._foreign_keys if oid in (key.table, key.referenced_table)}
        shadow = Shadow(self._tables[oid], names, last.statement, last.after.name)
        self._emptied[oid] = (shadow, RowMapping(shadow, first.before, self._retarget_types))
        self._unvalidated.add(oid)
        self.plan.shadows.append(shadow)
        self.plan.method = Method.SHADOW

    def record(self, effect: Effect) -> None:
        """Add the next statement to the plan."""
        statement = effect.statement
        self._histories.setdefault(effect.target, History(effect.before)).record(effect)
        keys = [constraint for constraint in _find_new_constraints(effect) if constraint.kind == "f"]
        self._check_old_keys(effect, keys)
        self._check_triggers(effect)
        if effect.insertion and effect.insertion.source in self._emptied:
            raise NoOnlineFormError(f"line {statement.line} reads a table that is being replaced")
        is_emptied = effect.target in self._emptied
        if is_emptied or effect in self._slow or any(key.referenced_table in self._emptied for key in keys):
            self.plan.replacements[statement] = [*self._replace(effect, keys), *self._add_keys(effect, keys)]
        if is_emptied:
            self._move(effect)
        self._earlier.append(effect)

    def _replace(self, effect: Effect, keys: Sequence[Constraint]) -> Iterator[str]:
        """Yield what the transaction runs for a statement, apart from its new foreign ``keys``."""
        statement = effect.statement
        is_prebuilt = effect in self._slow and effect.target not in self._emptied
        if is_prebuilt and statement.kind == "IndexStmt":
            yield from self._prebuild_index(effect)
        elif is_prebuilt and statement.kind == "AlterTableStmt" and effect.target in self._tables:
            yield from self._prebuild_constraints(effect)
        elif not keys:
            yield statement.text
        elif commands := list(remove_foreign_keys(statement)):
            _check_format(statement)
            yield format_statement(with_commands(statement.node, commands))

    def _add_keys(self, effect: Effect, keys: Sequence[Constraint]) -> Iterator[str]:
        for key in keys:
            addition = f"{_build_alter(effect.statement.node)} ADD CONSTRAINT {quote_identifier(key.name)}"
            if not key.is_valid:
                yield f"{addition} {key.definition}"
                continue
            self._check_partitions(key)
            if any(earlier.insertion and earlier.insertion.table == key.table for earlier in self._earlier):
                raise NoOnlineFormError(f"the transaction inserts rows that foreign key {key.name} checks")
            self._add_proof(prove_key(key, self._foreign_keys, self._tables, self._histories))
            self._unvalidated.add(key.table)
            yield f"{addition} {key.definition} NOT VALID"

    def _add_proof(self, proof: Prebuilt | None) -> None:
        if proof is not None and proof not in self.plan.prebuilt:
            self.plan.prebuilt.append(proof)

    def _check_partitions(self, key: Constraint) -> None:
        """Refuse a key if rows may have changed through a parent table or a partition, which no `History` shows."""
        parent = self._tables.get(key.referenced_table)
        for effect in self._earlier:
            statement = effect.statement
            is_reshaped = effect.after.has_children and any(c.subtype in _RESHAPING for c in list_commands(statement))
            if is_reshaped or (statement.kind == "DropStmt" and parent is not None and parent.kind == "p"):
                raise NoOnlineFormError(f"line {statement.line} may change the rows that foreign key {key.name} checks")

    def _check_old_keys(self, effect: Effect, new_keys: Sequence[Constraint]) -> None:
        """Refuse a statement that validates an existing foreign key in psql, but would not do so here."""
        if effect.statement.kind != "AlterTableStmt":
            return
        line = effect.statement.line
        changed = {(effect.target, number) for number in find_changed_columns(effect)}
        invalid = {(key.table, key.name) for key in effect.before.constraints if not key.is_valid}
        for key in effect.after.constraints:
            if key.kind != "f" or not key.is_valid or key in new_keys:
                continue
            if self._unvalidated & {key.table, key.referenced_table} and changed.intersection(key.columns):
                raise NoOnlineFormError(f"line {line} converts the values of foreign key {key.name}")
            if (key.table, key.name) in invalid and key.referenced_table in self._emptied:
                raise NoOnlineFormError(f"line {line} validates foreign key {key.name}")

    def _check_triggers(self, effect: Effect) -> None:
        """Refuse a write whose triggers would not fire as an earlier statement has arranged."""
        statement = effect.statement
        cause = None
        if statement.kind == "ConstraintsSetStmt":
            if self._emptied and statement.node.constraints:
                self._lost_mode = statement
        elif statement.runs_code and effect.target in self._emptied:
            cause = next((e.statement for e in self._earlier if e.statement.kind == "CreateTrigStmt"), None)
        elif statement.runs_code:
            cause = self._lost_mode
        if cause is not None:
            raise NoOnlineFormError(f"line {cause.line} may affect the result of line {statement.line}")

    def _move(self, effect: Effect) -> None:
        """Apply a statement to the definition and the rows of the shadow table."""
        statement = effect.statement
        node = statement.node
        shadow, mapping = self._emptied[effect.target]
        _check_format(statement)
        own = (constraint for constraint in effect.before.constraints if constraint.table == effect.target)
        attached = {c.name for c in own if c.kind == "f" or not c.is_valid}  # the copy gets these in the swap
        commands = []
        for command in remove_foreign_keys(statement):
            if command.subtype not in _MOVABLE or any(c.skip_validation for c in find_nodes(command, "Constraint")):
                raise NoOnlineFormError(f"line {statement.line} has an action that cannot be applied to a copy")
            if command.subtype != ast.AT_DropConstraint or command.name not in attached:
                commands.append(command)
        mapping.record(effect)
        if commands:
            shadow.statements[statement] = self._retarget_types(with_commands(node, commands))
        elif statement.kind in ("IndexStmt", "DropStmt"):
            shadow.statements[statement] = self._retarget_types(node)
        elif statement.kind == "RenameStmt":
            is_attached = node.rename_type == ast.OBJECT_TABCONSTRAINT and node.subname in attached
            if not is_attached:
                shadow.statements[statement] = node
        if shadow.swap_at is statement:
            del self._emptied[effect.target]
            for key in effect.after.constraints:  # the swap creates the foreign keys again
                self._add_proof(recheck_key(key, self._foreign_keys, self._tables, self._histories))

    def _retarget_types(self, node: Node) -> Node:
        """Return a copy of a node for a shadow table, and prepare the transaction's new enum types that it names."""
        result = copy_node(node)
        for effect in (effect for effect in self._earlier if effect.enum_schema):
            creation = copy_node(effect.statement.node)
            name = creation.type_name[-1].string.sval
            schema = name_preparation(effect.enum_schema, effect.statement.text)
            del creation.type_name[:-1]
            creation.type_name.insert(0, ast.Node(string=ast.String(sval=schema)))
            for reference in list(find_nodes(result, "TypeName")):
                if [part.string.sval for part in reference.names] in ([name], [effect.enum_schema, name]):
                    del reference.names[:]
                    reference.names.extend(creation.type_name)
                    self.plan.types[schema] = format_statement(creation)
                    target = quote_identifier(effect.enum_schema)
                    move = f"ALTER TYPE {quote_identifier(schema, name)} SET SCHEMA {target}"
                    self.plan.replacements[effect.statement] = [move, f"DROP SCHEMA {schema}"]
        return result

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
        self.plan.prebuilt.append(Prebuilt(table, index.idxname, title, format_statement(index)))
        return str(index.idxname)

    def _add_check(self, table: Table, command: Node, title: str, condition: str) -> str:
        node = with_commands(parse_statement(f"ALTER TABLE {table.sql} DROP x"), [_skip_validation(command)])
        name = name_preparation(title, format_statement(node))
        get_definition(node.cmds[0].alter_table_cmd).constraint.conname = name
        is_inherited = not get_definition(command).constraint.is_no_inherit
        violations = f"SELECT FROM {'' if is_inherited else 'ONLY '}{table.sql} WHERE {condition} LIMIT 1"
        self.plan.prebuilt.append(Prebuilt(table, name, title, format_statement(node), violations))
        return name

    def _prebuild_index(self, effect: Effect) -> Iterator[str]:
        if any(earlier.statement.kind in _WRITES for earlier in self._earlier):
            # This changes nothing, but fails like CREATE INDEX if the table has pending trigger events.
            yield f"{_build_alter(effect.statement.node)} RESET (holdfast)"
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
        created = _find_new_constraints(effect)
        kept = []
        actions = []
        for command in remove_foreign_keys(effect.statement):
            constraint = get_definition(command).constraint
            result = next((c for c in created if c.kind == _KINDS.get(constraint.contype)), None)
            if result is not None:
                created.remove(result)
            if result is None or constraint.skip_validation or constraint.indexname:
                kept.append(command)
            elif result.kind in "pu":
                actions.append(self._prebuild_key(constraint, result))
            else:
                condition = f"NOT ({format_expression(constraint.raw_expr)})"
                name = self._add_check(table, command, f"constraint {result.name}", condition)
                actions.append(f"RENAME CONSTRAINT {name} TO {quote_identifier(result.name)}")
        for name, column in effect.before.columns.items():
            after = effect.after.columns.get(name, column)
            if after.number == column.number and after.is_not_null and not column.is_not_null:
                quoted = quote_identifier(name)  # a valid check spares the scan (manual, "ALTER TABLE")
                check = parse_statement(f"ALTER TABLE t ADD CHECK ({quoted} IS NOT NULL)").cmds[0].alter_table_cmd
                helper = self._add_check(table, check, f"NOT NULL of column {name}", f"{quoted} IS NULL")
                actions.append(f"DROP CONSTRAINT {helper}")
        if kept:
            yield format_statement(with_commands(node, kept))
        yield from (f"{_build_alter(node)} {action}" for action in actions)

    def _prebuild_key(self, constraint: Node, result: Constraint) -> str:
        keys = ", ".join(quote_identifier(key.string.sval) for key in constraint.keys)
        included = ", ".join(quote_identifier(key.string.sval) for key in constraint.including)
        index = parse_statement(f"CREATE UNIQUE INDEX ON t ({keys})" + (f" INCLUDE ({included})" if included else ""))
        index.options.extend(constraint.options)
        index.table_space = constraint.indexspace
        index.nulls_not_distinct = constraint.nulls_not_distinct
        name = self._add_index(result.table, index, f"index {result.name}")
        kind = "PRIMARY KEY" if result.kind == "p" else "UNIQUE"
        return f"ADD CONSTRAINT {quote_identifier(result.name)} {kind} USING INDEX {name}"


def _skip_validation(command: Node) -> Node:
    result = copy_node(command)
    get_definition(result).constraint.skip_validation = True
    return result


def _check_format(statement: Statement) -> None:
    if not can_format(statement.node):
        raise NoOnlineFormError(f"the parser cannot reproduce an expression of line {statement.line} exactly")
