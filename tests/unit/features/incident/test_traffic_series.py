"""Conversion of counter samples into time series for incident charts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import JsonValue

from holdfast.core.model.traffic_series import (
    LEAD_MS,
    MAX_BUCKETS,
    TrafficSample,
    TrafficSeries,
    build_traffic_series,
    merge_traffic_series,
)


def make_samples(*rows: tuple[int, int, int, int]) -> list[TrafficSample]:
    return [TrafficSample(*row) for row in rows]


def test_no_series_without_failed_or_held_statements() -> None:
    assert build_traffic_series([]) is None
    assert build_traffic_series(make_samples((0, 5, 0, 0))) is None
    assert build_traffic_series(make_samples((0, 5, 2, 0), (100, 9, 2, 0))) is None


def test_series_starts_shortly_before_first_disruption() -> None:
    quiet = [TrafficSample(100 * n, n * 3, 0, 0) for n in range(100)]
    series = build_traffic_series(
        [*quiet, *make_samples((10_000, 297, 0, 4), (10_100, 297, 1, 5), (10_200, 305, 1, 0))]
    )
    assert series is not None
    assert series.since_ms == 10_000 - LEAD_MS
    assert series.step_ms == 100
    assert series.done[:49] == (3,) * 49
    assert series.done[49:] == (0, 0, 8, 0)
    assert series.failed[49:] == (0, 1, 0, 0)
    assert series.held[49:] == (4, 5, 5, 0)


def test_long_series_uses_wider_buckets_and_preserves_totals() -> None:
    series = build_traffic_series([TrafficSample(100 * n, 2 * n, n, 1) for n in range(1201)])
    assert series is not None
    assert len(series.done) <= MAX_BUCKETS
    assert (sum(series.done), sum(series.failed), max(series.held)) == (2400, 1200, 1)
    assert series.step_ms == 1000


def test_irregular_samples_of_steady_traffic_leave_no_empty_step() -> None:
    series = build_traffic_series([TrafficSample(ms, ms, 0, 1) for ms in (*range(0, 3001, 100), 3000, 3000, 3001)])
    assert series is not None
    assert set(series.done[:-1]) == {series.step_ms}


SERIES = TrafficSeries(1000.0, 100, (5, 0, 0, 7), (0, 1, 0, 0), (0, 3, 4, 0))


def test_merge_sums_series_of_several_proxies() -> None:
    later = TrafficSeries(1150.0, 100, (1, 1), (0, 2), (9, 0))
    assert merge_traffic_series([]) is None
    assert merge_traffic_series([SERIES]) == SERIES
    assert merge_traffic_series([SERIES, later]) == TrafficSeries(
        1000.0, 100, (5, 1, 1, 7), (0, 1, 2, 0), (0, 12, 4, 0)
    )


def test_merge_of_distant_series_respects_bucket_limit() -> None:
    far = TrafficSeries(1_000_000.0, 100, (1,), (1,), (1,))
    merged = merge_traffic_series([SERIES, far])
    assert merged is not None
    assert len(merged.done) <= MAX_BUCKETS
    assert (sum(merged.done), sum(merged.failed), max(merged.held)) == (13, 2, 4)


def test_series_round_trips_through_event_detail() -> None:
    assert TrafficSeries.from_detail(SERIES.to_detail()) == SERIES


@pytest.mark.parametrize(
    "detail",
    [
        None,
        [],
        {},
        {"since_ms": 1},
        {**SERIES.to_detail(), "step_ms": 0},
        {**SERIES.to_detail(), "done": [1]},
        {**SERIES.to_detail(), "since_ms": "now"},
        {**SERIES.to_detail(), **{name: [0] * (MAX_BUCKETS + 1) for name in ("done", "failed", "held")}},
    ],
)
def test_malformed_detail_yields_no_series(detail: JsonValue) -> None:
    assert TrafficSeries.from_detail(detail) is None


counts = st.lists(st.tuples(st.integers(1, 400), st.integers(0, 9), st.integers(0, 3), st.integers(0, 5)), max_size=300)


@given(st.lists(counts, max_size=4))
def test_build_and_merge_preserve_totals(proxies: list[list[tuple[int, int, int, int]]]) -> None:
    series_list, expected = [], [0, 0, 0]
    for steps in proxies:
        sample = TrafficSample(0, 0, 0, 0)
        samples = [sample]
        for elapsed_ms, done, failed, held in steps:
            sample = TrafficSample(sample.at_ms + elapsed_ms, sample.done + done, sample.failed + failed, held)
            samples.append(sample)
        series = build_traffic_series(samples)
        if series is not None:
            series_list.append(series)
            expected[0] += sum(series.done)
            expected[1] += sum(series.failed)
            expected[2] += max(series.held)
            assert sum(series.failed) == sample.failed
            assert max(series.held) == max(one.held for one in samples)
    merged = merge_traffic_series(series_list)
    if merged is None:
        assert not series_list
        return
    assert (sum(merged.done), sum(merged.failed)) == (expected[0], expected[1])
    assert max((max(c.held) for c in series_list), default=0) <= max(merged.held) <= expected[2]
    assert len(merged.done) <= MAX_BUCKETS
