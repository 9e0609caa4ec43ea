"""The schedule, the retention rule and the findings."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.lsn import Lsn, TimelineSwitch
from holdfast.features.backup.rules import (
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    ScheduleInput,
    choose_scheduled_kind,
    find_due_job,
    has_usable_base,
    list_findings,
    plan_expiry,
    qualify_findings,
    select_kept,
)
from holdfast.features.backup.summary import Attempts, BackupListing, BackupSummary, ListedBackup, WindowBounds
from holdfast.features.backup.types import BackupKind, BackupRecord, JobKind, VerificationRecord

FULL, DIFFERENTIAL, LOGICAL = BackupKind.FULL, BackupKind.DIFFERENTIAL, BackupKind.LOGICAL
START_MS = 20_000 * DAY_MS


def entry(day: float, kind: BackupKind = FULL, state: str = "unverified", parent: str | None = None) -> ListedBackup:
    """Return a backup whose label is its day, such as ``03``."""
    at_ms, label = START_MS + round(day * DAY_MS), f"{day:02.0f}"
    backup = BackupRecord(label, kind, at_ms, at_ms + 1000, 1, Lsn(100), Lsn(200), 1, 1, parent)
    test = VerificationRecord(label, at_ms + 2000, 500, "damaged" if state == "failed" else None)
    return ListedBackup(backup, None if state == "unverified" else test)


def view(day: float, *backups: ListedBackup, policy: dict[str, Any] | None = None, **changes: Any) -> ScheduleInput:
    now_ms = START_MS + round(day * DAY_MS)
    summary = BackupSummary(tested_epoch=1, expired_ms=now_ms).with_backups(backups)
    return replace(
        ScheduleInput(summary, DEFAULT_POLICY.with_changes(policy or {}), now_ms, "n1", True, 1, 0), **changes
    )


def run_schedule(days: int, **policy: Any) -> list[tuple[int, BackupKind]]:
    """Return the hour and the kind of each backup, with a failover every five hours."""
    backups = list[ListedBackup]()
    for step in range(days * 24 * 6):
        day, epoch = step / 144, step // 30
        policy["backup_verification_interval_h"] = 0
        current = view(day, *backups, policy=policy, epoch=epoch, epoch_seen_ms=START_MS + epoch * 5 * HOUR_MS)
        if find_due_job(current) is JobKind.BACKUP:
            backups.append(entry(day, choose_scheduled_kind(current)))
    return [((e.backup.started_ms - START_MS) // HOUR_MS, e.backup.kind) for e in backups]


def test_default_schedule_neither_repeats_nor_skips_across_failovers() -> None:
    assert run_schedule(9) == [(24 * d, DIFFERENTIAL if d % 7 else FULL) for d in range(9)]


def test_schedule_keeps_the_time_of_day() -> None:
    assert run_schedule(3, backup_time_utc="02:30") == [(0, FULL), *((hour, DIFFERENTIAL) for hour in (2, 26, 50))]
    hours = [hour for hour, _ in run_schedule(1, backup_time_utc="3:00", backup_differential_interval_h=8)]
    assert hours == [0, 3, 11, 19]


def test_invalid_time_of_day_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="such as 02:30"):
        DEFAULT_POLICY.with_changes({"backup_time_utc": "24:00"})


def test_no_job_starts_after_a_promotion_in_maintenance_mode_or_without_a_schedule() -> None:
    assert find_due_job(view(0)) is JobKind.BACKUP
    assert find_due_job(view(0, epoch_seen_ms=START_MS - 4 * MINUTE_MS)) is None
    assert find_due_job(view(0, policy={"paused": True})) is None
    assert find_due_job(view(0, policy={"backup_full_interval_h": 0})) is None
    assert find_due_job(view(0, is_primary=False)) is None


@pytest.mark.parametrize(("count", "delay_minutes"), [(1, 5), (3, 20), (500, 360)])
def test_failed_backup_is_repeated_after_a_growing_delay(count: int, delay_minutes: int) -> None:
    summary = BackupSummary().with_attempts(JobKind.BACKUP, Attempts(count, START_MS, "n2", "no space"))
    at_ms = START_MS + delay_minutes * MINUTE_MS
    assert [find_due_job(view(0, summary=summary, now_ms=ms)) for ms in (at_ms - 1, at_ms)] == [None, JobKind.BACKUP]


def test_gap_in_the_archive_causes_one_backup() -> None:
    backup = entry(0, state="verified")
    assert find_due_job(view(0.1, backup, gap_lsn=101)) is JobKind.BACKUP
    assert find_due_job(view(0.1, backup, gap_lsn=100)) is None


def test_standby_tests_after_a_full_backup_daily_and_after_a_failover() -> None:
    def is_due(day: float, *backups: ListedBackup, **changes: Any) -> bool:
        return find_due_job(view(day, *backups, is_primary=False, **changes)) is JobKind.VERIFICATION

    tested = entry(0, state="verified")
    assert is_due(0.001, entry(0))
    assert is_due(0.6, tested, entry(0.55))
    assert not is_due(0.6, tested, entry(0.55, DIFFERENTIAL))
    assert is_due(1.01, tested)
    assert is_due(0.05, tested, epoch=2)
    assert not is_due(0.04, tested, epoch=2)
    assert not is_due(0.9, entry(0, state="failed"))


def test_primary_tests_only_if_no_standby_has() -> None:
    assert [find_due_job(view(day, entry(0))) for day in (0.001, 0.01)] == [None, JobKind.VERIFICATION]


def test_expiry_follows_each_backup() -> None:
    current = view(0.1, entry(0, state="verified"))
    assert find_due_job(current) is None
    assert find_due_job(replace(current, summary=replace(current.summary, expired_ms=START_MS))) is JobKind.EXPIRY


@pytest.mark.parametrize(
    ("backups", "expected"),
    [
        ([entry(0), entry(7), entry(14), entry(21)], "07 14 21"),
        ([entry(0), entry(1, DIFFERENTIAL, parent="00"), entry(2, DIFFERENTIAL, parent="00"), entry(20)], "00 02 20"),
        ([entry(0), entry(1, DIFFERENTIAL, parent="00"), entry(20, BackupKind.INCREMENTAL, parent="01")], "00 01 20"),
        ([entry(0, state="verified"), entry(1, state="verified"), entry(2), entry(3), entry(20)], "01 03 20"),
        ([entry(0), entry(1, state="failed"), entry(2, state="failed")], "00 02"),
        ([entry(0), entry(1, state="failed"), entry(20, state="verified")], "00 20"),
        ([entry(0), entry(1, LOGICAL), entry(10, state="failed"), entry(20)], "00 01 10 20"),
        ([entry(0), entry(1, LOGICAL, "verified"), entry(2, LOGICAL), entry(3, LOGICAL)], "00 01 03"),
        ([entry(0), entry(1, LOGICAL), entry(20, LOGICAL, "verified")], "00 20"),
    ],
)
def test_retention_keeps_the_period_and_the_last_good_backups(backups: list[ListedBackup], expected: str) -> None:
    assert sorted(select_kept(backups, 14, START_MS + 22 * DAY_MS)) == expected.split()


def test_backup_is_not_based_on_one_that_is_damaged_or_has_no_record() -> None:
    assert has_usable_base([entry(0, state="failed"), entry(2)], {"00", "01", "02"})
    assert not has_usable_base([entry(0)], {"00", "01"})
    assert not has_usable_base([entry(0, state="failed")], {"00"})
    assert not has_usable_base([], {"00"})
    assert not has_usable_base([], set())


def test_findings_name_overdue_and_failed_jobs() -> None:
    def list_codes(current: ScheduleInput, *, is_scheduled: bool = True) -> list[str]:
        return [finding.code for finding in list_findings(current, is_scheduled=is_scheduled)]

    assert list_codes(view(1.01, entry(0))) == list_codes(view(9, entry(0)), is_scheduled=False) == []
    assert list_codes(view(0, epoch_seen_ms=START_MS)) == []
    assert list_codes(view(1.1, entry(0))) == list_codes(view(1, epoch_seen_ms=START_MS)) == ["backup_overdue"]
    assert list_codes(view(0.1, entry(0, state="failed"))) == ["backup_verification_failed"]
    attempts: dict[str, Attempts] = {
        JobKind.BACKUP: Attempts(1, 0, "n2", "no space"),
        JobKind.EXPIRY: Attempts(1, 0, "n2"),
    }
    assert list_codes(view(0, summary=BackupSummary(attempts=attempts), epoch_seen_ms=START_MS)) == [
        "backup_job_failed"
    ]


def test_backup_that_cannot_be_restored_does_not_replace_an_older_one() -> None:
    def expire(*recoverable: str, problem: str | None = None) -> tuple[str, ...]:
        windows = (WindowBounds(0, Lsn(0), None, Lsn(0), None, recoverable),)
        listing = BackupListing("", (entry(1), entry(2), entry(3)), windows=windows, problem=problem)
        return plan_expiry(listing, 14, START_MS + 100 * DAY_MS).expired

    assert expire("01", "02", "03") == ("01", "02")
    assert expire("01", "02") == ("01",)
    assert expire(problem="the history is damaged") == ()


def test_backup_with_discarded_wal_is_replaced_by_a_full_one_and_not_tested() -> None:
    kept, discarded = (view(0.1, entry(0), epoch=4, history=(TimelineSwitch(1, Lsn(lsn)),)) for lsn in (200, 199))
    assert [find_due_job(current) for current in (kept, discarded)] == [JobKind.VERIFICATION, JobKind.BACKUP]
    assert choose_scheduled_kind(discarded) is FULL
    assert find_due_job(replace(discarded, is_primary=False)) is None


def test_restore_that_misses_the_objective_is_reported() -> None:
    tested = replace(entry(0), verification=VerificationRecord("00", START_MS, 9000, restore_ms=5000))
    for policy, codes in (
        ({}, []),
        ({"objective_rto_ms": 5000}, []),
        ({"objective_rto_ms": 4999}, ["backup_restore_too_slow"]),
        ({"objective_rto_ms": 4999, "objective_restore_ms": 5000}, []),
    ):
        assert [f.code for f in list_findings(view(0.1, tested, policy=policy), is_scheduled=True)] == codes


def test_damaged_wal_after_the_newest_backup_causes_a_backup() -> None:
    current = view(0.1, entry(0, state="verified"))
    window = WindowBounds(START_MS, Lsn(200), None, Lsn(300), "segment", ("00",))
    assert find_due_job(current) is None
    assert find_due_job(replace(current, summary=replace(current.summary, windows=(window,)))) is JobKind.BACKUP


def test_finished_backup_without_a_record_is_kept_as_long_as_any_other() -> None:
    windows = (WindowBounds(START_MS, Lsn(200), None, Lsn(300), None, ("05",)),)
    listing = BackupListing("", (entry(5),), ("01", "02"), windows, unrecorded=(entry(1).backup,))
    assert plan_expiry(listing, 14, START_MS + 18 * DAY_MS).expired == ("02",)
    assert plan_expiry(listing, 14, START_MS + 20 * DAY_MS).expired == ("01", "02")


@pytest.mark.parametrize(("late_ms", "is_scheduled", "count"), [(0, True, 0), (1, True, 1), (1, False, 0)])
def test_backup_is_overdue_after_an_hour_and_twice_its_duration(late_ms: int, is_scheduled: bool, count: int) -> None:
    current = view(0, entry(0), now_ms=START_MS + DAY_MS + HOUR_MS + 2000 + late_ms)
    assert [finding.code for finding in list_findings(current, is_scheduled=is_scheduled)] == count * ["backup_overdue"]


@pytest.mark.parametrize(("kind", "restore_ms"), [(FULL, None), (FULL, 1), (LOGICAL, None)])
def test_finding_of_a_failed_test_names_its_subject_and_its_repository(
    kind: BackupKind, restore_ms: int | None
) -> None:
    tested = replace(entry(7, kind), verification=VerificationRecord("07", 1, 1, "bad page", restore_ms))
    (finding,) = list_findings(view(7, tested), is_scheduled=False)
    assert ("backup 07" in finding.message, "--type logical" in finding.hint) == (restore_ms is None, kind is LOGICAL)
    assert qualify_findings([finding], 1) == [finding]
    (second,) = qualify_findings([finding], 2)
    assert (second.message.startswith("repository 2"), second.hint.count("--repo 2")) == (True, 2)
