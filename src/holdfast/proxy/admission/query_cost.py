"""Detection of the queries that saturate a server. Times are milliseconds of a monotonic clock.

The *cost* of an execution is the CPU time that it has used. Unlike latency, it does not grow when other work delays the
execution.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from holdfast.core.model.server_activity import ServerActivity

EXPENSIVE_MS: Final = 10.0
"""Cost from which an execution may be throttled: several time slices of a scheduler."""
PREFERRED_MS: Final = 50.0
"""The same for a class of more than the default weight, which must keep its priority while it has a backlog."""
MODERATE_MS: Final = 2.0
"""Cost beside which the proxy's own work for a queued statement is small."""
INFREQUENT: Final = -1
"""The statement hash of the limit that infrequent queries share."""
_READING_TTL_MS: Final = 2000.0
_THRESHOLD_MIN_MS: Final = 3.0
CERTAIN_MS: Final = 50.0
"""Cost that no error of measurement explains."""


class QueryKey(NamedTuple):
    """The statements of one traffic class that differ only in their literals."""

    traffic_class: str
    statement_hash: int


class Execution(NamedTuple):
    """A running statement in a sample. ``load`` is its number of runnable processes."""

    key: QueryKey
    load: float
    cost_ms: float
    threshold_ms: float = EXPENSIVE_MS
    """The cost from which it is expensive."""
    can_be_cheap: bool = False
    """True if its query has completed in less time than that."""

    @property
    def is_expensive(self) -> bool:
        return self.cost_ms >= self.threshold_ms

    @property
    def is_conclusive(self) -> bool:
        """True if this execution alone shows that its query is expensive."""
        return self.is_expensive and (not self.can_be_cheap or self.cost_ms >= CERTAIN_MS)


class _Reading(NamedTuple):
    at_ms: float
    cpu_ms: float | None
    began_ms: float
    cost_ms: float


class CostMeter:
    """The costs of the statements that run on one server, from the differences between samples."""

    def __init__(self) -> None:
        self._readings: dict[int, _Reading] = {}

    def add_sample(
        self, activity: ServerActivity, statements: Iterable[tuple[int, float]], requested_ms: float, now_ms: float
    ) -> dict[int, float]:
        """Return the cost so far by process ID, for ``statements`` given as process ID and start time.

        The sample was taken between ``requested_ms`` and ``now_ms``. In doubt, a cost is underestimated.
        """
        costs_ms = {}
        cpu_share = activity.cpu_share
        for pid, began_ms in statements:
            load = activity.loads.get(pid, 0.0)
            cpu_ms = activity.cpu_ms.get(pid)
            previous = self._readings.get(pid)
            cost_ms = 0.0
            if previous is not None:
                interval_ms = max(now_ms - previous.at_ms, 1.0)
                if load < 1 or cpu_ms is None or previous.cpu_ms is None:  # a wait for storage counts by its load
                    used_ms = load * cpu_share * (requested_ms - previous.at_ms)
                else:
                    used_ms = max(0.0, cpu_ms - previous.cpu_ms)  # a parallel worker may have exited
                if began_ms == previous.began_ms:
                    cost_ms = previous.cost_ms + used_ms
                elif interval_ms < _READING_TTL_MS:  # earlier statements have used the rest
                    cost_ms = used_ms * min(1.0, (requested_ms - began_ms) / interval_ms)
            self._readings[pid] = _Reading(requested_ms, cpu_ms, began_ms, cost_ms)
            costs_ms[pid] = cost_ms
        self._readings = {pid: r for pid, r in self._readings.items() if requested_ms - r.at_ms < _READING_TTL_MS}
        return costs_ms


def compute_threshold_ms(usual_latency_ms: float) -> float:
    """Return the cost from which a query that is never cheaper is expensive.

    It must use more CPU time than the usual transaction takes in all, which no query of a uniform load does.
    """
    return min(max(2 * usual_latency_ms, _THRESHOLD_MIN_MS), EXPENSIVE_MS)


def find_expensive(executions: Sequence[Execution], cpus: float) -> dict[QueryKey, list[Execution]]:
    """Return the queries of a saturated server that need a limit, with their expensive executions.

    There are none unless expensive executions alone need more than ``cpus``.
    Queries that only one session runs are included only if there are many of them.
    """
    expensive = [execution for execution in executions if execution.is_expensive]
    if sum(execution.load for execution in expensive) <= cpus:
        return {}
    by_key: dict[QueryKey, list[Execution]] = defaultdict(list)
    for execution in expensive:
        by_key[execution.key].append(execution)
    common = {key: group for key, group in by_key.items() if len(group) > 1}
    lone = {key: group for key, group in by_key.items() if len(group) == 1 and group[0].is_conclusive}
    return common | lone if len(lone) > 2 * cpus + 1 else common
