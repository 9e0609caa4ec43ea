"""Reading of the state of the backups from the DCS. `holdfast status` loads this module, so it imports little."""

import time
from contextlib import suppress
from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, StoredStateError
from holdfast.core.model.node_report import NodeReport
from holdfast.features.backup.summary import BackupStatus, BackupSummary, build_status
from holdfast.features.backup.types import BACKUP_SUMMARY_DCS_KEY, JobStatus


async def list_jobs(cluster: ClusterClient) -> list[JobStatus]:
    """Return the running jobs as they were when they started."""
    snapshot = await cluster.dcs().list(DcsKeys(cluster.name).backup_jobs)
    return [JobStatus.from_json(entry.value) for entry in snapshot.entries]


def build_summary_key(cluster_name: str, repo: int) -> str:
    """Return the key of the `BackupSummary` of repository 1 or 2."""
    key = DcsKeys(cluster_name).build(BACKUP_SUMMARY_DCS_KEY)
    return key if repo == 1 else f"{key}-{repo}"


async def read_summary(cluster: ClusterClient, repo: int = 1) -> BackupSummary | None:
    """Return the summary in the DCS, or None if there is no readable one."""
    entry = await cluster.dcs().get(build_summary_key(cluster.name, repo))
    with suppress(StoredStateError):
        return None if entry is None else BackupSummary.from_json(entry.value)
    return None


async def read_backup_status(cluster: ClusterClient, primary: NodeReport | None) -> BackupStatus | None:
    """Describe the backups without contacting the repository; return None if the DCS is unavailable."""
    try:
        summary = await read_summary(cluster) or BackupSummary()
        jobs = await list_jobs(cluster)
        entry = await cluster.dcs().get(DcsKeys(cluster.name).archive)
        stored = None if entry is None else ArchiveState.from_json(entry.value)
        second_archive = None if primary is None else primary.second_archive
        second_summary = None if second_archive is None else await read_summary(cluster, 2)
    except DcsUnavailableError, StoredStateError:
        return None
    archive = primary.archive if primary and primary.archive else stored
    end_lsn = primary.position.lsn if primary and primary.position else None
    now_ms = round(time.time() * 1000)
    second = None if second_summary is None else build_status(second_summary, second_archive, end_lsn, (), now_ms)
    return replace(build_status(summary, archive, end_lsn, jobs, now_ms), second=second)
