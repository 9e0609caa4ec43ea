"""Ranking of statements, and detection of those that became slower."""

import re
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from holdfast.features.monitoring.statements.types import StatementOrder, StatementStats

ENTRIES_MAX: Final = 5000
"""Statements in a snapshot and in the history; the default of ``pg_stat_statements.max``."""
RECENT_S: Final = 900
HALF_LIFE_S: Final = 86_400
"""Age at which a call has half of its weight in the earlier mean."""
CALLS_MIN: Final = 10
"""Calls that both the recent and the earlier mean need."""
RATIO_MIN: Final = 2.0
ADDED_MS_MIN: Final = 1000.0
"""Time that the recent calls must have lost in total, so that jitter in trivial statements is not reported."""

_OWN_STATEMENT: Final = re.compile(
    r"select (case when |\(\S+ operator\(pg_catalog\.\|\|\) pg_catalog\.left\()?pg_catalog\."
    r"pg_(current_wal_insert_lsn|current_xact_id_if_assigned|last_wal_replay_lsn|is_in_recovery|walfile_name|"
    r"logical_emit_message|cancel_backend)\(|"
    r"select pg_catalog\.inet_client_addr\(\)$|"
    r"select count\(\*\) > current_setting\(.* from pg_stat_get_activity\(|"
    r"select r\.oid, concat_ws\(.{1,9} case when not r\.rolcanlogin or |"
    r"select backend_type, wait_event_type, wait_event from pg_catalog\.pg_stat_get_activity\(|"
    r"select rolname, rolpassword, extract\(\S+ from rolvaliduntil\) from pg_catalog\.pg_authid |"
    r"begin isolation level read committed; set local statement_timeout = \?; set local (jit|search_path) |"
    r"select a\.pid, w\.relation::regclass::text, coalesce\(|"
    r"(savepoint|rollback to) holdfast$|"
    r"with (objects \(oid, name\) as not materialized|builtin as \( select oid, prosrc)|"
    r"with routines as \( select \S+ \|\| p\.oid as key, tableoid, |"
    r"select pg_catalog\.convert_to\(kind, encoding\)",
    re.IGNORECASE,
)


class Counters(NamedTuple):
    """An entry of pg_stat_statements. ``since`` changes when PostgreSQL reports that the entry was reset."""

    id: str
    database: str
    user: str
    calls: int
    rows: int
    total_ms: float
    io_bytes: int
    wal_bytes: int
    min_ms: float
    max_ms: float
    since: str


class Usage(NamedTuple):
    """Calls of a statement in some period, and their execution time."""

    calls: float = 0
    total_ms: float = 0

    @property
    def mean_ms(self) -> float:
        return self.total_ms / self.calls


class Slowdown(NamedTuple):
    """Recent and earlier usage of a statement."""

    id: str
    recent: Usage
    earlier: Usage
    window_s: int

    @property
    def added_ms(self) -> float:
        return self.recent.total_ms - self.recent.calls * self.earlier.mean_ms


def is_own_statement(text: str) -> bool:
    """Return whether a normalized statement is one that Holdfast sends as a client's role."""
    return _OWN_STATEMENT.match(text) is not None


def rank[Ranked: (Counters, StatementStats)](statements: Iterable[Ranked], order: StatementOrder) -> list[Ranked]:
    def measure(s: Ranked) -> float:
        if order is StatementOrder.MEAN_TIME:
            return s.total_ms / s.calls
        if order is StatementOrder.TOTAL_TIME:
            return s.total_ms
        return s.calls if order is StatementOrder.CALLS else s.io_bytes if order is StatementOrder.IO else s.wal_bytes

    return sorted(statements, key=measure, reverse=True)


def merge_nodes(statements: Iterable[StatementStats]) -> list[StatementStats]:
    """Add up the statistics that different nodes have for the same statement."""
    merged: dict[str, StatementStats] = {}
    for b in statements:
        if (a := merged.get(b.id)) is None:
            merged[b.id] = b
            continue
        calls = a.calls + b.calls
        total_ms = a.total_ms + b.total_ms
        merged[b.id] = replace(
            a,
            nodes=tuple(sorted(a.nodes + b.nodes)),
            calls=calls,
            rows=a.rows + b.rows,
            total_ms=total_ms,
            mean_ms=total_ms / calls,
            io_bytes=a.io_bytes + b.io_bytes,
            wal_bytes=a.wal_bytes + b.wal_bytes,
        )
    return list(merged.values())


class StatementHistory:
    """Usage of each statement in the intervals between recent snapshots, and a weighted sum of all earlier usage."""

    def __init__(self) -> None:
        self.recorded_at_s: float | None = None
        self._last: Mapping[str, Counters] = {}
        self._earlier: dict[str, Usage] = {}
        self._earlier_until_s = 0.0
        self._intervals: deque[tuple[float, dict[str, Usage]]] = deque()
        """End and usage of each interval since `_earlier_until_s`."""

    def record(self, snapshot: Mapping[str, Counters], now_s: float) -> None:
        """Add a snapshot. Everything that the first one has counted is earlier usage."""
        if self.recorded_at_s is None:
            self._earlier = self._subtract_last(snapshot)
            self._earlier_until_s = now_s
        else:
            self._intervals.append((now_s, self._subtract_last(snapshot)))
        self._last = snapshot
        self.recorded_at_s = now_s
        while self._intervals and now_s - self._intervals[0][0] >= RECENT_S:
            end_s, usage = self._intervals.popleft()
            weight = 0.5 ** ((end_s - self._earlier_until_s) / HALF_LIFE_S)
            aged = {key: Usage(u.calls * weight, u.total_ms * weight) for key, u in self._earlier.items()}
            by_calls = sorted(_add(aged, usage).items(), key=lambda item: -item[1].calls)
            self._earlier = dict(by_calls[:ENTRIES_MAX])
            self._earlier_until_s = end_s

    def find_slower(self, current: Mapping[str, Counters], now_s: float) -> list[Slowdown]:
        """Return the statements in ``current`` that became slower, those that lost the most time first."""
        found = []
        for key, recent in _add(self._subtract_last(current), *(usage for _, usage in self._intervals)).items():
            earlier = self._earlier.get(key, Usage())
            if key in current and min(recent.calls, earlier.calls) >= CALLS_MIN:
                slowdown = Slowdown(key, recent, earlier, round(now_s - self._earlier_until_s))
                if recent.mean_ms >= RATIO_MIN * earlier.mean_ms and slowdown.added_ms >= ADDED_MS_MIN:
                    found.append(slowdown)
        return sorted(found, key=lambda slowdown: -slowdown.added_ms)

    def _subtract_last(self, snapshot: Mapping[str, Counters]) -> dict[str, Usage]:
        usage = {}
        for key, now in snapshot.items():
            if (last := self._last.get(key)) is None or _was_recreated(last, now):
                usage[key] = Usage(now.calls, now.total_ms)
            elif now.calls > last.calls:
                usage[key] = Usage(now.calls - last.calls, now.total_ms - last.total_ms)
        return usage


def _was_recreated(last: Counters, now: Counters) -> bool:
    """Detect a reset, a crash or an eviction, after which the number of calls may already be higher than before."""
    has_decreased = any(getattr(now, name) < getattr(last, name) for name in ("calls", "rows", "total_ms", "max_ms"))
    return has_decreased or now.min_ms > last.min_ms or now.since != last.since


def _add(*periods: Mapping[str, Usage]) -> dict[str, Usage]:
    total: dict[str, Usage] = {}
    for period in periods:
        for key, usage in period.items():
            other = total.get(key)
            total[key] = usage if other is None else Usage(other.calls + usage.calls, other.total_ms + usage.total_ms)
    return total
