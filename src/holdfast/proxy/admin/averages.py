"""What the sessions of each database have had, since the start and in the last minute."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from holdfast.admission.limiter import DatabaseStats
from holdfast.proxy.pool.databases import DatabaseRegistry

PERIOD_S: Final = 60.0
"""Averages are those of a period that has ended (PgBouncer's stats_period)."""


class StatsCounters(NamedTuple):
    """In PgBouncer's order; times in microseconds."""

    transactions: int = 0
    statements: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    transactions_us: int = 0
    statements_us: int = 0
    """Without what passed between the statements of a transaction."""
    wait_us: int = 0

    @classmethod
    def from_stats(cls, stats: DatabaseStats) -> StatsCounters:
        """Everything since the start."""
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
        """Of what has come on top: counts, bytes and waits per second, the other times per transaction or statement."""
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
    """Of all databases."""
    return StatsCounters(*map(sum, zip(StatsCounters(), *counters, strict=True)))


class StatsAverager:
    """Looks at the counts once in a period."""

    def __init__(self, databases: DatabaseRegistry) -> None:
        self._databases = databases
        self._previous: dict[str, StatsCounters] = {}
        self._previous_s = time.monotonic()
        self._averages: dict[str, StatsCounters] = {}
        self.overall = StatsCounters()
        """What all databases together had in the last period."""

    async def run(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(PERIOD_S)
            self.sample()

    def sample(self) -> None:
        """A period has ended."""
        now_s = time.monotonic()
        current = {database.name: StatsCounters.from_stats(database.stats) for database in self._databases}
        elapsed_s = max(now_s - self._previous_s, 0.001)
        self._averages = {
            name: counters.compute_averages(self._previous.get(name, StatsCounters()), elapsed_s)
            for name, counters in current.items()
        }
        self.overall = sum_counters(current.values()).compute_averages(sum_counters(self._previous.values()), elapsed_s)
        self._previous, self._previous_s = current, now_s

    def get(self, name: str) -> StatsCounters:
        """What a database had in the last period; nothing in the first."""
        return self._averages.get(name, StatsCounters())
