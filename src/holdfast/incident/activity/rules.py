"""Summing and truncation of intervals, and the report on a period."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from holdfast.core.model.errors import ConfigurationError
from holdfast.incident.activity.types import (
    COARSE_STEP_S,
    MINUTE_STEP_S,
    OTHER,
    RETENTION_S,
    STEPS_MAX,
    ActivityInterval,
    ActivityReport,
    LoadShare,
    LockQueue,
    QueryTime,
    SampleGap,
)

DETAIL_MAX: Final = 32
REPORT_ROWS_MAX: Final = 10
REPORT_QUEUES_MAX: Final = 5
SAMPLE_WEIGHT_MAX_S: Final = 3
"""Time for which one late sample may stand. A longer delay is a gap."""
_STORAGE_DELAY_S: Final = 15
"""Age below which samples may not have been stored yet."""
_CHARTED_TYPES: Final = ("CPU", "Lock", "IO", "LWLock", "IPC")


def sum_intervals(node: str, start_s: int, parts: Sequence[ActivityInterval]) -> ActivityInterval:
    waits_s: dict[str, int] = {}
    by_query: dict[tuple[str, str, str], dict[str, int]] = defaultdict(dict)
    for part in parts:
        _add(waits_s, part.waits_s)
        for query in part.queries:
            _add(by_query[query.database, query.user, query.text], query.waits_s)
    queries = sorted((QueryTime(*key, times) for key, times in by_query.items()), key=lambda query: -query.total_s)
    queues = _merge_queues(queue for part in parts for queue in part.queues)
    return ActivityInterval(node, start_s, sum(part.observed_s for part in parts), waits_s, tuple(queries), queues)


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
    # The texts of the queries are not shortened, because they identify a query across intervals.
    return replace(interval, waits_s=waits_s, queries=interval.queries[:detail], queues=queues)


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
    return {(i.node, i.start_s): i for i in sorted(intervals, key=lambda i: (i.observed_s, len(i.queries)))}


def build_report(
    intervals: Iterable[ActivityInterval], nodes: Sequence[str], steps: range, now_s: int
) -> ActivityReport:
    """Sum intervals, which may include copies. Averages refer to the time in which there are samples."""
    fullest = select_fullest(intervals)
    loads: dict[int, dict[str, float]] = {}
    observed_s: dict[int, int] = {}
    for interval in fullest.values():
        observed_s[interval.start_s] = max(observed_s.get(interval.start_s, 0), interval.observed_s)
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
    )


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
