"""The control loop of throttling, which runs once a second. Times are milliseconds of a monotonic clock.

It measures the service of the unthrottled transactions, and derives the shares of the throttled queries and the limit
of the throttled classes from it.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport, ThrottleRule
from holdfast.proxy.admission.limiter import ClassQueue
from holdfast.proxy.admission.query_limit import UNNEEDED_MS, QueryLimit
from holdfast.proxy.admission.service_level import (
    MIN_BUDGET_SHARE,
    QUIET_SHARE,
    TARGET_RATIO,
    ServiceMonitor,
    adjust_budget,
)

_RECOVERY_SHARE: Final = 0.15
_RECOVERY_MS: Final = 3500
"""Smallest budget while executions from before the limit are running, and for some time afterwards.

The damage that they do, and the backlog that they leave, say nothing about the budget.
"""
_PACED_PER_S: Final = 5
"""Protected transactions per second below which no capacity is left idle for them; health checks stay below it."""
_ALONE_PER_S: Final = 2
"""The same, below which the throttled queries count as the only work."""
_ALONE_MS = 5000
"""Time for which they must be the only work before they stop waiting. A shorter gap may be a stall."""

LoadSample = tuple[ServerActivity, Counter[str]]
"""A sample, and the load of each class's unthrottled statements."""


@dataclass(frozen=True, slots=True)
class ControlInterval:
    """The observations since the last adjustment."""

    now_ms: float
    duration_ms: float
    cpus: float
    negligible_load: float
    """The load that does not matter beside that of direct clients."""
    samples: Sequence[LoadSample]
    other_reports: Sequence[ThrottleReport]
    queues: Mapping[str, ClassQueue]
    blocked_classes: Collection[str]
    """The classes whose unthrottled transactions are running or waiting."""
    is_outage: bool
    has_ramp: bool


class Budget:
    """The CPUs that the throttled queries of all proxies may use together."""

    def __init__(self, proxy: str) -> None:
        self.cpus = 1.0
        self.report = ThrottleReport(proxy)
        self.monitors: dict[str, ServiceMonitor] = defaultdict(ServiceMonitor)
        self.protected_weight = 0
        self.service_ratio = TARGET_RATIO
        """The worst service, at any proxy, of the classes that have `protected_weight`."""
        self._recovered_ms = -math.inf
        self._alone_ms = 0.0

    def on_overload(self, cpus: float) -> None:
        self.cpus = cpus
        for monitor in self.monitors.values():
            monitor.on_overload()

    def adjust(self, interval: ControlInterval, limits: Mapping[QueryLimit, str]) -> None:
        """Set the shares of ``limits``, which are given with their classes."""
        self.report = self._measure(interval, limits)
        reports = [self.report, *interval.other_reports]
        self.protected_weight = max(report.protected_weight for report in reports)
        self.service_ratio = min(r.service_ratio for r in reports if r.protected_weight == self.protected_weight)
        if any(len(limit.running) > 2 * limit.cpus + 1 for limit in limits):
            self._recovered_ms = interval.now_ms + _RECOVERY_MS
        if interval.samples:
            self._share(interval, limits, reports)
        is_alone = bool(limits) and self._is_alone(reports) and not interval.is_outage
        self._alone_ms = self._alone_ms + interval.duration_ms if is_alone else 0.0
        is_open = is_alone and self._alone_ms >= _ALONE_MS and not interval.blocked_classes
        for limit in limits:
            limit.is_open = is_open and limit.rule is ThrottleRule.EXPENSIVE

    def _measure(self, interval: ControlInterval, limits: Collection[QueryLimit]) -> ThrottleReport:
        """Assess the service of each class."""
        cpus = interval.cpus
        samples = interval.samples
        count = max(1, len(samples))
        weight = max(report.protected_weight for report in (self.report, *interval.other_reports))
        load = sum(limit.take_used_ms() for limit in limits) / interval.duration_ms
        for activity, loads in samples:
            for name, queue in interval.queues.items():
                if queue.settings.weight < weight and (activity.is_saturated or queue.throttle_limit):
                    load += loads[name] / count
        is_quiet = load + sum(report.throttled_load for report in interval.other_reports) <= QUIET_SHARE * cpus
        is_quiet |= bool(samples) and sum(activity.load for activity, _ in samples) / count < (cpus - 1) / 2
        is_quiet &= not interval.is_outage
        best = ThrottleReport(self.report.proxy, service_ratio=TARGET_RATIO)
        for name, queue in interval.queues.items():
            monitor = self.monitors[name]
            if queue.completed or not interval.is_outage:  # otherwise the class would lose its baseline and priority
                interval_s = interval.duration_ms / 1000
                is_blocked = name in interval.blocked_classes
                monitor.add(queue.completed, queue.completed_ms, interval_s, is_quiet=is_quiet, is_blocked=is_blocked)
            queue.completed = 0
            queue.completed_ms = 0.0
            if monitor.per_s and (queue.settings.weight, -monitor.ratio) > (best.protected_weight, -best.service_ratio):
                best = ThrottleReport(best.proxy, 0, 0, queue.settings.weight, monitor.per_s, monitor.ratio)
        backlogged = sum(limit.needed_ms > interval.now_ms - interval.duration_ms for limit in limits)
        return replace(best, throttled_load=load, backlogged_queries=backlogged)

    def _is_alone(self, reports: Sequence[ThrottleReport]) -> bool:
        """Return whether hardly any other transactions complete, through this proxy or the others."""
        if any(monitor.per_s >= _ALONE_PER_S for monitor in self.monitors.values()):
            return False
        return sum(report.protected_per_s for report in reports) < _ALONE_PER_S

    def _share(
        self, interval: ControlInterval, limits: Mapping[QueryLimit, str], reports: Sequence[ThrottleReport]
    ) -> None:
        """Divide the budget equally among the limits of all proxies that have statements waiting."""
        cpus = interval.cpus
        ratio = self.service_ratio
        weight = self.protected_weight
        minimum = _RECOVERY_SHARE if interval.now_ms < self._recovered_ms else MIN_BUDGET_SHARE
        if not ratio and not any(activity.is_saturated for activity, _ in interval.samples):
            minimum = 1.0  # the others wait for locks or connections, which waiting transactions may hold
        # Enough to keep every CPU busy while a proxy starts the next statement.
        full = 2 * cpus
        is_paced = sum(r.protected_per_s for r in reports if r.protected_weight == weight) >= _PACED_PER_S
        # Good service during a pause does not show that more would be harmless.
        tested = max(self.cpus, 2 * sum(report.throttled_load for report in reports), _RECOVERY_SHARE * cpus)
        self.cpus = adjust_budget(self.cpus, ratio, minimum * cpus, min(tested, full)) if is_paced else full
        parts = max(1, sum(report.backlogged_queries for report in reports))
        for limit, name in limits.items():
            queue = interval.queues.get(name)
            has_priority = queue is not None and queue.settings.weight > weight
            limit.cpus = cpus
            share = max(full if has_priority else self.cpus, interval.negligible_load)
            limit.set_share(share / parts, is_alone=self._is_alone(reports))


class ClassPriority:
    """The limit on classes that saturate the server with cheap work while a class of higher weight suffers."""

    def __init__(self) -> None:
        self.limit = 1.0
        """Concurrent transactions of each throttled class."""
        self.needed_ms: dict[str, float] = {}
        """By throttled class, the last time at which it had too much work."""

    def adjust(self, interval: ControlInterval, weight: int, ratio: float) -> None:
        """Adapt to the service ``ratio`` of the classes that have the protected ``weight``."""
        if interval.samples:
            self._adjust_limit(interval, weight, ratio)
            self._select_classes(interval, weight, ratio)
        self.needed_ms = {name: ms for name, ms in self.needed_ms.items() if interval.now_ms - ms < UNNEEDED_MS}

    def _adjust_limit(self, interval: ControlInterval, weight: int, ratio: float) -> None:
        cpus = interval.cpus
        proxies = 1 + len(interval.other_reports)
        # Twice this load would not saturate the server.
        is_idle = sum(activity.load for activity, _ in interval.samples) < len(interval.samples) * cpus / 2
        # The ratio does not include the wait for admission, where each slot of another class lengthens the queue.
        protected = [queue for queue in interval.queues.values() if queue.settings.weight >= weight]
        if interval.has_ramp and any(queue.count_eligible(interval.now_ms) for queue in protected):
            ratio = min(ratio, TARGET_RATIO)
            is_idle = False
        if not self.needed_ms:
            self.limit = max(1, 2 * cpus / proxies)
        elif is_idle and not interval.is_outage:
            self.limit = min(2 * self.limit, 64 * cpus)  # whatever delays the others, it is not this load
        else:
            self.limit = adjust_budget(self.limit, ratio, max(1, cpus / 2 / proxies), 64 * cpus)
        self.limit = max(self.limit, interval.negligible_load / proxies)

    def _select_classes(self, interval: ControlInterval, weight: int, ratio: float) -> None:
        samples = interval.samples
        is_saturated = 2 * sum(activity.is_saturated for activity, _ in samples) > len(samples)
        heavy_load = len(samples) * max(interval.cpus, interval.negligible_load) / (1 + len(interval.other_reports))
        for name, queue in interval.queues.items():
            is_heavy = is_saturated and sum(loads[name] for _, loads in samples) >= heavy_load
            is_still_needed = name in self.needed_ms and (is_heavy or bool(queue.waiting))
            if queue.settings.weight >= weight:
                self.needed_ms.pop(name, None)
            elif is_still_needed or (is_heavy and ratio < 0.9):
                self.needed_ms[name] = interval.now_ms

    def on_promotion(
        self, queues: Mapping[str, ClassQueue], active: Collection[str], cpus: float, now_ms: float
    ) -> None:
        """Serve the backlog of the ``active`` class with the highest weight first. Measuring would take seconds."""
        weight = max((queues[name].settings.weight for name in active), default=0)
        self.limit = max(1.0, cpus)
        for name, queue in queues.items():
            if (name in active or name == DEFAULT_CLASS) and queue.settings.weight < weight:
                self.needed_ms[name] = now_ms
