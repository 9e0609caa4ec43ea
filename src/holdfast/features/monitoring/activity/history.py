"""Summing and truncation of intervals, and the report on a period."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Final

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.features.monitoring.activity.types import (
    COARSE_STEP_S,
    DIMENSIONS,
    MINUTE_STEP_S,
    OTHER,
    PROXIES,
    RETENTION_S,
    STEPS_MAX,
    ActivityInterval,
    ActivityReport,
    LoadShare,
    LoadSlice,
    LockQueue,
    QueryTime,
    SampleGap,
    TrafficCounts,
    TrafficPoint,
)

DETAIL_MAX: Final = 32
REPORT_ROWS_MAX: Final = 10
REPORT_QUEUES_MAX: Final = 5
REPORT_CLIENTS_MAX: Final = 5
SAMPLE_WEIGHT_MAX_S: Final = 3
"""Time for which one late sample may stand. A longer delay is a gap."""
_STORAGE_DELAY_S: Final = 15
"""Age below which samples may not have been stored yet."""
_CHARTED_TYPES: Final = ("CPU", "Lock", "IO", "LWLock", "IPC")


def sum_intervals(node: str, start_s: int, parts: Sequence[ActivityInterval]) -> ActivityInterval:
    waits_s: dict[str, int] = {}
    by_query: dict[tuple[str, str, str], dict[str, int]] = defaultdict(dict)
    clients_s: dict[str, dict[str, int]] = {}
    for part in parts:
        _add(waits_s, part.waits_s)
        for dimension, times in part.clients_s.items():
            _add(clients_s.setdefault(dimension, {}), times)
        for query in part.queries:
            _add(by_query[query.database, query.user, query.text], query.waits_s)
    queries = sorted((QueryTime(*key, times) for key, times in by_query.items()), key=lambda query: -query.total_s)
    queues = _merge_queues(queue for part in parts for queue in part.queues)
    return ActivityInterval(
        node,
        start_s,
        observed_s=sum(part.observed_s for part in parts),
        waits_s=waits_s,
        queries=tuple(queries),
        queues=queues,
        clients_s=clients_s,
        lag_bytes=_find_largest_lags(parts),
        traffic=sum_traffic([part.traffic for part in parts if part.traffic is not None]),
    )


def sum_traffic(parts: Sequence[TrafficCounts]) -> TrafficCounts | None:
    if not parts:
        return None
    return TrafficCounts(
        sum_buckets(part.buckets for part in parts),
        round(sum(part.failed for part in parts), 1),
        sum(part.missed_readings for part in parts),
    )


def sum_buckets(histograms: Iterable[Sequence[float]]) -> tuple[float, ...]:
    return tuple(round(sum(counts), 1) for counts in zip_longest(*histograms, fillvalue=0.0))


def _find_largest_lags(parts: Iterable[ActivityInterval]) -> dict[str, int]:
    largest: dict[str, int] = {}
    for part in parts:
        for standby, lag_bytes in part.lag_bytes.items():
            largest[standby] = max(largest.get(standby, 0), lag_bytes)
    return largest


def _add(total: dict[str, int], part: Mapping[str, int]) -> None:
    for name, seconds in part.items():
        total[name] = total.get(name, 0) + seconds


def _merge_queues(queues: Iterable[LockQueue]) -> tuple[LockQueue, ...]:
    """Join the observations of each blocker, and rank the blockers by waiting sessions times duration."""
    by_blocker: dict[str, list[LockQueue]] = defaultdict(list)
    for queue in queues:
        by_blocker[queue.tree[0].id].append(queue)
    merged = []
    for seen in by_blocker.values():
        longest = max(seen, key=lambda queue: (queue.waiting, queue.last_s))
        merged.append(replace(longest, first_s=min(q.first_s for q in seen), last_s=max(q.last_s for q in seen)))
    return tuple(sorted(merged, key=lambda queue: -queue.waiting * (queue.last_s - queue.first_s + 1)))


def truncate_interval(interval: ActivityInterval, detail: int = DETAIL_MAX) -> ActivityInterval:
    """Keep the ``detail`` largest statements, and the rest in proportion. The total load and the main blocker stay."""
    length = 32 * detail

    def shorten(text: str) -> str:
        return text if len(text) <= length else text[:length] + "…"

    waits_s = dict(Counter(interval.waits_s).most_common(detail + 8))
    if rest_s := sum(interval.waits_s.values()) - sum(waits_s.values()):
        _add(waits_s, {OTHER: rest_s})
    queues = tuple(
        replace(queue, tree=tuple(replace(s, statement=shorten(s.statement)) for s in queue.tree[: detail + 1]))
        for queue in interval.queues[: 1 + detail // 8]
    )
    clients_s = {name: dict(Counter(times).most_common(detail // 2)) for name, times in interval.clients_s.items()}
    # The texts of the queries are not shortened, because they identify a query across intervals.
    return replace(interval, waits_s=waits_s, queries=interval.queries[:detail], queues=queues, clients_s=clients_s)


def choose_steps(since_s: int, until_s: int, now_s: int) -> range:
    """Return the starts of the shortest stored intervals that cover a period. Raises `ConfigurationError`."""
    since_s = max(since_s, now_s - max(RETENTION_S.values()))
    until_s = min(until_s, now_s)
    for step_s, retention_s in RETENTION_S.items():
        steps = range(since_s - since_s % step_s, until_s, step_s)
        if now_s - retention_s <= since_s < until_s and len(steps) <= STEPS_MAX:
            return steps
    raise ConfigurationError("the period is empty or outside the activity history: choose one in the last seven days")


def select_fullest(intervals: Iterable[ActivityInterval]) -> dict[tuple[str, int], ActivityInterval]:
    """Return, by node and start, the version of each interval that has the most samples."""

    def rank(interval: ActivityInterval) -> tuple[int, ...]:
        missed_readings = 0 if interval.traffic is None else interval.traffic.missed_readings
        details = len(interval.clients_s) + len(interval.lag_bytes)  # a truncated copy has fewer
        return interval.observed_s, -missed_readings, details, len(interval.queries)

    return {(interval.node, interval.start_s): interval for interval in sorted(intervals, key=rank)}


def build_report(
    intervals: Iterable[ActivityInterval], nodes: Sequence[str], steps: range, now_s: int
) -> ActivityReport:
    """Sum intervals, which may include copies. Averages refer to the time in which there are samples."""
    fullest = select_fullest(intervals)
    of_proxies = [fullest.pop((PROXIES, start_s), None) for start_s in steps]
    loads: dict[int, dict[str, float]] = {}
    by_start: dict[int, list[ActivityInterval]] = defaultdict(list)
    for interval in fullest.values():
        by_start[interval.start_s].append(interval)
    observed_s = {start_s: max(part.observed_s for part in parts) for start_s, parts in by_start.items()}
    for interval in fullest.values():
        load = loads.setdefault(interval.start_s, {})
        for wait, seconds in interval.waits_s.items():
            kind = wait.partition(":")[0]
            kind = kind if kind in _CHARTED_TYPES else OTHER
            load[kind] = round(load.get(kind, 0) + seconds / observed_s[interval.start_s], 3)
    total = sum_intervals("", steps.start, list(fullest.values()))

    def share(name: str, seconds: int, *details: str) -> LoadShare:
        percent = 100 * seconds / sum(total.waits_s.values())
        return LoadShare(name, round(seconds / sum(observed_s.values()), 3), round(percent, 1), *details)

    def slice_load(dimension: str) -> LoadSlice:
        largest = Counter(total.clients_s.get(dimension, {})).most_common(REPORT_CLIENTS_MAX)
        rows = {}
        for start_s, duration_s in observed_s.items():
            times: dict[str, int] = {}
            for part in by_start[start_s]:
                _add(times, part.clients_s.get(dimension, {}))
            rows[start_s] = tuple(round(times.get(name, 0) / duration_s, 3) for name, _ in largest)
        return LoadSlice(tuple(share(*item) for item in largest), tuple(map(rows.get, steps)))

    return ActivityReport(
        since_s=steps.start,
        until_s=steps[-1] + steps.step,
        step_s=steps.step,
        series=tuple(map(loads.get, steps)),
        waits=tuple(share(*item) for item in Counter(total.waits_s).most_common(REPORT_ROWS_MAX)),
        queries=tuple(
            share(q.text, q.total_s, q.user, q.database, max(q.waits_s, key=q.waits_s.__getitem__))
            for q in total.queries[:REPORT_ROWS_MAX]
        ),
        queues=total.queues[:REPORT_QUEUES_MAX],
        gaps=tuple(gap for node in nodes for gap in _find_gaps(node, fullest, steps, now_s)),
        lacks_node=tuple(any((node, start_s) not in fullest for node in nodes) for start_s in steps),
        slices={dimension: slice_load(dimension) for dimension in DIMENSIONS},
        traffic=tuple(_summarize_traffic(interval, steps.step) for interval in of_proxies),
        lag_bytes=tuple(_find_largest_lags(by_start[start_s]) for start_s in steps),
    )


def _summarize_traffic(interval: ActivityInterval | None, step_s: int) -> TrafficPoint | None:
    if interval is None or interval.traffic is None:
        return None
    counts = interval.traffic
    return TrafficPoint(
        total_per_s=round(sum(counts.buckets) / interval.observed_s, 3),
        failed_per_s=round(counts.failed / interval.observed_s, 3),
        percentiles_ms=tuple(_estimate_quantile_ms(counts.buckets, quantile) for quantile in (0.5, 0.95, 0.99)),
        is_partial=counts.missed_readings > 0 or interval.observed_s < step_s,
    )


def _estimate_quantile_ms(buckets: Sequence[float], quantile: float) -> float | None:
    """Estimate as Prometheus's ``histogram_quantile`` does: linearly within a bucket, and at most the last bound."""
    rank = quantile * sum(buckets)
    if rank == 0:
        return None
    lower_s = 0.0
    for count, upper_s in zip(buckets, LATENCY_BOUNDS_S, strict=False):
        if rank <= count:
            return round(1000 * (lower_s + (upper_s - lower_s) * rank / count), 3)
        rank -= count
        lower_s = upper_s
    return 1000 * lower_s


def _find_gaps(
    node: str, intervals: Mapping[tuple[str, int], ActivityInterval], steps: range, now_s: int
) -> Iterator[SampleGap]:
    stored_until_s = now_s - _STORAGE_DELAY_S - (MINUTE_STEP_S if steps.step == COARSE_STEP_S else 0)
    gap: SampleGap | None = None
    for start_s in steps:
        end_s = min(start_s + steps.step, stored_until_s)
        interval = intervals.get((node, start_s))
        missing_s = end_s - start_s - (interval.observed_s if interval else 0)
        if missing_s >= SAMPLE_WEIGHT_MAX_S:  # less may have been counted in the next interval
            gap = gap or SampleGap(node, start_s, end_s, 0)
            gap = replace(gap, until_s=end_s, missing_s=gap.missing_s + missing_s)
        elif gap is not None:
            yield gap
            gap = None
    if gap is not None:
        yield gap
