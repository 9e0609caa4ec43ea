"""Choice of the backup and the WAL segments for a restore. These functions perform no I/O.

Segments are identified by number: the LSN divided by the segment size.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from itertools import pairwise

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError, PostgresError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition, is_on_history
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.wal.timelines import format_history_name, format_segment_name, parse_segment_number

_COPY_HINT = "Put it back from a copy of the repository"


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    """The state to restore. At most one of the first four fields is set; none means the end of the archive."""

    time: datetime | None = None
    """Include the commits up to this time, which has a time zone."""
    lsn: Lsn | None = None
    """Include the WAL records that begin before this LSN."""
    xid: int | None = None
    """A committed transaction's 64-bit ID."""
    name: str | None = None
    """A restore point; the most recent one if the name was used repeatedly."""
    inclusive: bool = True
    """False stops just before the commit of ``xid``."""
    epoch: int | None = None
    """The epoch in which ``xid`` must have committed. A failover reuses the IDs of discarded transactions."""

    @property
    def time_ms(self) -> float:
        """``time`` in Unix milliseconds, without a floating-point error; infinite if there is none."""
        return float("inf") if self.time is None else round(self.time.timestamp() * 1000, 3)

    def __str__(self) -> str:
        if self.xid is not None:
            return f"{'' if self.inclusive else 'just before '}transaction {self.xid}"
        if self.name is not None:
            return f'restore point "{self.name}"'
        if self.time is not None:
            return self.time.astimezone(UTC).isoformat(" ")
        return "the end of the archive" if self.lsn is None else f"LSN {self.lsn}"


@dataclass(frozen=True)
class Archive:
    """The content of a repository at one moment. See `check_history` before using it."""

    history: CommittedHistory
    segment_bytes: int
    segments: frozenset[str]
    backups: tuple[BackupRecord, ...]
    mark: ArchiveState | None = None
    damaged: frozenset[str] = frozenset()
    """The backups and segments that tests have found damaged. They may have been repaired since."""

    def without(self, names: Collection[str]) -> Archive:
        """Return the archive as if the backups and segments with these names were missing."""
        backups = tuple(backup for backup in self.backups if backup.label not in names)
        return replace(self, segments=self.segments.difference(names), backups=backups)

    @cached_property
    def switches(self) -> TimelineHistory:
        return self.history.switches

    def get_segment_name(self, number: int) -> str:
        """Return a segment's name in the committed history. One with a timeline switch has the new timeline's."""
        later = (switch.timeline for switch in self.switches if number < switch.switch_lsn // self.segment_bytes)
        return format_segment_name(next(later, self.history.timeline), number * self.segment_bytes, self.segment_bytes)

    @cached_property
    def numbers(self) -> frozenset[int]:
        """The archived segments of the committed history."""
        parsed = ((parse_segment_number(name, self.segment_bytes), name) for name in self.segments)
        return frozenset(number for number, name in parsed if name == self.get_segment_name(number))

    @cached_property
    def usable_backups(self) -> list[BackupRecord]:
        """The physical backups on the committed history, in WAL order."""
        return sorted((b for b in self.backups if b.is_on(self.history.timeline, self.switches)), key=_get_stop_lsn)

    @cached_property
    def end_lsn(self) -> Lsn:
        """The end of the newest segment that is archived, or that the mark or a backup proves to have been."""
        ends = [(max(self.numbers, default=-1) + 1) * self.segment_bytes, *map(_get_stop_lsn, self.usable_backups)]
        if self.mark is not None:
            ends.append(self._clip(self.mark.timeline, self.mark.archived_lsn))
        return Lsn(-(-max(ends) // self.segment_bytes) * self.segment_bytes)

    def _clip(self, timeline: int, lsn: Lsn) -> int:
        """Return how much of a timeline's WAL up to ``lsn`` belongs to the committed history."""
        if is_on_history(WalPosition(timeline, lsn), self.history.timeline, self.switches):
            return lsn
        return next((switch.switch_lsn for switch in self.switches if switch.timeline == timeline), 0)


@dataclass(frozen=True, slots=True)
class RecoverableWindow:
    """A range of WAL without a gap, with the backups in it. Any point from the end of the first can be restored."""

    backups: tuple[BackupRecord, ...]
    end_lsn: Lsn
    end_ms: int | None
    """The time up to which commits are archived, if it is known."""
    missing_segment: str | None
    """The segment that ends the window, or None if the window reaches the end of the archive."""

    @property
    def start_lsn(self) -> Lsn:
        return self.backups[0].stop_lsn

    @property
    def start_ms(self) -> int:
        return self.backups[0].finished_ms

    def __str__(self) -> str:
        end = "" if self.end_ms is None else f" ({format_time(self.end_ms)})"
        return f"{self.start_lsn} ({format_time(self.start_ms)}) to {self.end_lsn}{end}"


@dataclass(frozen=True, slots=True)
class StopPoint:
    """An explicit recovery target, which PostgreSQL fails to start without reaching: a record's LSN, or a time."""

    position: Lsn | datetime
    inclusive: bool = True


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """A backup, and the WAL to replay on it. All segments from the backup's start to ``end_lsn`` are archived."""

    archive: Archive
    backup: BackupRecord
    stop: StopPoint
    end_lsn: Lsn
    """Limit of the WAL that replay may read."""

    @property
    def numbers(self) -> range:
        size = self.archive.segment_bytes
        return range(self.backup.start_lsn // size, (self.end_lsn - 1) // size + 1)


def format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(" ", "milliseconds")


def check_history(archive: Archive) -> None:
    """Raise `BackupError` if the newest history file is malformed, or if a newer one must have existed."""
    timeline = archive.history.timeline
    damaged = f"timelines/{format_history_name(timeline)} in the repository is damaged"
    try:
        switches = archive.switches
    except PostgresError as error:
        raise RepositoryDamageError(f"{damaged}: {error}. {_COPY_HINT}") from error
    timelines = [*(switch.timeline for switch in switches), timeline]
    is_ordered = timelines == sorted(set(timelines)) and all(
        a.switch_lsn <= b.switch_lsn for a, b in pairwise(switches)
    )
    oldest = min(
        (backup.timeline for backup in archive.backups if backup.kind is not BackupKind.LOGICAL), default=timeline
    )
    if timelines[0] > oldest or not is_ordered:
        raise RepositoryDamageError(
            f"{damaged}: it does not lead from timeline {oldest} to timeline {timeline}. {_COPY_HINT}"
        )
    newest = max(int(max(archive.segments, default="0")[:8], 16), archive.mark.timeline if archive.mark else 0)
    if newest > max(timeline, archive.history.superseded):
        raise RepositoryDamageError(
            f"timelines/{format_history_name(newest)} is missing from the repository, although WAL of timeline "
            f"{newest} was archived. {_COPY_HINT}"
        )


def find_recoverable_windows(archive: Archive) -> list[RecoverableWindow]:
    """Return the windows in WAL order. A backup that lacks some of its own WAL is in none."""
    size = archive.segment_bytes
    by_end: dict[int, list[BackupRecord]] = {}
    end = 0
    for backup in sorted(archive.usable_backups, key=lambda backup: backup.start_lsn):
        end = max(end, backup.start_lsn // size)
        while end in archive.numbers:
            end += 1
        if backup.stop_lsn <= end * size:
            by_end.setdefault(end, []).append(backup)
    windows = []
    for end, backups in by_end.items():
        is_last = end * size >= archive.end_lsn
        end_ms = archive.mark.archived_until_ms if is_last and archive.mark is not None else None
        missing = None if is_last else archive.get_segment_name(end)
        windows.append(RecoverableWindow(tuple(sorted(backups, key=_get_stop_lsn)), Lsn(end * size), end_ms, missing))
    return windows


def choose_backup(
    archive: Archive, target: RestoreTarget, label: str | None = None
) -> tuple[BackupRecord, RecoverableWindow]:
    """Return the newest backup, or backup ``label``, that ends before a time, an LSN or the end, and its window.

    A backup that a test has found damaged is the last choice in its window.
    Raises `BackupError` if there is none or a segment is missing. For a time, the caller checks the window's end.
    """
    if archive.history.superseded and target.lsn is None and target.time is None:
        reason = "the other region has become the primary region, and only its repository has the later commits"
        raise build_unreachable_error(archive, target, reason)
    lsn = archive.end_lsn if target.lsn is None else target.lsn
    time_ms = target.time_ms
    candidates = [
        (backup, window)
        for window in find_recoverable_windows(archive)
        for backup in window.backups
        if backup.stop_lsn <= lsn and backup.finished_ms <= time_ms and label in (None, backup.label)
    ]
    if not candidates:
        raise build_unreachable_error(archive, target, _explain_missing_backup(archive, lsn, time_ms, label))
    backup, window = candidates[-1]
    intact = [other for other, its_window in candidates if its_window is window and other.label not in archive.damaged]
    if intact:
        backup = intact[-1]
    if target.time is None and lsn > window.end_lsn:
        raise build_unreachable_error(archive, target, describe_end(window))
    return backup, window


def describe_end(window: RecoverableWindow) -> str:
    """Return why nothing after a window can be restored from its backups."""
    if window.missing_segment is None:
        return "it is later than the end of the archive"
    return f"WAL segment {window.missing_segment} is missing from the archive"


def build_unreachable_error(archive: Archive, target: RestoreTarget, reason: str) -> BackupError:
    windows = "; ".join(map(str, find_recoverable_windows(archive)))
    hint = (
        f"Choose a target in a recoverable window: {windows}" if windows else "The repository has no recoverable window"
    )
    return BackupError(f"cannot restore to {target}: {reason}. {hint}")


def _explain_missing_backup(archive: Archive, lsn: Lsn, time_ms: float, label: str | None) -> str:
    named = [backup for backup in archive.usable_backups if label in (None, backup.label)]
    if any(backup.label == label and backup.kind is BackupKind.LOGICAL for backup in archive.backups):
        return f"{label} is a logical backup, which `holdfast backup fetch` retrieves for pg_restore"
    if not named:
        return f"the committed history has no physical backup{'' if label is None else f' {label}'}"
    earlier = [backup for backup in named if backup.stop_lsn <= lsn and backup.finished_ms <= time_ms]
    if not earlier:
        return "it precedes the end of " + ("the oldest backup" if label is None else f"backup {label}")
    number = earlier[-1].start_lsn // archive.segment_bytes
    while number in archive.numbers:
        number += 1
    return f"WAL segment {archive.get_segment_name(number)}, which backup {earlier[-1].label} needs, is missing"


def _get_stop_lsn(backup: BackupRecord) -> Lsn:
    return backup.stop_lsn
