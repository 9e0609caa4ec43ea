"""Measurement and prediction of the cost of executions. Times are milliseconds of a monotonic clock.

The *cost* of an execution is the CPU time that it has used. Unlike latency, it does not grow when other work delays the
execution. As in a feedback scheduler (Kleinrock, Queueing Systems, vol. 2, 4.6), the service that a session has just
consumed predicts what it will consume next.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Sequence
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
_TOLERATED_AFTER: Final = 4
"""Cheap executions after which one expensive execution does not change the prediction for a session."""
_TRIALS_MAX: Final = 4


class QueryKey(NamedTuple):
    """The statements of one traffic class that differ only in their literals."""

    traffic_class: str
    statement_hash: int


class Execution(NamedTuple):
    """A running statement in a sample. ``load`` is its number of runnable processes."""

    key: QueryKey
    load: float
    cost_ms: float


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
                else:  # earlier statements have used the rest
                    cost_ms = used_ms * min(1.0, (requested_ms - began_ms) / interval_ms)
            self._readings[pid] = _Reading(requested_ms, cpu_ms, began_ms, cost_ms)
            costs_ms[pid] = cost_ms
        self._readings = {pid: r for pid, r in self._readings.items() if requested_ms - r.at_ms < _READING_TTL_MS}
        return costs_ms


def find_expensive(
    executions: Sequence[Execution], cpus: float, preferred_classes: Container[str] = ()
) -> dict[QueryKey, float]:
    """Return the queries of a saturated server that need a limit, and the cost from which it applies to an execution.

    There are none unless expensive executions alone need more than the ``cpus`` that all ``executions`` receive.
    A query that only one session runs gets no limit of its own.
    """
    by_key: dict[QueryKey, list[Execution]] = defaultdict(list)
    for execution in executions:
        by_key[execution.key].append(execution)
    thresholds_ms = {}
    lone_keys = []
    expensive_load = 0.0
    for key, group in by_key.items():
        threshold_ms = PREFERRED_MS if key.traffic_class in preferred_classes else EXPENSIVE_MS
        loads = [execution.load for execution in group if execution.cost_ms >= threshold_ms]
        expensive_load += sum(loads)
        if len(loads) > 1:
            thresholds_ms[key] = threshold_ms
        elif loads:
            lone_keys.append(key._replace(statement_hash=INFREQUENT))
    if len(lone_keys) > 2 * cpus + 1:
        thresholds_ms |= dict.fromkeys(lone_keys, EXPENSIVE_MS)
    return thresholds_ms if expensive_load > cpus else {}


class CostHistory:
    """The sessions in which a statement was cheap or expensive since it has been throttled.

    For other sessions, a *trial* finds out: an execution that does not wait. Each cheap execution allows two more
    trials, so there are many only if most turn out cheap. Sessions that are *familiar* with the statement, because they
    completed it before, have trials of their own, which a burst of new sessions cannot use up.
    """

    def __init__(self) -> None:
        self.cheap: dict[Hashable, int] = {}
        """The sessions that need not wait, and their executions since the last expensive one, which callers count."""
        self.expensive_ms: dict[Hashable, float] = {}
        """The cost of the last execution; infinite until it has completed."""
        self._trials = {False: 1, True: 2}

    def try_take_trial(self, *, is_familiar: bool) -> bool:
        if not self._trials[is_familiar]:
            return False
        self._trials[is_familiar] -= 1
        return True

    def record_cheap(self, session: Hashable, *, is_familiar: bool) -> None:
        if self.expensive_ms.pop(session, None) is None or is_familiar:
            self._trials[is_familiar] = min(self._trials[is_familiar] + 2, _TRIALS_MAX)
        self.cheap.setdefault(session, 0)

    def record_expensive(self, session: Hashable, cost_ms: float) -> None:
        if self.cheap.pop(session, 0) > _TOLERATED_AFTER:  # as in a connection of an application's own pool
            self.cheap[session] = 0
        else:
            self.expensive_ms[session] = cost_ms

    def forget(self, session: Hashable) -> None:
        self.cheap.pop(session, None)
        self.expensive_ms.pop(session, None)
