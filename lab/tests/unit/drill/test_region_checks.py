"""The evaluation of the region drills must reject bad evidence."""

import math
from collections.abc import Sequence
from dataclasses import replace

import pytest

from holdfast.core.model.event import Event
from holdfast_lab.drill.checks.history_checker import check_history
from holdfast_lab.drill.load.history import ClientHistory, ServerIdentity, WriteAttempt, WriteOutcome, WrittenRow
from holdfast_lab.drill.region import checks
from tests.support.messages import assert_facts

REGIONS = {"a1": "main", "a2": "main", "b1": "dr"}
PLANNED = checks.RegionExpectation(REGIONS, {"main": (0, math.inf), "dr": (100, math.inf)}, allow_errors=False)
UNPLANNED = checks.RegionExpectation(REGIONS, {"main": (0, 100), "dr": (200, math.inf)}, may_lose=("main", 50))
FORCED = replace(UNPLANNED, writable={"main": (0, 400), "dr": (200, math.inf)}, is_forced=True)


def write(at_ms: int, server: str, timeline: int) -> WriteAttempt:
    """Return an acknowledged write whose sequence number is its time."""
    return WriteAttempt(0, at_ms, WriteOutcome.ACKNOWLEDGED, at_ms - 1, at_ms, None, ServerIdentity(server, timeline))


WRITES = (write(10, "a1", 1), write(60, "a1", 1), write(90, "a1", 1), write(210, "b1", 2))


def evaluate(
    expect: checks.RegionExpectation, *more: WriteAttempt, missing: Sequence[int] = (), read: int | None = None
) -> list[str]:
    history = ClientHistory((*WRITES, *more))
    history.record_read(0, 1, None if read is None else (0, read))
    rows = [WrittenRow(0, a.sequence, "") for a in history if a.server and a.sequence not in missing]
    return checks.check_writes(history, check_history(history, rows, fault_at_ms=0, stopped_at_ms=1000), expect)


def assert_problem(problems: list[str], *facts: str | int) -> None:
    (problem,) = problems
    assert_facts(problem, *facts)


def test_permitted_histories_have_no_problem() -> None:
    assert evaluate(PLANNED, write(300, "a1", 3), read=90) == []
    assert evaluate(UNPLANNED, missing=[60, 90]) == []
    assert evaluate(FORCED, write(250, "a1", 1), write(300, "a2", 3), write(500, "b1", 2), missing=[250, 300]) == []


def test_lost_write_fails_a_planned_switchover() -> None:
    assert_problem(evaluate(PLANNED, missing=[90]), 1, "lost")


@pytest.mark.parametrize("outcome", [WriteOutcome.ERROR, WriteOutcome.UNKNOWN])
def test_client_error_fails_a_planned_switchover(outcome: WriteOutcome) -> None:
    assert_problem(evaluate(PLANNED, WriteAttempt(0, 150, outcome, 149, 150)), 1, "failed")


@pytest.mark.parametrize("sequence", [10, 210], ids=["replicated", "new region"])
def test_loss_outside_the_unreplicated_writes_fails(sequence: int) -> None:
    assert_problem(evaluate(UNPLANNED, missing=[90, sequence]), 1, "lost")


def test_unplanned_promotion_without_a_loss_fails() -> None:
    assert_problem(evaluate(UNPLANNED), "not tested")


def test_discarded_row_that_the_standby_region_returned_fails() -> None:
    assert_problem(evaluate(UNPLANNED, missing=[90], read=90), 1, "discarded")


@pytest.mark.parametrize(
    ("expect", "attempt"),
    [
        (UNPLANNED, write(150, "b1", 2)),
        (UNPLANNED, write(300, "a2", 3)),
        (FORCED, write(500, "a2", 3)),
        (replace(UNPLANNED, writable={"main": (0, math.inf)}), write(95, "a1", 1)),
    ],
    ids=["before fencing", "returned region", "after self-fencing", "never promoted"],
)
def test_write_of_a_region_that_must_not_be_writable_fails(
    expect: checks.RegionExpectation, attempt: WriteAttempt
) -> None:
    assert_problem(evaluate(expect, attempt, missing=[90]), 1, "writable")


def test_two_primaries_fail_unless_forced_and_in_different_regions() -> None:
    assert_problem(evaluate(PLANNED, write(250, "a1", 1)), 1, "promoted")
    assert_problem(evaluate(FORCED, write(250, "a2", 3), write(300, "a1", 1), missing=[250, 300]), 1, "promoted")


def test_timeline_of_both_regions_fails_a_forced_promotion() -> None:
    assert_problem(evaluate(FORCED, write(250, "a2", 2), missing=[250]), 1, "timelines")


@pytest.mark.parametrize("kind", ["rewind.started", "clone.started"])
def test_rebuild_after_the_setup_is_a_problem(kind: str) -> None:
    events = [Event(10, "n1", "clone.started", 1), Event(30, "n2", kind, 1), Event(40, "n3", "region.promoted", 2)]
    assert_problem(checks.check_not_rebuilt("dr", events, 20), "n2", "dr", kind)


def test_stated_rpo_must_cover_the_writes_lost_before_the_promotion() -> None:
    actual_ms = checks.compute_rpo_ms(ClientHistory(WRITES), [(0, 60), (0, 90), (0, 210)], until_ms=100)
    assert actual_ms == 30
    assert checks.check_stated_rpo(30, actual_ms) == []
    assert_problem(checks.check_stated_rpo(29, actual_ms), "29 ms", "30 ms")
    assert_problem(checks.check_stated_rpo(None, actual_ms), "no RPO")


def test_lag_ends_at_the_first_sample_that_contains_the_write() -> None:
    samples = [(20.0, [0]), (55.0, [10]), (100.0, [10]), (140.0, [90]), (300.0, [90])]
    assert checks.compute_lags_ms(WRITES, samples) == [45, 50, 80, math.inf]
