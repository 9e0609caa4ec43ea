"""Request counts of the proxies, from which the error budgets follow. Times are Unix milliseconds.

The terms are those of "Implementing SLOs" in Beyer et al., The Site Reliability Workbook (2018).
"""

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
        """Return the requests since the previous call, without those of ``excluded_classes``."""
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


def get_targets_percent(policy: Policy) -> dict[str, float]:
    return {AVAILABILITY: policy.objective_availability_percent, LATENCY: policy.objective_latency_percent}
