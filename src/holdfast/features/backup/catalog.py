"""The list of a repository's backups, and their removal. Neither needs a running cluster."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.configuration import expire_configuration
from holdfast.features.backup.logical import list_dump_labels, remove_dumps
from holdfast.features.backup.planning import Archive, find_recoverable_windows, format_time
from holdfast.features.backup.repository import Repository, list_clusters, open_repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.summary import BackupListing, ExpiryPlan, ListedBackup, WindowBounds
from holdfast.features.backup.types import DUMP_LABEL_SUFFIX, ClusterIdentity, RepositoryRecord, find_damaged

_EXPIRED_NAME = "expired"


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
    if earlier and not await _list_backup_records(settings, cluster):
        raise BackupError(
            f"{settings.repository} has no backup since the upgrade to PostgreSQL {cluster.major}. "
            f"For the state before it, without any later commit, give --cluster-id {earlier[-1].versioned_id}"
        )
    return cluster


async def _list_backup_records(settings: BackupSettings, cluster: ClusterIdentity) -> list[str]:
    return list(await open_store(settings).descend(f"{cluster.name}-{cluster.cluster_id}").list_objects("backups"))


async def choose_version(
    settings: BackupSettings, records: Sequence[RepositoryRecord], time_ms: float | None, label: str | None
) -> ClusterIdentity:
    """Return the part of one cluster that has backup ``label``, or else that of a Unix time, or else the newest."""
    records = sorted(records, key=lambda record: record.cluster.major, reverse=True)
    if label is not None:
        for cluster in (record.cluster for record in records):
            if f"backups/{label}.json" in await _list_backup_records(settings, cluster):
                return cluster
    return next((r for r in records if time_ms is None or r.created_ms <= time_ms), records[-1]).cluster


@asynccontextmanager
async def open_cluster(
    settings: BackupSettings, name: str, cluster_id: str | None, label: str | None = None
) -> AsyncIterator[Repository]:
    """Yield the backups of the cluster that `choose_cluster` returns. See `open_repository` for further errors."""
    cluster = await choose_cluster(settings, name, cluster_id, label=label)
    with tempfile.TemporaryDirectory(prefix="holdfast-backup-") as work_dir:
        yield await open_repository(settings, cluster.name, cluster.cluster_id, Path(work_dir))


async def read_backups(repository: Repository) -> list[ListedBackup]:
    """Return the complete backups, oldest first. Raises `BackupError`."""
    tests = await repository.list_verifications()
    damaged = find_damaged(tests.values())
    return [ListedBackup(b, tests.get(b.label), b.label in damaged) for b in await repository.list_backups()]


async def read_listing(repository: Repository) -> BackupListing:
    """Return the backups, and the windows of those that have not failed a test. Raises `BackupError`."""
    stored = await repository.engine.list_labels() | await list_dump_labels(repository.store)
    backups = await read_backups(repository)
    incomplete = tuple(sorted(stored - await repository.list_recorded_labels()))
    listing = BackupListing(
        repository.store.url, tuple(backups), incomplete, pinned=tuple(await repository.list_pinned())
    )
    listing = replace(listing, retention=await repository.read_retention())
    if incomplete:
        finished = await repository.engine.list_backups()
        listing = replace(listing, unrecorded=tuple(backup for backup in finished if backup.label in incomplete))
    usable = tuple(e.backup for e in backups if e.state != "failed" and e.backup.label in stored)
    try:
        archive = replace(await read_archive(repository), backups=usable)
        archive = archive.without(archive.damaged)
        return replace(listing, windows=await asyncio.to_thread(list_window_bounds, archive))
    except BackupError as error:
        return replace(listing, problem=str(error))


async def read_earlier_listing(repository: Repository) -> BackupListing:
    """Like `read_listing`, for a part that `remove_earlier_backups` may have emptied."""
    if await repository.store.get(_EXPIRED_NAME) is None:
        return await read_listing(repository)
    return BackupListing(repository.store.url, tuple(await read_backups(repository)))


async def remove_earlier_backups(repository: Repository, listing: BackupListing, plan: ExpiryPlan) -> None:
    """Like `remove_backups`, but also remove the last full backup and its WAL, which pgBackRest would keep."""
    own = {*(entry.backup.label for entry in listing.backups), *listing.incomplete}
    physical = {label for label in own if not label.endswith(DUMP_LABEL_SUFFIX)}
    plan = replace(plan, expired=tuple(label for label in plan.expired if label in own))
    if physical and physical.issubset(plan.expired):
        await repository.store.put(_EXPIRED_NAME, b"\n")
        for directory in (repository.engine.name, "configuration", "configuration-index"):
            await repository.store.delete_directory(directory)
        listing = replace(listing, backups=())
    if plan.expired:
        await remove_backups(repository, listing, plan)


def list_window_bounds(archive: Archive) -> tuple[WindowBounds, ...]:
    """Return the windows. A hole beyond the archiver's position is no gap: it sends segments in parallel."""
    bounds = []
    mark = archive.mark
    for window in find_recoverable_windows(archive):
        end_ms = window.end_ms
        missing_segment = window.missing_segment
        if mark is not None and window.end_lsn >= mark.archived_lsn:
            end_ms = mark.archived_until_ms
            missing_segment = None
        labels = tuple(backup.label for backup in window.backups)
        bounds.append(WindowBounds(window.start_ms, window.start_lsn, end_ms, window.end_lsn, missing_segment, labels))
    return tuple(bounds)


async def remove_backups(repository: Repository, listing: BackupListing, plan: ExpiryPlan) -> None:
    """Remove the expired backups, and the WAL that only they need. After an interruption, they are incomplete."""
    for label in reversed(plan.expired):  # dependent backups first
        await repository.remove_records(label)
    await remove_dumps(repository.store, set(plan.expired) & await list_dump_labels(repository.store))
    if any(entry.is_physical for entry in listing.backups):
        await repository.engine.expire(set(plan.expired) & await repository.engine.list_labels())
        await expire_configuration(repository)
