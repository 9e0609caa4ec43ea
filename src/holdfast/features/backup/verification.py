"""Verification: a real restore of one backup, and a check of every file that any other restore would need."""

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from holdfast.core.model.archive import WalGap
from holdfast.core.model.errors import BackupError, HoldfastError, HostEnvironmentError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import DEFAULT_DISK_LOW_BYTES
from holdfast.core.model.session_options import LOGIN_TRIGGER_MAJOR
from holdfast.features.backup.archived_wal import InvalidWalError
from holdfast.features.backup.configuration import check_configuration
from holdfast.features.backup.data_checks import check_data
from holdfast.features.backup.planning import Archive, RestoreTarget, choose_backup, find_recoverable_windows
from holdfast.features.backup.recovery import Recovery, open_recovery
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.types import BackupRecord, StageCallback, VerificationRecord
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.wal.timelines import format_history_name
from holdfast.system.account import OsUser
from holdfast.system.threads import run_in_thread

_PREFETCH_SEGMENTS: Final = 8
_MAX_REPORTED_FAULTS: Final = 3


async def verify_backup(
    repository: Repository,
    backup: BackupRecord,
    installation: Installation,
    scratch_dir: Path,
    progress: StageCallback,
    *,
    user: OsUser | None,
    queries: Sequence[tuple[str, str]] = (),
) -> VerificationRecord:
    """Check the repository, restore a physical backup as far as it is needed, and return the record for storing.

    ``user`` runs the server. ``scratch_dir`` is emptied first and removed afterwards. ``queries`` are pairs of a
    database and a query, which must return true. Only evidence of damage fails the test. Any other failure says nothing
    about the backup, and raises `HostEnvironmentError`, or `BackupError` if damage had been found before it.
    """
    started_s = time.monotonic()
    test = _Test(backup, progress)
    try:
        with test.record_damage(backup.label):
            async with open_recovery(repository, installation, user, scratch_dir, progress) as recovery:
                await test.check_records(recovery)
                await test.check_files(recovery)
                await test.check_wal_records(recovery)
                await test.restore(recovery, queries)
        await repository.require_present()  # the files of a missing volume are not damaged
    except HoldfastError as error:
        message = f"backup {backup.label} could not be tested: {error}"
        if test.faults:
            raise BackupError(f"{message}. Before that, the test found damage: {test.describe_faults()}") from error
        raise HostEnvironmentError(message) from error
    return VerificationRecord(
        backup.label,
        round(time.time() * 1000),
        round((time.monotonic() - started_s) * 1000),
        test.describe_faults(),
        test.restore_ms,
        tuple(test.faults),
    )


class _Test:
    """State of one verification. ``faults`` has a message for each damaged backup, segment or other file, by name."""

    def __init__(self, backup: BackupRecord, progress: StageCallback) -> None:
        self._backup = backup
        self._progress = progress
        self.faults: dict[str, str] = {}
        self.restore_ms: int | None = None

    @contextmanager
    def record_damage(self, name: str) -> Iterator[None]:
        try:
            yield
        except RepositoryDamageError as error:
            self.faults.setdefault(name, str(error).rstrip("."))

    def describe_faults(self) -> str | None:
        messages = list(self.faults.values())[:_MAX_REPORTED_FAULTS]
        if len(self.faults) > len(messages):
            messages.append(f"{len(self.faults) - len(messages)} more files are damaged")
        return "; ".join(messages) or None

    async def check_records(self, recovery: Recovery) -> None:
        """Check what restores to other targets would be planned from."""
        repository = recovery.repository
        archive = recovery.wal.archive
        originals = await repository.engine.list_backups()
        for backup in archive.usable_backups:
            if backup not in originals:
                self.faults[backup.label] = f"backups/{backup.label}.json does not match any backup of pgBackRest"
        with self.record_damage("configuration"):
            await check_configuration(repository)
        with self.record_damage("history"):
            await _check_history(recovery)
        for number in find_lost_segments(archive, await repository.list_closed_gaps()):
            name = archive.get_segment_name(number)
            self.faults[name] = f"WAL segment {name} is missing from the archive"

    async def check_files(self, recovery: Recovery) -> None:
        """Have pgBackRest compare all checksums. Whatever it does not find intact is read as a restore reads it."""
        wal = recovery.wal
        self._progress("Reading all backups and WAL", 0)
        intact_labels, intact_segments = await recovery.repository.engine.verify()
        for window in find_recoverable_windows(wal.archive):
            for backup in window.backups:
                if backup.label not in (*intact_labels, self._backup.label):
                    with self.record_damage(backup.label):
                        await self._read_backup(recovery, backup)
            if intact_segments >= len(wal.archive.segments):
                continue
            size = wal.archive.segment_bytes
            numbers = range(window.backups[0].start_lsn // size, window.end_lsn // size)
            for done, number in enumerate(numbers):
                self._progress("Reading the WAL", done / len(numbers))
                await wal.retain(numbers[done:])
                wal.prefetch(numbers[done : done + _PREFETCH_SEGMENTS])
                with self.record_damage(wal.archive.get_segment_name(number)):
                    await wal.get(number)
        await wal.retain(range(0))

    async def check_wal_records(self, recovery: Recovery) -> None:
        """Find WAL that was damaged before it was archived, and so has a correct checksum in the repository.

        A test without any fault has read all WAL before its backup, and the checksums show that it is unchanged.
        """
        wal = recovery.wal
        archive = wal.archive.without(self.faults)
        tests = await recovery.repository.list_verifications()
        verified = {label for label, test in tests.items() if test.error is None}
        for window in find_recoverable_windows(archive):
            starts = [backup.start_lsn for backup in window.backups if backup.label in verified]
            start = max(starts, default=window.backups[0].start_lsn)
            end = int(window.end_lsn)
            while start < end:
                try:
                    # pg_waldump checks every record, but prints only those of this rarely used resource manager.
                    await wal.find_last(start, end, "Tablespace", lambda _: False, self._progress)
                    break
                except InvalidWalError as error:
                    number = error.lsn // archive.segment_bytes
                    name = archive.get_segment_name(number)
                    self.faults[name] = f"WAL segment {name} has an invalid record at or after {Lsn(error.lsn)}"
                    end = number * archive.segment_bytes
        await wal.retain(range(0))

    async def _read_backup(self, recovery: Recovery, backup: BackupRecord) -> None:
        label = backup.label
        needed_bytes = backup.size_bytes + min(backup.size_bytes, DEFAULT_DISK_LOW_BYTES)
        if get_free_bytes(recovery.server.work_dir) < needed_bytes:  # it can be larger than the tested backup
            raise HostEnvironmentError(
                f"not enough space to read backup {label}, which pgBackRest does not find intact: {needed_bytes:,} "
                "bytes needed. Set postgres.salvage_dir to a larger volume, or use another --node"
            )
        directory = recovery.server.work_dir / label
        (directory / "data").mkdir(0o700, parents=True)
        try:
            await recovery.repository.engine.restore(
                label,
                directory / "data",
                directory / "tablespaces",
                lambda fraction: self._progress(f"Reading backup {label}", fraction),
                working_dir=recovery.server.work_dir,
            )
        finally:
            await run_in_thread(shutil.rmtree, directory)

    async def restore(self, recovery: Recovery, queries: Sequence[tuple[str, str]]) -> None:
        """Restore to the next backup, or else to the end of the intact WAL, and check the data."""
        backup = self._backup
        archive = recovery.wal.archive.without(self.faults)
        recovery.wal.archive = archive
        is_usable = any(backup in window.backups for window in find_recoverable_windows(archive))
        if self.faults and not is_usable:
            raise RepositoryDamageError(f"backup {backup.label} cannot be restored")
        _, window = choose_backup(archive, RestoreTarget(lsn=backup.stop_lsn), backup.label)
        later_lsns = [other.stop_lsn for other in window.backups if other.stop_lsn > backup.stop_lsn]
        has_login_triggers = recovery.server.installation.major >= LOGIN_TRIGGER_MAJOR

        started_s = time.monotonic()
        plan = await recovery.plan(RestoreTarget(lsn=min([window.end_lsn, *later_lsns])), backup.label)
        await recovery.restore_files(plan)
        await recovery.replay(plan, {"event_triggers": "off"} if has_login_triggers else {})
        restore_ms = round((time.monotonic() - started_s) * 1000)
        await check_data(recovery.server, queries, self._progress)
        self.restore_ms = restore_ms


def find_lost_segments(archive: Archive, closed_gaps: Sequence[WalGap]) -> list[int]:
    """Return the first segment of each hole after the oldest backup, except for gaps that a backup has closed."""
    if not archive.usable_backups:
        return []
    size = archive.segment_bytes
    newest = archive.usable_backups[-1]
    end_lsn = archive.end_lsn
    gaps = list(closed_gaps)
    if archive.mark is not None:  # later segments are still being sent
        end_lsn = min(end_lsn, max(archive.mark.archived_lsn, newest.stop_lsn))
        gaps += [gap for gap in archive.mark.gaps if gap.end_lsn <= newest.start_lsn]
    missing = set(range(archive.usable_backups[0].start_lsn // size, -(-end_lsn // size))) - archive.numbers
    for gap in gaps:
        missing -= set(range(gap.start_lsn // size, gap.end_lsn // size))
    return sorted(number for number in missing if number - 1 not in missing)


async def _check_history(recovery: Recovery) -> None:
    """Compare Holdfast's history with pgBackRest's copy, because neither has a checksum."""
    archive = recovery.wal.archive
    history = archive.history
    is_archived = archive.mark is not None and archive.mark.timeline == history.timeline
    if not is_archived or history.superseded or not archive.usable_backups:
        return
    for timeline in range(archive.usable_backups[0].timeline + 1, history.timeline + 1):
        path = recovery.server.work_dir / format_history_name(timeline)
        if not await recovery.repository.engine.fetch_wal(path.name, path):
            raise RepositoryDamageError(f"{path.name} is missing from the archive")
        if timeline == history.timeline and path.read_text(errors="replace") != history.text:
            raise RepositoryDamageError(f"the two copies of {path.name} differ. Compare them with the primary's")
