"""The operator's functions: run, contract and abort a migration, and list the finished ones."""

from __future__ import annotations

import contextlib
import json
import shlex
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from holdfast.api.client import ClusterClient
from holdfast.api.requests import require_operator_right
from holdfast.backup.operations import create_restore_point
from holdfast.migrate import execution
from holdfast.migrate.context import MigrationContext
from holdfast.migrate.planner import compute_checksum, plan_migration
from holdfast.migrate.rules import describe_operation
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.statements import Sql
from holdfast.migrate.types import (
    FinishedMigration,
    LockWaitError,
    Method,
    MigrationError,
    MigrationLimits,
    MigrationPlan,
    MigrationRefusedError,
    MigrationResult,
    MigrationState,
    Operation,
    PrimaryChangedError,
    StatementError,
)
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import HoldfastError
from holdfast.procedure.runner import Procedure, open_procedure
from holdfast.procedure.types import ProcedureKind, ProcedureRecord, ProcedureStep, Progress

_MAX_UNDO_BYTES: Final = 256 * 1024
_CONTRACT_KEY: Final = "contract"


@dataclass(frozen=True, slots=True)
class MigrationTarget:
    """The database of a command, and its options. ``dsn`` may contain a password."""

    cluster: ClusterClient
    dsn: str
    limits: MigrationLimits
    progress: Progress
    dry_run: bool = False


async def list_finished(cluster: ClusterClient) -> list[FinishedMigration]:
    """Return the finished migrations of all databases, oldest first."""
    entries = (await cluster.dcs().list(DcsKeys(cluster.name).migrations)).entries
    return sorted((FinishedMigration.from_json(entry.value) for entry in entries), key=lambda m: m.finished_at_s)


@contextlib.asynccontextmanager
async def open_migration(target: MigrationTarget) -> AsyncIterator[Migration]:
    """Connect to the database, and claim its migration. Raises `HoldfastError`."""
    session = MigrationSession(target.dsn, target.limits, target.progress)
    try:
        await session.open()
        with execution.translate_errors("migrate the database"):
            ((database, oid),) = await session.read(
                "SELECT datname, oid::bigint FROM pg_database WHERE datname = current_database()"
            )
            if not target.dry_run:
                await require_operator_right(target.cluster)
            option = f"--dbname {shlex.quote(database)}"
            commands = f"holdfast migrate run FILE {option}", f"holdfast migrate abort {option}"
            record = ProcedureRecord(
                ProcedureKind.MIGRATION, database, f"the migration of database {database}", *commands
            )
            async with open_procedure(target.cluster, record, target.progress, dry_run=target.dry_run) as procedure:
                migration = Migration(target.cluster, MigrationContext(session, target.cluster), procedure, oid)
                await migration.load()
                yield migration
    finally:
        await session.close()


class Migration:
    """The migration of one database. The database's progress table is authoritative; the DCS shows the status."""

    def __init__(self, cluster: ClusterClient, context: MigrationContext, procedure: Procedure, oid: int) -> None:
        self._cluster = cluster
        self._context = context
        self._procedure = procedure
        self._database, self._oid = procedure.record.name, oid
        self._option = f"--dbname {shlex.quote(self._database)}"
        self._values: dict[str, Any] = {}
        self._plan: MigrationPlan | None = None

    async def load(self) -> None:
        """Read the progress, and remove a DCS record that has outlived its migration."""
        await self._context.session.use_settings(())
        self._values = await self._context.progress.read_all() if await self._context.progress.exists() else {}
        stored = self._values.get(execution.PLAN_KEY)
        self._plan = None if stored is None else execution.parse_plan(stored)
        if self._plan is None and not self._procedure.is_new:
            await self._procedure.finish()
            self._procedure.record = replace(
                self._procedure.record, begun=(), done=(), point_of_no_return=None, is_aborting=False
            )

    async def run(
        self, name: str, script: str, *, contract: bool = False, again: bool = False, restore_point: bool = True,
        path: str | None = None,
    ) -> MigrationResult:  # fmt: skip
        """Start or continue a file, up to its contract phase or, with ``contract``, to its end.

        ``path`` replaces ``name`` in the command that the status suggests after an interruption.
        """
        checksum, procedure = compute_checksum(script), self._procedure
        if (plan := self._plan) is not None and plan.checksum != checksum:
            if plan.name == name:
                problem = "it has changed since its unfinished migration began. Restore the original file"
            else:
                problem = f"{plan.name} is unfinished. Complete it with `{procedure.record.resume_command}`"
            raise MigrationRefusedError(
                f"cannot run {name}: {problem}, or undo the migration with `holdfast migrate abort {self._option}`"
            )
        if plan is None:
            earlier = [m.name for m in await self._list_finished() if m.checksum == checksum and not again]
            if name in earlier:
                return MigrationResult(
                    self._database, MigrationState.ALREADY_APPLIED, MigrationPlan(name, checksum, ())
                )
            if earlier:
                raise MigrationRefusedError(
                    f"cannot run {name}: the same SQL has been applied as {earlier[-1]}. Use --again to repeat it"
                )
            plan = await plan_migration(self._context, name, script, contract=contract)
        if not plan.operations:
            for note in plan.notes:
                procedure.progress(f"note: {note}")
            return MigrationResult(self._database, MigrationState.NOTHING_TO_DO, plan)
        if procedure.dry_run:
            return self._build_result(MigrationState.PLANNED, plan)
        await procedure.update(
            resume_command=f"holdfast migrate run {shlex.quote(path or name)} {self._option}" + " --contract" * contract
        )
        if self._plan is None:
            await execution.store_plan(self._context, plan)
        for note in (*plan.notes, *(f"step {op.key}: {note}" for op in plan.operations for note in op.notes)):
            procedure.progress(f"note: {note}")
        return await self._advance(plan, contract=contract, restore_point=restore_point)

    async def contract(self, *, restore_point: bool = True) -> MigrationResult:
        """Run the contract phase. It is not an error if there is none."""
        if (plan := self._plan) is None:
            await self._discard_undo()
            return MigrationResult(self._database, MigrationState.NOTHING_TO_DO)
        if any(not operation.is_deferred and operation.key not in self._values for operation in plan.operations):
            raise MigrationRefusedError(
                f"cannot contract {plan.name}: its earlier steps are incomplete. "
                f"Run `{self._procedure.record.resume_command}` first"
            )
        if self._procedure.dry_run:
            return self._build_result(MigrationState.PLANNED, plan)
        return await self._advance(plan, contract=True, restore_point=restore_point)

    async def _advance(self, plan: MigrationPlan, *, contract: bool, restore_point: bool) -> MigrationResult:
        steps = [self._build_step(operation) for operation in plan.operations if not operation.is_deferred]
        if contract and plan.needs_contract:
            if restore_point:
                steps.append(
                    ProcedureStep(
                        "mark", "create a restore point", partial(self._mark, plan), is_done=self._has_contracted
                    )
                )
            if any(operation.method is Method.REWRITE and not operation.is_deferred for operation in plan.operations):
                action = partial(self._contract_rewrites, plan)
                steps.append(ProcedureStep(_CONTRACT_KEY, "drop the former tables", action, is_irreversible=True))
            steps += [self._build_step(operation) for operation in plan.operations if operation.is_deferred]
        try:
            await self._procedure.run(
                [replace(step, action=partial(self._run_last, plan, steps[:n])) for n, step in enumerate(steps, 1)]
            )
        except (StatementError, LockWaitError) as error:
            raise await self._explain_failure(plan, error) from error
        await self.load()
        if any(op.key not in self._values for op in plan.operations if contract or not op.is_deferred):
            raise MigrationError(f"could not complete {plan.name}: a failover has lost commits. Run the command again")
        if plan.needs_contract and not contract:
            await self._procedure.wait_for_operator(
                f"{plan.name} waits for contract", f"holdfast migrate contract {self._option}"
            )
            return self._build_result(MigrationState.AWAITING_CONTRACT, plan)
        await self._record_finished(plan, can_undo=not contract)
        await self._context.progress.drop()
        await self._procedure.finish()
        return self._build_result(MigrationState.FINISHED, plan)

    async def _run_last(self, plan: MigrationPlan, steps: Sequence[ProcedureStep]) -> None:
        """Run the last of ``steps``. After a failover, first repeat what the new primary lacks of the earlier ones."""
        with contextlib.suppress(PrimaryChangedError):
            await steps[-1].action()
            return
        while True:
            self._procedure.progress("the primary has changed: continuing from the progress that it has")
            with contextlib.suppress(PrimaryChangedError):
                await execution.store_plan(self._context, plan)
                await self.load()
                for step in steps:
                    if step.is_done is None or not await step.is_done():
                        await step.action()
                return

    async def _explain_failure(self, plan: MigrationPlan, error: MigrationError) -> MigrationError:
        """End a migration that has changed nothing, so that a corrected file can run. Return the error with a hint."""
        await self.load()
        if not self._find_irreversible(plan):
            await self._procedure.update(point_of_no_return=None)
        if any(map(self._has_begun, plan.operations)):
            option = " --keep-changes" if self._find_irreversible(plan) else ""
            hint = f"To give up, run `holdfast migrate abort{option} {self._option}`"
            if not isinstance(error, LockWaitError):
                hint = f"Remove the cause, and run the command again. {hint}"
        else:
            await self._context.progress.drop()
            await self._procedure.abort(())
            hint = "Nothing has changed"
        return MigrationError(f"{error}. {hint}")

    async def abort(self, *, finished: str | None = None, keep_changes: bool = False) -> MigrationResult:
        """Undo the unfinished migration, or the latest one if it is named ``finished`` and had no contract phase.

        With ``keep_changes``, only an incomplete step is undone, and the file can no longer be continued.
        """
        plan, procedure = await self._find_plan_to_abort(finished), self._procedure
        if (reason := self._find_irreversible(plan)) and not keep_changes:
            raise MigrationRefusedError(
                f"cannot abort {plan.name}: it has passed the point of no return ({reason}). Complete it with "
                f"`holdfast migrate contract {self._option}`, or give up its remaining steps with --keep-changes"
            )
        begun = [op for op in plan.operations if self._has_begun(op) and not (keep_changes and op.key in self._values)]
        if procedure.dry_run:
            return MigrationResult(self._database, MigrationState.PLANNED, replace(plan, operations=tuple(begun[::-1])))
        steps = [self._build_step(operation) for operation in begun]
        await execution.check_undo(self._context, begun)
        await procedure.update(point_of_no_return=None, begun=tuple(step.name for step in steps))
        if self._plan is None:
            await execution.store_plan(self._context, plan, self._values)
        for migration in await self._list_finished():
            if migration.checksum == plan.checksum and migration.undo:
                await self._cluster.dcs().delete(self._get_key(migration))
        try:
            await procedure.undo(steps, is_aborting=True)
        except StatementError as error:
            raise MigrationError(
                f"{error}. Remove the cause and run the command again, or stop undoing with "
                f"`holdfast migrate abort --keep-changes {self._option}`"
            ) from error
        if keep_changes:
            await self._contract_rewrites(plan)
            await self._discard_undo()
        await self._context.session.use_settings(())
        await self._context.progress.drop()
        await procedure.abort(())
        return MigrationResult(
            self._database, MigrationState.ABANDONED if keep_changes else MigrationState.ABORTED, plan
        )

    async def _find_plan_to_abort(self, finished: str | None) -> MigrationPlan:
        if self._plan is not None:
            if finished not in (None, self._plan.name):
                raise MigrationRefusedError(
                    f"cannot abort {finished}: {self._plan.name} is unfinished. Abort that first"
                )
            return self._plan
        latest = next((migration for migration in (await self._list_finished())[-1:] if migration.undo), None)
        if latest is not None and latest.name == finished:
            self._values = latest.undo
            return execution.parse_plan(latest.undo[execution.PLAN_KEY])
        hint = "To reverse a finished migration, write a new one"
        if latest is not None:
            command = f"holdfast migrate abort --finished {shlex.quote(latest.name)} {self._option}"
            hint = f"To undo the latest one, run `{command}`"
        problem = "has no unfinished migration" if finished is None else f"has no undo for {finished}"
        raise MigrationRefusedError(f"cannot abort: database {self._database} {problem}. {hint}")

    def _build_step(self, operation: Operation) -> ProcedureStep:
        async def is_done() -> bool:
            return operation.key in self._values

        return ProcedureStep(
            operation.key,
            describe_operation(operation),
            partial(execution.run_operation, self._context, operation),
            partial(execution.undo_operation, self._context, operation),
            operation.is_deferred,
            is_done,
        )

    def _build_result(self, state: MigrationState, plan: MigrationPlan) -> MigrationResult:
        done = tuple(operation.key for operation in plan.operations if operation.key in self._values)
        return MigrationResult(self._database, state, plan, done)

    def _has_begun(self, operation: Operation) -> bool:
        return any(key.partition(".")[0] == operation.key for key in self._values)

    def _find_irreversible(self, plan: MigrationPlan) -> str:
        """Return the first irreversible step that has had an effect, or an empty string."""
        if _CONTRACT_KEY in self._values:
            return "the former tables are dropped"
        for operation in plan.operations:
            keys = {operation.key, f"{operation.key}.batches", f"{operation.key}.finish"}
            if operation.is_deferred and not keys.isdisjoint(self._values):
                return describe_operation(operation)
        return ""

    async def _has_contracted(self) -> bool:
        return self._plan is not None and bool(self._find_irreversible(self._plan))

    async def _contract_rewrites(self, plan: MigrationPlan) -> None:
        await self._context.session.transaction(
            lambda: self._context.progress.put(_CONTRACT_KEY, True), exclusive=False
        )
        await execution.contract_rewrites(self._context, plan)

    async def _mark(self, plan: MigrationPlan) -> None:
        if not any(report and report.archive for report in (await self._cluster.fetch_reports()).values()):
            self._procedure.progress("no restore point is created, because the cluster has no backup")
            return
        name = f"contract-{plan.checksum[:8]}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        try:
            lsn = await create_restore_point(self._cluster, name, lambda *_: None)
        except HoldfastError as error:
            raise MigrationError(
                f"could not create a restore point: {error}. Repair that, or use --no-restore-point"
            ) from error
        self._procedure.progress(f'restore point "{name}" at {lsn} is archived')

    async def _list_finished(self) -> list[FinishedMigration]:
        return [
            m for m in await list_finished(self._cluster) if (m.database, m.database_oid) == (self._database, self._oid)
        ]

    def _get_key(self, migration: FinishedMigration) -> str:
        identity = compute_checksum(f"{migration.checksum} {migration.name}")
        return f"{DcsKeys(self._cluster.name).migrations}{self._oid}/{identity}"

    async def _discard_undo(self) -> None:
        for migration in await self._list_finished():
            if migration.undo and not self._procedure.dry_run:
                await self._cluster.dcs().put(self._get_key(migration), replace(migration, undo={}).to_json())

    async def _record_finished(self, plan: MigrationPlan, *, can_undo: bool) -> None:
        """Record the migration with its undo. The statements are left out, because they may contain data."""
        operations = [replace(op, statements=(str(Sql.parse(op.statements[0])[:3]),)) for op in plan.operations]
        undo = {key: value for key, value in self._values.items() if key.partition(".")[2] in ("", "undo")}
        undo[execution.PLAN_KEY] = json.loads(replace(plan, operations=tuple(operations)).to_json())
        if not can_undo or len(json.dumps(undo)) > _MAX_UNDO_BYTES:
            undo = {}
        await self._discard_undo()
        migration = FinishedMigration(self._database, self._oid, plan.name, plan.checksum, time.time(), undo)
        await self._cluster.dcs().put(self._get_key(migration), migration.to_json())
