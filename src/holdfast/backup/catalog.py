"""The list of a repository's backups, and their removal. Neither needs a running cluster."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from holdfast.backup.archived_wal import read_archive
from holdfast.backup.logical import list_dump_labels, remove_dumps
from holdfast.backup.planning import find_recoverable_windows
from holdfast.backup.repository import Repository
from holdfast.backup.summary import BackupListing, ExpiryPlan, ListedBackup, WindowBounds
from holdfast.model.errors import BackupError


async def read_backups(repository: Repository) -> list[ListedBackup]:
    """Return the complete backups, oldest first. Raises `BackupError`."""
    tests = await repository.list_verifications()
    return [ListedBackup(backup, tests.get(backup.label)) for backup in await repository.list_backups()]


async def read_listing(repository: Repository) -> BackupListing:
    """Return the backups, and the windows of those that have not failed a test. Raises `BackupError`."""
    stored = await repository.engine.list_labels() | await list_dump_labels(repository.store)
    backups = await read_backups(repository)
    incomplete = tuple(sorted(stored - {entry.backup.label for entry in backups}))
    listing = BackupListing(repository.store.url, repository.engine.name, tuple(backups), incomplete)
    usable = tuple(e.backup for e in backups if e.state != "failed" and e.backup.label in stored)
    try:
        windows = await asyncio.to_thread(find_recoverable_windows, replace(await read_archive(repository), backups=usable))
    except BackupError as error:
        return replace(listing, problem=str(error))
    bounds = (WindowBounds(w.start_ms, w.start_lsn, w.end_ms, w.end_lsn, w.missing_segment) for w in windows)
    return replace(listing, windows=tuple(bounds))


async def remove_backups(repository: Repository, listing: BackupListing, plan: ExpiryPlan) -> None:
    """Remove the expired backups, and the WAL that only they need. After an interruption, they are incomplete."""
    for label in reversed(plan.expired):  # dependent backups first
        await repository.remove_records(label)
    await remove_dumps(repository.store, set(plan.expired) & await list_dump_labels(repository.store))
    if any(entry.is_physical for entry in listing.backups):  # pgBackRest does not remove its only full backup
        await repository.engine.expire(set(plan.expired) & await repository.engine.list_labels())
