"""The procedure of an import, and the functions behind ``holdfast adopt --from``. They raise `HoldfastError`."""

import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import Procedure, open_procedure, read_procedure
from holdfast.api.procedure.types import PlannedStep, ProcedureKind, ProcedureRecord, ProcedureStep, Progress
from holdfast.api.requests import require_operator_right
from holdfast.core.model.errors import HoldfastError
from holdfast.features.upgrade.importing import rules
from holdfast.features.upgrade.importing.queries import BEGIN_AGAIN, OPEN_MANUALLY, Importer
from holdfast.features.upgrade.importing.source import parse_uri
from holdfast.features.upgrade.importing.types import DatabaseProgress, ImportCheck, ImportLogin
from holdfast.features.upgrade.replication import start_primary_worker
from holdfast.features.upgrade.rules import check_space
from holdfast.features.upgrade.timeouts import ImportTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres.session import DATABASE, NoResponseError
from holdfast.system import schedule
from holdfast.system.waiting import Wait

_CUTOVER: Final = "holdfast adopt cutover"
_RECORD: Final = ProcedureRecord(
    ProcedureKind.IMPORT, "", "the import", "holdfast adopt --from URI", "holdfast adopt abort"
)
_NO_IMPORT: Final = "no import is in progress: begin one with `holdfast adopt --from URI`"
_SERVER_LOG: Final = "The primary's server log has the error"


class ImportRefusedError(HoldfastError):
    """The checks before an import or its cutover have found ``refusals``."""

    def __init__(self, action: str, refusals: Sequence[Refusal]) -> None:
        super().__init__(f"cannot {action}:" + "".join(f"\n- {refusal}" for refusal in dict.fromkeys(refusals)))


@dataclass(frozen=True, slots=True)
class ImportCutoverOptions:
    """The operator's choices for a cutover."""

    without_password: Sequence[str] = ()
    terminates: bool = False


@dataclass(slots=True)
class ImportStatus:
    """The replication, and whatever stops it or would be lost."""

    databases: list[DatabaseProgress] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


@asynccontextmanager
async def _open_importer(cluster: ClusterClient) -> AsyncIterator[Importer]:
    async with start_primary_worker(cluster) as worker:
        yield await worker.open(Importer, DATABASE)


async def _retry[T](cluster: ClusterClient, progress: Progress, action: Callable[[Importer], Awaitable[T]]) -> T:
    """Run ``action`` in a new worker, and again after a restart of the source or a failover of the cluster."""
    for _ in range(ImportTimeouts.retries):
        try:
            async with _open_importer(cluster) as importer:
                return await action(importer)
        except (NoResponseError, AgentUnavailableError) as error:
            progress(f"trying again: {error}")
            await schedule.back_off(ImportTimeouts.retry_interval_s)
    async with _open_importer(cluster) as importer:
        return await action(importer)


async def start_import(
    cluster: ClusterClient, login: ImportLogin, excluded: list[str], progress: Progress, *, dry_run: bool
) -> tuple[list[PlannedStep], ImportCheck]:
    """Copy the source, or continue to, until the cluster follows it. ``progress`` also receives the notices."""
    host = parse_uri(login.uri)["host"]
    await require_operator_right(cluster)
    async with open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure:
        progress("checking the source")
        async with _open_importer(cluster) as importer:
            check = await importer.check(login, excluded)
            for node, report in (await cluster.fetch_required_reports(*cluster.nodes)).items():
                if report and report.health and report.health.data_space:
                    check.refusals += check_space(f"node {node}", report.health.data_space.free_bytes, check.size_bytes)
            for notice in check.notices:
                progress(f"NOTICE: {notice}")
            if check.refusals:
                raise ImportRefusedError("import, and nothing was changed", check.refusals)
            if procedure.is_new:
                command = f"holdfast adopt --from {shlex.quote(login.uri)}"
                await procedure.update(title=f"the import from {host}", resume_command=command)
            if not dry_run:
                await importer.begin()
                if await importer.read_phase() != "following":
                    raise HoldfastError(f"the login is stored, but a cutover was interrupted: run `{_CUTOVER}`")
        steps = _build_start_steps(cluster, progress, check.databases)
        # The copy is awaited each time, so that success means that the replication works now.
        await procedure.update(done=tuple(name for name in procedure.record.done if name != "copy"))
        await procedure.run(steps)
        await procedure.wait_for_operator("the cluster follows the source", _CUTOVER)
        return await procedure.plan(steps), check


def _build_start_steps(cluster: ClusterClient, progress: Progress, databases: list[str]) -> list[ProcedureStep]:
    def build(name: str, description: str, action: Callable[[Importer], Awaitable[None]]) -> ProcedureStep:
        return ProcedureStep(name, description, partial(_retry, cluster, progress, action))

    async def analyze(importer: Importer) -> None:
        for failure in await importer.analyze():
            progress(f"warning: could not analyze {failure}")

    return [
        build("schema", f"create the roles, and the schema of {', '.join(databases)}", lambda i: i.create_databases()),
        build("subscribe", "publish the tables, and wait for the source's open transactions", lambda i: i.subscribe()),
        build("copy", "copy the rows, and catch up", lambda importer: catch_up(importer, progress)),
        build("analyze", "collect planner statistics", analyze),
    ]


async def catch_up(importer: Importer, progress: Progress, stalled_s: float = ImportTimeouts.stalled_s) -> None:
    """Wait until all tables are copied, and the source's commits up to then have been applied."""
    wait = Wait(stalled_s)
    period = Wait.fixed(ImportTimeouts.sample_interval_s)
    earlier = await importer.read_progress()
    position = None
    while True:
        databases = await importer.read_progress()
        if lost := _list_lost_slots(databases):
            raise HoldfastError(lost[0])
        if all(database.copied_tables == database.tables for database in databases):
            position = position or await importer.mark_source()
            if all(database.applied_lsn >= position for database in databases):
                return
        if period.has_expired():
            for database in databases:
                progress(rules.describe_progress(database))
            if rules.is_working(earlier, databases):
                wait.restart()
            if position is None:
                await importer.repair_copies()
                await importer.mark_source()  # a copied table becomes ready only when the WAL advances
            earlier = databases
            period = Wait.fixed(ImportTimeouts.sample_interval_s)
        if not await wait.pause():
            raise HoldfastError(f"the replication keeps failing. {_SERVER_LOG}; see also `holdfast adopt status`")


def _list_lost_slots(databases: Sequence[DatabaseProgress]) -> list[str]:
    return [
        f"the source has lost the slot of database {database.name}, so changes are missing: {BEGIN_AGAIN}"
        for database in databases
        if database.is_slot_lost
    ]


async def read_status(cluster: ClusterClient) -> ImportStatus:
    """Observe the replication, and compare the source's schema with the one that was copied."""
    status = ImportStatus()
    record = await read_procedure(cluster, ProcedureKind.IMPORT)
    if record is None or record.is_aborting or "subscribe" not in record.done:
        return status
    try:
        async with _open_importer(cluster) as importer:
            if await importer.read_phase() != "following":
                raise HoldfastError(f"the source may refuse connections until `{_CUTOVER}` has ended")
            earlier = await importer.read_progress()
            await schedule.delay(ImportTimeouts.status_interval_s)
            status.databases = await importer.read_progress()
            status.problems += _list_lost_slots(status.databases)
            if not status.problems and not rules.is_working(earlier, status.databases):
                status.problems.append(f"a worker of the subscriptions has stopped. {_SERVER_LOG}")
            status.problems += map(str, (await importer.find_changes()).refusals)
    except HoldfastError as error:
        status.problems.append(str(error))
    return status


async def check_cutover(importer: Importer, options: ImportCutoverOptions, progress: Progress) -> list[str]:
    """Raise unless a cutover can begin, and return the notices."""
    progress("checking the source")
    check = await importer.check_cutover(list(options.without_password), options.terminates)
    if check.refusals:
        raise ImportRefusedError("cut over", check.refusals)
    await catch_up(importer, progress, ImportTimeouts.cutover_stalled_s)
    return check.notices


async def transfer(importer: Importer, options: ImportCutoverOptions, progress: Progress) -> list[str]:
    """Close the source, complete the copy, commit and return notices. On failure, call `Importer.reopen_source`."""
    progress("closing the source's databases")
    await importer.close_source(options.terminates)
    progress("no client can write to the source; applying its last commits")
    await catch_up(importer, progress, ImportTimeouts.cutover_stalled_s)
    progress("copying sequences, unlogged tables and large objects, and refreshing materialized views")
    await importer.copy_unreplicated()
    progress("comparing the rows")
    notices = await importer.compare_rows()
    await importer.commit()
    return notices


async def cut_over(
    cluster: ClusterClient, options: ImportCutoverOptions, progress: Progress, *, dry_run: bool
) -> list[str]:
    """Make the cluster the only writable copy, or leave the source as that. Returns notices."""
    await require_operator_right(cluster)
    async with open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure:
        record = procedure.record
        if procedure.is_new:
            raise HoldfastError(_NO_IMPORT)
        if record.is_aborting or "analyze" not in record.done:
            command = record.abort_command if record.is_aborting else record.resume_command
            raise HoldfastError(f"the copy is incomplete: run `{command}`")
        if not dry_run:
            notices = await _cut_over(cluster, procedure, options)
            await procedure.finish()
            return notices
        async with _open_importer(cluster) as importer:
            if await importer.read_phase() != "following":
                raise HoldfastError(f"a cutover has closed the source: run `{_CUTOVER}` to continue")
            return await check_cutover(importer, options, progress)


async def _cut_over(cluster: ClusterClient, procedure: Procedure, options: ImportCutoverOptions) -> list[str]:
    progress = procedure.progress
    notices = []
    may_be_closed = False
    try:
        async with _open_importer(cluster) as importer:
            if procedure.record.point_of_no_return is None and await importer.reopen_source():
                if await importer.read_phase() is None:
                    raise HoldfastError(f"the cluster has lost the state of the import: {BEGIN_AGAIN}")
                await procedure.wait_for_operator("the cluster follows the source", _CUTOVER)
                await importer.copy_roles()  # so that a new role can be given its password
                notices += await check_cutover(importer, options, progress)
                await procedure.update(is_waiting=False, activity="cutting over")
                may_be_closed = True
                notices += await transfer(importer, options, progress)
                may_be_closed = False
            await procedure.update(point_of_no_return="the cutover", activity="admitting the clients")
            progress("admitting the clients to the cluster")
            return notices + await importer.finish()
    except BaseException:
        if may_be_closed:
            progress("the cutover has failed; opening the source's databases")
            try:
                is_open = await _retry(cluster, progress, lambda importer: importer.reopen_source())
            except HoldfastError as error:
                raise HoldfastError(
                    f"the cutover has failed, and the source may still refuse connections: {error}. "
                    f"Run `{_CUTOVER}` or `{_RECORD.abort_command}`. If the cluster is lost, {OPEN_MANUALLY}"
                ) from error
            if is_open:
                progress("the source accepts connections again")
                await procedure.wait_for_operator("the cluster follows the source", _CUTOVER)
            else:
                progress(f"the cutover is already committed, so they stay closed: run `{_CUTOVER}` to complete it")
        raise


async def abort_import(cluster: ClusterClient, progress: Progress, *, without_source: bool, dry_run: bool) -> list[str]:
    """Remove the import from the source, and drop the copy. This needs no record in etcd. Returns warnings."""
    await require_operator_right(cluster)
    async with (
        open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure,
        _open_importer(cluster) as importer,
    ):
        phase = await importer.read_phase()
        if procedure.is_new and phase is None:
            raise HoldfastError(_NO_IMPORT)
        if phase == "closing" and not (dry_run or without_source):
            await importer.reopen_source()
        if procedure.record.point_of_no_return or await importer.read_phase() == "committed":
            raise HoldfastError(f"cannot abort, because the cutover is committed: run `{_CUTOVER}` to complete it")
        if dry_run:
            return []
        await procedure.update(is_aborting=True, is_waiting=False, activity="aborting")
        try:
            warnings = await importer.abort(without_source)
        except NoResponseError as error:
            raise HoldfastError(f"{error}. Try again, or give --without-source if the source is lost") from error
        await procedure.abort(())
        return warnings
