"""Request counts of the proxies, and the error budgets that follow from them. Times are Unix milliseconds.

The terms are those of "Implementing SLOs" in Beyer et al., The Site Reliability Workbook (2018).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.core.config.policy import Policy
from holdfast.core.model.json_record import JsonRecord

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
AVAILABILITY: Final = "availability"
LATENCY: Final = "latency"


@dataclass(slots=True)
class RequestCounts:
    """A histogram of request durations, and the number of those requests that failed through the service's fault."""

    by_lower_bound_us: dict[int, int] = field(default_factory=dict)
    """Requests by the exclusive lower bound of their bucket. Empty buckets are omitted."""
    failed: int = 0

    @property
    def requests(self) -> int:
        return sum(self.by_lower_bound_us.values())

    def count_bad(self, policy: Policy) -> dict[str, int]:
        """Return the number of requests that miss each objective."""
        slow = sum(
            n for bound_us, n in self.by_lower_bound_us.items() if bound_us >= 1000 * policy.objective_latency_ms
        )
        return {AVAILABILITY: self.failed, LATENCY: slow}


def sum_counts(parts: Iterable[RequestCounts]) -> RequestCounts:
    buckets = Counter[int]()
    failed = 0
    for part in parts:
        buckets.update(part.by_lower_bound_us)
        failed += part.failed
    return RequestCounts(dict(buckets), failed)


@dataclass(slots=True)
class BudgetRecord(JsonRecord):
    """The requests of one proxy process in a period of at most a day, throughout which it was counting."""

    id: str
    from_ms: int
    until_ms: int
    hours: dict[int, RequestCounts] = field(default_factory=dict)
    """Counts by hours since 1970."""


class RequestDifferences:
    """Conversion of a proxy's cumulative ``latency`` status into the requests since the previous call."""

    def __init__(self) -> None:
        self._previous: dict[tuple[str, str], list[int]] = {}

    def take(self, latency: Mapping[str, Any], excluded_classes: Collection[str]) -> RequestCounts:
        bounds_us = [0, *(round(bound_s * 1e6) for bound_s in latency["bounds_s"])]
        parts = []
        for port, classes in latency["ports"].items():
            for name, histogram in classes.items():
                current = [histogram["failed_service"], *histogram["counts"]]
                previous = self._previous.get((port, name), [0] * len(current))
                self._previous[port, name] = current
                added = [now - before for now, before in zip(current, previous, strict=True)]
                failed, *counts = current if min(added) < 0 else added  # a class can be removed and created again
                if name not in excluded_classes:
                    parts.append(RequestCounts({b: n for b, n in zip(bounds_us, counts, strict=True) if n}, failed))
        return sum_counts(parts)


@dataclass(frozen=True, slots=True)
class ObjectiveStatus:
    """The state of one objective. A value is None if there was no request in its period."""

    name: str
    description: str
    target_percent: float
    measured_percent: float | None
    bad_requests: int
    budget_remaining_percent: float | None
    """Negative if the objective is missed."""
    burn_rate_1h: float | None
    """Share of bad requests relative to the share that the objective allows, in this and the previous clock hour."""
    burn_rate_6h: float | None

    @property
    def is_spent(self) -> bool:
        return self.budget_remaining_percent is not None and self.budget_remaining_percent <= 0


@dataclass(frozen=True, slots=True)
class SloReport:
    """The objectives over the rolling window."""

    window_days: int
    covered_percent: float
    """Share of the window in which at least one proxy was counting."""
    covered_s: int
    """The same as a duration."""
    gap_s: int
    """Time in the window, after the first record, in which no proxy is known to have been counting."""
    requests: int
    updated_at_ms: int | None
    objectives: tuple[ObjectiveStatus, ...]


def get_targets_percent(policy: Policy) -> dict[str, float]:
    return {AVAILABILITY: policy.objective_availability_percent, LATENCY: policy.objective_latency_percent}


def build_slo_report(records: Collection[BudgetRecord], policy: Policy, now_ms: int) -> SloReport:
    """Evaluate the objectives. A period includes the whole clock hour in which it begins."""

    def sum_last(period_ms: int) -> RequestCounts:
        # A proxy's clock may be slightly ahead. Hours further in the future would distort the burn rates until then.
        hours = range((now_ms - period_ms) // HOUR_MS, now_ms // HOUR_MS + 2)
        return sum_counts(counts for r in records for hour, counts in r.hours.items() if hour in hours)

    window_ms = policy.objective_window_days * DAY_MS
    window = sum_last(window_ms)
    last_hour = sum_last(HOUR_MS)
    last_hours = sum_last(6 * HOUR_MS)
    outcomes = {AVAILABILITY: "succeed", LATENCY: f"take at most {policy.objective_latency_ms} ms"}
    objectives = []
    for name, target in get_targets_percent(policy).items():
        bad = window.count_bad(policy)[name]
        used = _compute_burn_rate(window, name, policy)
        objectives.append(
            ObjectiveStatus(
                name,
                f"{target:g} % of requests {outcomes[name]}",
                target,
                100 - 100 * bad / window.requests if window.requests else None,
                bad,
                None if used is None else round(100 - 100 * used, 4),
                _compute_burn_rate(last_hour, name, policy),
                _compute_burn_rate(last_hours, name, policy),
            )
        )
    start_ms = max(now_ms - window_ms, min((r.from_ms for r in records), default=now_ms))
    covered_ms = _measure_coverage_ms(records, start_ms, now_ms)
    return SloReport(
        policy.objective_window_days,
        round(100 * covered_ms / window_ms, 4),
        covered_ms // 1000,
        max(0, now_ms - start_ms - covered_ms) // 1000,
        window.requests,
        max((r.until_ms for r in records), default=None),
        tuple(objectives),
    )


def _compute_burn_rate(counts: RequestCounts, objective: str, policy: Policy) -> float | None:
    allowed = counts.requests * (100 - get_targets_percent(policy)[objective]) / 100
    return round(counts.count_bad(policy)[objective] / allowed, 6) if allowed else None


def _measure_coverage_ms(records: Iterable[BudgetRecord], start_ms: int, end_ms: int) -> int:
    """Return the length of the union of the records' periods between two times."""
    covered_ms = 0
    for record in sorted(records, key=lambda record: record.from_ms):
        until_ms = min(record.until_ms, end_ms)
        covered_ms += max(0, until_ms - max(record.from_ms, start_ms))
        start_ms = max(start_ms, until_ms)
    return covered_ms
