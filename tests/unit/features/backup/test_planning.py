"""Choice of the backup and the segments for a restore."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.planning import (
    Archive,
    RestoreTarget,
    check_history,
    choose_backup,
    find_recoverable_windows,
)
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.wal.timelines import format_segment_name

SIZE = 4 * 1024**2


def at(segments: float) -> Lsn:
    return Lsn(int(segments * SIZE))


def name(timeline: int, number: int) -> str:
    return format_segment_name(timeline, at(number), SIZE)


def make_backup(label: str, timeline: int, start: int, stop: int) -> BackupRecord:
    return BackupRecord(
        label, BackupKind.FULL, 1000 * start, 1000 * stop, timeline, at(start + 0.1), at(stop + 0.1), 1, 1
    )


# Timeline 3 begins inside segment 5. A deposed primary has archived its segments 5 and 6, and a backup.
ARCHIVE = Archive(
    CommittedHistory(3, f"1\t{at(5.5)}\tno recovery target specified\n"),
    SIZE,
    frozenset({*(name(1, n) for n in range(1, 7)), *(name(3, n) for n in range(5, 11))}),
    (make_backup("first", 1, 1, 2), make_backup("discarded", 1, 6, 6), make_backup("second", 3, 7, 8)),
    ArchiveState(3, at(11), 11_000),
)


def remove(*names: str) -> Archive:
    return replace(ARCHIVE, segments=ARCHIVE.segments - set(names))


@pytest.mark.parametrize(
    ("target", "label"),
    [
        (RestoreTarget(), "second"),
        (RestoreTarget(lsn=at(8.1)), "second"),
        (RestoreTarget(lsn=at(8)), "first"),
        (RestoreTarget(lsn=at(6.5)), "first"),
        (RestoreTarget(time=datetime.fromtimestamp(7.5, UTC)), "first"),
        (RestoreTarget(time=datetime.fromtimestamp(8, UTC)), "second"),
    ],
)
def test_backup_is_on_the_committed_history_and_ends_before_the_target(target: RestoreTarget, label: str) -> None:
    assert choose_backup(ARCHIVE, target)[0].label == label


def test_segment_of_the_old_timeline_does_not_fill_a_gap_at_the_switch() -> None:
    windows = find_recoverable_windows(remove(name(3, 5)))
    assert [(w.start_lsn, w.end_lsn, w.missing_segment, w.end_ms) for w in windows] == [
        (at(2.1), at(5), name(3, 5), None),
        (at(8.1), at(11), None, 11_000),
    ]


@pytest.mark.parametrize("number", [7, 9, 10])
def test_missing_segment_before_the_end_is_an_error_that_names_the_window(number: int) -> None:
    with pytest.raises(BackupError, match=f"{name(3, number)} is missing.*window: {at(2.1)} .* to {at(number)}"):
        choose_backup(remove(name(3, number)), RestoreTarget())


def test_gap_before_the_chosen_backup_or_after_the_target_is_harmless() -> None:
    assert choose_backup(remove(name(1, 4)), RestoreTarget())[0].label == "second"
    assert choose_backup(remove(name(1, 4)), RestoreTarget(lsn=at(4)))[0].label == "first"


@pytest.mark.parametrize(
    ("history", "message"),
    [
        (CommittedHistory(1, ""), "00000003.history is missing"),
        (CommittedHistory(3, ""), "is damaged"),
        (CommittedHistory(3, "garbage"), "is damaged"),
        (CommittedHistory(3, "1\t0/2000000\n2\t0/1000000\n"), "is damaged"),
    ],
)
def test_removed_or_damaged_history_is_an_error(history: CommittedHistory, message: str) -> None:
    check_history(ARCHIVE)
    with pytest.raises(BackupError, match=message):
        check_history(replace(ARCHIVE, history=history))


def test_mark_reveals_a_timeline_whose_history_and_segments_were_all_removed() -> None:
    archive = replace(remove(*(name(3, n) for n in range(5, 11))), history=CommittedHistory(1, ""))
    with pytest.raises(BackupError, match=r"00000003\.history is missing"):
        check_history(archive)
