"""The operator's functions: run, contract and abort a migration, and list the finished ones."""

import contextlib
import re
import shlex
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path
from typing import Final

import psycopg

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import Procedure, open_procedure
from holdfast.api.procedure.types import Progress
from holdfast.api.requests import require_operator_right
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.backup.operations import create_restore_point
from holdfast.features.migrate.execution import Executor, extend_checksum, validate
from holdfast.features.migrate.forms import PlannedTransaction
from holdfast.features.migrate.planner import open_planner, plan_as_written
from holdfast.features.migrate.preparation import remove_preparations
from holdfast.features.migrate.progress import MigrationProgress, Position
from holdfast.features.migrate.restored_records import build_procedure_record
from holdfast.features.migrate.scratch import ScratchServer, open_scratch_server
from holdfast.features.migrate.session import MigrationSession, describe_error, is_connection_lost
from holdfast.features.migrate.statements import (
    BATCH,
    CONTRACT,
    DIRECT,
    Transaction,
    list_settings,
    read_transactions,
    split_script,
)
from holdfast.features.migrate.timeouts import MIGRATION_RECONNECT_TIMEOUT_S
from holdfast.features.migrate.types import (
    FinishedMigration,
    MigrationError,
    MigrationLimits,
    MigrationRefusedError,
    MigrationResult,
    MigrationState,
    MigrationStep,
    Milestone,
    WaitError,
    compute_checksum,
)
from holdfast.postgres.session import format_error
from holdfast.system.waiting import Wait

_LOGIN: Final = "SELECT datname, oid, current_user FROM pg_database WHERE datname = current_database()"
_DEFAULTS: Final = """
SELECT name, pg_catalog.current_setting(name)
FROM (VALUES ('search_path'), ('TimeZone'), ('DateStyle'), ('IntervalStyle')) AS settings (name)
"""
"""The settings that give SQL its meaning. The file itself may change their defaults for later sessions."""
_EMPTY_UNLOGGED: Final = """
SELECT relname FROM pg_class WHERE CASE WHEN (relkind, relpersistence) = ('r', 'u') THEN pg_relation_size(oid) = 0 END
"""
_REPEATABLE_KINDS: Final = ("VacuumStmt", "ClusterStmt", "DropStmt", "AlterSystemStmt")
_MAX_LOSSES: Final = 5
"""Lost connections without progress after which the command stops. The statement itself may crash the server."""


@dataclass(frozen=True, slots=True)
class MigrationTarget:
    """The database of a command, and its options. ``dsn`` may contain a password."""

    cluster: ClusterClient
    dsn: str = field(repr=False)
    limits: MigrationLimits
    progress: Progress
    dry_run: bool = False
    bin_dir: Path | None = None
    """The programs of the server for rehearsals."""
    scratch: ScratchServer | None = None
    """A running server for rehearsals. By default, each one starts its own."""


async def list_finished(cluster: ClusterClient) -> list[FinishedMigration]:
    """Return the finished migrations of all databases, oldest first."""
    entries = (await cluster.dcs().list(DcsKeys(cluster.name).migrations)).entries
    return sorted((FinishedMigration.from_json(entry.value) for entry in entries), key=lambda m: m.finished_at_s)


@contextlib.asynccontextmanager
async def open_migration(target: MigrationTarget) -> AsyncIterator[Migration]:
    """Connect to the database, and claim its migration. Raises `HoldfastError`."""
    session = MigrationSession(target.dsn, target.limits, target.progress)
    try:
        try:
            await session.open()
            ((database, oid, role),) = await session.read_catalog(_LOGIN)
        except psycopg.Error as error:
            raise ConfigurationError(
                f"could not connect to the database: {format_error(error)}. Check --dbname and the PG* variables"
            ) from error
        if not target.dry_run:
            await require_operator_right(target.cluster)
        record = build_procedure_record(database)
        async with open_procedure(target.cluster, record, target.progress, dry_run=target.dry_run) as procedure:
            yield Migration(target, session, procedure, oid, role)
    except psycopg.Error as error:
        raise MigrationError(f"could not migrate: {describe_error(error)}. Run the command again") from error
    finally:
        await session.close()


class Migration:
    """The migration of one database. Methods raise `MigrationError`."""

    def __init__(
        self, target: MigrationTarget, session: MigrationSession, procedure: Procedure, oid: int, role: str
    ) -> None:
        self.session = session
        self.database = procedure.record.name
        self._target = target
        self._procedure = procedure
        self._oid = oid
        self._role = role
        self._option = f"--dbname {shlex.quote(self.database)}"
        self._progress = MigrationProgress(target.cluster, procedure, session)
        self._transactions: list[Transaction] = []
        self._plans: dict[Transaction, PlannedTransaction] = {}
        self._is_direct = False
        self._defaults: dict[str, str] = {}
        self._options_checksum = compute_checksum(session.connection.info.options)

    async def run(
        self,
        name: str,
        script: str,
        *,
        contract: bool = False,
        again: bool = False,
        direct: bool = False,
        single_transaction: bool = False,
        restore_point: bool = True,
        path: str | None = None,
    ) -> MigrationResult:
        """Start or continue a file, up to its contract phase or, with ``contract``, to its end.

        ``path`` is the absolute name of the file, if it has one. The other arguments are the command's options.
        """
        procedure = self._procedure
        checksum = compute_checksum(script)
        self._transactions = read_transactions(script, single_transaction=single_transaction)
        # An edited comment, or a checkout with other line ends, must not make a file run again.
        sql_checksum = compute_checksum(";".join(s.text for s in split_script(script.replace("\r\n", "\n"))))
        self._is_direct = direct
        if procedure.is_new and not self._transactions:
            return MigrationResult(self.database, MigrationState.NOTHING_TO_DO, name)
        own = procedure.data if procedure.data.get("name") == name else {}
        self._defaults = own.get("defaults") or dict(await self.session.fetch(_DEFAULTS))
        schemas = own.get("schemas", await self._read_schemas())
        if not own and not again and await self._is_applied(name, sql_checksum, schemas):
            return MigrationResult(self.database, MigrationState.ALREADY_APPLIED, name)
        self._check_identity(name)
        await self._resume(again=again)
        plans = await self._plan(self._transactions[self._progress.position.done :])
        steps = tuple(map(_describe, plans))
        if procedure.dry_run:
            return MigrationResult(self.database, MigrationState.PLANNED, name, steps)
        options = " --contract" * contract + " --direct" * direct + " --single-transaction" * single_transaction
        command = f"holdfast migrate run {shlex.quote(path or '-')} --name {shlex.quote(name)} {self._option}{options}"
        data: dict[str, object] = {"name": name, "path": path, "checksum": checksum, "oid": self._oid}
        data |= {"role": self._role, "direct": direct, "single_transaction": single_transaction}
        data |= {"defaults": self._defaults, "schemas": schemas, "options": self._options_checksum}
        data["milestones"] = await self._progress.read_milestones(Milestone.BEGUN)
        await procedure.update(data=procedure.data | data, resume_command=command, error=None, is_waiting=False)
        await self._progress.record(self._progress.position)
        count = sum(contract or CONTRACT not in transaction.directives for transaction in self._transactions)
        try:
            milestones = await self._advance_through_failovers(count, restore_point=restore_point)
        except (psycopg.Error, MigrationError) as error:
            raise await self._handle_failure(name, error) from error
        if self._progress.position.done < len(self._transactions):
            await procedure.wait_for_operator(f"{name} waits for contract", f"holdfast migrate contract {self._option}")
            return MigrationResult(self.database, MigrationState.AWAITING_CONTRACT, name, steps)
        finished = FinishedMigration(
            self.database, self._oid, name, sql_checksum, time.time(), self._role, schemas, milestones
        )
        identity = compute_checksum(f"{sql_checksum} {name} {schemas}")
        key = f"{DcsKeys(self._target.cluster.name).migrations}{self._oid}/{identity}"
        await self._target.cluster.dcs().put(key, finished.to_json())
        await procedure.finish()
        return MigrationResult(self.database, MigrationState.FINISHED, name, steps)

    async def contract(self, read_file: Callable[[Path], str], *, restore_point: bool = True) -> MigrationResult:
        """Run the rest of the unfinished file, if there is one. The file must be unchanged."""
        data = self._procedure.data
        if self._procedure.is_new:
            return MigrationResult(self.database, MigrationState.NOTHING_TO_DO)
        script = ""
        with contextlib.suppress(ConfigurationError):
            script = read_file(Path(data["path"])) if data.get("path") else ""
        if compute_checksum(script) != data.get("checksum"):
            raise MigrationRefusedError(
                f"cannot contract {data.get('name')}: its file has changed, or is not on this host. "
                f"Run `holdfast migrate run FILE --contract {self._option}`"
            )
        options = {name: data[name] for name in ("direct", "single_transaction", "path")}
        return await self.run(data["name"], script, contract=True, restore_point=restore_point, **options)

    async def abort(self) -> MigrationResult:
        """Remove what has been prepared, and give up the rest of the file. Committed transactions remain."""
        procedure = self._procedure
        name = procedure.data.get("name", "")
        if procedure.dry_run:
            return MigrationResult(self.database, MigrationState.PLANNED, name)
        self._check_role()
        await self._progress.lock()
        await remove_preparations(self.session)
        try:
            await self._progress.recover()
            await validate(self.session, self._progress.position.validations)
        except (psycopg.IntegrityError, psycopg.ProgrammingError, MigrationError) as error:
            self.session.report(f"warning: foreign keys may remain NOT VALID: {error}")
        await procedure.abort(())
        return MigrationResult(self.database, MigrationState.ABORTED if name else MigrationState.NOTHING_TO_DO, name)

    async def _read_schemas(self) -> str:
        """Return `FinishedMigration.schemas`, by which one file is applied to the schemas of several tenants."""
        if "search_path" in self.session.connection.info.options:
            return self._defaults["search_path"]
        return self._role if await self.session.fetch("SELECT current_schema") == [(self._role,)] else ""

    async def _is_applied(self, name: str, checksum: str, schemas: str) -> bool:
        finished = await list_finished(self._target.cluster)
        same = [m for m in finished if (m.database_oid, m.checksum) == (self._oid, checksum)]
        own = {"", self._role}  # the role may have got its schema since then
        names = [m.name for m in same if m.schemas == schemas or (m.role == self._role and {m.schemas, schemas} == own)]
        if same and not names:
            raise MigrationRefusedError(
                f"cannot run {name}: it has been applied with another search path. Use --again to apply it here too"
            )
        if names and name not in names:
            raise MigrationRefusedError(
                f"cannot run {name}: the same SQL has been applied as {names[-1]}. Use --again to repeat it"
            )
        return bool(names)

    def _check_role(self) -> None:
        role = self._procedure.data.get("role", self._role)
        if role != self._role:
            raise MigrationRefusedError(f"cannot continue the migration: role {role} began it. Connect as that role")

    def _check_identity(self, name: str) -> None:
        data = self._procedure.data
        if self.session.connection.info.parameter_status("standard_conforming_strings") != "on":
            raise MigrationRefusedError(f"cannot run {name}: standard_conforming_strings is off. Turn it on")
        if not self._procedure.is_new and (data.get("name"), data.get("oid")) != (name, self._oid):
            raise MigrationRefusedError(
                f"cannot run {name}: another migration is unfinished. Complete it with "
                f"`{self._procedure.record.resume_command}`, or give it up with `holdfast migrate abort {self._option}`"
            )
        self._check_role()
        if data.get("options", self._options_checksum) != self._options_checksum:
            raise MigrationRefusedError(
                f"cannot continue {name}: it began with other connection options. Use the same PGOPTIONS and --dbname"
            )

    async def _resume(self, *, again: bool = False) -> None:
        """Find the position in the file, and give the new session the state that it had there."""
        await self._progress.recover()
        position = self._progress.position
        emptied = [name for (name,) in await self.session.read_catalog(_EMPTY_UNLOGGED)] if position.done else []
        if problem := _find_resume_problem(position, self._transactions, emptied, again=again):
            raise MigrationRefusedError(
                f"cannot continue the migration: {problem}. Or run `holdfast migrate abort {self._option}`, and put "
                "the rest in a new file"
            )
        for setting in self._defaults.items() - set(await self.session.fetch(_DEFAULTS)):
            await self.session.fetch("SELECT pg_catalog.set_config(%s, %s, false)", setting)
        for statement in list_settings(self._transactions[: position.done]):
            await self.session.execute(statement)

    async def _plan(self, transactions: Sequence[Transaction]) -> list[PlannedTransaction]:
        plans = plan_as_written(transactions)
        if transactions and not self._is_direct:
            self.session.report("rehearsing on a copy of the schema")
            target = self._target
            major = self.session.connection.info.server_version // 10000
            done = self._transactions[: self._progress.position.done]
            async with contextlib.AsyncExitStack() as stack:
                scratch = target.scratch
                if scratch is None:
                    scratch = await stack.enter_async_context(open_scratch_server(major, target.bin_dir))
                async with open_planner(target.cluster, self.session, scratch, transactions, done) as planner:
                    plans = [await planner.plan(transaction) for transaction in transactions]
        self._plans |= {plan.transaction: plan for plan in plans}
        return plans

    async def _advance_through_failovers(self, count: int, *, restore_point: bool) -> dict[str, int]:
        """Run `_advance`, and return the milestones for the case that the file has ended."""
        losses: list[Position] = []
        while True:
            try:
                if losses:
                    await self._reconnect()
                    await self._resume()
                await self._advance(count, restore_point=restore_point)
                return await self._progress.read_milestones(Milestone.FINISHED)
            except psycopg.Error as error:
                losses.append(self._progress.position)
                if not is_connection_lost(error) or losses.count(losses[-1]) > _MAX_LOSSES:
                    raise
                self.session.report(f"reconnecting: {format_error(error)}")

    async def _reconnect(self) -> None:
        wait = Wait(MIGRATION_RECONNECT_TIMEOUT_S)
        while True:
            try:
                return await self.session.open()
            except psycopg.Error as error:
                if not await wait.pause():
                    raise MigrationError(f"could not reconnect to the primary: {format_error(error)}") from error

    async def _advance(self, count: int, *, restore_point: bool) -> None:
        """Run the transactions that are missing from the first ``count``."""
        executor = Executor(self._target.cluster, self.session, self._progress)
        await validate(self.session, self._progress.position.validations)
        first = self._progress.position.done
        for number in range(first, count):
            transaction = self._transactions[number]
            if transaction not in self._plans:
                # Those that keep their plans are not judged again, because the file may have enlarged their tables.
                rest = self._transactions[number:]
                await self._plan([replace(t, directives=frozenset({DIRECT})) if t in self._plans else t for t in rest])
            plan = self._plans[transaction]
            if number == first and not plan.is_online:
                await remove_preparations(self.session)
            if CONTRACT in transaction.directives:
                await self._progress.record_expanded()
            if restore_point and CONTRACT in transaction.directives:
                await self._create_restore_point()
                restore_point = False
            await self._progress.record_contracting()
            if any(statement.is_procedural for statement in transaction.statements):
                # With rows, code may change the schema in another way than it did on the copy.
                self._plans = {key: other for key, other in self._plans.items() if not other.is_online}
            activity = f"line {transaction.line}: {transaction.describe()} [{plan.method}]"
            self.session.report(f"{activity}; {plan.warning}" if plan.warning else activity)
            await self._procedure.update(activity=activity)
            await executor.run(plan)
        await self.session.confirm_commit()  # the file may have turned synchronous_commit off
        if count < len(self._transactions):
            await self._progress.record_expanded()

    async def _handle_failure(self, name: str, error: psycopg.Error | MigrationError) -> MigrationError:
        """Remove the preparations, and end a migration that has changed nothing. Return the error with a hint."""
        cause = describe_error(error) if isinstance(error, psycopg.Error) else str(error)
        summary = format_error(error) if isinstance(error, psycopg.Error) else cause  # a detail may contain rows
        await self._procedure.update(error=summary)
        hint = f"Run the command again to continue, or give up the rest with `holdfast migrate abort {self._option}`"
        is_lost = isinstance(error, psycopg.Error) and is_connection_lost(error)
        is_prepared = isinstance(error, WaitError) and any(plan.is_online for plan in self._plans.values())
        if is_lost or is_prepared or not self.session.is_open:
            return MigrationError(f"could not complete {name}: {cause}. {hint}")
        with contextlib.suppress(psycopg.Error, MigrationError):
            await self._progress.recover()
            await remove_preparations(self.session)
            if self._progress.position == Position():
                await self._procedure.abort(())
                return MigrationError(f"could not run {name}: {cause}. Nothing has changed")
        return MigrationError(
            f"could not complete {name}: {cause}. The earlier transactions are committed, and the later part of the "
            f"file may be corrected. {hint}"
        )

    async def _create_restore_point(self) -> None:
        cluster = self._target.cluster
        reports = filter(None, (await cluster.fetch_reports()).values())
        if not any(report.archive or report.second_archive for report in reports):
            self.session.report("no restore point is created, because the cluster has no backup")
            return
        name = f"contract-{self._procedure.data['checksum'][:8]}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        try:
            lsn = await create_restore_point(cluster, name, lambda *_: None)
        except HoldfastError as error:
            raise MigrationError(
                f"could not create a restore point: {error}. Repair that, or use --no-restore-point"
            ) from error
        self.session.report(f'restore point "{name}" at {lsn} is archived')


def _describe(plan: PlannedTransaction) -> MigrationStep:
    transaction = plan.transaction
    is_contract = CONTRACT in transaction.directives
    return MigrationStep(transaction.line, transaction.describe(), plan.method, is_contract, plan.warning)


def _find_resume_problem(
    position: Position, transactions: Sequence[Transaction], emptied: list[str], *, again: bool
) -> str:
    """Return why a new session cannot continue at ``position``, with a hint, or an empty string.

    ``emptied`` names the unlogged tables without rows.
    """
    if reduce(extend_checksum, transactions[: position.done], "") != position.checksum:
        return "the part of the file that has been applied has changed. Restore it"
    if position.done == len(transactions):
        return ""
    following = transactions[position.done]
    is_started = position.started == extend_checksum(position.checksum, following)
    if position.batch is not None and not (is_started and BATCH in following.directives):
        return "a statement has changed after some of its batches were committed. Restore it"
    if again:
        return ""
    for name in emptied:
        pattern = re.compile(rf"\b{re.escape(name)}\b", re.IGNORECASE)
        if any(pattern.search(transaction.text) for transaction in transactions[position.done :]):
            return (
                f"unlogged table {name} is empty, perhaps because of a crash or a change of primary. "
                "If the rest of the file does not need its rows, use `holdfast migrate run --again`"
            )
    if position.has_changed_settings or position.has_temporary_objects:
        return (
            f"temporary objects, settings or locks from before line {following.line} were lost with the session. "
            "If the rest of the file does not need them, use `holdfast migrate run --again`"
        )
    if is_started and position.batch is None and following.statements[0].kind not in _REPEATABLE_KINDS:
        return (
            f"line {following.line} is not atomic, and may have been partly executed. Examine its effect, "
            "and then remove it from the file, or repeat it with `holdfast migrate run --again`"
        )
    return ""
