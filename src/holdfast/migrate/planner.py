"""The preflight checks and the plan of a migration file."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import psycopg

from holdfast.migrate.alter_table import NO_UNDO, AlterTablePlanner, check_error
from holdfast.migrate.backfill import find_batch_key
from holdfast.migrate.catalog import Catalog, Table
from holdfast.migrate.context import MigrationContext
from holdfast.migrate.rewrite.steps import Rewrite
from holdfast.migrate.rules import REPLACES, Change, build_operations
from holdfast.migrate.scans import check_domain
from holdfast.migrate.statements import (
    DIRECT_HINT,
    DmlStatement,
    FileStatement,
    IndexStatement,
    Sql,
    parse_alter_table,
    read_statements,
)
from holdfast.migrate.types import SCHEMA, Method, MigrationPlan, MigrationRefusedError, Operation
from holdfast.migrate.undo import VERSION_TABLE
from holdfast.postgres.session import format_error

_CREATE_MODIFIERS: Final = ("create", "or replace", "global|local", "temp|temporary|unlogged", "materialized|foreign")
_OTHER_GRANTS: Final = "on all|schema|function|procedure|routine|type|domain|database|language|foreign|tablespace"
_DJANGO_OMISSION: Final = "CANNOT BE WRITTEN AS SQL"
_BYTES_PER_COST_UNIT: Final = 4096
"""A sequential scan costs about two units per page."""
_TRIGGERS: Final = """
SELECT tgname FROM pg_trigger WHERE tgrelid = %s::regclass AND NOT tgisinternal AND tgtype & 16 <> 0 AND tgname !~ %s
"""


def compute_checksum(script: str) -> str:
    return hashlib.sha256(script.encode()).hexdigest()


async def plan_migration(
    context: MigrationContext, name: str, script: str, *, contract: bool = False, key_prefix: str = ""
) -> MigrationPlan:
    """Plan a file without changing the database. Raises `MigrationRefusedError`.

    With ``contract``, the plan is for a run that includes the contract phase, so no statement is reordered.
    ``key_prefix`` marks the plan of an undo, which errors of the simulation must not prevent.
    """
    statements, session = read_statements(script), context.session
    await session.use_settings(())

    async def simulate() -> _Planner:
        planner = _Planner(Catalog(session, is_exact=not key_prefix))
        await planner.plan(statements)
        return planner

    planner = await session.transaction(simulate, exclusive=False, commit=False)
    changes = await _check_rewrites(context, planner, contract=contract)
    operations, notes = build_operations(changes, key_prefix, contract=contract)
    if _DJANGO_OMISSION in script:
        notes.append("the file omits a Django operation that has no SQL, such as RunPython; apply that separately")
    return MigrationPlan(name, compute_checksum(script), tuple(operations), tuple(notes))


async def _check_rewrites(context: MigrationContext, planner: _Planner, *, contract: bool) -> list[Change]:
    """Check the rewrites, and those by which ``abort`` would undo the change of a type."""
    changes, needed_bytes = list(planner.changes), 0
    for index, table in planner.altered.items():
        change, actions = changes[index], parse_alter_table(Sql.parse(changes[index].sql))[1]
        is_rewrite = change.method is Method.REWRITE
        if is_rewrite or (actions.has("type") and change.notes and not change.irreversible and not contract):
            sql = f"ALTER TABLE {table.original} {actions}"
            await context.session.use_settings(change.statement.settings)
            rewrite = Rewrite(context, Operation("0", Method.REWRITE, (sql,), table=table.original))
            try:
                size_bytes = await rewrite.check(is_first=is_rewrite and index == 0, reserved_bytes=needed_bytes)
                needed_bytes += size_bytes if is_rewrite else 0
            except MigrationRefusedError as error:
                if is_rewrite:
                    raise change.statement.refuse(str(error)) from error
                changes[index] = replace(change, irreversible=f"{table} cannot be converted back online", notes=())
    return changes


class _Planner:
    """One simulation of a file."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.changes: list[Change] = []
        self.altered: dict[int, Table] = {}
        """The large table of each change that stems from ALTER TABLE, by the change's index."""

    async def plan(self, statements: Sequence[FileStatement]) -> None:
        await self._check_syntax(statements)
        await self._catalog.load({name for statement in statements for name in statement.sql.names})
        for statement in statements:
            try:
                await self._catalog.apply_settings(statement.settings)
                self.changes += await self._plan_statement(statement)
            except (psycopg.ProgrammingError, psycopg.DataError) as error:
                raise statement.refuse(f"{format_error(error)}. Correct the file or the role's privileges") from error

    async def _check_syntax(self, statements: Sequence[FileStatement]) -> None:
        """Have the server parse all statements. It does so before it runs the first one, which fails on purpose."""
        text, starts = f"SELECT {SCHEMA}_syntax_check", []
        for statement in statements:
            starts.append(len(text))
            text += f";\n{statement.sql}"
        error = await self._catalog.attempt(text, keep=False)
        if isinstance(error, psycopg.errors.SyntaxError):
            position = int(error.diag.statement_position or len(text)) - 1
            index = max(0, sum(start < position for start in starts) - 1)
            statement, offset = statements[index], text.count("\n", starts[index] + len(";\n"), position)
            place = f" on line {statement.line + offset}" if offset else ""
            raise statement.refuse(f"{format_error(error)}{place}. Correct the file")

    async def _plan_statement(self, statement: FileStatement) -> list[Change]:
        sql, named = statement.sql, self._catalog.list_named(statement.sql.names)
        change = Change(statement, str(sql), blocks_clients=any(table.original for table in named))
        if sql.starts("alter table"):
            return await self._plan_alter_table(change)
        if sql.starts("create index", "create unique index"):
            return [await self._plan_index(change)]
        if sql.starts("update|delete|insert|merge|with|select|call|copy|refresh"):
            return [await self._plan_data(replace(change, blocks_clients=False))]
        if sql.starts("create"):
            return [await self._plan_creation(change)]
        if sql.starts("drop"):
            return [await self._plan_drop(change)]
        if sql.starts("vacuum|cluster|reindex|analyze|analyse"):
            return [self._plan_maintenance(change, named)]
        if sql.starts("set constraints", "lock"):
            return [replace(change, is_additive=sql.starts("set"))]
        if sql.starts("alter index|sequence|view") and sql.has("rename to"):
            if table := await self._catalog.find(sql[2:].skip("if exists").take_name()[0]):
                self._catalog.rename(table, sql.tokens[-1].text)
            self._catalog.is_exact = False
            return [change]
        target = sql[sql.find("on") + 1 :]
        is_recorded = (
            (sql.starts("comment") and target.starts("table|column|index|view|sequence"))
            or (sql.starts("grant|revoke") and named and target and not sql.has("(", _OTHER_GRANTS, "cascade"))
            or (sql.starts("alter sequence") and not sql.has("restart|owned|owner|set"))
        )
        if is_recorded or (sql.starts("alter sequence", "truncate") and named and not change.blocks_clients):
            return [replace(change, is_additive=sql.starts("comment|grant"))]
        return [await self._plan_unknown(change, named)]

    async def _plan_unknown(self, change: Change, named: Sequence[Table]) -> Change:
        statement, sql = change.statement, change.statement.sql
        large = next((table for table in named if table.is_large and table.original), None)
        is_risky = sql.starts("do") and sql.names & {"alter", "index", "update", "delete", "cluster", "reindex"}
        if large and is_risky and not statement.is_direct:
            raise statement.refuse(
                f"a DO block may lock or rewrite the large table {large}, and its statements cannot be run online. "
                f"Move them out of the block. {DIRECT_HINT}"
            )
        if sql.starts("alter domain"):
            await check_domain(self._catalog, statement)
        if sql.starts("alter type") and sql.has("add value"):
            await self._catalog.attempt(str(sql))
        elif sql.starts("do|alter"):
            self._catalog.is_exact = False
        if sql.starts("truncate"):
            for table in named:
                table.is_empty = True
            return replace(change, irreversible="it deletes data")
        return replace(change, irreversible=NO_UNDO)

    async def _find_table(self, statement: FileStatement, name: tuple[str, ...]) -> Table | None:
        table = await self._catalog.find(name)
        if table is None and self._catalog.is_exact and not statement.sql.starts("alter table if exists"):
            raise statement.refuse(f"the table {'.'.join(name)} does not exist. Check --dbname and search_path")
        return table

    async def _plan_alter_table(self, change: Change) -> list[Change]:
        statement = change.statement
        if statement.sql.starts("alter table all"):
            raise statement.refuse("it rewrites several tables. Use one statement for each")
        if (table := await self._find_table(statement, parse_alter_table(statement.sql)[0])) is None:
            return [replace(change, irreversible="" if self._catalog.is_exact else NO_UNDO)]
        changes = await AlterTablePlanner(self._catalog, statement, table).plan()
        if table.is_large and table.original and not statement.is_direct:
            self.altered |= dict.fromkeys(range(len(self.changes), len(self.changes) + len(changes)), table)
        return [part if part.is_slow else replace(part, blocks_clients=change.blocks_clients) for part in changes]

    async def _plan_index(self, change: Change) -> Change:
        statement, sql, catalog = change.statement, change.statement.sql, self._catalog
        index = IndexStatement.parse(sql)
        change = replace(change, is_additive=bool(index.name))
        if (table := await self._find_table(statement, index.table)) is None:
            return (
                replace(change, method=Method.STANDALONE, irreversible=NO_UNDO) if sql.has("concurrently") else change
            )
        existing = catalog.tables.get((table.schema, index.name))
        is_online = table.is_large and not statement.is_direct and not sql.has("on only")
        if (
            existing
            and not sql.has("if not exists")
            and not any(c.statement.sql.has("drop|rename") for c in self.changes)
        ):
            check_error(catalog, statement, psycopg.Error(f"the relation {existing} already exists"))
        if table.original and table.kind in "rp" and not existing:
            result = await catalog.attempt(f"{index.verb} ON {await catalog.get_copy(table)} {index.definition}")
            check_error(catalog, statement, result if isinstance(result, psycopg.Error) else None)
        if index.name:
            columns = [column.name for column in index.definition.get_list()]
            catalog.tables.setdefault((table.schema, index.name), Table(table.schema, index.name, "i", columns=columns))
        is_concurrent = is_online or sql.has("concurrently")
        return replace(change, method=Method.INDEX, table=str(table)) if is_concurrent else change

    async def _is_slow(self, query: str, named: Sequence[Table]) -> bool:
        """Return whether a query costs more than reading a large table, or may do so if it cannot be planned yet."""
        if any(table.is_large and not table.original for table in named):
            return True
        result = await self._catalog.attempt(f"EXPLAIN (FORMAT JSON) {query}", keep=False)
        if isinstance(result, psycopg.Error):
            return any(table.is_large for table in named)
        cost = sum(plan["Plan"]["Total Cost"] for plan in result[0][0] if "Plan" in plan)
        limit = self._catalog.session.limits.large_table_bytes / _BYTES_PER_COST_UNIT
        return bool(cost > limit) and any(table.is_large or table.kind == "v" for table in named)

    async def _plan_data(self, change: Change) -> Change:
        statement, sql, catalog = change.statement, change.statement.sql, self._catalog
        named = catalog.list_named(sql.names - {VERSION_TABLE})
        is_slow = not (sql.starts("insert") and "select" not in sql.names) and await self._is_slow(str(sql), named)
        change = replace(change, is_slow=is_slow, irreversible="it may change existing data")
        dml = DmlStatement.parse(sql) if sql.starts("update|delete") else None
        if dml is None and not sql.starts("insert"):
            large = [table for table in named if table.is_large and table.original]
            is_blocking = sql.starts("refresh") and not sql.has("concurrently", "with no data")
            if large and is_blocking and not statement.is_direct:
                raise statement.refuse(f"it blocks the readers of {large[0]}. Add CONCURRENTLY. {DIRECT_HINT}")
            if is_slow and large and sql.names & {"update", "delete"} and not statement.is_direct:
                raise statement.refuse(f"only a plain UPDATE or DELETE on {large[0]} can run in batches. {DIRECT_HINT}")
            catalog.is_exact = catalog.is_exact and not sql.starts("select|call")
            return change
        if (table := await self._find_table(statement, dml.table if dml else sql[2:].take_name()[0])) is None:
            return change
        table.is_empty = table.is_empty or sql.starts("delete")
        if not table.original or table.name == VERSION_TABLE:
            table.is_large = table.is_large or (is_slow and sql.starts("insert"))
            is_copy = not table.original and any(other.original for other in named)
            change = replace(change, filled=(frozenset([table.name]),) if is_copy else ())
            return replace(change, irreversible="" if table.kind != "v" else change.irreversible)
        change = replace(change, irreversible=f"it changes the data of {table}")
        if dml is not None and dml.columns and dml.columns <= table.new_columns:
            triggers = ", ".join(row[0] for row in await catalog.session.fetch(_TRIGGERS, [table.original, SCHEMA]))
            notes = (f"abort does not undo the effects of the triggers {triggers}",) if triggers else ()
            filled = tuple(frozenset((table.name, column)) for column in dml.columns)
            change = replace(change, irreversible="", notes=notes, filled=filled, is_additive="select" not in sql.names)
        if dml is None or not is_slow or not table.is_large or statement.is_direct:
            return replace(change, notes=(*change.notes, "it runs as a single statement")) if is_slow else change
        try:
            await find_batch_key(catalog.session, table.original, sql)
        except MigrationRefusedError as error:
            raise statement.refuse(str(error)) from error
        return replace(change, method=Method.BATCHES, table=str(table))

    async def _plan_creation(self, change: Change) -> Change:
        statement, sql, catalog = change.statement, change.statement.sql, self._catalog
        rest = sql.skip(*_CREATE_MODIFIERS, "recursive|constraint")
        if rest.starts("trigger|policy"):
            return change
        if not rest.starts("table|view|sequence"):
            is_recorded = rest.starts("type|domain|function|procedure|schema|extension")
            if is_recorded or rest.starts("collation|cast|operator|aggregate|text"):
                result = await catalog.attempt(str(sql))
                if isinstance(result, psycopg.Error) and rest.starts("extension|schema"):
                    check_error(catalog, statement, result)
                catalog.is_exact = catalog.is_exact and not isinstance(result, psycopg.Error)
            is_plain = is_recorded and not sql.has("or replace", "returns setof")
            return replace(
                change, irreversible="" if is_recorded else NO_UNDO, is_additive=is_plain, blocks_clients=False
            )
        name, definition = rest[1:].skip("if not exists").take_name()
        schema = next(iter(await catalog.list_schemas(name)), "")
        if (existing := catalog.tables.get((schema, name[-1]))) is not None:
            if not sql.has("if not exists", "or replace"):
                check_error(catalog, statement, psycopg.Error(f"the relation {existing} already exists"))
            return replace(change, irreversible=NO_UNDO if sql.has("or replace") and existing.original else "")
        is_query = definition.has("as") and not rest.starts("sequence")
        is_filled = is_query and not sql.has("with no data") and (rest.starts("table") or sql.has("materialized"))
        query = str(definition[definition.find("as") + 1 : definition.find("with data")])
        is_slow = is_filled and await self._is_slow(query, catalog.list_named(sql.names))
        kind = "p" if definition.has("partition by") else "v" if rest.starts("view") and not is_filled else "r"
        catalog.tables[schema, name[-1]] = Table(schema, name[-1], kind, is_slow)
        if rest.starts("sequence") and not definition.has("owned"):
            await catalog.attempt(str(sql))
        if kind != "v" and catalog.former_tables.get((schema, name[-1])):
            change = replace(change, irreversible=REPLACES)
        elif definition.starts("partition of"):
            parent = await catalog.find(definition[2:].take_name()[0])
            if parent is not None and parent.original:
                change = replace(change, irreversible=f"it receives the rows that clients write to {parent}")
        change = replace(change, filled=(frozenset(name[-1:]),) if is_filled and rest.starts("table") else ())
        is_additive = not is_query and not sql.names & {"like", "inherits", "partition"}
        return replace(
            change, is_slow=is_slow, is_additive=is_additive, blocks_clients=change.blocks_clients and not is_query
        )

    async def _plan_drop(self, change: Change) -> Change:
        sql, catalog = change.statement.sql, self._catalog
        rest = sql.skip("drop", "materialized|foreign")
        if not rest.starts("table|view|sequence|index"):
            if rest.starts("type|domain|function|procedure|schema|extension"):
                catalog.is_exact = False
            return replace(change, irreversible="" if rest.starts("trigger") and not sql.has("cascade") else NO_UNDO)
        names = [part.take_name()[0] for part in rest[1:].skip("concurrently", "if exists").split()]
        tables = [table for name in names if (table := await catalog.find(name))]
        for table in tables:
            catalog.remove(table)
        method = Method.STANDALONE if sql.has("concurrently") else Method.TRANSACTION
        lost = {*(name[-1] for name in names), *(name for table in tables for name in table.dependents)}
        dropped = tuple(frozenset([name]) for name in lost)
        if sql.has("cascade"):
            catalog.is_exact = False
            return replace(change, irreversible="it drops dependent objects", dropped=(*dropped, frozenset()))
        if rest.starts("index") or (not tables and catalog.is_exact and sql.has("if exists")):
            return replace(change, method=method)
        reason = "it drops data" if rest.starts("table|sequence") else NO_UNDO
        return replace(change, irreversible=reason, dropped=dropped)

    def _plan_maintenance(self, change: Change, named: Sequence[Table]) -> Change:
        statement, sql = change.statement, change.statement.sql
        is_blocking = (
            sql.starts("cluster") or "full" in sql.names or (sql.starts("reindex") and "concurrently" not in sql.names)
        )
        is_small = named and all(table.kind == "r" and not table.is_large for table in named)
        if is_blocking and not is_small and not statement.is_direct:
            raise statement.refuse(
                f"it blocks clients while it rebuilds {', '.join(map(str, named)) or 'many tables'}. "
                f"Use VACUUM without FULL, or REINDEX CONCURRENTLY. {DIRECT_HINT}"
            )
        if is_blocking and not sql.starts("vacuum"):
            return change
        method = Method.TRANSACTION if sql.starts("analyze|analyse") else Method.STANDALONE
        return replace(change, method=method, is_slow=any(table.is_large for table in named), blocks_clients=False)
