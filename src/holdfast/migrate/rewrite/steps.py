"""The steps of a rewrite: create the shadow table, copy, build indexes, verify, swap, and later contract or undo.

Triggers only append the keys of changed rows to a log, and the command applies that log to the inactive table. A
client therefore never waits for the copy and never evaluates a conversion.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, TypeVar

import psycopg
from psycopg import sql

from holdfast.config.timeouts import MIGRATION_SWAP_IDLE_TIMEOUT_MS
from holdfast.migrate.context import Batch, MigrationContext
from holdfast.migrate.rewrite.definitions import query_catalog, read_definitions
from holdfast.migrate.rewrite.preflight import TABLE_CONTEXT, check_space, check_table, refuse
from holdfast.migrate.rewrite.rules import Side, Transfer, find_differences, get_actions_text, join_statements
from holdfast.migrate.rewrite.shadow import ShadowBuilder, apply_settings
from holdfast.migrate.rewrite.types import Definition, RewritePlan, Stage, select_stages, unmark
from holdfast.migrate.types import SCHEMA, MigrationError, MigrationRefusedError, Operation
from holdfast.model.errors import DcsUnavailableError
from holdfast.postgres.session import format_error
from holdfast.procedure.hold import HoldError, hold_clients

T = TypeVar("T")

_CHANGES_PER_BATCH: Final = 2000
_CHANGES_BEFORE_SWAP: Final = 100
"""Number of log entries that may be expected while the clients wait."""
_CATCH_UP_PASSES: Final = 10
_DRAINING_HOLDS: Final = 5
_RESTART_HINT: Final = "Run `holdfast migrate abort`, and then the migration again"
_LOCKS: Final = """
SELECT ARRAY(SELECT oid::regclass::text FROM related WHERE has_table_privilege(oid, 'UPDATE, DELETE, TRUNCATE')),
       ARRAY(SELECT format('ALTER TABLE %s OWNER TO %s', oid::regclass, relowner::regrole) FROM ruled)
"""
"""The tables, and a statement without effect for each view. LOCK TABLE would also lock the other tables of a view."""
_VERSION: Final = """
SELECT relfilenode, (SELECT count(*) FROM pg_depend WHERE (refclassid, refobjid) IN
                     (('pg_class'::regclass, c.oid), ('pg_type'::regclass, reltype))), relacl::text
FROM pg_class c WHERE oid = %s::regclass
"""
_SNAPSHOTS: Final = """
SELECT a.pid, l.virtualtransaction
FROM pg_stat_activity a JOIN pg_locks l ON l.pid = a.pid AND l.locktype = 'virtualxid'
WHERE a.datname = current_database() AND a.backend_xmin IS NOT NULL AND a.usesysid IS NOT NULL
  AND a.application_name <> current_setting('application_name') AND pg_backend_pid() <> ALL (pg_blocking_pids(a.pid))
  AND a.pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
"""


class Rewrite:
    """One rewriting statement. Every method can be repeated after an interruption."""

    def __init__(self, context: MigrationContext, operation: Operation) -> None:
        self._context = context
        self._session = context.session
        self._progress = context.progress
        self._table = operation.table
        self._actions = get_actions_text(operation.statements[0])
        self._key = f"{operation.key}.rewrite."
        self._prefix = f"{SCHEMA}_{re.sub('[^a-z0-9]', '_', operation.key.lower())}"
        self._reported = ""
        self._hold_count = 0

    async def check(self, *, is_first: bool = False, reserved_bytes: int = 0) -> int:
        """Run the preflight checks, and return the bytes needed on each node. Raises `MigrationRefusedError`.

        Unless ``is_first``, errors that an earlier statement may remove are left to `run`. ``reserved_bytes`` is the
        space that earlier rewrites need.
        """
        await self._build(is_current=is_first, commit=False)
        return await check_space(self._context, self._table, reserved_bytes)

    async def run(self) -> None:
        """Replace the table, and keep the old one for `undo`. Raises `MigrationError`."""
        if await self._read("contracted"):
            return
        if await self._read("reverted"):
            await self.undo()
        while (plan := await self._read_plan()) is None:
            await check_space(self._context, self._table, 0)
            await self._build(is_current=True, commit=True)
        transfer = Transfer(plan, is_forward=True)
        hint = "Correct the rows and run the command again, or run `holdfast migrate abort`"
        with _explain(MigrationError, f"could not rewrite {self._table}", hint):
            if not await self._read("swapped"):
                await self._once(plan, "triggers", lambda: self._install(transfer.source), exclusive=True)
                await self._copy(transfer)
                await self._build_indexes(transfer)
                await self._swap(transfer, plan.old)
            await self._read_baseline(plan)
            await self._validate(transfer.target)

    async def check_undo(self) -> None:
        """Bring the old table up to date. Raises `MigrationRefusedError` if it cannot take a new value."""
        if await self._read("contracted"):
            raise MigrationRefusedError(f"cannot undo the rewrite of {self._table}: the old table was dropped")
        if (plan := await self._read_plan()) is not None and await self._read("swapped"):
            with self._explain_undo():
                await self._catch_up(Transfer(plan, is_forward=False))

    async def undo(self) -> None:
        """Restore the old table with all later writes, and drop the new one. Raises `MigrationError`."""
        await self.check_undo()
        if (plan := await self._read_plan()) is None:
            return
        transfer = Transfer(plan, is_forward=False)
        with self._explain_undo():
            if await self._read("swapped"):
                await self._swap(transfer, await self._read_baseline(plan))
            if await self._read("reverted"):
                await self._validate(transfer.target)
        await self._session.transaction(self._drop_schemas)

    async def contract(self) -> None:
        """Drop the old table, the triggers and the change logs."""

        async def work() -> None:
            if await self._progress.get(self._key + "plan") and not await self._progress.get(self._key + "swapped"):
                raise MigrationRefusedError(
                    f"cannot contract: the rewrite of {self._table} is incomplete. Run or abort the migration"
                )
            await self._drop_schemas()

        await self._progress.once(self._key + "contracted", work)

    def _explain_undo(self) -> contextlib.AbstractContextManager[None]:
        hint = "Change or delete such rows and abort again, or keep the new table with `holdfast migrate contract`"
        return _explain(MigrationRefusedError, f"cannot restore the old table {self._table}", hint)

    async def _read(self, name: str) -> Any:
        return await self._progress.read(self._key + name)

    async def _read_plan(self) -> RewritePlan | None:
        stored = await self._read("plan")
        return RewritePlan.from_json(stored.encode()) if stored else None

    def _with_settings(self, plan: RewritePlan, work: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
        async def run() -> T:
            await apply_settings(self._session, plan.settings)
            return await work()

        return run

    async def _transaction(self, plan: RewritePlan, work: Callable[[], Awaitable[T]], *, exclusive: bool = False) -> T:
        return await self._session.transaction(self._with_settings(plan, work), exclusive=exclusive)

    async def _once(
        self, plan: RewritePlan, name: str, work: Callable[[], Awaitable[Any]], *, exclusive: bool = False
    ) -> Any:
        return await self._progress.once(self._key + name, self._with_settings(plan, work), exclusive=exclusive)

    async def _build(self, *, is_current: bool, commit: bool) -> None:
        async def work() -> str | None:
            builder = ShadowBuilder(self._session, self._table, self._actions, self._prefix)
            plan = await builder.build(is_current=is_current)
            return plan.to_json().decode() if plan else None

        try:
            if commit:
                await self._progress.once(self._key + "plan", work, exclusive=False)
            else:
                await self._session.transaction(work, exclusive=False, commit=False)
        except psycopg.Error as error:
            raise refuse(self._table, [_describe(error)], "Correct the statement or remove the cause") from error

    async def _drop_schemas(self) -> None:
        await self._session.execute(f"DELETE FROM {SCHEMA}.progress WHERE starts_with(key, %s)", [self._key])
        triggered = "SELECT tgrelid::regclass::text FROM pg_trigger WHERE tgname = %s"
        for (table,) in await self._session.fetch(triggered, [f"{self._prefix}_insert"]):
            await self._session.execute(f"LOCK ONLY {table}")  # before the change log, in the order of the clients
        await self._session.execute(f"DROP SCHEMA IF EXISTS {self._prefix}_new, {self._prefix}_old CASCADE")

    async def _install(self, side: Side) -> None:
        """Create the triggers. Their lock waits for every open write, so each later one is in the log."""
        policies = map(side.build_policy, side.plan.forced_tables)
        await self._session.execute(join_statements((*policies, *(d.create for d in side.build_triggers()))))

    async def _copy(self, transfer: Transfer) -> None:
        """Copy up to the key that is the highest at the start. Later rows are in the log."""

        async def find_key(condition: str, **options: Any) -> str | None:
            rows = await self._session.fetch(transfer.select_key(condition, **options))
            return rows[0][0] if rows else None

        async def run_batch(position: list[str] | None, max_rows: int) -> Batch:
            await apply_settings(self._session, transfer.plan.settings)
            after, last = position or (None, await find_key("true", is_descending=True))
            if last is None:
                return Batch(None, 0)
            end = await find_key(transfer.in_range(after, last), offset=max_rows - 1) or last
            try:
                rows = await self._session.execute(transfer.copy_rows(transfer.in_range(after, end)))
            except psycopg.DataError as error:  # an overflow names no value
                error.add_note(f"in a row with a key {f'above ({after}) and ' if after else ''}up to ({end})")
                raise
            return Batch(None if end == last else [end, last], rows)

        await self._context.run_batches(self._key + "copy", f"copying {self._table}", run_batch)

    async def _build_indexes(self, transfer: Transfer) -> None:
        """Build the remaining indexes. The shadow table must first equal the table at one instant, for unique ones."""
        plan = transfer.plan
        await self._catch_up(transfer)
        for index in select_stages(plan.new, Stage.INDEX):
            if index.name != plan.key_index and not await self._read(f"index.{index.name}"):
                self._context.report(f"building index {index.name}")
                await self._execute_once(plan, f"index.{index.name}", index.create)
        await self._execute_once(plan, "analyzed", f"ANALYZE {transfer.target.inactive_table}")

    async def _execute_once(self, plan: RewritePlan, name: str, statement: str) -> None:
        await self._once(plan, name, lambda: self._session.execute(unmark(statement)))

    async def _validate(self, side: Side) -> None:
        for definition in side.attached:
            if definition.validate:
                self._context.report(unmark(definition.validate))
                await self._execute_once(side.plan, f"{side.schema}.{unmark(definition.validate)}", definition.validate)

    async def _apply_changes(self, transfer: Transfer, limit: int | None) -> int:
        """Apply log entries to the inactive table, and return their number. The lock delays a TRUNCATE."""
        await self._session.execute(
            "SET LOCAL enable_seqscan = off; SET CONSTRAINTS ALL IMMEDIATE; "
            f"LOCK ONLY {self._table} IN ACCESS SHARE MODE"
        )
        if await self._session.execute(f"DELETE FROM {transfer.source.truncated}"):
            await self._session.execute(f"TRUNCATE {transfer.target.inactive_table}")
        ((count,),) = await self._session.fetch(transfer.apply_changes(limit))
        return int(count)

    async def _catch_up(self, transfer: Transfer) -> None:
        """Apply the log in paced batches until one of them has consumed all of it."""
        plan = transfer.plan
        while True:
            started_at = time.monotonic()
            try:
                count = await self._transaction(plan, lambda: self._apply_changes(transfer, _CHANGES_PER_BATCH))
            except (psycopg.errors.UniqueViolation, psycopg.errors.ExclusionViolation):
                # the other row may have changed too, with an entry after this batch
                count = await self._transaction(plan, lambda: self._apply_changes(transfer, None))
            if count < _CHANGES_PER_BATCH:
                return
            await self._context.pacer.pause(time.monotonic() - started_at)

    async def _read_definitions(self, plan: RewritePlan) -> list[Definition]:
        """Return the definitions of the active table without the rewrite's own, which must be in effect."""
        definitions = await read_definitions(self._session, plan.table)
        own = [d for d in definitions if d.name.startswith((f"trigger {plan.prefix}_", f"policy {plan.prefix}_"))]
        if sum(" ENABLE ALWAYS TRIGGER " in d.create for d in own) != len(Side(plan, is_new=False).build_triggers()):
            raise MigrationError(
                f"changes to {self._table} may be missing from the log: a trigger {plan.prefix}_* was disabled or "
                f"dropped. {_RESTART_HINT}. After the swap, only `holdfast migrate contract` is possible"
            )
        return [definition for definition in definitions if definition not in own]

    async def _read_baseline(self, plan: RewritePlan) -> list[Definition]:
        """Return the new table's definitions as they were just after the swap."""

        async def work() -> list[tuple[str, str, str]]:
            return [(d.stage, d.name, d.create) for d in await self._read_definitions(plan)]

        return [
            Definition(Stage(stage), name, create) for stage, name, create in await self._once(plan, "baseline", work)
        ]

    async def _check_definitions(self, transfer: Transfer, expected: Sequence[Definition]) -> None:
        if changed := find_differences(expected, await self._read_definitions(transfer.plan)):
            hint = (
                "Revert that change, or abort the migration and run it again"
                if transfer.is_forward
                else "Revert that change first"
            )
            raise MigrationRefusedError(
                f"cannot swap {self._table}: its definition was changed outside the migration "
                f"({', '.join(changed)}). {hint}"
            )
        await check_table(self._session, self._table)

    async def _verify(self, transfer: Transfer) -> int | None:
        """Compare the tables and return the file node of the active one, or None after a TRUNCATE."""
        await self._session.execute(f"SET LOCAL enable_nestloop = off; LOCK ONLY {self._table} IN ACCESS SHARE MODE")
        ((rows, checksum, copied_rows, copied_checksum, is_truncated),) = await self._session.fetch(transfer.compare())
        if is_truncated:
            return None
        if (rows, checksum) != (copied_rows, copied_checksum):
            raise MigrationError(
                f"cannot swap {self._table}: its {rows:,} rows differ from the {copied_rows:,} rows of the copy. "
                "A write has bypassed the triggers, or a USING expression depends on more than the row. "
                + (_RESTART_HINT if transfer.is_forward else "Only `holdfast migrate contract` is possible")
            )
        return int((await self._session.fetch(_VERSION, [self._table]))[0][0])

    async def _swap(self, transfer: Transfer, expected: Sequence[Definition]) -> None:
        """Verify and swap. Verify again if the table was truncated or rewritten in between."""
        plan, file_node = transfer.plan, None

        async def attempt() -> bool:
            if bool(await self._progress.get(self._key + "swapped")) == transfer.is_forward:
                return True
            return await self._try_swap(transfer, expected, file_node)

        while True:
            await self._transaction(plan, lambda: self._check_definitions(transfer, expected))
            await self._catch_up(transfer)
            self._context.report(f"verifying the copy of {self._table}")
            file_node = await self._transaction(plan, lambda: self._verify(transfer))
            await self._catch_up(transfer)
            await self._transaction(plan, self._wait_for_snapshots)
            if await self._transaction(plan, attempt, exclusive=True):
                break
        self._context.report(f"{self._table} is now the {'new' if transfer.is_forward else 'old'} table")

    async def _try_swap(self, transfer: Transfer, expected: Sequence[Definition], file_node: int | None) -> bool:
        """Do all that is possible under locks that block only DDL, and then swap while the clients wait."""
        session, plan = self._session, transfer.plan
        ((tables, view_locks),) = await query_catalog(session, self._table, TABLE_CONTEXT + _LOCKS)
        random.shuffle(tables)  # one order may always conflict with that of the clients
        locked = ", ".join(f"ONLY {table}" for table in (transfer.target.inactive_table, *tables))
        await session.execute(f"LOCK {locked} IN SHARE UPDATE EXCLUSIVE MODE")
        (version,) = await session.fetch(_VERSION, [self._table])
        if version[0] != file_node:
            return False
        await self._check_definitions(transfer, expected)
        for index in select_stages(plan.new, Stage.INDEX) if transfer.is_forward else ():
            if index.name != plan.key_index and not await self._progress.get(f"{self._key}index.{index.name}"):
                raise MigrationError(f"index {index.name} was lost in a failover. Run the command again")
        await self._progress.put(self._key + "swapped", transfer.is_forward)
        await self._progress.put(self._key + "reverted", not transfer.is_forward)
        for _ in range(_CATCH_UP_PASSES):
            if await self._apply_changes(transfer, None) <= _CHANGES_BEFORE_SWAP:
                break
        timeout_ms = max(1, 2 * session.limits.lock_timeout_ms // max(2, len(tables) + len(view_locks)))
        limits = (
            f"SET LOCAL lock_timeout = {timeout_ms}",
            f"SET LOCAL idle_in_transaction_session_timeout = {MIGRATION_SWAP_IDLE_TIMEOUT_MS}",
        )
        statements = join_statements(transfer.swap())
        async with self._hold():
            await session.execute(join_statements((*limits, *view_locks, f"LOCK {locked} IN ACCESS EXCLUSIVE MODE")))
            if await session.fetch(_VERSION, [self._table]) != [version]:  # CREATE VIEW and GRANT were not blocked
                await self._retry_later(f"{self._table} was changed")
            await self._apply_changes(transfer, None)
            await self._wait_for_snapshots(session.limits.lock_timeout_ms / 2000)
            await session.execute(f"{statements};\nCOMMIT AND CHAIN")  # the hold must outlast the transaction
        return True

    @contextlib.asynccontextmanager
    async def _hold(self) -> AsyncIterator[None]:
        """Hold the proxies' clients, and have their statements prepared again for the new column types.

        If transactions remain open repeatedly, the swap relies on its locks, because they may concern other tables.
        """
        async with contextlib.AsyncExitStack() as stack:
            if (cluster := self._context.cluster) is not None:
                ((database,),) = await self._session.fetch("SELECT current_database()")
                self._hold_count += 1
                with contextlib.suppress(DcsUnavailableError):  # the hold reports it
                    if self._hold_count == 1 and (state := await cluster.read_cluster_state()) and state.region:
                        self._context.report(
                            f"the proxies of region {state.region.peer} are not held: if a column's type changes, "
                            "the clients there must prepare their statements again"
                        )
                hold = hold_clients(
                    cluster,
                    f"the swap of {self._table}",
                    database=database,
                    exempt_application=self._session.application_name,
                    reprepare=True,
                    must_drain=self._hold_count <= _DRAINING_HOLDS,
                )
                try:
                    await stack.enter_async_context(hold)
                except HoldError as error:
                    await self._retry_later(str(error))
            yield

    async def _wait_for_snapshots(self, timeout_s: float = 1) -> None:
        """Wait for the current snapshots to end. They would not see the latest rows of the inactive table."""
        deadline, old = time.monotonic() + timeout_s, None
        while True:
            await self._session.execute("SELECT pg_stat_clear_snapshot()")
            current = set(await self._session.fetch(_SNAPSHOTS))
            if not (old := current if old is None else old & current):
                return
            if time.monotonic() > deadline:
                await self._retry_later(f"process {min(old)[0]} has a snapshot from before the swap of {self._table}")
            await asyncio.sleep(timeout_s / 20)

    async def _retry_later(self, reason: str) -> None:
        """Fail like a lock timeout. The server raises the error, so that it releases the locks at once."""
        block = f"BEGIN RAISE lock_not_available USING MESSAGE = {sql.quote(reason)}; END"
        if reason != self._reported:
            self._context.report(f"waiting: {reason}")
            self._reported = reason
        await self._session.execute(f"DO {sql.quote(block)}")


def _describe(error: psycopg.Error) -> str:
    detail = error.diag.message_detail
    parts = (format_error(error), f"({detail.rstrip('.')})" if detail else "", *getattr(error, "__notes__", ()))
    return " ".join(filter(None, parts))


@contextlib.contextmanager
def _explain(kind: type[MigrationError], failure: str, hint: str) -> Iterator[None]:
    try:
        yield
    except (psycopg.DataError, psycopg.IntegrityError) as error:
        raise kind(f"{failure}: {_describe(error)}. {hint}") from error
    except psycopg.Error as error:
        raise MigrationError(f"{failure}: {_describe(error)}. Remove the cause, and run the command again") from error
