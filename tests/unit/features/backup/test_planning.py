"""Choice of the backup and the segments for a restore."""

from dataclasses import replace
from datetime import datetime

import pytest

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.planning import (
    Archive,
    RestorePlan,
    RestoreTarget,
    StopPoint,
    check_history,
    choose_backup,
    find_recoverable_windows,
)
from holdfast.features.backup.repository import CommittedHistory
from tests.support.features.backup.history import ARCHIVE, DUMP, FIRST, SECOND, at, make_backup, name, remove, second

UNMARKED = replace(ARCHIVE, mark=None)
SUPERSEDED = replace(ARCHIVE, history=replace(ARCHIVE.history, superseded=4))
LATER_SEGMENTS = [name(3, number) for number in range(5, 11)]


@pytest.mark.parametrize(
    ("target", "text"),
    [
        (RestoreTarget(), "the end of the archive"),
        (RestoreTarget(lsn=Lsn(16)), "LSN 0/10"),
        (RestoreTarget(xid=7), "transaction 7"),
        (RestoreTarget(xid=7, inclusive=False), "just before transaction 7"),
        (RestoreTarget(name="a"), 'restore point "a"'),
        (RestoreTarget(time=datetime.fromisoformat("2026-03-01 14:30+02")), "2026-03-01 12:30:00+00:00"),
    ],
)
def test_target_has_a_name_for_the_report(target: RestoreTarget, text: str) -> None:
    assert str(target) == text


def test_time_of_a_target_is_exact_to_the_microsecond() -> None:
    for microseconds in range(0, 5000, 37):
        moment = second(1_800_000_000).replace(microsecond=microseconds)
        assert RestoreTarget(time=moment).time_ms == float(f"180000000000{microseconds / 1000:.3f}")


@pytest.mark.parametrize(
    ("archive", "end"),
    [
        (ARCHIVE, 11),
        (UNMARKED, 11),
        (replace(ARCHIVE, mark=ArchiveState(3, at(9))), 11),
        (replace(ARCHIVE, mark=ArchiveState(3, at(13))), 13),
        (replace(UNMARKED, segments=frozenset()), 9),
        (replace(UNMARKED, segments=frozenset(), backups=(replace(SECOND, stop_lsn=at(8)),)), 8),
        (replace(UNMARKED, segments=frozenset(), backups=()), 0),
        # The mark of a deposed primary proves only the WAL before the switch.
        (replace(ARCHIVE, segments=frozenset(), backups=(), mark=ArchiveState(1, at(4))), 4),
        (replace(ARCHIVE, segments=frozenset(), backups=(), mark=ArchiveState(1, at(9))), 6),
        (replace(ARCHIVE, segments=frozenset(), backups=(), mark=ArchiveState(2, at(9))), 0),
    ],
)
def test_archive_ends_with_the_last_segment_that_is_known_to_have_existed(archive: Archive, end: int) -> None:
    assert archive.end_lsn == at(end)


@pytest.mark.parametrize(
    ("archive", "windows"),
    [
        (ARCHIVE, [("first second", 11, 11_000, None)]),
        (UNMARKED, [("first second", 11, None, None)]),
        (replace(ARCHIVE, backups=(SECOND, DUMP, FIRST)), [("first second", 11, 11_000, None)]),
        (
            replace(ARCHIVE, backups=(make_backup("initial", 1, 0, 0),), segments=frozenset({name(1, 0)})),
            [("initial", 1, None, name(1, 1))],
        ),
        (replace(ARCHIVE, backups=(make_backup("initial", 1, 0, 0),)), []),
        # The old timeline's segment 5 does not fill the gap.
        (remove(name(3, 5)), [("first", 5, None, name(3, 5)), ("second", 11, 11_000, None)]),
        (remove(name(1, 1)), [("second", 11, 11_000, None)]),
        (remove(name(1, 2)), [("second", 11, 11_000, None)]),
        (remove(name(3, 8)), [("first", 8, None, name(3, 8))]),
        (replace(remove(name(3, 8)), backups=(replace(SECOND, stop_lsn=at(8)),)), [("second", 8, None, name(3, 8))]),
        (remove(name(3, 10)), [("first second", 10, None, name(3, 10))]),
    ],
)
def test_window_reaches_from_a_complete_backup_to_the_next_gap(
    archive: Archive, windows: list[tuple[str, int, int | None, str | None]]
) -> None:
    assert [
        (" ".join(backup.label for backup in w.backups), w.end_lsn / at(1), w.end_ms, w.missing_segment)
        for w in find_recoverable_windows(archive)
    ] == windows


@pytest.mark.parametrize(
    ("archive", "target", "label"),
    [
        (ARCHIVE, RestoreTarget(), "second"),
        (ARCHIVE, RestoreTarget(lsn=at(11)), "second"),
        (ARCHIVE, RestoreTarget(lsn=SECOND.stop_lsn), "second"),
        (ARCHIVE, RestoreTarget(lsn=Lsn(SECOND.stop_lsn - 1)), "first"),
        (ARCHIVE, RestoreTarget(lsn=at(6.5)), "first"),
        (ARCHIVE, RestoreTarget(time=second(7.999999)), "first"),
        (ARCHIVE, RestoreTarget(time=second(8)), "second"),
        (remove(name(1, 4)), RestoreTarget(), "second"),
        (remove(name(1, 4)), RestoreTarget(lsn=at(4)), "first"),
        (remove(name(1, 4)), RestoreTarget(time=second(3)), "first"),
        (replace(ARCHIVE, damaged=frozenset({"second"})), RestoreTarget(), "first"),
        (replace(ARCHIVE, damaged=frozenset({"first", "second"})), RestoreTarget(), "second"),
        (replace(remove(name(1, 4)), damaged=frozenset({"second"})), RestoreTarget(), "second"),
        (SUPERSEDED, RestoreTarget(lsn=at(9)), "second"),
        (SUPERSEDED, RestoreTarget(time=second(9)), "second"),
    ],
)
def test_backup_is_the_newest_intact_one_that_leads_to_the_target(
    archive: Archive, target: RestoreTarget, label: str
) -> None:
    assert choose_backup(archive, target)[0].label == label


@pytest.mark.parametrize(
    ("archive", "target", "label", "reason"),
    [
        (ARCHIVE, RestoreTarget(lsn=Lsn(at(11) + 1)), None, "later than the end"),
        (ARCHIVE, RestoreTarget(lsn=Lsn(FIRST.stop_lsn - 1)), None, "precedes .* oldest backup"),
        (ARCHIVE, RestoreTarget(time=second(1.999)), None, "precedes .* oldest backup"),
        (ARCHIVE, RestoreTarget(lsn=at(7)), "second", "precedes .* backup second"),
        (ARCHIVE, RestoreTarget(), "discarded", "no physical backup discarded"),
        (replace(ARCHIVE, backups=(DUMP,)), RestoreTarget(), None, r"no physical backup\. .* no recoverable window"),
        (replace(ARCHIVE, backups=(DUMP, FIRST)), RestoreTarget(), DUMP.label, "holdfast backup fetch"),
        (SUPERSEDED, RestoreTarget(), None, "other region"),
        (remove(name(1, 4)), RestoreTarget(), "first", f"{name(1, 4)} is missing"),
        (remove(name(1, 4)), RestoreTarget(lsn=at(4.5)), None, f"{name(1, 4)} is missing"),
        (remove(name(3, 7)), RestoreTarget(), None, f"{name(3, 7)} is missing"),
        (remove(name(3, 10)), RestoreTarget(), None, f"{name(3, 10)} is missing"),
        (remove(name(1, 2)), RestoreTarget(lsn=FIRST.stop_lsn), None, f"{name(1, 2)}, which backup first"),
        (remove(name(1, 1)), RestoreTarget(time=second(2)), None, f"{name(1, 1)}, which backup first"),
        (remove(name(1, 1), name(3, 8)), RestoreTarget(), None, f"{name(3, 8)}, which backup second"),
    ],
)
def test_unreachable_target_is_refused_with_the_reason(
    archive: Archive, target: RestoreTarget, label: str | None, reason: str
) -> None:
    with pytest.raises(BackupError, match=reason):
        choose_backup(archive, target, label)


def test_refusal_names_the_ends_of_each_window() -> None:
    day = "1970-01-01 00:00"
    with pytest.raises(BackupError) as caught:
        choose_backup(
            replace(remove(name(1, 4)), backups=(*ARCHIVE.backups, make_backup("third", 3, 9, 9))),
            RestoreTarget(lsn=at(5)),
        )
    assert str(caught.value).endswith(
        f"{at(2.1)} ({day}:02.000+00:00) to {at(4)}; {at(8.1)} ({day}:08.000+00:00) to {at(11)} ({day}:11.000+00:00)"
    )


@pytest.mark.parametrize(("end_lsn", "last"), [(at(9) - 1, 8), (at(9), 8), (at(9) + 1, 9)])
def test_plan_needs_the_segments_from_the_start_of_its_backup_to_its_end(end_lsn: int, last: int) -> None:
    assert RestorePlan(ARCHIVE, SECOND, StopPoint(at(8.5)), Lsn(end_lsn)).numbers == range(7, last + 1)


def with_history(timeline: int, text: str, archive: Archive = ARCHIVE) -> Archive:
    return replace(archive, history=CommittedHistory(timeline, text))


@pytest.mark.parametrize(
    "archive",
    [
        ARCHIVE,
        with_history(3, "1\t0/2000\n2\t0/2000\n"),
        with_history(3, "", replace(ARCHIVE, backups=(DUMP, SECOND))),
        with_history(3, "", replace(ARCHIVE, backups=())),
        with_history(1, "", replace(UNMARKED, segments=frozenset(), backups=())),
        replace(SUPERSEDED, segments=frozenset({name(4, 11)})),
        with_history(17, "1\t0/2000\n", replace(ARCHIVE, segments=frozenset({name(17, 1)}))),
    ],
)
def test_history_that_covers_all_backups_and_wal_is_accepted(archive: Archive) -> None:
    check_history(archive)


@pytest.mark.parametrize(
    ("archive", "problem"),
    [
        (with_history(1, "", UNMARKED), "00000003.history is missing"),
        (with_history(1, "", remove(*LATER_SEGMENTS)), "00000003.history is missing"),
        (replace(SUPERSEDED, segments=frozenset({name(16, 11)})), "00000010.history is missing"),
        (with_history(3, ""), "00000003.history .* damaged"),
        (with_history(3, "garbage"), "00000003.history .* damaged"),
        (with_history(3, "2\t0/2000\n"), "00000003.history .* damaged"),
        (with_history(3, "1\t0/2000\n2\t0/1FFF\n"), "00000003.history .* damaged"),
        (with_history(3, "1\t0/2000\n1\t0/3000\n"), "00000003.history .* damaged"),
        (with_history(3, "1\t0/2000\n4\t0/3000\n"), "00000003.history .* damaged"),
    ],
)
def test_removed_or_damaged_history_is_an_error(archive: Archive, problem: str) -> None:
    with pytest.raises(RepositoryDamageError, match=problem):
        check_history(archive)
