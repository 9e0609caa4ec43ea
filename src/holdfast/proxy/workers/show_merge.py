"""Combination of the workers' rows for the SHOW commands of the admin console."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from holdfast.proxy.admin.averages import StatsCounters, sum_counters

Rows = list[Sequence[Any]]

_STATS: Final = len(StatsCounters._fields)
_LISTED: Final = frozenset(("clients", "servers", "sockets", "active_sockets", "fds", "mem"))
_CURRENT_CONNECTIONS: Final = 10
"""Column of SHOW DATABASES."""
_MAX_WAIT: Final = slice(13, 15)
"""Columns of SHOW POOLS: seconds and microseconds."""


def merge_rows(table: str, parts: Sequence[Rows]) -> Rows:
    """Return the service's rows of a table. ``parts`` has the rows of each worker, of which there is at least one."""
    if table in _LISTED:
        return [row for rows in parts for row in rows]
    if table == "totals":
        values = _merge_stats([[value for _, value in rows] for rows in parts])
        return list(zip((name for name, _ in parts[0]), values, strict=True))
    groups: dict[tuple[Any, ...], Rows] = {}
    for rows in parts:
        for row in rows:
            groups.setdefault(tuple(row[: 2 if table == "pools" else 1]), []).append(row)
    return [_merge_row(table, rows) for rows in groups.values()]


def extract_totals(table: str, rows: Rows) -> Rows:
    """Return the part of a worker's rows that remains after it has exited. Most tables have none."""
    if table == "stats":
        return [(*row[: 1 + _STATS], *StatsCounters()) for row in rows]
    if table == "totals":
        return [(name, value if name.startswith("total_") else 0) for name, value in rows]
    return rows if table == "stats_totals" else []


def _merge_row(table: str, rows: Rows) -> Sequence[Any]:
    merged = list(rows[0])
    match table:
        case "pools":
            merged[2 : _MAX_WAIT.start] = map(sum, zip(*(row[2 : _MAX_WAIT.start] for row in rows), strict=True))
            merged[_MAX_WAIT] = max(tuple(row[_MAX_WAIT]) for row in rows)
        case "databases":
            merged[_CURRENT_CONNECTIONS] = sum(row[_CURRENT_CONNECTIONS] for row in rows)
        case "lists":
            counts = [row[1] for row in rows]
            merged[1] = max(counts) if merged[0] in ("databases", "users", "pools") else sum(counts)
        case "stats":
            merged[1:] = _merge_stats([row[1:] for row in rows])
        case "stats_totals":
            merged[1:] = sum_counters(StatsCounters(*row[1:]) for row in rows)
        case "stats_averages":
            merged[1:] = _merge_averages([StatsCounters(*row[1:]) for row in rows])
    return merged


def _merge_stats(rows: Rows) -> tuple[int, ...]:
    totals = sum_counters(StatsCounters(*row[:_STATS]) for row in rows)
    return (*totals, *_merge_averages([StatsCounters(*row[_STATS:]) for row in rows]))


def _merge_averages(parts: Sequence[StatsCounters]) -> StatsCounters:
    return sum_counters(parts)._replace(
        transactions_us=_average([(part.transactions_us, part.transactions) for part in parts]),
        statements_us=_average([(part.statements_us, part.statements) for part in parts]),
    )


def _average(durations_and_rates: Sequence[tuple[int, int]]) -> int:
    total_rate = sum(rate for _, rate in durations_and_rates)
    if not total_rate:  # rates are rounded
        return max(duration for duration, _ in durations_and_rates)
    return sum(duration * rate for duration, rate in durations_and_rates) // total_rate
