"""The plan of a file, made by running it on a copy of the schema.

A transaction that would block clients for long is run twice: as written, and in its online form on a second copy.
The form is accepted only if pg_dump finds no difference.
"""

import contextlib
import difflib
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import psycopg

from holdfast.api.client import ClusterClient
from holdfast.core.model.quoting import quote_literal
from holdfast.features.migrate.backfill import find_batch_key
from holdfast.features.migrate.effects import find_filled_table, observe, read_foreign_keys, read_locks, read_tables
from holdfast.features.migrate.execution import begin_in_place, run_in_place, validate
from holdfast.features.migrate.forms import Effect, PlannedTransaction, Table
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.preparation import check_database, prepare, remove_preparations
from holdfast.features.migrate.rewrite.preflight import check_login, check_space, check_table
from holdfast.features.migrate.rewrite.swap import lock_for_swap
from holdfast.features.migrate.rules import derive_form, find_blocking
from holdfast.features.migrate.scratch import SKIP_HINT, ScratchServer
from holdfast.features.migrate.session import MigrationSession, describe_error
from holdfast.features.migrate.statements import (
    BATCH,
    DIRECT,
    Statement,
    Transaction,
    abbreviate,
    copy_node,
    find_nodes,
    format_statement,
    list_settings,
    refuse_line,
)
from holdfast.features.migrate.types import (
    BlockingError,
    Method,
    MigrationError,
    MigrationRefusedError,
    NoOnlineFormError,
)

MIGRATION_REHEARSAL_TIMEOUT_MS = 20_000
"""Time after which a query or a DO block is skipped in the rehearsal on a copy of the schema."""


REFUSAL_FACTOR: Final = 8
"""Without an online form, a table of up to this many times ``large_table_bytes`` is changed under its lock."""
_SIZES: Final = """
SELECT nspname, relname, size, sum(size) OVER (PARTITION BY root) FROM (
    SELECT nspname, relname, coalesce(pg_partition_root(c.oid)::oid, c.oid) AS root,
           coalesce(pg_relation_size(c.oid), 0) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0) AS size
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind IN ('r', 'm') AND nspname !~ '^(pg_|information_schema$)') AS sizes
"""
"""The bytes of each table, and of all partitions to which it belongs."""
_UNBOUNDED: Final = re.compile(r"\b(generate_series|pg_sleep|loop|recursive|copy)\b", re.IGNORECASE)
"""Work that can be slow although it reads no large table."""
_COPIED_SETTINGS: Final = (
    "search_path",
    "DateStyle",
    "IntervalStyle",
    "TimeZone",
    "default_tablespace",
    "check_function_bodies",
)
_UNVALIDATED: Final = """
SELECT format('ALTER TABLE %s VALIDATE CONSTRAINT %I', conrelid::regclass, conname) FROM pg_constraint
WHERE contype = 'f' AND NOT convalidated AND conparentid = 0
"""
_BYPASSES_POLICIES: Final = "SELECT oid FROM pg_roles WHERE rolname = current_user AND (rolsuper OR rolbypassrls)"
_INCONCLUSIVE_STATES: Final = ("42501", "3D000", "57014", "08", "2F", "HV")
"""Errors that the copy causes: its privileges, its name, its timeout and its lack of connections."""
_DATA_STATES: Final = ("02", "20", "21", "22", "23", "P0", "55000")
_GLOBAL_OBJECTS: Final = (
    "Role",
    "Subscription",
    "Publication",
    "EventTrig",
    "TableSpace",
    "Fdw",
    "Foreign",
    "UserMapping",
)
_NEEDS_AUTOCOMMIT: Final = ("25001", "2D000")


def plan_as_written(transactions: Sequence[Transaction]) -> list[PlannedTransaction]:
    """Return a plan that needs no rehearsal."""
    return [PlannedTransaction(t, Method.BATCHES if BATCH in t.directives else Method.AS_WRITTEN) for t in transactions]


@contextlib.asynccontextmanager
async def open_planner(
    cluster: ClusterClient,
    source: MigrationSession,
    scratch: ScratchServer,
    transactions: Sequence[Transaction],
    done: Sequence[Transaction],
) -> AsyncIterator[Planner]:
    """Yield a planner for the ``transactions`` that follow ``done``. ``source`` is only read."""
    statements = [statement for transaction in transactions for statement in transaction.statements]
    roles = {role.rolename for s in statements if not s.runs_code for role in find_nodes(s.node, "RoleSpec")} - {""}
    async with scratch.copy_schema(source, roles) as dsn:
        planner = Planner(cluster, source, scratch, dsn)
        try:
            await planner.start(done)
            yield planner
        finally:
            await planner.copy.close()


def _without_roles(transaction: Transaction) -> Transaction:
    """Return a transaction without its changes of role, because one role owns all objects of a copy."""
    return replace(transaction, statements=tuple(s for s in transaction.statements if not _changes_role(s)))


def _changes_role(statement: Statement) -> bool:
    return statement.kind == "VariableSetStmt" and statement.node.name in ("role", "session_authorization")


def _changes_owner(statement: Statement) -> bool:
    return statement.kind == "ReassignOwnedStmt" or any(
        command.HasField("newowner") for command in find_nodes(statement.node, "AlterTableCmd")
    )


def _is_inconclusive(statement: Statement, error: psycopg.Error) -> bool:
    """Return whether a statement that fails on the copy may succeed on the database."""
    state = error.sqlstate or ""
    if statement.runs_code and state.startswith(_DATA_STATES):
        return True
    return state.startswith(_INCONCLUSIVE_STATES) or any(word in statement.kind for word in _GLOBAL_OBJECTS)


def _suggest_remedy(transaction: Transaction, blocking: Statement) -> str:
    if len(transaction.statements) == 1:
        return "To accept the lock, put `-- holdfast: direct` before it"
    return (
        f"If the transaction need not be atomic, split it so that line {blocking.line} "
        f"(`{abbreviate(blocking.text, 60)}`) runs by itself, and run the file again; "
        "`holdfast manual admin/migrations` says when that is safe. "
        "To accept the lock instead, put `-- holdfast: direct` before the transaction"
    )


class Planner:
    """A copy of the schema, which follows the file transaction by transaction."""

    def __init__(self, cluster: ClusterClient, source: MigrationSession, scratch: ScratchServer, dsn: str) -> None:
        self._cluster = cluster
        self._source = source
        self._scratch = scratch
        self.copy = MigrationSession(dsn, source.limits, lambda _: None)
        self._settings: list[str] = []
        self._original: dict[int, Table] = {}
        self._names: dict[int, Table] = {}
        self._large_bytes: dict[int, int] = {}
        self._role_changes: list[Statement] = []
        self._owner_changes: list[Effect] = []
        self._extensions: set[Statement] = set()

    async def start(self, done: Sequence[Transaction]) -> None:
        self._settings = list_settings([_without_roles(transaction) for transaction in done])
        (values,) = await self._source.fetch(
            "SELECT " + ", ".join(f"pg_catalog.current_setting('{n}')" for n in _COPIED_SETTINGS)
        )
        for name, value in zip(_COPIED_SETTINGS, values, strict=True):
            self._settings.append(f"SELECT pg_catalog.set_config('{name}', {quote_literal(value)}, false)")
        await self._open(self.copy)
        await remove_preparations(self.copy)
        self._original = await read_tables(self.copy)
        self._names = dict(self._original)
        rows = await self._source.read_catalog(_SIZES)
        limit_bytes = self._source.limits.large_table_bytes
        sizes = {(schema, name): size for schema, name, size, total in rows if total > limit_bytes}
        for oid, table in self._original.items():
            if size_bytes := sizes.get((table.schema, table.name)):
                self._large_bytes[oid] = size_bytes

    async def _open(self, session: MigrationSession) -> None:
        await session.open()
        for statement in self._settings:
            with contextlib.suppress(psycopg.Error):  # it needs a superuser
                await session.execute(statement)

    async def plan(self, transaction: Transaction) -> PlannedTransaction:
        """Plan the next transaction. Raises `MigrationRefusedError`, after which the planner cannot continue."""
        try:
            plan = await self._plan(transaction)
        except psycopg.Error as error:
            if self._source.connection.broken:
                raise
            raise MigrationRefusedError(
                f"the file fails on a copy of the schema: {describe_error(error)}. Correct it. If it fails only "
                f"because the copy has no rows and no superuser's objects, {SKIP_HINT}"
            ) from error
        self._settings += list_settings([_without_roles(transaction)])
        self._role_changes += [s for s in transaction.statements if _changes_role(s) and not s.node.is_local]
        return plan

    async def _plan(self, transaction: Transaction) -> PlannedTransaction:
        (plan,) = plan_as_written([transaction])
        first = transaction.statements[0]
        if plan.method is Method.BATCHES:
            await self._check_row_security(first, (await find_batch_key(self.copy, first)).table)
        tables = await read_tables(self.copy)
        foreign_keys = await read_foreign_keys(self.copy)
        effects, locks = await self._run(transaction)
        self._owner_changes += [effect for effect in effects if _changes_owner(effect.statement)]
        lockable = [(tables[oid], mode) for oid, mode in locks if oid in tables and tables[oid].kind in "rp"]
        is_concurrent = first.kind == "IndexStmt" and first.node.concurrent
        known = set(self._original.values())  # clients also use a new table that has taken an old name
        slow = find_blocking(effects, {oid: t for oid, t in tables.items() if oid in self._original or t in known})
        cause = ""
        if slow and DIRECT not in transaction.directives:
            try:
                online = derive_form(transaction, effects, slow, tables, foreign_keys)
                await self._check_form(online, tables)
            except NoOnlineFormError as reason:
                cause = f", which cannot be done beforehand: {reason}"
                if not is_concurrent:
                    self._check_size(transaction, slow, str(reason))
            else:
                # Taken at the start, the locks would block clients during a write that runs as written.
                leading = [e.statement for e in effects[: effects.index(slow[-1])]]
                has_writes = not online.shadows and any(s.runs_code and s.takes_snapshot for s in leading)
                online.locks = lockable if len(transaction.statements) > 1 and not has_writes else []
                if not online.shadows:
                    online.warning = self._describe_row_locks(effects)
                return online
        await self.copy.end(transaction.end)
        scanned = ", ".join(sorted({str(self._names[oid]) for effect in effects for oid in effect.scanned}))
        if slow and not is_concurrent:
            plan.warning = f"clients wait while it reads {scanned}{cause}"
        elif plan.method is not Method.BATCHES and any(e.scanned and e.statement.runs_code for e in effects):
            plan.warning = self._describe_row_locks(effects)
        elif scanned or _UNBOUNDED.search(transaction.text):
            plan.locks = []  # taken at the start, they would block clients during the slow statements
        elif any(statement.kind == "InsertStmt" for statement in transaction.statements):
            plan.locks = lockable  # an attempt that is rolled back after an INSERT would leave a gap in a sequence
        return plan

    def _describe_row_locks(self, effects: Sequence[Effect]) -> str:
        """Return the warning about queries that read large tables as written, if there are any."""
        names = ", ".join(
            sorted({str(self._names[oid]) for e in effects if e.statement.runs_code for oid in e.scanned})
        )
        return f"it may read all of {names}, and the rows that it changes stay locked until it commits" if names else ""

    async def _check_row_security(self, statement: Statement, table: Table) -> None:
        """Refuse batches if policies could hide keys from them. The role of the copy has no attributes."""
        is_active = await self.copy.read_catalog(f"SELECT row_security_active({table.oid_sql})") == [(True,)]
        if is_active and not await self._source.read_catalog(_BYPASSES_POLICIES):
            raise refuse_line(
                statement.line,
                f"it cannot run in batches: row-level security on {table} applies to the role. "
                "Use a role that has BYPASSRLS, or remove `-- holdfast: batch`",
            )

    def _check_size(self, transaction: Transaction, slow: Sequence[Effect], reason: str) -> None:
        for effect in slow:
            oid = max(effect.scanned, key=self._large_bytes.__getitem__)
            size_bytes = sum(self._large_bytes[table] for table in effect.scanned)
            others = " and other tables" if len(effect.scanned) > 1 else ""
            if size_bytes > REFUSAL_FACTOR * self._source.limits.large_table_bytes:
                raise BlockingError(
                    f"cannot run line {effect.statement.line}: it would block clients while it reads "
                    f"{self._names[oid]}{others} ({size_bytes / 2**20:,.1f} MB), and this cannot be done beforehand: "
                    f"{reason}. {_suggest_remedy(transaction, effect.statement)}"
                )

    async def _run(self, transaction: Transaction) -> tuple[list[Effect], tuple[tuple[int, str], ...]]:
        """Run a transaction as written, without its end. Return its effects and its locks."""
        await self.copy.execute(transaction.begin)
        effects = []
        try:
            for statement in transaction.statements:
                effects.append(await self._run_statement(self.copy, statement, transaction))
                await self._record_growth(effects[-1])
        except psycopg.Error as error:
            if transaction.is_block or error.sqlstate not in _NEEDS_AUTOCOMMIT:
                raise
            await self.copy.end("ROLLBACK")
            effects = [await self._run_statement(self.copy, transaction.statements[0], None)]
        return effects, await read_locks(self.copy)

    async def _record_growth(self, effect: Effect) -> None:
        """Assume that a table which is filled from a large one becomes as large."""
        oid = await find_filled_table(self.copy, effect.statement) if effect.scanned else 0
        if oid:
            self._large_bytes[oid] = max(self._large_bytes.get(table, 0) for table in (oid, *effect.scanned))
            self._names[oid] = (await read_tables(self.copy)).get(oid, Table("pg_temp", "*"))

    async def _run_statement(
        self, session: MigrationSession, statement: Statement, transaction: Transaction | None
    ) -> Effect:
        """Run a statement in ``transaction``, or outside any. It is skipped if its failure proves nothing."""
        text = statement.text
        if statement.kind == "IndexStmt" and transaction is not None and not transaction.is_block:
            node = copy_node(statement.node)
            node.concurrent = False  # to see its effect, and to roll it back
            text = format_statement(node)
        is_mode = statement.kind == "VariableSetStmt" and statement.node.name.lower().startswith("transaction")
        is_omitted = (
            transaction is not None and statement.is_setting and statement not in _without_roles(transaction).statements
        )
        if is_mode or is_omitted or statement in self._extensions:
            return Effect(statement)
        has_savepoint = transaction is not None and statement.control is None

        async def run() -> None:
            timeout_ms = MIGRATION_REHEARSAL_TIMEOUT_MS if statement.runs_code else 0
            await session.execute(f"SET statement_timeout = {timeout_ms}" + "; SAVEPOINT holdfast" * has_savepoint)
            try:
                await session.execute(text)
            except psycopg.Error as error:
                if not _is_inconclusive(statement, error):
                    raise
                await session.execute("ROLLBACK TO holdfast" * has_savepoint)
                await self._create_extension(session, statement)
            await session.execute("SET statement_timeout = 0" + "; RELEASE holdfast" * has_savepoint)

        try:
            return await observe(session, statement, self._large_bytes, run)
        except psycopg.Error as error:
            error.add_note(f"line {statement.line}")
            raise

    async def _create_extension(self, session: MigrationSession, statement: Statement) -> None:
        is_superuser = self._source.connection.info.parameter_status("is_superuser") == "on"
        if statement.kind == "CreateExtensionStmt" and is_superuser:
            self._extensions.add(statement)
            with contextlib.suppress(psycopg.Error):
                await self._scratch.run_as_superuser(session.dsn, statement.text)

    async def _check_form(self, plan: PlannedTransaction, tables: Mapping[int, Table]) -> None:
        """Try the online form of the transaction that is open on the copy. Raises `NoOnlineFormError`."""
        await check_database(self._source, plan)
        queried = [item.table for item in plan.prebuilt if item.violations]
        shadowed = {shadow.table: shadow for shadow in plan.shadows}
        for change in self._owner_changes:  # the checks below see only the present owner
            if not change.target or tables.get(change.target) in (*queried, *shadowed):
                raise NoOnlineFormError(f"line {change.statement.line} changes the owner; put that in an earlier file")
        for oid, table in self._original.items():
            if tables.get(oid) in queried:
                await check_login(self._source, table)
        originals = {t: shadowed[tables[oid]] for oid, t in self._original.items() if tables.get(oid) in shadowed}
        async with self._source.connection.transaction(force_rollback=True):
            for statement in self._role_changes:
                with contextlib.suppress(psycopg.DataError, psycopg.ProgrammingError):  # the file creates the role
                    async with self._source.connection.transaction():
                        await self._source.execute(statement.text)
            for table, shadow in originals.items():
                await check_table(self._source, table, shadow)
        await check_space(self._cluster, self._source, list(originals))
        await self.copy.end("ROLLBACK")
        async with self._clone() as trial:
            await self._run(plan.transaction)
            await self.copy.end("COMMIT")
            try:
                await self._try(trial, plan, tables)
            except psycopg.Error as error:
                raise NoOnlineFormError(f"the attempt on a copy failed with: {describe_error(error)}") from error
            except MigrationError as error:
                raise NoOnlineFormError(str(error)) from error
            dumps = [(await self._scratch.dump(session.dsn)).splitlines() for session in (self.copy, trial)]
        for line in difflib.unified_diff(dumps[0], dumps[1], n=0) if dumps[0] != dumps[1] else ():
            if not line.startswith(("@@", "---", "+++", "+--")) and line[1:].strip():
                raise NoOnlineFormError(f"the schema would differ in `{line[1:].strip()}`")

    @contextlib.asynccontextmanager
    async def _clone(self) -> AsyncIterator[MigrationSession]:
        await self.copy.close()
        async with self._scratch.clone(self.copy.dsn) as dsn:
            await self._open(self.copy)
            trial = MigrationSession(dsn, self.copy.limits, self.copy.report)
            try:
                await self._open(trial)
                yield trial
            finally:
                await trial.close()

    async def _try(self, trial: MigrationSession, plan: PlannedTransaction, tables: Mapping[int, Table]) -> None:
        """Run the online form, and add its validations to the plan. Raises `NoOnlineFormError` if it is still slow."""
        rewrites = await prepare(trial, plan, Pacer(None, trial))
        oids = {table: oid for oid, table in (await read_tables(trial)).items()}
        for rewrite in rewrites:
            if size_bytes := self._large_bytes.get(oids[rewrite.table]):
                self._large_bytes[oids[rewrite.copy]] = size_bytes
        await trial.execute("BEGIN")
        async with lock_for_swap(None, trial, rewrites):
            await begin_in_place(trial, plan, rewrites)
            for statement in plan.transaction.statements:
                if statement in plan.replacements:
                    run = partial(run_in_place, trial, plan, statement, rewrites)
                    effect = await observe(trial, statement, self._large_bytes, run)
                else:
                    effect = await self._run_statement(trial, statement, plan.transaction)
                # A write that precedes all locks blocks no more than it does in psql.
                if effect.scanned and (not statement.runs_code or find_blocking([effect], tables)):
                    raise NoOnlineFormError(f"line {statement.line} would still read the table")
        await trial.end("COMMIT")
        pending = set(await trial.read_catalog(_UNVALIDATED)) - set(await self.copy.read_catalog(_UNVALIDATED))
        plan.validations = tuple(sorted(statement for (statement,) in pending))
        await validate(trial, plan.validations)
