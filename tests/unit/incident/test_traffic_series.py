"""The course of an incident: from counters that were looked at again and again to steps that can be drawn."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import JsonValue

from holdfast.model.traffic_series import (
    LEAD_MS,
    MAX_BUCKETS,
    TrafficSample,
    TrafficSeries,
    build_traffic_series,
    merge_traffic_series,
)


def looks(*rows: tuple[int, int, int, int]) -> list[TrafficSample]:
    return [TrafficSample(*row) for row in rows]


def test_a_quiet_time_has_no_course() -> None:
    assert build_traffic_series([]) is None
    assert build_traffic_series(looks((0, 5, 0, 0))) is None
    assert build_traffic_series(looks((0, 5, 2, 0), (100, 9, 2, 0))) is None


def test_it_begins_shortly_before_the_first_trouble() -> None:
    quiet = [TrafficSample(100 * n, n * 3, 0, 0) for n in range(100)]
    course = build_traffic_series([*quiet, *looks((10_000, 297, 0, 4), (10_100, 297, 1, 5), (10_200, 305, 1, 0))])
    assert course is not None
    assert course.since_ms == 10_000 - LEAD_MS
    assert course.step_ms == 100
    assert course.done[:19] == (3,) * 19
    assert course.done[19:] == (0, 0, 8, 0)
    assert course.failed[19:] == (0, 1, 0, 0)
    assert course.held[19:] == (4, 5, 5, 0)


def test_a_long_time_has_longer_steps_and_nothing_is_lost() -> None:
    course = build_traffic_series([TrafficSample(100 * n, 2 * n, n, 1) for n in range(1201)])
    assert course is not None
    assert len(course.done) <= MAX_BUCKETS
    assert (sum(course.done), sum(course.failed), max(course.held)) == (2400, 1200, 1)
    assert course.step_ms == 1000


ONE = TrafficSeries(1000.0, 100, (5, 0, 0, 7), (0, 1, 0, 0), (0, 3, 4, 0))


def test_courses_of_several_proxies_are_added_up() -> None:
    later = TrafficSeries(1150.0, 100, (1, 1), (0, 2), (9, 0))
    assert merge_traffic_series([]) is None
    assert merge_traffic_series([ONE]) == ONE
    assert merge_traffic_series([ONE, later]) == TrafficSeries(1000.0, 100, (5, 1, 1, 7), (0, 1, 2, 0), (0, 12, 4, 0))


def test_two_troubles_far_apart_are_one_course_within_the_bound() -> None:
    far = TrafficSeries(1_000_000.0, 100, (1,), (1,), (1,))
    both = merge_traffic_series([ONE, far])
    assert both is not None
    assert len(both.done) <= MAX_BUCKETS
    assert (sum(both.done), sum(both.failed), max(both.held)) == (13, 2, 4)


def test_it_is_kept_as_it_is() -> None:
    assert TrafficSeries.from_detail(ONE.to_detail()) == ONE


@pytest.mark.parametrize(
    "detail",
    [
        None, [], {}, {"since_ms": 1}, {**ONE.to_detail(), "step_ms": 0}, {**ONE.to_detail(), "done": [1]},
        {**ONE.to_detail(), "since_ms": "now"},
        {"since_ms": 1, "step_ms": 1, **dict.fromkeys(("done", "failed", "held"), [0] * (MAX_BUCKETS + 1))},
    ],
)  # fmt: skip
def test_what_is_no_course_is_none(detail: JsonValue) -> None:
    assert TrafficSeries.from_detail(detail) is None


counts = st.lists(st.tuples(st.integers(1, 400), st.integers(0, 9), st.integers(0, 3), st.integers(0, 5)), max_size=300)


@given(st.lists(counts, max_size=4))
def test_nothing_is_lost_on_the_way(proxies: list[list[tuple[int, int, int, int]]]) -> None:
    courses, expected = [], [0, 0, 0]
    for steps in proxies:
        look = TrafficSample(0, 0, 0, 0)
        made = [look]
        for passed, done, failed, held in steps:
            look = TrafficSample(look.at_ms + passed, look.done + done, look.failed + failed, held)
            made.append(look)
        course = build_traffic_series(made)
        if course is not None:
            courses.append(course)
            expected[0] += sum(course.done)
            expected[1] += sum(course.failed)
            expected[2] += max(course.held)
            assert sum(course.failed) == look.failed
            assert max(course.held) == max(one.held for one in made)
    whole = merge_traffic_series(courses)
    if whole is None:
        assert not courses
        return
    assert (sum(whole.done), sum(whole.failed)) == (expected[0], expected[1])
    assert max((max(c.held) for c in courses), default=0) <= max(whole.held) <= expected[2]
    assert len(whole.done) <= MAX_BUCKETS
