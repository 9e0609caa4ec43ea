"""The summary of a repository in the DCS, from which the schedule, `holdfast status` and the metrics are derived."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from pydantic import computed_field

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.retention import NO_RETENTION_SETTING, RetentionSetting
from holdfast.features.backup.types import BackupKind, BackupRecord, ClusterIdentity, JobStatus, VerificationRecord


@dataclass(frozen=True, slots=True)
class ListedBackup:
    """A backup with its most recent test restore."""

    backup: BackupRecord
    verification: VerificationRecord | None = None
    is_damaged: bool = False
    """Also true if the test of another backup has found the damage."""

    @computed_field  # type: ignore[prop-decorator]
    @property
    def state(self) -> str:
        """``unverified``, ``verified``, ``failed``, or ``intact`` if it restored but other files are damaged."""
        if self.is_damaged or (self.verification is not None and self.verification.has_failed):
            return "failed"
        if self.verification is None:
            return "unverified"
        return "verified" if self.verification.error is None else "intact"

    @property
    def is_physical(self) -> bool:
        return self.backup.kind is not BackupKind.LOGICAL


@dataclass(frozen=True, slots=True)
class WindowBounds:
    """The ends of a `RecoverableWindow`. ``missing_segment`` is None if it reaches the end of the archive."""

    start_ms: int
    start_lsn: Lsn
    end_ms: int | None
    end_lsn: Lsn
    missing_segment: str | None
    labels: tuple[str, ...] = ()
    """The backups in the window."""


@dataclass(frozen=True, slots=True)
class BackupListing(JsonRecord):
    """The content of a cluster's repository, oldest first."""

    repository: str
    backups: tuple[ListedBackup, ...] = ()
    incomplete: tuple[str, ...] = ()
    """Labels of the backups that have files but no record: they are running, or were interrupted."""
    windows: tuple[WindowBounds, ...] = ()
    problem: str | None = None
    """The reason why the windows could not be determined."""
    pinned: tuple[str, ...] = ()
    """Labels of the backups that are being restored."""
    unrecorded: tuple[BackupRecord, ...] = ()
    """The incomplete backups that pgBackRest has finished. They may only have lost their record."""
    retention: RetentionSetting = NO_RETENTION_SETTING
    """The newest known setting of the retention period. Expiry applies no shorter one."""
    earlier: tuple[EarlierVersion, ...] = ()


@dataclass(frozen=True, slots=True)
class EarlierVersion:
    """The backups from before an in-place upgrade."""

    cluster: ClusterIdentity
    listing: BackupListing


@dataclass(frozen=True, slots=True)
class ExpiryPlan(JsonRecord):
    """The labels to remove, and the reason for keeping each of the others."""

    expired: tuple[str, ...]
    kept: dict[str, str]


@dataclass(frozen=True, slots=True)
class Attempts:
    """The runs of one kind of job since it last succeeded. A run is counted when it starts, in case its agent dies."""

    count: int
    at_ms: int
    node: str
    error: str | None = None
    """The most recent failure."""


@dataclass(frozen=True, slots=True)
class BackupSummary(JsonRecord):
    """Only the job that holds the lock writes it. If it is lost, the primary's agent rebuilds it."""

    repository: str | None = None
    """The value of ``backup.repository``."""
    newest: ListedBackup | None = None
    """The newest physical backup."""
    newest_full: ListedBackup | None = None
    newest_logical: ListedBackup | None = None
    last_tested: ListedBackup | None = None
    """The physical backup with the most recent test restore."""
    restore_duration_ms: int | None = None
    """Duration of the most recent successful test restore of a physical backup."""
    windows: tuple[WindowBounds, ...] = ()
    tested_epoch: int = 0
    """The epoch in which the test restore of ``last_tested`` started."""
    expired_ms: int = 0
    attempts: dict[str, Attempts] = field(default_factory=dict)
    """By the kind of job."""

    def with_backups(self, backups: Sequence[ListedBackup]) -> BackupSummary:
        """Return a copy that describes ``backups``, which are ordered from the oldest to the newest."""
        physical = [entry for entry in backups if entry.is_physical]
        tests = {entry.verification.finished_ms: entry for entry in physical if entry.verification}
        tested = [tests[at_ms] for at_ms in sorted(tests)]
        durations = [e.verification.restore_ms for e in tested if e.verification and e.verification.restore_ms]
        return replace(
            self,
            newest=_find_last(physical),
            newest_full=_find_last([entry for entry in physical if entry.backup.kind is BackupKind.FULL]),
            newest_logical=_find_last([entry for entry in backups if not entry.is_physical]),
            last_tested=_find_last(tested),
            restore_duration_ms=durations[-1] if durations else None,
        )

    def with_attempts(self, kind: str, attempts: Attempts | None) -> BackupSummary:
        others = {name: value for name, value in self.attempts.items() if name != kind}
        return replace(self, attempts=others if attempts is None else {**others, kind: attempts})


def _find_last(entries: Sequence[ListedBackup]) -> ListedBackup | None:
    return entries[-1] if entries else None


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The part of ``holdfast status`` about backups. ``newest`` is a logical backup only if there is no other."""

    newest: ListedBackup | None
    state: str | None
    """The state of ``newest``."""
    windows: tuple[WindowBounds, ...]
    archive_lag_bytes: int | None
    archive_lag_ms: int | None
    """The age of the oldest commit that may not be archived."""
    restore_duration_ms: int | None
    jobs: tuple[str, ...]
    second: BackupStatus | None = None
    """The same for the second repository, once WAL is archived to it."""


def build_status(
    summary: BackupSummary, archive: ArchiveState | None, end_lsn: int | None, jobs: Sequence[JobStatus], now_ms: int
) -> BackupStatus:
    """Extend the summary's last window by what has been archived since. ``end_lsn`` is the primary's end of WAL."""
    windows = summary.windows
    newest = summary.newest or summary.newest_logical
    if windows and windows[-1].missing_segment is None and archive is not None:
        last = windows[-1]
        if gap_lsns := [gap.start_lsn for gap in archive.gaps if gap.start_lsn >= last.start_lsn]:
            last = replace(last, end_ms=None, end_lsn=min(gap_lsns), missing_segment="the following WAL")
        else:
            last = replace(last, end_ms=archive.archived_until_ms, end_lsn=archive.archived_lsn)
        windows = (*windows[:-1], last)
    archive = None if archive is None or archive.is_finished else archive  # a demoted region has no lag
    until_ms = None if archive is None else archive.archived_until_ms
    return BackupStatus(
        newest,
        None if newest is None else newest.state,
        windows,
        None if archive is None or end_lsn is None else max(0, end_lsn - archive.archived_lsn),
        None if until_ms is None else max(0, now_ms - until_ms),
        summary.restore_duration_ms,
        tuple(f"{job.kind} on {job.node}" for job in jobs),
    )
