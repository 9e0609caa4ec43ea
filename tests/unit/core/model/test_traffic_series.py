"""Series of completed, failed and held statements."""

from dataclasses import replace

from holdfast.core.model.traffic_series import TrafficSample, TrafficSeries, build_traffic_series, merge_traffic_series
from tests.support.ha.tables import cases

SERIES = TrafficSeries(1000, 100, (4, 0), (0, 1), (2, 0))


def build(*samples: tuple[int, int, int, int]) -> TrafficSeries | None:
    return build_traffic_series([TrafficSample(*sample) for sample in samples])


@cases(
    "samples, expected",
    {
        "undisturbed": ([(0, 0, 5, 0), (1000, 9, 5, 0)], None),
        "no earlier sample": ([(0, 0, 0, 0), (5001, 0, 1, 0)], None),
        "five seconds of baseline": (
            [(0, 0, 0, 0), (5000, 7, 0, 0), (10_000, 9, 1, 0)],
            TrafficSeries(5000, 5000, (2, 0), (1, 0), (0, 0)),
        ),
        "held before": ([(0, 0, 0, 3), (100, 1, 0, 0)], TrafficSeries(0, 100, (1, 0), (0, 0), (3, 0))),
        "restarted counters": ([(0, 9, 9, 0), (100, 1, 1, 1)], TrafficSeries(0, 100, (0, 0), (0, 0), (1, 0))),
        "late sample": (
            [(0, 0, 0, 1), (250, 11, 0, 0), (275, 12, 0, 0), (300, 13, 1, 0)],
            TrafficSeries(0, 100, (4, 5, 4, 0), (0, 0, 1, 0), (1, 0, 0, 0)),
        ),
    },
)
def test_counters_are_divided_into_equal_steps(
    samples: list[tuple[int, int, int, int]], expected: TrafficSeries | None
) -> None:
    assert build(*samples) == expected


def test_series_are_added_on_the_coarser_axis() -> None:
    finer = TrafficSeries(1100, 50, (1, 1, 1), (1, 1, 0), (3, 5, 1))
    assert merge_traffic_series([SERIES, finer]) == TrafficSeries(1000, 100, (4, 2, 1), (0, 3, 0), (2, 5, 1))
    distant = merge_traffic_series([SERIES, replace(SERIES, since_ms=24_801)])
    assert distant is not None
    assert (distant.step_ms, len(distant.done), sum(distant.done)) == (201, 120, 8)
    assert merge_traffic_series([TrafficSeries(0, 1, (), (), ())]) is None
