"""Operator functions for backups, most of which act through the DCS and the agents.

Other features use backups through this module, which therefore also exports some names of its neighbors.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import NoneType

from holdfast.api.agent_client import AgentTimeoutError, AgentUnavailableError, retry_on_timeout
from holdfast.api.client import ClusterClient
from holdfast.api.inventory import fetch_unlogged_relations
from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.quoting import format_name
from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup import archive_rules
from holdfast.features.backup.dcs_records import list_jobs
from holdfast.features.backup.dcs_records import read_summary as read_summary
from holdfast.features.backup.engines.programs import find_pgbackrest_advice as find_pgbackrest_advice
from holdfast.features.backup.engines.programs import find_pgbackrest_problem as find_pgbackrest_problem
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.repository import Repository as Repository
from holdfast.features.backup.repository import open_repository as open_repository
from holdfast.features.backup.rules import plan_expiry
from holdfast.features.backup.segments import LocalWal, holds_segment
from holdfast.features.backup.summary import BackupListing, ExpiryPlan
from holdfast.features.backup.timeouts import BACKUP_LISTING_TIMEOUT_MS
from holdfast.features.backup.types import (
    JOB_PATH,
    LISTING_PATH,
    BackupKind,
    BackupRecord,
    BackupRequest,
    JobKind,
    JobProgress,
    JobStatus,
    VerificationRecord,
)
from holdfast.postgres.wal.timelines import parse_history
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

JOB_REQUEST_TIMEOUT_MS = 15_000
DUMP_CATCH_UP_TIMEOUT_S = 10
"""Time for which a logical backup waits for the replay of a standby before it uses the primary."""


MAX_RESTORE_POINT_BYTES = 63


async def run_job[T](
    cluster: ClusterClient, node: str, kind: str, request: object, result_type: type[T], progress: JobProgress
) -> T:
    """Run a job on ``node``, or attach to an identical one on any node, and return its result.

    A conflicting job is waited for. Cancelling this call does not end the job. ``progress`` receives each change of
    the phase or its completed fraction. Raises `BackupError` if the job fails, and `AgentUnavailableError`.
    """
    parameters = get_adapter(type(request)).dump_python(request, mode="json")
    while True:
        try:
            job = await _call(cluster, node, "POST", {"kind": kind}, parameters)
        except AgentUnavailableError as error:
            raise AgentUnavailableError(f"could not use the agent of {node}: {error}. See `holdfast status`") from error
        if (job.kind, job.parameters) != (kind, parameters):
            progress(f"waiting for the {job.kind} on {job.node} (`holdfast backup cancel` ends it)", None)
            wait = Wait(None)
            while job in await list_jobs(cluster):
                await wait.pause()
            continue
        last = await _follow_job(cluster, job, progress)
        if last is None and job.node != node:  # only the lock of a failed node was left
            continue
        if last is None or not last.is_finished:
            raise BackupError(
                f"the {kind} was interrupted: the agent of {job.node} has failed or was restarted. "
                "See `holdfast status`, and run the command again"
            )
        if last.error is not None:
            raise (ConfigurationError if last.is_refused else BackupError)(last.error)
        result: T = get_adapter(result_type).validate_python(last.result)
        return result


async def _follow_job(cluster: ClusterClient, job: JobStatus, progress: JobProgress) -> JobStatus | None:
    """Return the last status that the job's agent has reported, once the job has ended or has lost its lock."""
    last = None
    wait = Wait(None)  # the job's lock is the sign of life
    while last is None or not last.is_finished:
        try:
            previous = last
            last = await retry_on_timeout(lambda: _call(cluster, job.node, "GET", {"id": job.id}))
            if previous is None or (previous.phase, previous.fraction) != (last.phase, last.fraction):
                progress(last.phase, last.fraction)
        except BackupError:
            break
        except AgentUnavailableError as error:
            if job not in await list_jobs(cluster):
                if last is not None and isinstance(error, AgentTimeoutError):
                    raise AgentTimeoutError(
                        f"the state of the {job.kind} is unknown: the agent of {job.node} does not respond. "
                        "See `holdfast status`, and run the command again"
                    ) from error
                break
        if last is None or not last.is_finished:
            await wait.pause()
    return last


async def _has_job(cluster: ClusterClient, repo: int) -> bool:
    return any(job.repository == repo for job in await list_jobs(cluster))


async def cancel_jobs(cluster: ClusterClient) -> list[JobStatus]:
    """Cancel the running jobs, and return them."""
    return [await _call(cluster, job.node, "DELETE", {"id": job.id}) for job in await list_jobs(cluster)]


async def _call(
    cluster: ClusterClient, node: str, method: str, query: dict[str, str], body: object = None
) -> JobStatus:
    client = cluster.agent_client(node)
    return await client.call(method, JOB_PATH, JobStatus.from_json, BackupError, JOB_REQUEST_TIMEOUT_MS, query, body)


async def create_backup(
    cluster: ClusterClient,
    kind: BackupKind,
    databases: Sequence[str],
    progress: JobProgress,
    *,
    may_recreate: bool = False,
    repo: int = 1,
) -> BackupRecord:
    """Take a physical backup on the primary, or a logical one on a standby that has all rows. See `run_job`."""
    request = BackupRequest(kind, tuple(databases), may_recreate_repository=may_recreate)
    if kind is not BackupKind.LOGICAL:
        return await run_job(
            cluster, await _find_primary(cluster), JobKind.BACKUP.qualify(repo), request, BackupRecord, progress
        )
    summary = await read_summary(cluster, repo)
    if summary is None or not (summary.newest or summary.newest_logical or await _has_job(cluster, repo)):
        await run_job(
            cluster,
            await _find_primary(cluster),
            JobKind.PREPARATION.qualify(repo),
            BackupRequest(),
            NoneType,
            progress,
        )
    standby = await _find_standby(cluster)
    if standby is not None and await _has_all_rows(cluster, standby, databases, progress):
        try:
            return await run_job(cluster, standby, JobKind.DUMP.qualify(repo), request, BackupRecord, progress)
        except BackupError as error:
            # Only pg_dump's text names the conflict. An unlogged table may have been created since the check.
            if "conflict with recovery" not in str(error) and not await _has_unlogged_rows(cluster, databases):
                raise
            progress(f"{standby} could not complete the dump; repeating it on the primary", None)
    return await run_job(
        cluster, await _find_primary(cluster), JobKind.DUMP.qualify(repo), request, BackupRecord, progress
    )


async def _has_unlogged_rows(cluster: ClusterClient, databases: Sequence[str]) -> bool:
    primary = cluster.agent_client(await _find_primary(cluster))
    prefixes = tuple(f"{format_name(name)}." for name in databases) or ("",)
    return any(name.startswith(prefixes) for name in await fetch_unlogged_relations(primary))


async def _has_all_rows(cluster: ClusterClient, standby: str, databases: Sequence[str], progress: JobProgress) -> bool:
    """Return whether a dump on a standby would have every row that the primary has now. Waits briefly for replay."""
    if await _has_unlogged_rows(cluster, databases):
        progress("using the primary, because standbys lack the rows of unlogged tables", None)
        return False
    primary = cluster.agent_client(await _find_primary(cluster))
    with suppress(TimeoutError, AgentUnavailableError):
        async with Wait.fixed(DUMP_CATCH_UP_TIMEOUT_S) as wait:
            position = await primary.get("/replication", QuorumProgress.model_validate_json, JOB_REQUEST_TIMEOUT_MS)
            while True:
                report = await cluster.agent_client(standby).fetch_report(JOB_REQUEST_TIMEOUT_MS)
                if (report.replay_lsn or 0) >= position.flush_lsn:
                    return True
                if not await wait.pause():
                    break
    progress(f"using the primary, because {standby} has not replayed all commits", None)
    return False


async def request_verification(
    cluster: ClusterClient, label: str | None, node: str | None, progress: JobProgress, repo: int = 1
) -> VerificationRecord:
    """Test a backup on the host of ``node``, by default a standby's if there is one. See `run_job`."""
    if node is not None and node not in cluster.nodes:
        raise ConfigurationError(f"--node {node}: there is no such node. Choose from {', '.join(cluster.nodes)}")
    node = node or await _find_standby(cluster) or await _find_primary(cluster)
    return await run_job(
        cluster, node, JobKind.VERIFICATION.qualify(repo), BackupRequest(name=label), VerificationRecord, progress
    )


async def expire_backups(cluster: ClusterClient, progress: JobProgress, *, dry_run: bool, repo: int = 1) -> ExpiryPlan:
    if not dry_run:
        return await run_job(
            cluster, await _find_primary(cluster), JobKind.EXPIRY.qualify(repo), BackupRequest(), ExpiryPlan, progress
        )
    listing = await fetch_listing(cluster, repo)
    policy = await cluster.read_policy()
    if await _has_job(cluster, repo):  # an expiry would wait for the running backup
        listing = replace(listing, incomplete=())
    return plan_expiry(listing, policy.backup_retention_days, round(time.time() * 1000))


async def create_restore_point(cluster: ClusterClient, name: str, progress: JobProgress) -> str:
    """Return the LSN of a new restore point, once it is archived. See `run_job`."""
    if not (name.isprintable() and 0 < len(name.encode()) <= MAX_RESTORE_POINT_BYTES):
        raise ConfigurationError(f"invalid name of a restore point: use 1 to {MAX_RESTORE_POINT_BYTES} bytes of text")
    request = BackupRequest(name=name)
    return await run_job(cluster, await _find_primary(cluster), JobKind.RESTORE_POINT, request, str, progress)


async def fetch_listing(cluster: ClusterClient, repo: int = 1) -> BackupListing:
    """Have an agent, preferably the primary's, list the backups. Raises `AgentUnavailableError` and `BackupError`."""
    reports = await cluster.fetch_known_reports() if cluster.is_running() else {}
    running = [report for report in reports.values() if report is not None and report.cluster_id is not None]
    if not running:
        raise AgentUnavailableError("no agent responds: to read the repository itself, use an agent's file as --config")
    client = cluster.agent_client(max(running, key=lambda report: report.status is ServerStatus.PRIMARY).node)
    timeout_ms = BACKUP_LISTING_TIMEOUT_MS + JOB_REQUEST_TIMEOUT_MS
    return await client.call("GET", LISTING_PATH, BackupListing.from_json, BackupError, timeout_ms, {"repo": str(repo)})


async def _find_primary(cluster: ClusterClient) -> str:
    """Return the leader in the cluster state. Its agent refuses a job if it is not the primary."""
    state = await cluster.read_cluster_state()
    if state is None or state.leader is None:
        raise BackupError("the cluster has no primary: see `holdfast status`, and run the command again")
    return state.leader.node


async def _find_standby(cluster: ClusterClient) -> str | None:
    """Return a streaming standby, preferably one that is not meant to be promoted."""
    policy = await cluster.read_policy()
    reports = await cluster.fetch_required_reports(*cluster.nodes)
    names = [
        name
        for name, report in reports.items()
        if report and report.status is ServerStatus.STANDBY and report.streaming and report.isolation_reason is None
    ]
    return min(names, key=policy.is_promotable, default=None)


async def complete_archive(
    repository: Repository, locate: Callable[[int], Path], end: WalPosition, history: str, stopped_ms: int
) -> str | None:
    """Archive the WAL of a stopped server up to ``end``, and return the name of the first missing segment, if any.

    ``locate`` returns the directory of the segment that ends at an LSN. ``history`` is the timeline's history file.
    Raises `BackupError` and `OSError`.
    """
    size_bytes = repository.record.cluster.wal_segment_bytes
    wal = LocalWal(locate(0), end, parse_history(history), size_bytes)
    stored = await repository.read_archive_state({end.timeline, *(switch.timeline for switch in wal.history)})
    state = None if stored is None else archive_rules.rebase_state(stored, end.timeline, wal.history, size_bytes)
    if state is None or state.archived_lsn >= end.lsn:
        return None
    await repository.write_history(CommittedHistory(end.timeline, history))
    archived = await repository.engine.list_wal()
    for lsn in range(state.archived_lsn, end.lsn, size_bytes):
        path = locate(lsn + size_bytes) / wal.name_segment(lsn)
        if path.name not in archived:
            if not await run_in_thread(holds_segment, path, lsn, size_bytes):
                # A rewind removes the old WAL. No gap is recorded, because another node may have the segment.
                return path.name
            await repository.engine.push_wal(path)
        state = archive_rules.advance_state(state, size_bytes, is_lost=False)
    await repository.write_archive_state(replace(state, archived_until_ms=stopped_ms))
    return None
