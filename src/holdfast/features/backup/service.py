"""The agent service that takes, tests and expires backups, on request and on the policy's schedule.

Every agent evaluates the schedule itself, and the job lock lets one of them act.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import structlog
from aiohttp import web

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.service import AgentContext, NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model.errors import (
    BackupError,
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    HostEnvironmentError,
    RepositoryDamageError,
    StoredStateError,
)
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.secret import Secret
from holdfast.features.backup import catalog, logical, routes, rules
from holdfast.features.backup.archiver_client import ArchiverClient
from holdfast.features.backup.configuration_recorder import ConfigurationRecorder
from holdfast.features.backup.dcs_records import build_summary_key
from holdfast.features.backup.engines.programs import find_pgbackrest_problem
from holdfast.features.backup.jobs import JobRunner
from holdfast.features.backup.metrics import BACKUP_METRICS
from holdfast.features.backup.recovery import find_programs
from holdfast.features.backup.repository import NewVersionError, Repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.summary import Attempts, BackupListing, BackupSummary, EarlierVersion, ExpiryPlan
from holdfast.features.backup.timeouts import BACKUP_LISTING_TIMEOUT_MS
from holdfast.features.backup.types import (
    NOT_CONFIGURED,
    BackupKind,
    BackupRecord,
    BackupRequest,
    BackupSource,
    JobAccess,
    JobKind,
    JobProgress,
    VerificationRecord,
)
from holdfast.features.backup.verification import verify_backup
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import remove_leftovers
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.wal.timelines import find_upgrade_timeline
from holdfast.system import schedule
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.priority import low_priority
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

BACKUP_NEW_EPOCH_INTERVAL_S = 1
"""Until a node serves in a new epoch. After an upgrade, archiving waits for the schedule's next evaluation."""
BACKUP_SCHEDULE_INTERVAL_S = 10
JOB_POLL_INTERVAL_S = 0.2


_JobFunction = Callable[[BackupRequest, JobProgress], Awaitable[object]]
_MAX_ERROR_LENGTH: Final = 1000


class BackupService:
    """The backup jobs of one node for the repository of ``archiver``. Only the primary reports findings and metrics."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        archiver: ArchiverClient,
        recorder: ConfigurationRecorder,
        runner: JobRunner,
        report_findings: Callable[[list[Finding]], None],
        is_paused: Callable[[], bool],
        reserved_bytes: dict[int, int],
        set_dumping: Callable[[bool], Awaitable[None]],
    ) -> None:
        self._set_dumping = set_dumping
        self._agent = agent
        self._instance = instance
        self._archiver = archiver
        self._runner = runner
        self._recorder = recorder
        self._number = archiver.number
        self._report_findings: Callable[[list[Finding]], None] = lambda findings: report_findings(
            rules.qualify_findings(findings, self._number)
        )
        self._settings = agent.settings.get(BackupSettings).select(self._number)
        self._key = build_summary_key(agent.settings.cluster.name, self._number)
        prefix = "" if self._number == 1 else "second-"
        self._scratch_dir = instance.salvage_dir.with_name(f"{prefix}test-restore-{instance.node}")
        self._summary = BackupSummary()
        self._epoch = self._epoch_seen_ms = 0
        self._wake = asyncio.Event()
        self._has_cleaned_up = asyncio.Event()
        self._is_paused = is_paused
        """True while the node has no resources for a scheduled test restore. Backups continue."""
        self._reserved_bytes = reserved_bytes
        """The space that running test restores may take, by repository. The services of a node share it."""
        self._scheduled_test_id = ""
        for kind, function, access in (
            (JobKind.BACKUP, self._back_up, JobAccess.WRITE),
            (JobKind.DUMP, self._dump, JobAccess.WRITE),
            (JobKind.VERIFICATION, self._verify, JobAccess.WRITE),
            (JobKind.EXPIRY, self._expire, JobAccess.REMOVE),
        ):
            self._register(kind, partial(self._run_recorded, kind, function), access)
        self._register(JobKind.PREPARATION, self._prepare, JobAccess.WRITE)

    def _register(self, kind: JobKind, function: _JobFunction, access: JobAccess) -> None:
        self._runner.register(kind.qualify(self._number), BackupRequest, function, access, self._number)

    async def run(self) -> None:
        if not self._has_cleaned_up.is_set() and await run_on_disk_thread(partial(os.path.exists, self._scratch_dir)):
            await remove_leftovers(self._instance.installation, self._scratch_dir)
        self._has_cleaned_up.set()
        while self._settings.repository is not None:
            archiver = self._archiver
            is_new_epoch = self._epoch != self._agent.epoch and archiver.is_enabled and not archiver.is_standby_region
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BACKUP_NEW_EPOCH_INTERVAL_S if is_new_epoch else BACKUP_SCHEDULE_INTERVAL_S):
                    await self._wake.wait()
            self._wake.clear()
            with contextlib.suppress(DcsUnavailableError):
                await self._evaluate()

    def render_metrics(self) -> bytes:
        return render_metrics(BACKUP_METRICS, self._summary if self._agent.serves_writes() else BackupSummary())

    async def read_listing(self) -> BackupListing:
        """Return the repository's backups. Raises `HoldfastError`, also if the repository does not respond."""
        self._require_repository()
        if not self._archiver.is_enabled and await self._read_summary() is None:
            return BackupListing(str(self._settings.repository))
        try:
            async with asyncio.timeout(BACKUP_LISTING_TIMEOUT_MS / 1000):
                listing = await self._read_all_versions()
        except TimeoutError:
            raise BackupError(f"{self._settings.repository} does not respond: check the mount or the network") from None
        return replace(listing, retention=max(listing.retention, self._recorder.retention))

    async def _read_all_versions(self) -> BackupListing:
        listing = BackupListing(str(self._settings.repository))
        with contextlib.suppress(NewVersionError):
            repository = await self._archiver.get_repository()
            listing = await catalog.read_listing(repository)
            if not repository.record.cluster.is_upgraded:
                return listing
        earlier = []
        for record in await self._archiver.list_versions():
            if record.cluster.major >= self._instance.installation.major:
                break
            try:
                part = await catalog.read_earlier_listing(await self._archiver.open_version(record.cluster))
            except HoldfastError as error:
                part = BackupListing(str(self._settings.repository), problem=str(error))
            if part.backups or part.incomplete or part.problem:
                earlier.append(EarlierVersion(record.cluster, part))
        return replace(listing, earlier=tuple(earlier))

    async def _evaluate(self) -> None:
        agent = self._agent
        if self._is_paused():
            self._runner.cancel(self._scheduled_test_id, "the node is short of resources: see `holdfast check now`")
        is_primary = agent.serves_writes()
        if not is_primary:
            self._report_findings([])
        is_serving = is_primary or (agent.serves_reads() and not self._archiver.is_standby_region)
        if not is_serving or not (self._settings.scheduled or self._archiver.is_enabled):
            return
        if self._epoch != agent.epoch:
            self._epoch = agent.epoch
            self._epoch_seen_ms = self._get_time_ms()
        if await self._read_summary() is None and self._archiver.is_enabled:  # lost, or of an earlier version
            if is_primary:
                await self._runner.start(JobKind.PREPARATION.qualify(self._number), {"is_scheduled": True})
            return
        if is_primary:
            self._report_findings(list(rules.list_findings(self._build_view(), is_scheduled=self._settings.scheduled)))
        kind = rules.find_due_job(self._build_view()) if self._settings.scheduled else None
        if kind is not None and not (kind is JobKind.VERIFICATION and self._is_paused()):
            job = await self._runner.start(kind.qualify(self._number), {"is_scheduled": True})
            if job.kind == JobKind.VERIFICATION.qualify(self._number) and job.parameters == {"is_scheduled": True}:
                self._scheduled_test_id = job.id

    def _build_view(self) -> rules.ScheduleInput:
        agent = self._agent
        archive = self._archiver.state
        now_ms = self._get_time_ms()
        gap_lsn = max((gap.end_lsn for gap in archive.gaps), default=0) if archive else 0
        seen_ms = self._epoch_seen_ms if self._epoch == agent.epoch else now_ms
        node = self._instance.node
        is_primary = agent.serves_writes()
        history = self._archiver.find_history(agent.epoch)
        return rules.ScheduleInput(
            self._summary, agent.policy, now_ms, node, is_primary, agent.epoch, seen_ms, gap_lsn, history
        )

    def _get_time_ms(self) -> int:
        return round(self._agent.dcs.clock.wall_ms)

    async def _read_summary(self) -> BackupSummary | None:
        """Update the cached summary, and return it unless the DCS has none of the configured repository."""
        entry = await self._agent.dcs.get(self._key)
        summary = None
        with contextlib.suppress(StoredStateError):
            summary = None if entry is None else BackupSummary.from_json(entry.value)
        if summary is not None and (
            summary.repository != self._settings.repository or await self._precedes_upgrade(summary)
        ):
            summary = None
        self._summary = summary or BackupSummary(self._settings.repository)
        return summary

    async def _precedes_upgrade(self, summary: BackupSummary) -> bool:
        """Return whether the summary describes the backups of an earlier version of PostgreSQL."""
        newest = summary.newest or summary.newest_logical
        if newest is None or newest.backup.timeline == self._agent.epoch:
            return False
        try:
            timeline = await run_on_disk_thread(partial(find_upgrade_timeline, self._instance.layout.wal_dir))
        except OSError:  # the node is being cloned
            return False
        return newest.backup.timeline < timeline

    async def _write_summary(self, change: Callable[[BackupSummary], BackupSummary]) -> None:
        """Store a change, waiting for the DCS if necessary."""
        while True:
            with contextlib.suppress(DcsUnavailableError):
                await self._read_summary()
                self._summary = change(self._summary)
                await self._agent.dcs.put(self._key, self._summary.to_json())
                return
            await schedule.back_off(self._agent.settings.timeouts.min_retry_delay_ms / 1000)

    async def _refresh_summary(self, repository: Repository, **changes: Any) -> None:
        listing = await catalog.read_listing(repository)
        await self._write_summary(
            lambda old: replace(old.with_backups(listing.backups), windows=listing.windows, **changes)
        )

    async def _run_recorded(
        self, kind: JobKind, function: _JobFunction, request: BackupRequest, progress: JobProgress
    ) -> object:
        """Run a job, and keep the count of attempts from which the schedule backs off."""
        self._require_repository()
        await self._read_summary()
        if request.is_scheduled and rules.find_due_job(self._build_view()) is not kind:
            return None  # another node has just done it
        previous = self._summary.attempts.get(kind)
        attempts = Attempts(1, self._get_time_ms(), self._instance.node)
        attempts = replace(attempts, count=previous.count + 1, error=previous.error) if previous else attempts
        await self._write_summary(lambda old: old.with_attempts(kind, attempts))
        try:
            result = await function(request, progress)
        except HoldfastError as error:
            reason = str(error)[:_MAX_ERROR_LENGTH]
            self._record("backup.failed", job=kind.value, reason=reason)
            is_fault = not isinstance(
                error, NotPrimaryError if request.is_scheduled else (NotPrimaryError, ConfigurationError)
            )
            failed = replace(attempts, at_ms=self._get_time_ms(), error=reason) if is_fault else previous
            await self._write_summary(lambda old: old.with_attempts(kind, failed))
            raise
        except asyncio.CancelledError:
            with contextlib.suppress(TimeoutError):  # so that the schedule does not restart it at once
                async with asyncio.timeout(1):
                    await self._write_summary(
                        lambda old: old.with_attempts(kind, replace(attempts, at_ms=self._get_time_ms()))
                    )
            raise
        else:
            await self._write_summary(lambda old: old.with_attempts(kind, None))
            return result
        finally:
            self._wake.set()

    def _require_repository(self) -> None:
        if self._settings.repository is None:
            setting = "backup.repository" if self._number == 1 else "backup.second.repository"
            raise ConfigurationError(
                f"{NOT_CONFIGURED} on {self._instance.node}: set {setting} on every node, "
                "and run `holdfast restart --rolling --agents`"
            )

    def _record(self, event: str, **detail: str | int) -> None:
        self._agent.event_log.record(event, self._agent.epoch, None, timestamp=None, repo=self._number, **detail)

    async def _run_as_primary[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work``, and cancel it with `NotPrimaryError` when this node's epoch ends."""
        agent = self._agent
        epoch = self._agent.epoch
        node = self._instance.node
        if not agent.serves_writes():
            raise NotPrimaryError(f"{node} is not the primary: run the command again")
        task = asyncio.ensure_future(work())
        try:
            while not task.done() and agent.epoch == epoch and self._instance.running:
                await asyncio.wait([task], timeout=JOB_POLL_INTERVAL_S)
            is_primary = agent.epoch == epoch and self._instance.running and agent.serves_writes()
            if task.done() and (is_primary or task.exception() is None):
                return task.result()
        finally:
            await cancel_and_wait(task)
        raise NotPrimaryError(
            f"the backup was cancelled, because {node} is no longer the primary. Earlier backups are not affected. "
            "Run the command again"
        )

    async def _prepare(self, request: BackupRequest, progress: JobProgress) -> None:
        self._require_repository()
        await self._refresh_summary(await self._enable(request, must_exist=request.is_scheduled))

    async def _enable(self, request: BackupRequest, *, must_exist: bool = False) -> Repository:
        """Start archiving. An empty mount point must not become a new repository, which would release the WAL."""
        if self._number == 2:
            major = self._instance.installation.major
            if problem := await run_on_disk_thread(partial(find_pgbackrest_problem, major, has_second=True)):
                raise HostEnvironmentError(problem)
        has_backups = self._summary.newest is not None or self._summary.newest_logical is not None
        if (must_exist or has_backups) and not request.may_recreate_repository:
            try:
                await (await self._archiver.get_repository()).require_present()
            except BackupError as error:
                if isinstance(error, NewVersionError) and not has_backups:
                    return await self._archiver.enable()
                option = "" if self._number == 1 else f" --repo {self._number}"
                hint = f"If the backups are gone for good, run `holdfast backup create --recreate-repository{option}`"
                raise BackupError(f"{str(error).rstrip('.')}. {hint}") from error
        return await self._archiver.enable()

    async def _back_up(self, request: BackupRequest, progress: JobProgress) -> BackupRecord:
        repository, backup = await self._run_as_primary(partial(self._copy_data_directory, request, progress))
        await repository.add_backup(backup)
        return await self._finish_backup(repository, backup)

    async def _copy_data_directory(
        self, request: BackupRequest, progress: JobProgress
    ) -> tuple[Repository, BackupRecord]:
        """Return a backup whose WAL is archived, and which therefore survives every failover."""
        progress("opening the repository", None)
        instance = self._instance
        repository = await self._enable(request)
        engine = repository.engine
        kind = request.kind or rules.choose_scheduled_kind(self._build_view())
        if kind is not BackupKind.FULL and not rules.has_usable_base(
            await catalog.read_backups(repository), await engine.list_labels()
        ):
            kind = BackupKind.FULL
        await self._recorder.sample()
        progress("waiting for a checkpoint", None)
        await self._fetch("CHECKPOINT")  # after a promotion, pg_control names the old timeline until one has ended
        source = BackupSource(
            instance.layout.data_dir,
            instance.layout.socket_dir,
            instance.settings.port,
            Secret(instance.password),
            instance.installation.major,
        )
        with low_priority():  # only the copy: the archiver, which this waits for, is a child of the server
            backup = await engine.backup(source, kind, partial(progress, "copying files"))
        progress("archiving the backup's WAL", None)
        archive = await self._archiver.wait_until_archived(backup.stop_lsn)
        if any(gap.end_lsn > backup.start_lsn and gap.start_lsn < backup.stop_lsn for gap in archive.gaps):
            raise BackupError("WAL of the backup was removed before it was archived: raise max_slot_wal_keep_size")
        await self._recorder.sample()
        await self._recorder.flush()
        return repository, backup

    async def _dump(self, request: BackupRequest, progress: JobProgress) -> BackupRecord:
        agent = self._agent
        repository = await self._archiver.get_repository()
        if not (agent.serves_reads() or agent.serves_writes()):
            raise NotPrimaryError(f"{self._instance.node} is neither the primary nor streaming: run the command again")
        async with logical.send_feedback(self._set_dumping):
            with low_priority():
                backup = await logical.dump_databases(
                    repository.store, self._instance, agent.epoch, request.databases, progress
                )
        await logical.require_stored(repository.store, backup)
        await repository.add_backup(backup)
        return await self._finish_backup(repository, backup)

    async def _finish_backup(self, repository: Repository, backup: BackupRecord) -> BackupRecord:
        duration_ms = backup.finished_ms - backup.started_ms
        self._record(
            "backup.done", type=backup.kind.value, label=backup.label, bytes=backup.size_bytes, duration_ms=duration_ms
        )
        await self._refresh_summary(repository)
        return backup

    async def _verify(self, request: BackupRequest, progress: JobProgress) -> VerificationRecord:
        instance = self._instance
        epoch = self._agent.epoch
        if self._summary.newest is None and self._summary.newest_logical is None and not self._archiver.is_enabled:
            raise ConfigurationError("the cluster has no backup: run `holdfast backup create`")
        try:
            repository = await self._archiver.open_for(None, request.name)
            backups = await catalog.read_backups(repository)
        except RepositoryDamageError:
            raise
        except HoldfastError as error:
            raise HostEnvironmentError(f"the backups could not be tested: {error}") from error
        entry = rules.find_backup(backups, request.name)
        installation = await find_programs(repository, instance)
        with low_priority():
            if entry.is_physical:
                await self._has_cleaned_up.wait()
                queries = [
                    (database, query)
                    for database, texts in self._settings.verification_queries.items()
                    for query in texts
                ]
                async with self._reserve_space(entry.backup):
                    test = await verify_backup(
                        repository,
                        entry.backup,
                        installation,
                        self._scratch_dir,
                        progress,
                        user=instance.user,
                        queries=queries,
                    )
            else:
                test = await logical.verify_dumps(repository.store, entry.backup, instance.installation, progress)
        await repository.add_verification(test)
        if test.error is None:
            self._record("backup.verified", label=test.label, duration_ms=test.duration_ms)
        else:
            self._record("backup.damaged", label=test.label, reason=test.error[:_MAX_ERROR_LENGTH])
        if installation.major == instance.installation.major:
            await self._refresh_summary(repository, **({"tested_epoch": epoch} if entry.is_physical else {}))
        return test

    @contextlib.asynccontextmanager
    async def _reserve_space(self, backup: BackupRecord) -> AsyncIterator[None]:
        """Leave a reserve, because the node's own server usually shares the file system."""
        directory = self._scratch_dir.parent
        needed_bytes = backup.size_bytes + min(backup.size_bytes, self._agent.settings.thresholds.disk_low_bytes)
        needed_bytes += backup.size_bytes // 10
        free_bytes = await run_on_disk_thread(partial(get_free_bytes, directory))
        if free_bytes < needed_bytes:
            raise HostEnvironmentError(
                f"not enough space for a test restore in {directory} on {self._instance.node}: {needed_bytes:,} bytes "
                f"needed, {free_bytes:,} free. Set postgres.salvage_dir to a larger volume, or use another --node"
            )
        if free_bytes < needed_bytes + sum(self._reserved_bytes.values()):
            raise HostEnvironmentError(
                f"not enough space in {directory} on {self._instance.node} to test both repositories at once. "
                "Wait for the other test restore, or use another --node"
            )
        self._reserved_bytes[self._number] = backup.size_bytes + backup.size_bytes // 10
        try:
            yield
        finally:
            del self._reserved_bytes[self._number]

    async def _expire(self, request: BackupRequest, progress: JobProgress) -> ExpiryPlan:
        listing = await self.read_listing()
        now_ms = self._get_time_ms()
        if not self._agent.is_policy_current:
            raise BackupError("could not expire backups: the policy, which has the retention period, cannot be read")
        plan = rules.plan_expiry(listing, self._agent.policy.backup_retention_days, now_ms)
        if listing.backups or listing.incomplete:
            progress("removing backups and WAL", None)
            repository = await self._archiver.get_repository()
            await catalog.remove_backups(repository, listing, plan)
            for earlier in listing.earlier:
                if earlier.listing.problem is None:
                    part = await self._archiver.open_version(earlier.cluster)
                    await catalog.remove_earlier_backups(part, earlier.listing, plan)
            await self._recorder.store_retention()  # for a recreated repository; last, because it may have been full
            if plan.expired:
                self._record("backup.expired", labels=", ".join(plan.expired))
            await self._refresh_summary(repository, expired_ms=self._get_time_ms())
        return plan

    async def create_restore_point(
        self, services: Sequence[BackupService], request: BackupRequest, progress: JobProgress
    ) -> str:
        """Return the LSN of a new restore point, once a repository has it and the other has had time to follow."""
        self._require_repository()
        services = [service for service in services if service._archiver.is_enabled]
        if not services:
            raise ConfigurationError("a restore point is of no use before a backup: run `holdfast backup create`")
        for service in services:
            await service._recorder.sample()
        ((lsn,),) = await self._fetch("SELECT pg_create_restore_point(%s)::text", request.name)
        progress("archiving the restore point", None)
        tasks = [asyncio.create_task(service._archive_point(str(request.name), lsn)) for service in services]
        try:
            for number, finished in enumerate(asyncio.as_completed(tasks), 1):
                try:
                    await finished
                    break
                except BackupError:
                    if number == len(tasks):
                        raise
            await asyncio.wait(tasks, timeout=self._agent.settings.timeouts.archive_stall_timeout_ms / 1000)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return str(lsn)

    async def _archive_point(self, name: str, lsn: str) -> None:
        await self._archiver.wait_until_archived(Lsn.parse(lsn))
        await self._recorder.flush()
        self._record("backup.marked", name=name, lsn=lsn)

    async def _fetch(self, query: str, *parameters: object) -> list[tuple[Any, ...]]:
        session = self._instance.new_session()
        try:
            return await session.fetch(query, parameters, deadline_ms=None)
        finally:
            await session.close()


def register_restore_points(runner: JobRunner, services: Sequence[BackupService]) -> None:
    """Offer the job that creates a restore point. It takes the lock of neither repository."""
    create = partial(services[0].create_restore_point, services)
    runner.register(JobKind.RESTORE_POINT, BackupRequest, create, JobAccess.READ, repository=0)


def build_route(services: Sequence[BackupService]) -> ServiceRoute:
    """Return the route that lists the backups."""

    async def handle(request: web.Request) -> web.Response:
        service = services[1 if request.query.get("repo") == "2" else 0]
        try:
            return web.json_response(body=(await service.read_listing()).to_json())
        except HoldfastError as error:
            return build_error_response(error)

    return routes.LIST_BACKUPS.bind(handle)
