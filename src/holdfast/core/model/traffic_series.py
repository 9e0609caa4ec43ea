"""Time series of completed, failed and held statements during an incident, built from proxy counters."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from pydantic import JsonValue

LEAD_MS: Final = 5000
"""Time included before the first affected sample, as a baseline. It covers the detection of a hung primary."""
MAX_BUCKETS: Final = 120
"""Longer series use longer steps."""


class TrafficSample(NamedTuple):
    """A proxy's counters at ``at_ms`` (Unix time). ``done`` and ``failed`` are cumulative; ``held`` is a gauge."""

    at_ms: float
    done: int
    failed: int
    held: int


@dataclass(frozen=True, slots=True)
class TrafficSeries:
    """Statements completed and failed in each step from ``since_ms``, and the peak number held."""

    since_ms: float
    step_ms: int
    done: tuple[int, ...]
    failed: tuple[int, ...]
    held: tuple[int, ...]

    def to_detail(self) -> dict[str, JsonValue]:
        numbers: dict[str, list[JsonValue]] = {"done": [*self.done], "failed": [*self.failed], "held": [*self.held]}
        return {"since_ms": round(self.since_ms), "step_ms": self.step_ms, **numbers}

    @classmethod
    def from_detail(cls, detail: JsonValue) -> TrafficSeries | None:
        """Parse the result of `to_detail`; return None if it is malformed."""
        if not isinstance(detail, dict):
            return None
        since_ms = detail.get("since_ms")
        step_ms = detail.get("step_ms")
        rows = [_parse_counts(detail.get(name)) for name in ("done", "failed", "held")]
        if not isinstance(since_ms, int | float) or not isinstance(step_ms, int) or not 0 < step_ms <= 3_600_000:
            return None
        done, failed, held = rows
        if not len(done) == len(failed) == len(held) <= MAX_BUCKETS:
            return None
        return cls(float(since_ms), step_ms, done, failed, held)


def _parse_counts(values: JsonValue) -> tuple[int, ...]:
    items = values if isinstance(values, list) else []
    return tuple(max(0, int(v)) for v in items if isinstance(v, int | float))


def build_traffic_series(samples: Sequence[TrafficSample]) -> TrafficSeries | None:
    """Build a series from samples, oldest first; return None if no statement was held or failed."""
    affected_at_ms = [
        current.at_ms
        for previous, current in pairwise(samples)
        if current.held or previous.held or current.failed > previous.failed
    ]
    if not affected_at_ms:
        return None
    shown = [sample for sample in samples if sample.at_ms >= affected_at_ms[0] - LEAD_MS]
    pairs = list(pairwise(shown))
    if not pairs:
        return None
    mean_interval_ms = max(1, round((shown[-1].at_ms - shown[0].at_ms) / len(pairs)))
    step_ms = mean_interval_ms * -(-len(pairs) // MAX_BUCKETS)
    buckets = _Buckets(
        shown[0].at_ms, step_ms, min(MAX_BUCKETS, int((shown[-1].at_ms - shown[0].at_ms) // step_ms) + 1)
    )
    for previous, current in pairs:
        held = max(previous.held, current.held)
        buckets.add(previous.at_ms, current.at_ms, current.done - previous.done, current.failed - previous.failed, held)
    return buckets.to_series()


def merge_traffic_series(all_series: Iterable[TrafficSeries]) -> TrafficSeries | None:
    """Sum series on a common time axis; return None if all are empty."""
    non_empty = [series for series in all_series if series.done]
    if not non_empty:
        return None
    since_ms = min(series.since_ms for series in non_empty)
    until_ms = max(series.since_ms + series.step_ms * len(series.done) for series in non_empty)
    widest_ms = max(series.step_ms for series in non_empty)
    step_ms = max(widest_ms, -int(-(until_ms - since_ms) // MAX_BUCKETS))
    total = _Buckets(since_ms, step_ms, min(MAX_BUCKETS, max(1, -int(-(until_ms - since_ms) // step_ms))))
    for series in non_empty:
        resampled = _Buckets(total.since_ms, total.step_ms, len(total.done))
        for n, (done, failed, held) in enumerate(zip(series.done, series.failed, series.held, strict=True)):
            from_ms = series.since_ms + n * series.step_ms
            resampled.add(from_ms, from_ms + series.step_ms, done, failed, held)
        total.merge(resampled)
    return total.to_series()


class _Buckets:
    def __init__(self, since_ms: float, step_ms: int, count: int) -> None:
        self.since_ms = since_ms
        self.step_ms = step_ms
        self.done = [0] * count
        self.failed = [0] * count
        self.held = [0] * count

    def add(self, from_ms: float, to_ms: float, done: int, failed: int, held: int) -> None:
        """Add the counts of an interval to the step in which it begins, or to the nearest one.

        ``done`` is divided among all steps that the interval overlaps, or a skipped step would look like an outage.
        """
        last = len(self.done) - 1
        n = min(last, max(0, int((from_ms - self.since_ms) // self.step_ms)))
        self.failed[n] += max(0, failed)
        self.held[n] = max(self.held[n], held)
        done = max(0, done)
        added = 0
        while n < last and from_ms < (end_ms := self.since_ms + (n + 1) * self.step_ms) < to_ms:
            share = int(done * (end_ms - from_ms) / (to_ms - from_ms) + 0.5)
            self.done[n] += share - added
            n = n + 1
            added = share
        self.done[n] += done - added

    def merge(self, other: _Buckets) -> None:
        for n in range(len(self.done)):
            self.done[n] += other.done[n]
            self.failed[n] += other.failed[n]
            self.held[n] += other.held[n]

    def to_series(self) -> TrafficSeries:
        return TrafficSeries(self.since_ms, self.step_ms, tuple(self.done), tuple(self.failed), tuple(self.held))
