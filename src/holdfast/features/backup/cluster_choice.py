"""The choice among the clusters and major versions that have backups in one repository."""

import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.planning import format_time
from holdfast.features.backup.repository import Repository, list_clusters, open_repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.types import ClusterIdentity, RepositoryRecord


async def list_backup_records(settings: BackupSettings, cluster: ClusterIdentity) -> list[str]:
    return list(await open_store(settings).descend(f"{cluster.name}-{cluster.cluster_id}").list_objects("backups"))


async def choose_version(
    settings: BackupSettings, records: Sequence[RepositoryRecord], time_ms: float | None, label: str | None
) -> ClusterIdentity:
    """Return the part of one cluster that has backup ``label``, or else that of a Unix time, or else the newest."""
    records = sorted(records, key=lambda record: record.cluster.major, reverse=True)
    if label is not None:
        for cluster in (record.cluster for record in records):
            if f"backups/{label}.json" in await list_backup_records(settings, cluster):
                return cluster
    return next((r for r in records if time_ms is None or r.created_ms <= time_ms), records[-1]).cluster


async def choose_cluster(
    settings: BackupSettings,
    name: str | None,
    cluster_id: str | None,
    time_ms: float | None = None,
    label: str | None = None,
) -> ClusterIdentity:
    """Return the cluster with ``cluster_id``, or else the only one with ``name``, or else the only one.

    Unless ``cluster_id`` includes a version, see `choose_version`.
    Raises `BackupError` if the repository is unreachable or empty, and `ConfigurationError` unless one cluster matches.
    """
    records = await list_clusters(settings, cluster_id)
    if not records and "backup" in await open_store(settings).list_directories():
        raise BackupError(
            f"{settings.repository} was written by pgBackRest without Holdfast. Restore it with `pgbackrest restore`, "
            "and adopt the server; see `holdfast manual admin/restore`"
        )
    if not records:
        raise BackupError(
            f"{settings.repository} contains no backups. Check the location and that it is mounted, or take a backup"
        )
    if cluster_id is None:
        matches = [record for record in records if name in (None, record.cluster.name)]
    else:
        matches = [record for record in records if cluster_id in (record.cluster.base_id, record.cluster.versioned_id)]
    if len({(record.cluster.name, record.cluster.base_id) for record in matches}) != 1:
        choices = "; ".join(
            f"{r.cluster.cluster_id} ({r.cluster.name}, first backup {format_time(r.created_ms)})" for r in records
        )
        problem = "several clusters" if matches else f"no cluster {cluster_id or name}"
        raise ConfigurationError(f"{settings.repository} contains {problem}. Choose one with --cluster-id: {choices}")
    cluster = await choose_version(settings, matches, time_ms, label)
    earlier = [record.cluster for record in matches if record.cluster.major < cluster.major]
    if earlier and not await list_backup_records(settings, cluster):
        raise BackupError(
            f"{settings.repository} has no backup since the upgrade to PostgreSQL {cluster.major}. "
            f"For the state before it, without any later commit, give --cluster-id {earlier[-1].versioned_id}"
        )
    return cluster


@asynccontextmanager
async def open_cluster(
    settings: BackupSettings, name: str, cluster_id: str | None, label: str | None = None
) -> AsyncIterator[Repository]:
    """Yield the backups of the cluster that `choose_cluster` returns. See `open_repository` for further errors."""
    cluster = await choose_cluster(settings, name, cluster_id, label=label)
    with tempfile.TemporaryDirectory(prefix="holdfast-backup-") as work_dir:
        yield await open_repository(settings, cluster.name, cluster.cluster_id, Path(work_dir))
