"""The service that unthrottled transactions receive, and the budget of throttled work that follows from it.

The budget is an integral controller. It settles where the protected transactions keep `TARGET_RATIO` of their baseline,
so that throttled work gets all the capacity that they do not need.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import Final, NamedTuple

TARGET_RATIO: Final = 0.96
LATENCY_FACTOR: Final = 1.75
LATENCY_SLACK_MS: Final = 0.5
"""Mean latency may reach ``LATENCY_FACTOR * baseline + LATENCY_SLACK_MS`` while throughput holds."""
MIN_BUDGET_SHARE: Final = 0.03
"""Share of the CPUs that throttled queries always get."""
QUIET_SHARE: Final = 0.05
"""Share of the CPUs up to which throttled work does not matter."""

_RATIO_MAX: Final = 1.15
"""Allows good seconds to offset bad ones, so that noise alone does not shrink the budget."""
_RATIO_WITHOUT_BASELINE: Final = 0.6
_GAIN: Final = 3.0
_BASELINE_SAMPLES: Final = 9
_ESTABLISHED_SAMPLES: Final = 3
_TRANSACTIONS_MIN: Final = 5
_WINDOW_MAX_S: Final = 5.0
_BLOCKED_MAX_S: Final = 30.0


class ServiceSample(NamedTuple):
    """Throughput and mean latency in one window."""

    per_s: float
    latency_ms: float


def compute_service_ratio(sample: ServiceSample, baseline: ServiceSample) -> float:
    """Return the service relative to the baseline; below 1 it has degraded.

    Lower throughput counts only if latency has risen as well. Otherwise, the clients merely ask for less.
    """
    latency_ms = max(sample.latency_ms, 1e-3)
    throughput_ratio = max(sample.per_s / baseline.per_s, baseline.latency_ms / latency_ms)
    # The root keeps one slow second from undoing ten seconds of growth.
    latency_ratio = math.sqrt((LATENCY_FACTOR * baseline.latency_ms + LATENCY_SLACK_MS) / latency_ms)
    return min(throughput_ratio, latency_ratio, _RATIO_MAX)


def adjust_budget(budget: float, service_ratio: float, minimum: float, maximum: float) -> float:
    """Return the budget for the next second."""
    return min(max(budget * math.exp(_GAIN * (service_ratio - TARGET_RATIO)), minimum), maximum)


class ServiceMonitor:
    """The service of one traffic class.

    The baseline is taken whenever throttled work is too little to matter. A baseline that has become unreachable
    shrinks the budget until that is the case, and so replaces itself.
    """

    def __init__(self) -> None:
        self.per_s = 0.0
        """Recent throughput; 0 if the class is inactive."""
        self.ratio = TARGET_RATIO
        self._baseline: deque[ServiceSample] = deque(maxlen=_BASELINE_SAMPLES)
        self._transactions = 0
        self._total_ms = 0.0
        self._window_s = 0.0
        self._is_quiet = True

    def add(self, transactions: int, total_ms: float, interval_s: float, *, is_quiet: bool, is_blocked: bool) -> None:
        """Add the transactions that completed in an interval, and their total duration.

        ``is_quiet`` means that throttled work did not matter, and ``is_blocked`` that other transactions are waiting.
        """
        self._transactions += transactions
        self._total_ms += total_ms
        self._window_s += interval_s
        self._is_quiet &= is_quiet
        self.ratio = TARGET_RATIO
        if self._transactions >= _TRANSACTIONS_MIN:
            self._add_sample(ServiceSample(self._transactions / self._window_s, self._total_ms / self._transactions))
        elif is_blocked and self._is_overdue:
            self.ratio = 0.0
            return
        elif self._window_s >= _WINDOW_MAX_S:
            self.per_s = 0.0
            self._baseline.clear()
        else:
            self.per_s = min(self.per_s, max(1, self._transactions) / self._window_s)
            return
        self._transactions = 0
        self._total_ms = 0.0
        self._window_s = 0.0
        self._is_quiet = True

    @property
    def best_latency_ms(self) -> float:
        """The lowest mean latency in the baseline; infinite if there is none."""
        return min((sample.latency_ms for sample in self._baseline), default=math.inf)

    def on_overload(self) -> None:
        """Keep only the best samples, because the others may be from the time in which the overload went unnoticed."""
        best = sorted(self._baseline, key=lambda sample: sample.latency_ms)[:_ESTABLISHED_SAMPLES]
        self._baseline = deque(best, maxlen=_BASELINE_SAMPLES)
        self._is_quiet = False

    @property
    def _is_overdue(self) -> bool:
        """True if an established class would usually have completed many transactions by now."""
        expected = self._baseline[0].per_s * self._window_s if len(self._baseline) >= _ESTABLISHED_SAMPLES else 0.0
        return expected > 4 * _TRANSACTIONS_MIN and self._window_s < _BLOCKED_MAX_S

    def _add_sample(self, sample: ServiceSample) -> None:
        self.per_s = max(sample.per_s, self.per_s / 2)
        if self._baseline:
            self.ratio = compute_service_ratio(
                sample, ServiceSample(*map(statistics.median, zip(*self._baseline, strict=True)))
            )
        elif not self._is_quiet:
            self.ratio = _RATIO_WITHOUT_BASELINE
        if self._is_quiet:
            self._baseline.append(sample)
