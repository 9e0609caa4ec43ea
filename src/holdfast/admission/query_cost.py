"""Estimation of the cost of queries from samples of the server's runnable processes.

The samples give the CPU time that a query receives, as in Oracle's Active Session History. Dividing it by the number of
executions gives a cost that, unlike latency, does not grow when other work delays the query. Only queries that were
sampled recently are remembered, so memory is bounded by the number of server connections.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

EXPENSIVE_MS: Final = 10.0
"""CPU time per execution from which a query may be throttled: several time slices of a scheduler."""
PRECAUTION_MS: Final = 50.0
"""The same while there is no other work. Work that arrives later would have to wait too long for such executions."""
SIGNIFICANT_SHARE: Final = 0.02
"""Share of the sampled CPU time below which throttling a query would not help."""
_MEMORY_MS: Final = 1500.0
_EVIDENCE_MS: Final = 75.0
"""CPU time that a query needs before it is assessed, so that one unlucky sample cannot make it expensive."""
_FORGOTTEN_MS: Final = 0.1


class QueryKey(NamedTuple):
    """The statements of one traffic class that differ only in their literals."""

    traffic_class: str
    statement_hash: int


@dataclass(slots=True)
class QueryUsage:
    """The recent use of the server by one query. Older samples count exponentially less."""

    cpu_ms: float = 0.0
    executions: float = 0.0
    running: int = 0
    """Executions that were runnable in the last sample."""
    load: float = 0.0
    """Their load."""

    @property
    def cost_ms(self) -> float:
        """A lower bound of the CPU time per execution."""
        return self.cpu_ms / max(1.0, self.executions + self.running)


class CostEstimator:
    """The usage of the queries that were recently runnable."""

    def __init__(self) -> None:
        self.usages: dict[QueryKey, QueryUsage] = {}

    def add_sample(
        self,
        loads: Iterable[tuple[QueryKey, float]],
        count_executions: Callable[[int], int],
        interval_ms: float,
        cpu_share: float,
    ) -> None:
        """Add the load of each runnable statement, which is taken to have lasted for ``interval_ms``.

        ``count_executions`` returns the executions of a statement hash in that interval. ``cpu_share`` is the fraction
        of a CPU that each runnable process receives.
        """
        decay = math.exp(-interval_ms / _MEMORY_MS)
        self.usages = {
            key: QueryUsage(usage.cpu_ms * decay, usage.executions * decay)
            for key, usage in self.usages.items()
            if usage.cpu_ms > _FORGOTTEN_MS
        }
        for key, load in loads:
            usage = self.usages.setdefault(key, QueryUsage())
            usage.cpu_ms += load * cpu_share * interval_ms
            usage.running += 1
            usage.load += load
        for key, usage in self.usages.items():
            usage.executions += count_executions(key.statement_hash)

    def find_expensive(self, degraded_classes: Container[str] = ()) -> list[QueryKey]:
        """Return the expensive queries that several sessions are running and that use a significant share.

        In ``degraded_classes``, whose service has collapsed, a lower cost is enough for a query that dominates.
        """
        total_ms = sum(usage.cpu_ms for usage in self.usages.values())
        heaviest = max(self.usages.values(), key=lambda usage: usage.load, default=QueryUsage())
        return [
            key
            for key, usage in self.usages.items()
            if usage.running > 1
            and usage.cpu_ms >= max(_EVIDENCE_MS, SIGNIFICANT_SHARE * total_ms)
            and (
                # A cheap statement waits a whole round for its CPU, and so seems to cost about one time slice.
                usage.cost_ms >= max(EXPENSIVE_MS, heaviest.cost_ms / 3)
                or (key.traffic_class in degraded_classes and usage.cost_ms >= 1 and usage.cpu_ms >= 0.7 * total_ms)
            )
        ]

    def find_other_expensive(self) -> list[QueryKey]:
        """Return the running queries that seem expensive, but do not meet the other conditions of `find_expensive`."""
        significant = set(self.find_expensive())
        return [
            key
            for key, usage in self.usages.items()
            if usage.running and usage.cost_ms >= EXPENSIVE_MS and key not in significant
        ]
