"""The backups and recoverable windows that ``backup list`` and ``status`` show, and the removal of backups."""

from dataclasses import replace

import pytest

from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.retention import RetentionSetting
from holdfast.features.backup import catalog
from holdfast.features.backup.configuration import StoredConfiguration, list_versions
from holdfast.features.backup.summary import (
    BackupListing,
    BackupSummary,
    ExpiryPlan,
    ListedBackup,
    WindowBounds,
    build_status,
)
from holdfast.features.backup.types import VerificationRecord
from holdfast.postgres.config_files import ServerFiles
from tests.support.features.backup.history import ARCHIVE, DUMP, FIRST, SECOND, at, name, remove
from tests.support.features.backup.simulation import Simulation, simulation

__all__ = ["simulation"]

WINDOW = WindowBounds(FIRST.finished_ms, FIRST.stop_lsn, 11_000, at(11), None, ("first", "second"))
LATER_WINDOW = replace(WINDOW, start_ms=SECOND.finished_ms, start_lsn=SECOND.stop_lsn, labels=("second",))


async def test_listing_has_complete_interrupted_and_pinned_backups(simulation: Simulation) -> None:
    repository = simulation.repository
    test = VerificationRecord("first", 1, 1)
    await repository.add_verification(test)
    await repository.add_retention(RetentionSetting(1, 14))
    await repository.remove_records("discarded")
    await repository.store.put("logical/interruptedL/0.dump", b"")
    async with repository.pin("second"):
        assert await catalog.read_listing(repository) == BackupListing(
            repository.store.url,
            backups=(ListedBackup(FIRST, test), ListedBackup(SECOND)),
            incomplete=("discarded", "interruptedL"),
            windows=(WINDOW,),
            pinned=("second",),
            unrecorded=(ARCHIVE.backups[1],),
            retention=RetentionSetting(1, 14),
        )


async def test_windows_omit_what_is_damaged_or_has_no_files(simulation: Simulation) -> None:
    repository = simulation.repository
    await repository.add_verification(VerificationRecord("second", 1, 1, "error", 1, ("first", name(3, 10))))
    listing = await catalog.read_listing(repository)
    assert [entry.state for entry in listing.backups] == ["failed", "unverified", "intact"]
    assert listing.windows == (replace(LATER_WINDOW, end_ms=None, end_lsn=at(10), missing_segment=name(3, 10)),)
    await repository.add_verification(VerificationRecord("second", 2, 1))
    simulation.engine.backups.remove(FIRST)
    assert (await catalog.read_listing(repository)).windows == (LATER_WINDOW,)
    await repository.store.delete_directory("timelines")
    listing = await catalog.read_listing(repository)
    assert (len(listing.backups), listing.windows, "00000003.history" in str(listing.problem)) == (3, (), True)


@pytest.mark.parametrize(
    ("mark", "end_ms", "missing"),
    [
        (ArchiveState(3, at(9), 9000), 9000, None),
        (ArchiveState(3, at(10), 9000), None, name(3, 9)),
        (None, None, name(3, 9)),
    ],
)
def test_segment_that_is_still_being_sent_does_not_end_the_window(
    mark: ArchiveState | None, end_ms: int | None, missing: str | None
) -> None:
    bounds = catalog.list_window_bounds(replace(remove(name(3, 9)), mark=mark))
    assert bounds == (replace(WINDOW, end_ms=end_ms, end_lsn=at(9), missing_segment=missing),)


@pytest.mark.parametrize(
    ("is_earlier_version", "expired", "version_count"),
    [
        (False, (), 2),
        (False, ("dumpL", "first", "discarded"), 1),
        (True, ("of another version",), 2),
        (True, ("dumpL", "first", "discarded"), 1),
        (True, ("first", "discarded", "second"), 0),
    ],
)
async def test_removal_takes_the_records_the_files_and_the_settings_of_the_expired_backups(
    simulation: Simulation, is_earlier_version: bool, expired: tuple[str, ...], version_count: int
) -> None:
    repository = simulation.repository
    await repository.add_backup(DUMP)
    for file in (f"logical/{DUMP.label}/0.dump", "pgbackrest/archive"):
        await repository.store.put(file, b"")
    for segments in (1, 6):
        await simulation.store_configuration(segments, StoredConfiguration(ServerFiles()))
    remove_backups = catalog.remove_earlier_backups if is_earlier_version else catalog.remove_backups

    await remove_backups(repository, await catalog.read_listing(repository), ExpiryPlan(expired, {}))

    listing = await catalog.read_earlier_listing(repository)
    kept = tuple(ListedBackup(backup) for backup in (DUMP, *ARCHIVE.backups) if backup.label not in expired)
    assert (listing.backups, listing.incomplete, bool(listing.windows)) == (kept, (), version_count > 0)
    assert bool(await repository.store.list_objects("logical")) is (DUMP.label not in expired)
    assert len(await list_versions(repository)) == version_count
    assert bool(await repository.store.list_objects("pgbackrest")) == (version_count > 0)
    assert len(simulation.engine.backups) == (1 if version_count == 1 else 3)  # the engine cannot run without its files


def test_status_extends_the_window_with_the_archive_but_not_across_a_gap() -> None:
    summary = BackupSummary(windows=(WindowBounds(2, Lsn(100), 3, Lsn(200), None),))
    archive = ArchiveState(1, Lsn(900), 50)
    status = build_status(summary, archive, 1000, (), 70)
    assert (status.windows[0].end_ms, status.archive_lag_bytes, status.archive_lag_ms) == (50, 100, 20)
    (window,) = build_status(summary, replace(archive, gaps=(WalGap(Lsn(300), Lsn(400)),)), None, (), 70).windows
    assert (window.end_ms, window.end_lsn) == (None, 300)
