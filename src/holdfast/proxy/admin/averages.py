"""Totals and one-minute averages for SHOW STATS."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from holdfast.proxy.admission.limiter import DatabaseStats
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.system import schedule

PERIOD_S: Final = 60.0
"""Averaging period, equivalent to PgBouncer's ``stats_period``."""


class StatsCounters(NamedTuple):
    """Statistics in PgBouncer's column order."""

    transactions: int = 0
    statements: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    transactions_us: int = 0
    statements_us: int = 0
    """Transaction time excluding time idle in transaction."""
    wait_us: int = 0

    @classmethod
    def from_stats(cls, stats: DatabaseStats) -> StatsCounters:
        return cls(
            stats.transactions,
            stats.transactions + stats.inner_statements,
            stats.received_bytes,
            stats.sent_bytes,
            round(stats.transaction_ms * 1000),
            round((stats.transaction_ms - stats.idle_in_transaction_ms) * 1000),
            round(stats.wait_ms * 1000),
        )

    def compute_averages(self, before: StatsCounters, elapsed_s: float) -> StatsCounters:
        """Return averages since ``before``: durations per transaction or statement, and all other values per second."""
        delta = StatsCounters(*(current - previous for current, previous in zip(self, before, strict=True)))
        return StatsCounters(
            round(delta.transactions / elapsed_s),
            round(delta.statements / elapsed_s),
            round(delta.received_bytes / elapsed_s),
            round(delta.sent_bytes / elapsed_s),
            delta.transactions_us // delta.transactions if delta.transactions else 0,
            delta.statements_us // delta.statements if delta.statements else 0,
            round(delta.wait_us / elapsed_s),
        )


def sum_counters(counters: Iterable[StatsCounters]) -> StatsCounters:
    return StatsCounters(*map(sum, zip(StatsCounters(), *counters, strict=True)))


class StatsAverager:
    """Task that computes averages over the last complete period. They are zero during the first period."""

    def __init__(self, databases: DatabaseRegistry) -> None:
        self._databases = databases
        self._previous: dict[str, StatsCounters] = {}
        self._previous_s = time.monotonic()
        self._averages: dict[str, StatsCounters] = {}
        self.overall = StatsCounters()

    async def run(self) -> None:
        async for _ in schedule.every(PERIOD_S):
            self.sample()

    def sample(self) -> None:
        now_s = time.monotonic()
        current = {database.name: StatsCounters.from_stats(database.stats) for database in self._databases}
        elapsed_s = max(now_s - self._previous_s, 0.001)
        self._averages = {
            name: counters.compute_averages(self._previous.get(name, StatsCounters()), elapsed_s)
            for name, counters in current.items()
        }
        self.overall = sum_counters(current.values()).compute_averages(sum_counters(self._previous.values()), elapsed_s)
        self._previous = current
        self._previous_s = now_s

    def get(self, name: str) -> StatsCounters:
        return self._averages.get(name, StatsCounters())
