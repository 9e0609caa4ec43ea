"""Comparison of a standby's rows with two snapshots of the primary."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.incident.forensics.consistency.rules import (
    RecheckTracker,
    RowDifference,
    RowSnapshot,
    RowVersion,
    build_row_snapshot,
    compare_snapshots,
    find_key_range,
    xid_precedes,
)

OLDEST_RUNNING = 100
ROW = RowVersion(block=0, offset=1, xmin=50, xmax=0, digest=7)
OTHER = RowVersion(block=0, offset=2, xmin=60, xmax=0, digest=8, key="(2)")
BOTH = build_row_snapshot([ROW, OTHER])
NONE: RowSnapshot = {}


def test_identical_snapshots_have_no_difference() -> None:
    assert not compare_snapshots(BOTH, OLDEST_RUNNING, BOTH, BOTH)


def test_row_in_both_primary_snapshots_is_missing_on_standby() -> None:
    difference = compare_snapshots(BOTH, OLDEST_RUNNING, build_row_snapshot([ROW]), BOTH)
    assert (list(difference.missing.values()), difference.extra, difference.different) == ([OTHER], {}, {})
    assert str(difference.list_versions()[0]) == "(2)"
    assert str(ROW) == "ctid (0,1)"


def test_concurrently_deleted_row_is_not_missing() -> None:
    assert not compare_snapshots(BOTH, OLDEST_RUNNING, build_row_snapshot([ROW]), build_row_snapshot([ROW]))


def test_row_being_deleted_is_undecided() -> None:
    """The standby may have replayed a commit that is invisible on the primary while it waits for the quorum."""
    deleting = build_row_snapshot([ROW, replace(OTHER, xmax=OLDEST_RUNNING + 5)])
    difference = compare_snapshots(deleting, OLDEST_RUNNING, build_row_snapshot([ROW]), deleting)
    assert not difference
    assert difference.undecided == 1


def test_row_with_old_xmax_is_still_missing() -> None:
    locked = build_row_snapshot([ROW, replace(OTHER, xmax=OLDEST_RUNNING - 5)])
    assert compare_snapshots(locked, OLDEST_RUNNING, build_row_snapshot([ROW]), locked).missing


def test_row_only_on_standby_is_extra_unless_new() -> None:
    assert compare_snapshots(build_row_snapshot([ROW]), OLDEST_RUNNING, BOTH, build_row_snapshot([ROW])).extra
    new = replace(OTHER, xmin=OLDEST_RUNNING)
    assert not compare_snapshots(
        build_row_snapshot([ROW]), OLDEST_RUNNING, build_row_snapshot([ROW, new]), build_row_snapshot([ROW])
    )


def test_same_version_with_other_digest_is_different() -> None:
    modified = build_row_snapshot([ROW, replace(OTHER, digest=9)])
    assert compare_snapshots(BOTH, OLDEST_RUNNING, modified, BOTH).different


@pytest.mark.parametrize(
    ("keys", "first", "last"),
    [
        (["(10)", "(9)", "(-3)", "(700)"], "(-3)", "(700)"),
        (["(b,2)", "(a,10)", "(a,9)"], "(a,9)", "(b,2)"),
        (["(2,x)", "(10,a)"], "(2,x)", "(10,a)"),
        (["(2026-11-30)", "(2026-2-1)"], "(2026-11-30)", "(2026-2-1)"),
        (["(0f-10)", "(0a-9)"], "(0a-9)", "(0f-10)"),
        (["(1)"], "(1)", "(1)"),
        (["(1)", ""], "", ""),
        ([], "", ""),
    ],
)
def test_key_range_uses_natural_order(keys: list[str], first: str, last: str) -> None:
    assert find_key_range(keys) == (first, last)


@given(st.lists(st.text(alphabet='(),-. a1290"', max_size=12)))
def test_key_range_accepts_any_keys(keys: list[str]) -> None:
    first, last = find_key_range(keys)
    assert {first, last} <= {"", *keys}


def test_intersection_keeps_only_repeated_differences() -> None:
    once = compare_snapshots(BOTH, OLDEST_RUNNING, NONE, BOTH)
    again = compare_snapshots(BOTH, OLDEST_RUNNING, build_row_snapshot([ROW]), BOTH)
    assert once.intersect(again).list_versions() == [OTHER]
    assert not once.intersect(compare_snapshots(BOTH, OLDEST_RUNNING, BOTH, BOTH))


def test_difference_must_appear_in_two_consecutive_checks() -> None:
    nothing, missing, busy = (
        RowDifference(),
        compare_snapshots(BOTH, OLDEST_RUNNING, NONE, BOTH),
        RowDifference(undecided=1),
    )
    for seen, expected in (
        ([nothing], nothing),
        ([missing, missing], missing),
        ([missing, nothing], nothing),
        ([busy, missing, missing], missing),
        ([missing, busy, missing, missing], missing),
        ([busy, busy, busy, busy], busy),
        ([busy, missing, busy, missing], nothing),
    ):
        tracker = RecheckTracker(4)
        results = [tracker.evaluate(difference) for difference in seen]
        assert results == [None] * (len(seen) - 1) + [expected]


def test_xid_comparison_handles_wraparound() -> None:
    assert xid_precedes(0xFFFFFFF0, 5)
    assert not xid_precedes(5, 0xFFFFFFF0)
    assert xid_precedes(2, 0x90000000), "the frozen XID precedes all normal XIDs"
    assert not xid_precedes(7, 7)


@given(st.data())
def test_replication_timing_causes_no_difference(data: st.DataObject) -> None:
    """The standby shows a state between the two primary snapshots, possibly with a commit that awaits the quorum."""
    numbers = range(1, 9)
    inserted_at = {n: data.draw(st.integers(0, 3)) for n in numbers}  # step of the insert; 0: before the check
    deleted_at = {n: data.draw(st.integers(inserted_at[n] + 1, 5)) for n in numbers}  # step of the delete; 5: never
    waiting_row = data.draw(st.sampled_from(numbers))

    def at(step: int, ahead: bool = False) -> RowSnapshot:
        visible = []
        for n in numbers:
            ends = deleted_at[n] - (ahead and n == waiting_row)
            begins = inserted_at[n] - (ahead and n == waiting_row and inserted_at[n] > 0)
            if begins <= step < ends:
                xmax = (
                    OLDEST_RUNNING + 10 * deleted_at[n]
                    if n == waiting_row and step >= ends - 1 and deleted_at[n] < 5
                    else 0
                )
                visible.append(RowVersion(0, n, OLDEST_RUNNING + inserted_at[n] if inserted_at[n] else 50, xmax, n))
        return build_row_snapshot(visible)

    assert not compare_snapshots(at(0), OLDEST_RUNNING, at(data.draw(st.sampled_from((1, 2))), ahead=True), at(2))
