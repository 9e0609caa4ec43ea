"""The planning of ALTER TABLE."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import psycopg

from holdfast.migrate.catalog import Catalog, Effect, Table
from holdfast.migrate.rules import REPLACES, Change
from holdfast.migrate.scans import check_attachment, check_primary_key
from holdfast.migrate.statements import (
    DIRECT_HINT,
    FileStatement,
    Sql,
    get_constraint,
    parse_alter_table,
    split_column_constraints,
)
from holdfast.migrate.types import Method
from holdfast.postgres.session import format_error

NO_UNDO: Final = "Holdfast cannot derive its undo"
_INTEGERS: Final = ("smallint", "integer", "bigint")
_STORAGE_ACTIONS: Final = ("set tablespace|logged|unlogged", "set access method")
_REVERSIBLE_ACTIONS: Final = ("enable|disable|force row", "no force row")
_UNSIMULATED_STATES: Final = ("42P01", "55P04")
"""Errors for a table that the file creates, and for an enum value that is not committed."""
_NOT_VALID_ON_PARTITIONED_SINCE: Final = 180_000


def check_error(catalog: Catalog, statement: FileStatement, error: psycopg.Error | None) -> None:
    """Refuse a statement that has failed in the simulation, unless the simulation may be the cause."""
    if error is not None:
        if catalog.is_exact and error.sqlstate not in _UNSIMULATED_STATES and not statement.is_direct:
            raise statement.refuse(f"{catalog.describe_error(error)}. Correct the file")
        catalog.is_exact = False


def _get_column_change(action: Sql) -> Sql:
    """Return what follows the column's name in ALTER COLUMN; empty for any other action."""
    is_column = action.starts("alter") and not action.starts("alter constraint")
    return action.skip("alter", "column")[1:] if is_column else action[:0]


def _changes_type(action: Sql) -> bool:
    return _get_column_change(action).starts("type", "set data type")


def _drops_column(action: Sql) -> bool:
    return action.starts("drop") and not action.starts("drop constraint")


def _is_separate(action: Sql) -> bool:
    """Return whether an action cannot be part of a rewrite."""
    return _drops_column(action) or action.starts("owner to")


def _adds_column(action: Sql) -> bool:
    return action.starts("add") and get_constraint(action) is None


def _get_column(action: Sql) -> str:
    return action[1:].skip("column", "if exists", "if not exists").name


def _sort_actions(actions: list[Sql]) -> list[Sql]:
    """Return the actions in the order in which the server executes them, but with DROP COLUMN as late as possible."""

    def get_pass(action: Sql) -> int:
        if _drops_column(action):
            return 0 if any(_adds_column(a) and _get_column(a) == _get_column(action) for a in actions) else 4
        if action.starts("drop") or _get_column_change(action).starts("drop"):
            return 0
        return 1 if _changes_type(action) else 2 if _adds_column(action) else 3

    return sorted(actions, key=get_pass)


class AlterTablePlanner:
    """The analysis of one ALTER TABLE statement on a known table."""

    def __init__(self, catalog: Catalog, statement: FileStatement, table: Table) -> None:
        self._catalog = catalog
        self._statement = statement
        self._table = table
        self._is_online = table.is_large and not statement.is_direct
        self._has_copy = bool(table.original) and table.kind in "rp"
        self._prefix = f"ALTER TABLE {'ONLY ' * statement.sql.skip('alter table', 'if exists').starts('only')}{table} "
        self._base = Change(statement, "", table=str(table), blocks_clients=bool(table.original))

    async def plan(self) -> list[Change]:
        """Return the statement as one change, or one for each action if some need an online method."""
        statement, table = self._statement, self._table
        actions = _sort_actions(parse_alter_table(statement.sql)[1].split())
        planned = [(action, await self._plan_action(action)) for action in actions]
        changes = [change for _, parts in planned for change in parts]
        if any(change.method is Method.REWRITE for change in changes):
            drops = [change for action, parts in planned for change in parts if _is_separate(action)]
            sql = f"ALTER TABLE {table} " + ", ".join(str(action) for action in actions if not _is_separate(action))
            rewrite = replace(self._base, sql=sql, method=Method.REWRITE)
            table.rewritten_on_line = statement.line
            return [*drops, rewrite] if _drops_column(actions[0]) else [rewrite, *drops]
        if any(change.method is not Method.TRANSACTION or change.is_slow for change in changes):
            return changes
        merged = replace(
            self._base,
            sql=str(statement.sql),
            irreversible=next((change.irreversible for change in changes if change.irreversible), ""),
            dropped=tuple(n for c in changes for n in c.dropped) if all(c.dropped for c in changes) else (),
            dropped_keys=tuple(key for change in changes for key in change.dropped_keys),
            is_additive=all(change.is_additive for change in changes),
            blocks_clients=any(change.blocks_clients for change in changes),
            notes=tuple(note for change in changes for note in change.notes),
        )
        return [merged]

    async def _plan_dropped_constraint(self, action: Sql, change: Change) -> Change:
        table, name = self._table, action[2:].skip("if exists").name
        if action.has("cascade") and table.original:
            change = replace(change, irreversible=NO_UNDO)
        if not (self._is_online and self._has_copy):
            return change
        query = "SELECT contype FROM pg_constraint WHERE conrelid = %s::regclass AND conname = %s"
        for (kind,) in await self._catalog.session.fetch(query, [table.original, name]):
            if kind in ("xupf" if table.kind == "p" else "x"):
                return replace(change, irreversible="it cannot be added again online")
            if kind in "pu":
                return replace(change, dropped_keys=((name, kind == "p"),))
        return change

    async def _alter_copy(self, action: Sql) -> Effect:
        effect = await self._catalog.alter_copy(self._table, str(action)) if self._has_copy else Effect()
        check_error(self._catalog, self._statement, effect.error)
        may_rewrite = _changes_type(action) or _adds_column(action)
        if effect.error is not None and effect.error.sqlstate != "55P04" and may_rewrite and self._is_online:
            raise self._statement.refuse(
                f"it is unknown whether it rewrites {self._table} ({format_error(effect.error)}). "
                f"Move the statements on which it depends to an earlier file. {DIRECT_HINT}"
            )
        return effect

    async def _plan_action(self, action: Sql) -> list[Change]:
        table, change = self._table, replace(self._base, sql=f"{self._prefix}{action}")
        no_undo = NO_UNDO if table.original else ""
        if (constraint := get_constraint(action)) is not None:
            return await self._plan_constraint(action, constraint)
        if _adds_column(action):
            return await self._plan_new_column(action)
        if _changes_type(action):
            return [await self._plan_type(action, change)]
        if _drops_column(action):
            return [await self._plan_dropped_column(action, change)]
        if action.starts("rename"):
            return [await self._plan_rename(action, change)]
        if (rest := _get_column_change(action)).starts("set|drop default", "set|drop not null"):
            await self._alter_copy(action)
            method = Method.NOT_NULL if self._is_online and rest.starts("set not") else Method.TRANSACTION
            return [replace(change, method=method, is_additive=True)]
        if action.starts(*_STORAGE_ACTIONS) or rest.starts("set expression"):
            is_rewrite = self._is_online and self._has_copy
            return [replace(change, method=Method.REWRITE) if is_rewrite else replace(change, irreversible=no_undo)]
        if self._has_copy and (rest or action.starts("drop constraint")):
            await self._catalog.alter_copy(table, str(action))  # the copy lacks some constraints
        if action.starts("validate constraint"):
            return [replace(change, is_slow=table.is_large, blocks_clients=False)]
        if action.starts("drop constraint"):
            return [await self._plan_dropped_constraint(action, change)]
        if action.starts("attach partition") and not self._statement.is_direct:
            await check_attachment(self._catalog, self._statement, table, action)
        if action.starts(*_REVERSIBLE_ACTIONS):
            return [change]
        if action.starts("attach|detach|inherit", "no inherit", "set schema"):
            if action.starts("set schema"):
                self._catalog.rename(table, table.name, action[2:].name)
                self._catalog.is_exact = False
            method = Method.STANDALONE if action.has("concurrently") else Method.TRANSACTION
            return [replace(change, method=method, irreversible=NO_UNDO)]
        return [replace(change, irreversible=no_undo)]

    async def _plan_new_column(self, action: Sql) -> list[Change]:
        table, name, (column, *constraints) = self._table, _get_column(action), split_column_constraints(action)
        change = replace(self._base, sql=f"{self._prefix}{column}", is_additive=True)
        if self._has_copy and action.has("if not exists") and await self._catalog.read_column(table, name):
            return [change]
        effect = await self._alter_copy(column)
        table.new_columns.add(name)
        change = replace(change, irreversible=REPLACES if table.former_columns.get(name) else "")
        if effect.rewrites and self._is_online:
            return [replace(change, method=Method.REWRITE)]
        found = await self._catalog.read_column(table, name) if effect.scans and not effect.rewrites else None
        if found and found[1] and not table.is_empty and await self._catalog.attempt(f"TABLE {table.original} LIMIT 1"):
            raise self._statement.refuse(f"{table} has rows, which would violate NOT NULL. Give the column a default")
        return [change, *[part for constraint in constraints for part in await self._plan_action(constraint)]]

    async def _plan_constraint(self, action: Sql, constraint: Sql) -> list[Change]:
        table, is_named = self._table, action.starts("add constraint")
        change = replace(
            self._base, sql=f"{self._prefix}{action}", is_additive=is_named and not constraint.has("primary")
        )
        uses_index = constraint.skip("unique", "primary key").starts("using index")
        if constraint.starts("check|unique") and not uses_index:
            await self._alter_copy(Sql.parse(f"ADD {constraint}"))
        if self._is_online and self._has_copy and constraint.starts("primary key using index"):
            await check_primary_key(self._catalog, self._statement, table, constraint[4:].name)
        if not self._is_online or uses_index or constraint.has("not valid|enforced"):
            return [change]
        is_unique = constraint.starts("unique|primary")
        ((version,),) = await self._catalog.session.fetch("SELECT current_setting('server_version_num')::int")
        is_foreign = constraint.starts("foreign") and version < _NOT_VALID_ON_PARTITIONED_SINCE
        if (
            constraint.starts("exclude")
            or "overlaps" in constraint.names
            or (table.kind == "p" and (is_unique or is_foreign))
        ):
            raise self._statement.refuse(
                f"PostgreSQL cannot add this constraint without blocking writes to {table} while it reads all rows. "
                + DIRECT_HINT
            )
        if not is_unique:
            return [replace(change, method=Method.VALIDATE)]
        columns = constraint.get_list() if constraint.starts("primary") else []
        not_null = [
            replace(self._base, sql=f"{self._prefix}ALTER COLUMN {column} SET NOT NULL", method=Method.NOT_NULL)
            for column in columns
        ]
        return [*not_null, replace(change, method=Method.INDEX)]

    async def _plan_type(self, action: Sql, change: Change) -> Change:
        catalog, table, name = self._catalog, self._table, _get_column(action)
        if not self._has_copy:
            return replace(change, irreversible=NO_UNDO if table.original else "")
        old, effect = await catalog.read_column(table, name), await self._alter_copy(action)
        if self._is_online and (effect.rewrites or effect.scans):
            return replace(change, method=Method.REWRITE)
        new, using = await catalog.read_column(table, name), action[action.find("using") + 1 :]
        if old is None or new is None or effect.error is not None:
            return replace(change, irreversible=NO_UNDO)
        is_cast = not using or (using.name == name and using[1:].starts(": :") and len(using) == 4)
        is_wider = old[0] in _INTEGERS and new[0] in _INTEGERS and is_cast
        reverse = f"ALTER TABLE {table.copy} ALTER COLUMN {action.skip('alter', 'column')[:1]} TYPE {old[0]}"
        if (effect.rewrites and not is_wider) or isinstance(await catalog.attempt(reverse, keep=False), psycopg.Error):
            return replace(change, irreversible="the conversion may lose information")
        if table.rewritten_on_line:
            return replace(
                change, irreversible=f"it cannot be undone beside the rewrite on line {table.rewritten_on_line}"
            )
        note = f"abort converts {name} back to {old[0]}, which may round values, and fails while one does not fit"
        return replace(change, notes=(note,) if old[0] != new[0] else ())

    async def _plan_dropped_column(self, action: Sql, change: Change) -> Change:
        table, name = self._table, _get_column(action)
        column = await self._catalog.read_column(table, name) if self._has_copy else None
        await self._alter_copy(action)
        if not table.original and not action.has("cascade"):
            return change
        if name not in table.new_columns:
            table.former_columns[name] = False
        dropped = (frozenset((table.name, name)), *(frozenset([dependent]) for dependent in table.dependents))
        note = f"{name} is NOT NULL without a default, so each INSERT must supply it until it is dropped"
        return replace(
            change,
            irreversible="it drops data",
            dropped=(*dropped, frozenset()) if action.has("cascade") else dropped,
            notes=(note,) if column and column[1] else (),
        )

    async def _plan_rename(self, action: Sql, change: Change) -> Change:
        table, new_name = self._table, action.tokens[-1].text
        if action.starts("rename constraint"):
            return change
        if action.starts("rename to"):
            replaces = not table.original and (table.schema, new_name) in self._catalog.former_tables
            self._catalog.rename(table, new_name)
        else:
            await self._alter_copy(action)
            is_new = _get_column(action) in table.new_columns
            replaces = is_new and new_name in table.former_columns
            if table.original and not is_new:
                table.former_columns[_get_column(action)] = True
            table.new_columns -= {_get_column(action), new_name}
            table.new_columns |= {new_name} if is_new else set()
        notes = ("clients that use the former name fail from this step on",) if table.original else ()
        return replace(change, irreversible=REPLACES) if replaces else replace(change, notes=notes)
