"""Indexes and constraints on large tables, without locks that block clients during a scan.

Each function records under the key ``KEY.undo`` the statements that undo what it has done so far.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from typing import Any, Final

import psycopg

from holdfast.config.timeouts import MIGRATION_MAX_RETRY_DELAY_S, MIGRATION_REPORT_INTERVAL_S
from holdfast.migrate.context import MigrationContext
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.statements import IndexStatement, Sql, get_constraint, parse_alter_table
from holdfast.migrate.types import SCHEMA, MigrationError, Operation, StatementError
from holdfast.migrate.undo import derive_undo, read_facts
from holdfast.model.quoting import quote_identifier

_LEAVES: Final = """
SELECT c.oid::regclass::text, n.nspname, c.relname, c.oid = t FROM CAST(%s AS regclass) AS t, pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'm') AND c.oid IN (SELECT t UNION SELECT relid FROM pg_partition_tree(t)) ORDER BY 1
"""
_IS_NAME_USED: Final = """
SELECT FROM pg_namespace n WHERE nspname = %s AND %s IN (SELECT relname FROM pg_class WHERE relnamespace = n.oid
    UNION ALL SELECT conname FROM pg_constraint WHERE connamespace = n.oid AND %s)
"""
_BUILD_PROGRESS: Final = """
SELECT pid, phase, nullif(current_locker_pid, 0) FROM pg_stat_progress_create_index
WHERE relid = %s::regclass AND datname = current_database()
"""
_UNVALIDATED: Final = "SELECT conname FROM pg_constraint WHERE conrelid = %s::regclass AND NOT convalidated"


async def add_index(context: MigrationContext, operation: Operation) -> None:
    """Run CREATE INDEX, or add a unique or primary key constraint, by way of a concurrent build."""
    session, key, drops = context.session, operation.key, operation.statements[1:]

    async def prepare() -> dict[str, Any]:
        sql = Sql.parse(operation.statements[0])
        is_index = sql.starts("create")
        plan = await (_plan_index(session, operation.table, sql) if is_index else _plan_constraint(session, operation))
        await context.progress.put(f"{key}.undo", [f"DROP INDEX IF EXISTS {name}" for _, name, _ in plan["builds"]])
        return plan

    async def finish() -> None:
        names = Sql.parse(operation.table).names
        before = [f for f in await read_facts(session, names) if f.name != f"{SCHEMA}_{key}"] if drops else []
        await session.execute(";".join((*drops, plan["finish"])))
        undo = derive_undo(before, await read_facts(session, names)) if drops else [plan["undo"]]
        await context.progress.put(f"{key}.undo", undo)

    plan = await context.progress.once(f"{key}.plan", prepare, exclusive=False)
    if await context.progress.read(f"{key}.finish") is None:
        for table, name, statement in plan["builds"]:
            await build_index(context, table, name, statement)
        if "finish" in plan:
            await context.progress.once(f"{key}.finish", finish)


async def _plan_index(session: MigrationSession, table: str, sql: Sql) -> dict[str, Any]:
    """Return the builds for CREATE INDEX. On a partitioned table, the statement itself then attaches them."""
    index, (schema, relname) = IndexStatement.parse(sql), Sql.parse(table).take_name()[0]
    unnamed = f"{index.verb} ON pg_temp.{quote_identifier(relname)} {index.definition}"
    name = index.name or (await _try_index(session, schema, relname, unnamed))[0]
    # An invalid index of this name is the remainder of a failed build, which IF NOT EXISTS would accept.
    existing = await session.fetch(
        "SELECT indisvalid OR indrelid <> %s::regclass OR relkind = 'I' FROM pg_class "
        "LEFT JOIN pg_index ON indexrelid = oid WHERE oid = to_regclass(%s)",
        [table, qualified := quote_identifier(schema, name)],
    )
    if existing and existing != [(False,)]:
        if sql.has("if not exists"):
            return {"builds": []}
        raise StatementError(f"could not create index {qualified}: the name is in use")
    plan: dict[str, Any] = {"builds": []}
    for leaf, leaf_schema, leaf_name, is_table in await session.fetch(_LEAVES, [table]):
        part = name
        if not is_table:
            unnamed = f"{index.verb} ON pg_temp.{quote_identifier(leaf_name)} {index.definition}"
            part, _ = await _try_index(session, leaf_schema, leaf_name, unnamed)
            plan["finish"] = f"{index.verb} {quote_identifier(name)} ON {table} {index.definition}"
            plan["undo"] = f"DROP INDEX IF EXISTS {qualified}"
        statement = f"{index.verb} CONCURRENTLY {quote_identifier(part)} ON {leaf} {index.definition}"
        plan["builds"].append((leaf, quote_identifier(leaf_schema, part), statement))
    return plan


async def _plan_constraint(session: MigrationSession, operation: Operation) -> dict[str, Any]:
    """Return the build for a key. If it replaces others, its index has a temporary name until they are dropped."""
    table, (sql, *drops) = operation.table, map(Sql.parse, operation.statements)
    freed = [part[2:].skip("if exists").name for drop in drops for part in parse_alter_table(drop)[1].split()]
    (schema, relname), action = Sql.parse(table).take_name()[0], parse_alter_table(sql)[1]
    constraint = get_constraint(action) or action
    probe = f"ALTER TABLE pg_temp.{quote_identifier(relname)} {action}"
    name, text = await _try_index(session, schema, relname, probe, freed)
    index = f"{SCHEMA}_{operation.key}" if drops else name
    quoted, definition = quote_identifier(name), IndexStatement.parse(Sql.parse(text)).definition
    tablespace = constraint[constraint.find("tablespace") :][:2]
    kind = "PRIMARY KEY" if constraint.starts("primary") else "UNIQUE"
    timing = constraint[constraint.find("deferrable|initially", "not deferrable") :]
    build = f"CREATE UNIQUE INDEX CONCURRENTLY {quote_identifier(index)} ON {table} {definition} {tablespace}"
    return {
        "builds": [(table, quote_identifier(schema, index), build)],
        "finish": f"ALTER TABLE {table} ADD CONSTRAINT {quoted} {kind} USING INDEX {quote_identifier(index)} {timing}",
        "undo": f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {quoted}",
    }


async def _try_index(
    session: MigrationSession, schema: str, relname: str, statement: str, freed: Collection[str] = ()
) -> tuple[str, str]:
    """Return the name and definition of the index that ``statement`` creates on an empty temporary copy of a table.

    The server chooses the name. Names in use in ``schema``, except ``freed``, are occupied in the temporary schema too.
    """
    copy, used = f"pg_temp.{quote_identifier(relname)}", list[str]()
    while True:
        await session.execute(f"SAVEPOINT probe; CREATE TABLE {copy} (LIKE {quote_identifier(schema, relname)})")
        for name in used:
            await session.execute(f"CREATE SEQUENCE pg_temp.{quote_identifier(name)}")
        await session.execute(statement)
        ((name, definition),) = await session.fetch(
            "SELECT relname, pg_get_indexdef(oid) FROM pg_index JOIN pg_class ON oid = indexrelid "
            "WHERE indrelid = %s::regclass",
            [copy],
        )
        await session.execute("ROLLBACK TO probe")
        if name in freed or not await session.fetch(_IS_NAME_USED, [schema, name, statement.startswith("ALTER")]):
            return name, definition
        used.append(name)


async def build_index(context: MigrationContext, table: str, name: str, statement: str) -> None:
    """Run CREATE INDEX CONCURRENTLY until the index ``name`` (quoted and qualified) is valid."""
    session = context.session

    async def build() -> None:
        is_reported = False
        while rows := await session.read(_BUILD_PROGRESS, [table]):  # the backend of a killed command may still build
            if not is_reported:
                context.report(f"waiting: process {rows[0][0]} is building an index on {table}")
                is_reported = True
            await asyncio.sleep(MIGRATION_MAX_RETRY_DELAY_S / 4)
        state = await session.read("SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%s)", [name])
        if state != [(True,)]:
            if state:
                await session.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {name}")
            await session.execute(statement)

    async def report_progress() -> None:
        while True:
            await asyncio.sleep(MIGRATION_REPORT_INTERVAL_S)
            with contextlib.suppress(psycopg.Error, MigrationError):
                for _, phase, locker in await observer.read(_BUILD_PROGRESS, [table]):
                    context.report(f"index {name}: {phase}" + (f" (process {locker})" if locker else ""))

    observer = MigrationSession(session.dsn, session.limits, lambda _: None)
    reporter = asyncio.create_task(report_progress())
    try:
        await session.retry(build)
    finally:
        reporter.cancel()
        await asyncio.wait([reporter])
        await observer.close()


async def add_constraint(context: MigrationContext, operation: Operation) -> None:
    """Add a check or foreign key constraint as NOT VALID, and validate it in another transaction."""
    await _add_and_validate(context, operation, operation.statements[0])


async def set_not_null(context: MigrationContext, operation: Operation) -> None:
    """Run SET NOT NULL, which skips its scan if a valid check constraint proves it (manual, ALTER TABLE)."""
    session, table, key = context.session, operation.table, operation.key
    action = parse_alter_table(Sql.parse(operation.statements[0]))[1]
    column, check = action.skip("alter", "column")[:1], quote_identifier(f"{SCHEMA}_{key}")

    async def is_nullable() -> bool:
        query = "SELECT FROM pg_attribute WHERE attrelid = %s::regclass AND attname = %s AND attnotnull"
        return not await session.fetch(query, [table, column.name])

    async def finish() -> None:
        await session.execute(f"{operation.statements[0]}; ALTER TABLE {table} DROP CONSTRAINT {check}")
        await context.progress.put(f"{key}.undo", [f"ALTER TABLE {table} ALTER COLUMN {column} DROP NOT NULL"])

    if await context.progress.once(f"{key}.plan", is_nullable, exclusive=False):
        # Unlike IS NOT NULL alone, this form is also right for a column of a composite type.
        statement = f"ALTER TABLE {table} ADD CONSTRAINT {check} CHECK ({column} IS DISTINCT FROM NULL)"
        await _add_and_validate(context, operation, statement)
        await context.progress.once(f"{key}.finish", finish)


async def _add_and_validate(context: MigrationContext, operation: Operation, statement: str) -> None:
    session, table, key = context.session, operation.table, operation.key

    async def add() -> list[str]:
        before = await session.fetch(_UNVALIDATED, [table])
        await session.execute(f"{statement} NOT VALID")
        after = await session.fetch(f"{_UNVALIDATED} AND conparentid = 0", [table])
        names = [quote_identifier(*row) for row in after if row not in before]
        await context.progress.put(f"{key}.undo", [f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {n}" for n in names])
        return names

    async def validate() -> None:
        for name in names:
            await session.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {name}")

    names = await context.progress.once(f"{key}.add", add)
    await context.progress.once(f"{key}.validate", validate, exclusive=False)
