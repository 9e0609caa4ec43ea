"""The list of a repository's backups, and their removal. Neither needs a running cluster."""

import asyncio
from dataclasses import replace

from holdfast.core.model.errors import BackupError
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.configuration import expire_configuration
from holdfast.features.backup.logical import list_dump_labels, remove_dumps
from holdfast.features.backup.planning import Archive, find_recoverable_windows
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.summary import BackupListing, ExpiryPlan, ListedBackup, WindowBounds
from holdfast.features.backup.types import DUMP_LABEL_SUFFIX, find_damaged

_EXPIRED_NAME = "expired"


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
