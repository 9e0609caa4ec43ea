"""Accumulation of PostgreSQL's counters."""

from holdfast.features.monitoring.statistics.metrics import CounterTotals, Reading


def test_total_only_increases_if_databases_are_created_reset_or_dropped() -> None:
    totals = CounterTotals()

    def add(**values: int) -> float | None:
        (total,) = totals.add(Reading("blocks_total", value, source=name) for name, value in values.items())
        return total.value

    assert add(a=1000, b=500) == 0
    assert add(a=1010, b=500, c=5) == 15
    assert add(a=1010, b=2, c=5) == 17
    assert add(b=2, c=6) == 18
