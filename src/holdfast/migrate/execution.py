"""The execution and the undo of operations. All functions are idempotent, and need no DCS."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import psycopg

from holdfast.migrate import online
from holdfast.migrate.backfill import drop_key_trigger, run_backfill
from holdfast.migrate.context import MigrationContext
from holdfast.migrate.planner import plan_migration
from holdfast.migrate.rewrite.steps import Rewrite
from holdfast.migrate.session import is_transient
from holdfast.migrate.statements import Sql, abbreviate
from holdfast.migrate.types import SCHEMA, Method, MigrationError, MigrationPlan, Operation, StatementError
from holdfast.migrate.undo import derive_undo, list_created, list_names, read_facts
from holdfast.postgres.session import format_error

PLAN_KEY: Final = "plan"
_CREATED_KEY: Final = "created"
_SELF_CLEANING: Final = {
    Method.INDEX: online.add_index,
    Method.VALIDATE: online.add_constraint,
    Method.NOT_NULL: online.set_not_null,
}
"""The methods that are undone at once if they fail, because their remains would reject the clients' writes."""


@contextmanager
def translate_errors(action: str) -> Iterator[None]:
    """Raise an error of the server as `StatementError`."""
    try:
        yield
    except psycopg.Error as error:
        detail = f" ({error.diag.message_detail})" if error.diag.message_detail else ""
        raise StatementError(f"could not {action}: {format_error(error)}{detail}") from error


def parse_plan(value: Any) -> MigrationPlan:
    return MigrationPlan.from_json(json.dumps(value).encode())


async def store_plan(context: MigrationContext, plan: MigrationPlan, values: dict[str, Any] | None = None) -> None:
    """Create the progress table with the plan and ``values``, for all roles under which the file runs."""
    session, roles = context.session, set[str]()
    for settings in {(), *(operation.settings for operation in plan.operations)}:
        await session.use_settings(settings)
        roles.update(role for (role,) in await session.read("SELECT quote_ident(current_user)"))
    await session.use_settings(())

    async def store() -> None:
        await context.progress.create()
        for role in roles:
            await session.execute(f"GRANT USAGE ON SCHEMA {SCHEMA} TO {role}")
            await session.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {SCHEMA} TO {role}")
        for key, value in {**(values or {}), PLAN_KEY: json.loads(plan.to_json())}.items():
            await context.progress.put(key, value)

    await session.transaction(store, exclusive=False)


async def run_operation(context: MigrationContext, operation: Operation) -> None:
    """Execute what remains of an operation, and mark its key. Raises `MigrationError`."""
    session, action = context.session, f"run line {operation.line} ({abbreviate(operation.statements[0])})"
    with translate_errors(action):
        await session.use_settings(operation.settings)
        if operation.method is Method.TRANSACTION:
            await context.progress.once(operation.key, lambda: _run_transaction(context, operation))
            if any(map(_is_setting, operation.statements)):
                await session.close()  # ends the settings, which may have been local to the file's transaction
            return
        if await context.progress.read(operation.key):
            return
        if operation.method in _SELF_CLEANING:
            try:
                await _SELF_CLEANING[operation.method](context, operation)
            except psycopg.Error:
                await undo_operation(context, operation)
                raise
        elif operation.method is Method.BATCHES:
            await run_backfill(context, operation)
        elif operation.method is Method.REWRITE:
            await Rewrite(context, operation).run()
            if operation.is_deferred:
                await Rewrite(context, operation).contract()
        elif operation.table and Sql.parse(operation.statements[0]).has("detach partition"):
            await _detach_partition(context, operation)
        else:
            await _run_standalone(context, operation)
        await session.transaction(lambda: context.progress.put(operation.key, True), exclusive=False)


def _is_setting(statement: str) -> bool:
    return statement.lower().startswith(("set ", "reset ", "select set_config"))


async def _run_transaction(context: MigrationContext, operation: Operation) -> None:
    session = context.session
    names = set() if operation.is_deferred else await list_names(session, operation.statements)
    before = await read_facts(session, names) if names else []
    for statement in operation.statements:
        try:
            await session.execute(statement)
            if _is_setting(statement):  # such as RESET ALL
                await session.execute(f"SET LOCAL lock_timeout = {session.limits.lock_timeout_ms}")
        except psycopg.Error as error:
            if len(operation.statements) == 1 or is_transient(error):
                raise
            with translate_errors(f"run the transaction on line {operation.line} ({abbreviate(statement)})"):
                raise
    after = await read_facts(session, names) if names else []
    if any(map(_is_setting, operation.statements)):  # a role that the transaction has set cannot store the progress
        await session.execute("SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE")
    if names:
        created = await context.progress.get(_CREATED_KEY) or []
        await context.progress.put(f"{operation.key}.undo", derive_undo(before, after, created))
        await context.progress.put(_CREATED_KEY, created + list_created(before, after))


async def _run_standalone(context: MigrationContext, operation: Operation) -> None:
    session, sql = context.session, Sql.parse(operation.statements[0])
    text = str(sql)
    if sql.starts("drop index"):
        name = sql.skip("drop index concurrently", "if exists")
        text = f"DROP INDEX CONCURRENTLY IF EXISTS {name}"

        async def read_definition() -> list[str]:
            lookup = "to_regclass(%s)" if sql.has("if exists") else "%s::regclass"
            query = f"SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indexrelid = {lookup} AND indisvalid"
            rows = await session.fetch(query, [str(name[: name.find("restrict")])])
            # The drop may fail, and leave the index valid or invalid.
            return [definition.replace(" INDEX ", " INDEX CONCURRENTLY IF NOT EXISTS ", 1) for (definition,) in rows]

        await context.progress.once(f"{operation.key}.undo", read_definition, exclusive=False)

    async def run() -> None:
        await session.read("SELECT")  # detects a failover
        await session.execute(text)

    await session.retry(run)


async def _detach_partition(context: MigrationContext, operation: Operation) -> None:
    """Run or complete DETACH PARTITION CONCURRENTLY, which commits twice and cannot be repeated."""
    session, sql = context.session, Sql.parse(operation.statements[0])
    query = "SELECT inhdetachpending FROM pg_inherits WHERE inhrelid = %s::regclass AND inhparent = %s::regclass"
    parameters = [str(sql[sql.find("detach partition") + 2 : -1]), operation.table]

    async def detach() -> None:
        if (state := await session.read(query, parameters)) or not was_attached:
            await session.execute(f"{sql[:-1]} FINALIZE" if state == [(True,)] else str(sql))

    key = f"{operation.key}.plan"
    was_attached = await context.progress.once(key, lambda: session.fetch(query, parameters), exclusive=False)
    await session.retry(detach)


async def undo_operation(context: MigrationContext, operation: Operation) -> None:
    """Undo a complete or partial operation, and forget its progress. Raises `MigrationError`.

    The recorded statements are planned like a file, so that they too run online.
    """
    session, progress, keys = context.session, context.progress, [operation.key]
    with translate_errors(f"undo line {operation.line}"):
        await session.use_settings(operation.settings)
        if operation.method is Method.REWRITE:
            await Rewrite(context, operation).undo()
        elif operation.method is Method.BATCHES:
            await drop_key_trigger(context, operation)
        elif statements := await progress.read(f"{operation.key}.undo"):
            if (stored := await progress.read(f"{operation.key}.undo_plan")) is None:
                script = ";\n".join((*operation.settings, "BEGIN", *statements, "COMMIT"))
                plan = await plan_migration(context, "undo", script, contract=True, key_prefix=f"u{operation.key}x")
                stored = json.loads(plan.to_json())
                await session.transaction(lambda: progress.put(f"{operation.key}.undo_plan", stored), exclusive=False)
            for step in parse_plan(stored).operations:
                await run_operation(context, replace(step, is_deferred=True, line=operation.line))
                keys.append(step.key)
        await session.transaction(lambda: progress.delete_below(*keys), exclusive=False)


async def check_undo(context: MigrationContext, operations: Sequence[Operation]) -> None:
    """Raise `MigrationRefusedError` if a rewrite cannot be undone, before anything is."""
    for operation in operations:
        if operation.method is Method.REWRITE:
            await context.session.use_settings(operation.settings)
            try:
                await Rewrite(context, operation).check_undo()
            except MigrationError as error:
                # A later step may have renamed the table or a column. The undo checks again after that of the step.
                if operation is operations[-1] or not isinstance(error.__cause__, psycopg.ProgrammingError):
                    raise


async def contract_rewrites(context: MigrationContext, plan: MigrationPlan) -> None:
    """Drop the former tables of the completed rewrites."""
    with translate_errors("end the rewrites"):
        for operation in plan.operations:
            if operation.method is Method.REWRITE and await context.progress.read(operation.key):
                await context.session.use_settings(operation.settings)
                await Rewrite(context, operation).contract()
