"""The execution of one transaction of a file, exactly once."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

import psycopg

from holdfast.api.client import ClusterClient
from holdfast.features.migrate.backfill import run_backfill
from holdfast.features.migrate.forms import PlannedTransaction
from holdfast.features.migrate.key_log import list_key_logs
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.preparation import prepare
from holdfast.features.migrate.progress import MigrationProgress, Position
from holdfast.features.migrate.rewrite.steps import Rewrite
from holdfast.features.migrate.rewrite.swap import (
    forbid_access,
    lock_for_swap,
    swap_in_empty_table,
    swap_in_shadow_table,
)
from holdfast.features.migrate.rows import ROW_CHANGES
from holdfast.features.migrate.session import OWN_BEGIN, MigrationSession, Row
from holdfast.features.migrate.statements import Statement, Transaction
from holdfast.features.migrate.types import Method, compute_checksum

_NEEDS_AUTOCOMMIT: Final = (psycopg.errors.ActiveSqlTransaction, psycopg.errors.InvalidTransactionTermination)
_SETTINGS: Final = """
SELECT name, setting, current_user FROM pg_catalog.pg_settings
WHERE source OPERATOR(pg_catalog.=) 'session' AND name OPERATOR(pg_catalog.<>) 'lock_timeout'
"""
_SETS_PLACEHOLDER: Final = re.compile(r"advisory_lock|set_config|\bset\s+\w+\.\w+", re.IGNORECASE)
"""Advisory locks and custom settings are not in pg_settings."""
_TEMPORARY: Final = """
SELECT EXISTS (SELECT FROM pg_catalog.pg_depend WHERE refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema()
               AND refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass)
"""


def extend_checksum(checksum: str, transaction: Transaction) -> str:
    """Return the checksum of the transactions of ``checksum`` followed by another."""
    return compute_checksum(checksum + transaction.text)[:16]


async def begin_in_place(
    session: MigrationSession, plan: PlannedTransaction, rewrites: Sequence[Rewrite], locks: Sequence[str] = ()
) -> None:
    """Run what precedes the file's statements, including the statements in ``locks``."""
    await session.execute(f"SET LOCAL lock_timeout = {session.limits.lock_timeout_ms}")
    for log in list_key_logs(session, plan.prebuilt):
        await log.finish()
    # Dropping a proof locks both of its tables, so what it has proved remains true.
    proofs = [item.drop for item in plan.prebuilt if item.drop]
    if proofs or locks:
        await session.execute("; ".join((*proofs, *locks)))
    for rewrite in rewrites:
        await swap_in_empty_table(session, rewrite)


async def run_in_place(
    session: MigrationSession, plan: PlannedTransaction, statement: Statement, rewrites: Sequence[Rewrite]
) -> None:
    """Run a statement, or what takes its place in the online form."""
    # A default, an index or a partition bound of another table can call any function. While a table is empty, each
    # UPDATE and DELETE belongs to a shadow table, whose expressions have been checked.
    is_moved = any(statement in shadow.statements for shadow in plan.shadows)
    may_call = statement.kind not in ROW_CHANGES and not is_moved
    async with forbid_access(session, rewrites if may_call else (), statement.line):
        for text in plan.replacements.get(statement, [statement.text]):
            await session.run_statement(statement, text)
    for rewrite in rewrites:
        if rewrite.shadow.swap_at is statement:
            await swap_in_shadow_table(session, rewrite)


async def validate(session: MigrationSession, validations: Iterable[str]) -> None:
    """Mark foreign keys as valid. Their rows are known to satisfy them, and this blocks no client."""
    for statement in validations:
        session.report(statement)
        await session.run_ddl(statement)


class Executor:
    """The runner of the transaction at the recorded position. Raises `psycopg.Error` and `MigrationError`."""

    def __init__(self, cluster: ClusterClient, session: MigrationSession, progress: MigrationProgress) -> None:
        self._cluster = cluster
        self._session = session
        self._progress = progress
        self._pacer = Pacer(cluster, session)

    async def run(self, plan: PlannedTransaction) -> None:
        transaction = plan.transaction
        current = self._progress.position
        checksum = extend_checksum(current.checksum, transaction)
        started = replace(current, started=checksum, validations=())
        end = replace(
            current, done=current.done + 1, checksum=checksum, started="", batch=None, validations=plan.validations
        )
        if plan.method is Method.BATCHES:
            await run_backfill(self._session, self._progress, self._pacer, transaction.statements[0], started)
            await self._progress.record(end)
            return
        if transaction.may_commit_itself:  # a failed attempt in a transaction would consume values of sequences
            await self._run_alone(transaction.statements[0], started, end)
            return
        try:
            await self._run_transaction(plan, end)
        except _NEEDS_AUTOCOMMIT:
            if transaction.is_block or plan.is_online:
                raise
            await self._run_alone(transaction.statements[0], started, end)
        await validate(self._session, plan.validations)

    async def _run_alone(self, statement: Statement, started: Position, end: Position) -> None:
        """Run a statement that commits by itself. It waits for its locks, because it cannot be rolled back."""
        is_repeated = self._progress.position.started == started.started
        settings = await self._session.fetch(_SETTINGS)
        await self._progress.record(started)
        try:
            await self._session.execute(statement.text)
        except psycopg.Error as error:
            is_dropped = statement.kind == "DropStmt" and isinstance(error, psycopg.errors.UndefinedObject)
            if not (is_repeated and is_dropped):
                error.add_note(f"line {statement.line}")
                raise
        has_changed = end.has_changed_settings or await self._has_changed_settings(statement, settings)
        ((has_temporary,),) = await self._session.fetch(_TEMPORARY)
        position = replace(end, has_changed_settings=has_changed, has_temporary_objects=has_temporary)
        # The outcome of a later transaction shows whether the statement has survived a failover.
        await self._session.own_transaction(lambda: self._progress.register(position))
        self._progress.confirm()

    async def _has_changed_settings(self, statement: Statement, before: list[Row]) -> bool:
        return bool(_SETS_PLACEHOLDER.search(statement.text)) or before != await self._session.fetch(_SETTINGS)

    async def _run_transaction(self, plan: PlannedTransaction, end: Position) -> None:
        session = self._session
        transaction = plan.transaction
        rewrites = await prepare(session, plan, self._pacer) if plan.is_online else []
        locks = await self._list_locks(plan)
        logs = list_key_logs(session, plan.prebuilt)
        has_logs = bool(rewrites or logs)
        # Registration takes a snapshot, so it must follow the file's SET TRANSACTION and LOCK.
        leading = next((n for n, s in enumerate(transaction.statements) if s.takes_snapshot or has_logs), None)
        is_registered = leading is not None and transaction.end == "COMMIT"

        async def work() -> None:
            for statement in transaction.statements[:leading]:
                await session.run_statement(statement)
            if leading is None:
                return
            if is_registered:
                await self._progress.register(end)
            for log in logs:
                await log.catch_up()
            async with lock_for_swap(self._cluster, session, rewrites):
                await begin_in_place(session, plan, rewrites, locks)
                position = await self._run_statements(plan, transaction.statements[leading:], rewrites, end)
                if is_registered:
                    await self._progress.amend(position)
                await session.end(transaction.end)

        await session.transaction(work, begin=OWN_BEGIN if has_logs else transaction.begin, end=transaction.end)
        if is_registered:
            self._progress.confirm()
        else:
            await self._progress.record(end)

    async def _list_locks(self, plan: PlannedTransaction) -> list[str]:
        locks = []
        for table, mode in plan.locks:
            may_lock = f"SELECT WHERE has_table_privilege({table.oid_sql}, 'UPDATE, DELETE, TRUNCATE')"
            if await self._session.read_catalog(may_lock):
                locks.append(f"LOCK ONLY {table.sql} IN {mode} MODE")
        return locks

    async def _run_statements(
        self, plan: PlannedTransaction, statements: Sequence[Statement], rewrites: Sequence[Rewrite], end: Position
    ) -> Position:
        """Run the statements, and return ``end`` with the session state that a new session would lack."""
        session = self._session
        has_changed = end.has_changed_settings
        for statement in statements:
            before = await session.fetch(_SETTINGS) if statement.is_procedural else []
            await run_in_place(session, plan, statement, rewrites)
            if statement.is_procedural:
                has_changed |= await self._has_changed_settings(statement, before)
        # Deferred triggers could catch a lock timeout.
        ((has_temporary,),) = await session.fetch(f"{_TEMPORARY}; SET LOCAL lock_timeout = 0")
        return replace(end, has_changed_settings=has_changed, has_temporary_objects=has_temporary)
