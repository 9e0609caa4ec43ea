"""The archived LSN across timelines, gaps, and the recognition of heartbeats."""

from pathlib import Path

import pytest

from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.features.backup.archive_rules import (
    ActivityDetector,
    CommitClock,
    advance_state,
    close_gaps,
    find_final_lsn,
    rebase_state,
)
from holdfast.features.backup.segments import LocalWal

SIZE = 1 << 24
HISTORY = (
    TimelineSwitch(1, Lsn(3 * SIZE)),
    TimelineSwitch(2, Lsn(5 * SIZE + 40)),
    TimelineSwitch(4, Lsn(5 * SIZE + 80)),
)


def make_gap(first: int, end: int) -> WalGap:
    return WalGap(Lsn(first * SIZE), Lsn(end * SIZE))


@pytest.mark.parametrize(
    ("timeline", "segments", "expected"), [(6, 9, 9), (2, 4, 4), (2, 6, 5), (1, 9, 3), (3, 4, None)]
)
def test_archiving_resumes_no_later_than_the_divergence_point(
    timeline: int, segments: int, expected: int | None
) -> None:
    state = rebase_state(ArchiveState(timeline, Lsn(segments * SIZE), 7), 6, HISTORY, SIZE)
    assert state == (expected and ArchiveState(6, Lsn(expected * SIZE), 7 if expected == segments else None))


def test_gaps_in_discarded_wal_are_dropped() -> None:
    state = rebase_state(ArchiveState(2, Lsn(9 * SIZE), gaps=(make_gap(4, 6), make_gap(7, 8))), 6, HISTORY, SIZE)
    assert state == ArchiveState(6, Lsn(5 * SIZE), gaps=(make_gap(4, 5),))


def test_adjacent_lost_segments_form_one_gap_until_a_backup_follows() -> None:
    state = ArchiveState(1, Lsn(0))
    for is_lost in (False, True, True, False, True):
        state = advance_state(state, SIZE, is_lost=is_lost)
    assert (state.archived_lsn, state.gaps) == (5 * SIZE, (make_gap(1, 3), make_gap(4, 5)))
    assert close_gaps(state, [Lsn(0), Lsn(5 * SIZE - 1)]).gaps == (make_gap(4, 5),)


def test_only_finished_segments_of_the_history_are_complete() -> None:
    wal = LocalWal(Path(), WalPosition(6, Lsn(7 * SIZE - 1)), HISTORY, SIZE)
    names = {(timeline, number): f"{timeline:08X}{number:016X}" for timeline in range(1, 7) for number in range(2, 8)}
    assert [key for key, name in names.items() if wal.is_complete(name)] == [(1, 2), (2, 3), (2, 4), (6, 5)]


def test_commits_count_as_archived_only_up_to_a_covered_sample() -> None:
    clock = CommitClock()
    for time_ms, flush_lsn in ((10, 100), (20, 200), (30, 300)):
        clock.add_sample(time_ms, flush_lsn)
    clock.advance(99)
    before = clock.archived_until_ms
    clock.advance(299)
    assert (before, clock.archived_until_ms) == (None, 20)


@pytest.mark.parametrize(
    ("manager", "xid", "description", "is_active"),
    [
        ("Transaction", 7, "COMMIT 2026-01-01 00:00:00.0 UTC", False),
        ("Transaction", 8, "COMMIT 2026-01-01 00:00:00.0 UTC", True),
        ("Transaction", 0, "COMMIT_PREPARED 5: 2026-01-01 00:00:00.0 UTC", True),
        ("XLOG", 0, "RESTORE_POINT before", True),
        ("Standby", 0, "RUNNING_XACTS nextXid 9", False),
    ],
)
def test_commit_of_another_transaction_is_activity(manager: str, xid: int, description: str, is_active: bool) -> None:
    detector = ActivityDetector(Lsn(0), set())
    for record in (
        ("Heap", 7, "HOT_UPDATE off 1, blkref #0: rel 1663/5/16390 blk 0"),
        ("Heap", 8, "INSERT off 1, blkref #0: rel 1663/6/16390 blk 0"),
        (manager, xid, description),
    ):
        line = "rmgr: {} len (rec/tot): 34/ 34, tx: {}, lsn: 0/00000028, prev 0/00000010, desc: {}".format(*record)
        detector.feed("5/16390", line)
    assert (detector.is_active, detector.resume_lsn) == (is_active, 0x28)


def test_final_lsn_is_the_start_of_the_other_regions_first_later_timeline() -> None:
    even, odd = Region(0, 0, "dr", "0b", ()), Region(1, 1, "main", "0a", ())
    state = ArchiveState(1, Lsn(SIZE))
    assert find_final_lsn(state, 7, HISTORY, even) == 5 * SIZE + 80
    assert find_final_lsn(state, 7, HISTORY, odd) == 3 * SIZE
    assert find_final_lsn(state, 6, HISTORY, even) is find_final_lsn(state, 7, HISTORY, None) is None
    assert find_final_lsn(ArchiveState(7, Lsn(SIZE), final_lsn=Lsn(9)), 7, HISTORY, even) == 9
