"""The schedule of backups, test restores and expiry, the retention rule, and the findings about them.

Every decision follows from the `BackupSummary`, so a new primary or a restarted agent neither repeats nor skips work.
Times are in Unix milliseconds.
"""

import math
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.config.policy import Policy
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.lsn import TimelineHistory
from holdfast.features.backup.settings import BackupPolicy
from holdfast.features.backup.summary import BackupListing, BackupSummary, ExpiryPlan, ListedBackup
from holdfast.features.backup.types import DUMP_LABEL_SUFFIX, BackupKind, JobKind
from holdfast.features.incident.settings import IncidentPolicy

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
FIRST_RETRY_MS: Final = 5 * MINUTE_MS
MAX_RETRY_MS: Final = 6 * HOUR_MS
MIN_TEST_INTERVAL_MS: Final = HOUR_MS
"""Limits the test restores that follow failovers."""
STANDBY_PRIORITY_MS: Final = 10 * MINUTE_MS
"""Time for which the primary, and the node that failed last, leave a test restore to the other nodes."""
OVERDUE_MS: Final = HOUR_MS
"""Time by which a backup may be late, in addition to twice the duration of the last full one."""


@dataclass(frozen=True, slots=True)
class ScheduleInput:
    """One node's view. ``epoch_seen_ms`` is when its agent first saw the current epoch's primary serve."""

    summary: BackupSummary
    policy: Policy
    now_ms: int
    node: str
    is_primary: bool
    epoch: int
    epoch_seen_ms: int
    gap_lsn: int = 0
    """The end of the newest gap in the archive."""
    history: TimelineHistory | None = None
    """The ancestors of the epoch's timeline, if the node has reached it."""

    @property
    def is_newest_outdated(self) -> bool:
        """True if the newest backup does not lead to the present, because of a gap or because its WAL was discarded."""
        if self.summary.newest is None:
            return False
        backup = self.summary.newest.backup
        if any(window.missing_segment and backup.label in window.labels for window in self.summary.windows):
            return True
        return backup.start_lsn < self.gap_lsn or not (self.history is None or backup.is_on(self.epoch, self.history))

    @property
    def settled_ms(self) -> int:
        return self.epoch_seen_ms + 1000 * self.policy.get(BackupPolicy).backup_start_delay_s


def find_due_job(view: ScheduleInput) -> JobKind | None:
    """Return the job that this node should start now. Only the primary backs up and expires."""
    if view.policy.paused or view.now_ms < view.settled_ms:
        return None
    attempts = view.summary.attempts
    due_ms = {JobKind.VERIFICATION: _find_test_time(view)}
    if view.is_primary:
        due_ms = {JobKind.BACKUP: _find_backup_time(view), JobKind.EXPIRY: _find_expiry_time(view.summary), **due_ms}
    for kind, at_ms in due_ms.items():
        start_ms = max(at_ms, view.settled_ms)
        last = attempts.get(kind)
        if last is not None:
            start_ms = max(start_ms, last.at_ms + min(FIRST_RETRY_MS << min(last.count - 1, 16), MAX_RETRY_MS))
        if kind is JobKind.VERIFICATION and (view.is_primary or (last is not None and last.node == view.node)):
            start_ms += STANDBY_PRIORITY_MS
        if view.now_ms >= start_ms:
            return kind
    return None


def choose_scheduled_kind(view: ScheduleInput) -> BackupKind:
    policy = view.policy.get(BackupPolicy)
    is_full_due = view.now_ms >= _find_next_time(view.summary.newest_full, policy.backup_full_interval_h, policy)
    full = view.summary.newest_full
    history = view.history
    is_full_due |= full is not None and history is not None and not full.backup.is_on(view.epoch, history)
    return BackupKind.FULL if is_full_due else BackupKind.DIFFERENTIAL


def has_usable_base(backups: Sequence[ListedBackup], engine_labels: Collection[str]) -> bool:
    """Return whether the backups on which the engine would base the next one are complete, and none is known damaged.

    An engine also builds on a backup that never received a record. Its labels sort by time.
    """
    base = max((e.backup.label for e in backups if e.backup.kind is BackupKind.FULL), default=None)
    usable = {entry.backup.label for entry in backups if entry.state != "failed"}
    return base in engine_labels and all(label in usable for label in engine_labels if label >= str(base))


def _find_backup_time(view: ScheduleInput) -> float:
    summary = view.summary
    policy = view.policy.get(BackupPolicy)
    if not policy.backup_full_interval_h:
        return math.inf
    if view.is_newest_outdated:
        return 0
    full_ms = _find_next_time(summary.newest_full, policy.backup_full_interval_h, policy)
    return min(full_ms, _find_next_time(summary.newest, policy.backup_differential_interval_h, policy))


def _find_next_time(previous: ListedBackup | None, interval_h: int, policy: BackupPolicy) -> float:
    """Return the end of the interval, or with a time of day, the last scheduled time that is not later."""
    if not interval_h or previous is None:
        return 0 if interval_h else math.inf
    latest_ms = previous.backup.started_ms + interval_h * HOUR_MS
    if policy.backup_time_utc is None:
        return latest_ms
    hours, minutes = map(int, policy.backup_time_utc.split(":"))
    return latest_ms - (latest_ms - hours * HOUR_MS - minutes * MINUTE_MS) % min(interval_h * HOUR_MS, DAY_MS)


def _find_test_time(view: ScheduleInput) -> float:
    """Return when the newest physical backup is to be restored."""
    summary = view.summary
    interval_ms = view.policy.get(BackupPolicy).backup_verification_interval_h * HOUR_MS
    if not interval_ms or summary.newest is None or summary.newest_full is None or view.is_newest_outdated:
        return math.inf
    last = summary.last_tested
    if last is None or last.verification is None or last.backup.finished_ms < summary.newest_full.backup.finished_ms:
        return summary.newest.backup.finished_ms
    return last.verification.finished_ms + (interval_ms if summary.tested_epoch == view.epoch else MIN_TEST_INTERVAL_MS)


def _find_expiry_time(summary: BackupSummary) -> float:
    finished_ms = [entry.backup.finished_ms for entry in (summary.newest, summary.newest_logical) if entry]
    if not finished_ms:
        return math.inf
    return 0 if max(finished_ms) > summary.expired_ms else summary.expired_ms + DAY_MS


def select_kept(backups: Sequence[ListedBackup], retention_days: int, now_ms: int) -> dict[str, str]:
    """Return the reason for keeping each backup that must not expire, by label. ``backups`` are oldest first."""
    cutoff_ms = now_ms - retention_days * DAY_MS
    kept = {e.backup.label: "within the retention period" for e in backups if e.backup.finished_ms > cutoff_ms}
    for is_physical in (True, False):
        group = [entry for entry in backups if entry.is_physical is is_physical]
        older = [e for e in group if is_physical and e.state != "failed" and e.backup.finished_ms <= cutoff_ms]
        for reason, candidates in (
            ("the newest backup", group),
            ("the newest verified backup", [entry for entry in group if entry.state in ("verified", "intact")]),
            ("the newest backup that has not failed a test", [entry for entry in group if entry.state != "failed"]),
            ("needed to restore the start of the retention period", older),
        ):
            if candidates:
                kept.setdefault(candidates[-1].backup.label, reason)
    for entry in reversed(backups):
        if entry.backup.label in kept and entry.backup.parent is not None:
            kept.setdefault(entry.backup.parent, f"needed by {entry.backup.label}")
    return kept


def plan_expiry(listing: BackupListing, policy_days: int, now_ms: int) -> ExpiryPlan:
    """Return what to remove. The policy may come from a backup of the DCS, so a longer recorded period also applies."""
    listing = _merge_versions(listing)
    days = max(policy_days, listing.retention.days)
    plan = _plan_for_period(listing, days, now_ms)
    reason = f"backup_retention_days was last set to {days}, although the policy has {policy_days}"
    protected = plan.kept.keys() & _plan_for_period(listing, policy_days, now_ms).expired
    return replace(plan, kept=plan.kept | dict.fromkeys(protected, reason))


def _merge_versions(listing: BackupListing) -> BackupListing:
    """Return one listing for all versions, because the retention period spans upgrades. Damaged parts are left out."""
    parts = [*(earlier.listing for earlier in listing.earlier if earlier.listing.problem is None), listing]
    return replace(
        listing,
        backups=tuple(entry for part in parts for entry in part.backups),
        incomplete=tuple(label for part in parts for label in part.incomplete),
        windows=tuple(window for part in parts for window in part.windows),
        pinned=tuple(label for part in parts for label in part.pinned),
        unrecorded=tuple(backup for part in parts for backup in part.unrecorded),
        retention=max(part.retention for part in parts),
    )


def _plan_for_period(listing: BackupListing, retention_days: int, now_ms: int) -> ExpiryPlan:
    """Return what to remove. A backup outside the recoverable windows never takes the place of one inside."""
    kept = select_kept(listing.backups, retention_days, now_ms)
    if listing.problem is not None:
        kept = {entry.backup.label: "the repository is damaged" for entry in listing.backups}
    recoverable = {label for window in listing.windows for label in window.labels}
    usable = [entry for entry in listing.backups if entry.backup.label in recoverable]
    kept = select_kept(usable, retention_days, now_ms) | kept
    kept = dict.fromkeys(listing.pinned, "it is being restored") | kept
    candidates = sorted([*usable, *map(ListedBackup, listing.unrecorded)], key=lambda entry: entry.backup.finished_ms)
    kept = select_kept(candidates, retention_days, now_ms) | kept
    for entry in reversed(listing.backups):
        if entry.backup.label in kept and entry.backup.parent is not None:
            kept.setdefault(entry.backup.parent, f"needed by {entry.backup.label}")
    has_physical = any(entry.is_physical for entry in listing.backups)  # pgBackRest keeps its only full backup
    incomplete = [label for label in listing.incomplete if has_physical or label.endswith(DUMP_LABEL_SUFFIX)]
    labels = (*(entry.backup.label for entry in listing.backups), *incomplete)
    return ExpiryPlan(tuple(label for label in labels if label not in kept), dict(sorted(kept.items())))


def find_backup(backups: Sequence[ListedBackup], label: str | None) -> ListedBackup:
    """Return the backup ``label``, or else the newest, preferably a physical one. Raises `ConfigurationError`."""
    matches = [entry for entry in backups if label in (None, entry.backup.label)]
    if not matches and label is None:
        raise ConfigurationError("the cluster has no backup: run `holdfast backup create`")
    if not matches:
        raise ConfigurationError(f'backup "{label}" does not exist: see `holdfast backup list`')
    return ([entry for entry in matches if entry.is_physical] or matches)[-1]


def list_findings(view: ScheduleInput, *, is_scheduled: bool) -> Iterator[Finding]:
    """Yield the primary's findings. None is an alarm, because the cluster still serves and can fail over."""
    summary = view.summary
    for kind, attempts in summary.attempts.items():
        if attempts.error is not None:
            detail = f"On {attempts.node}: {attempts.error.rstrip('.')}."
            hint = f"Run `holdfast backup {_COMMANDS[kind]}` to try again."
            yield Finding("backup_job_failed", Severity.WARNING, f"the last {kind} did not finish", detail, hint)
    for entry in (summary.last_tested, summary.newest_logical):
        if entry is not None and entry.verification is not None and entry.verification.error is not None:
            message = f"backup {entry.backup.label} failed its test restore"
            if not entry.verification.has_failed:
                message = "files in the backup repository are damaged or missing"
            option = "" if entry.is_physical else " --type logical"
            hint = f"Run `holdfast backup create{option}`, and then `holdfast backup verify`."
            detail = f"{entry.verification.error.rstrip('.')}."
            yield Finding("backup_verification_failed", Severity.WARNING, message, detail, hint)
    yield from _check_restore_time(summary.restore_duration_ms, view.policy)
    full = summary.newest_full
    allowed_ms = OVERDUE_MS + (2 * (full.backup.finished_ms - full.backup.started_ms) if full else 0)
    if is_scheduled and view.now_ms > (_find_backup_time(view) or view.settled_ms) + allowed_ms:
        detail = f"The newest is {summary.newest.backup.label}." if summary.newest else "The cluster has no backup."
        hint = "See `holdfast backup list` for a job that does not end, or run `holdfast backup create`."
        yield Finding("backup_overdue", Severity.WARNING, "a scheduled backup is overdue", detail, hint)


def describe_missed_objective(restore_ms: int | None, policy: Policy) -> str | None:
    """Return a sentence if a restore took longer than the recovery time objective."""
    objective_ms = policy.get(BackupPolicy).objective_restore_ms
    if objective_ms is None:
        objective_ms = policy.get(IncidentPolicy).objective_rto_ms
    if restore_ms is None or objective_ms is None or restore_ms <= objective_ms:
        return None
    return f"The restore took {format_duration(restore_ms)}, but the RTO is {format_duration(objective_ms)}."


def _check_restore_time(restore_ms: int | None, policy: Policy) -> Iterator[Finding]:
    if (detail := describe_missed_objective(restore_ms, policy)) is not None:
        message = "the last test restore missed the recovery time objective"
        hint = "Back up more often or raise backup.processes. If a restore may take longer, set objective_restore_ms."
        yield Finding("backup_restore_too_slow", Severity.WARNING, message, detail, hint)


def qualify_findings(findings: list[Finding], repository: int) -> list[Finding]:
    """Make the messages and commands of findings name a repository other than the first."""
    if repository == 1:
        return findings
    return [
        replace(
            finding,
            message=f"repository {repository}: {finding.message}",
            hint=re.sub(r"`holdfast backup \w+", rf"\g<0> --repo {repository}", finding.hint),
        )
        for finding in findings
    ]


_COMMANDS: Final[dict[str, str]] = {
    JobKind.BACKUP: "create",
    JobKind.DUMP: "create --type logical",
    JobKind.VERIFICATION: "verify",
    JobKind.EXPIRY: "expire",
}
