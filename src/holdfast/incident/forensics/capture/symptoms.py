"""Detection of symptoms, such as lock queues or low memory, in the diagnostic snapshot of a failing primary.

Statements are reported without their constants, because the event log has a wider audience than the snapshot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from itertools import islice

from pydantic import JsonValue

from holdfast.core.model.findings import LOW_MEMORY_PERCENT
from holdfast.core.model.formatting import format_count, format_duration, pluralize
from holdfast.core.model.lock_graph import find_root_blockers
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.core.sql.lexer import TokenKind, split_standard

LONG_QUERY_S = 5.0
MIN_BLOCKED_SESSIONS = 2
MIN_IDENTICAL_QUERIES = 8
MIN_IDENTICAL_FRACTION = 0.5
"""Minimum number, and fraction of all active statements, that must share a fingerprint."""
LARGE_TABLE_ROWS = 100_000
FULL_SCAN_FRACTION = 0.5
"""Minimum fraction of a table that its sequential scans must read on average."""
MIN_IO_WAITERS = 3
"""Minimum number of statements waiting for I/O during a checkpoint."""
MAX_PER_KIND = 3

JsonRow = Mapping[str, JsonValue]


class SymptomKind(StrEnum):
    """Category of a symptom, as stored in the event log."""

    LOCKS = "locks"
    LONG_QUERY = "long_query"
    IDENTICAL_QUERIES = "identical_queries"
    FULL_SCAN = "full_scan"
    CHECKPOINT = "checkpoint"
    MEMORY = "memory"
    PENDING_RESTART = "pending_restart"


@dataclass(frozen=True, slots=True)
class Symptom:
    """Sign of trouble in a diagnostic snapshot."""

    kind: SymptomKind
    message: str

    def to_detail(self) -> dict[str, JsonValue]:
        return dict(asdict(self))


def parse_symptoms(detail: JsonValue) -> list[tuple[str, str]]:
    """Return (kind, message) pairs from a list of `Symptom.to_detail` values."""
    rows = [row for row in detail if isinstance(row, dict)] if isinstance(detail, list) else []
    return [(str(row.get("kind")), str(row.get("message"))) for row in rows]


def detect_symptoms(snapshot: JsonRow) -> tuple[Symptom, ...]:
    server = snapshot.get("server")
    views = server if isinstance(server, dict) else {}
    activity = _get_rows(views, "activity")
    active = [row for row in activity if _is_client_backend(row) and row.get("state") == "active"]
    detections = (
        *_detect_lock_queues(activity, _get_rows(views, "locks")),
        *_detect_long_queries(active),
        *_detect_identical_queries(active),
        *_detect_full_scans(active, views.get("tables")),
        *_detect_checkpoint_io(activity, active),
        *_detect_low_memory(snapshot.get("kernel")),
        *_detect_pending_restart(_get_rows(views, "settings")),
    )
    return tuple(Symptom(kind, message) for kind, message in detections)


Detections = Iterator[tuple[SymptomKind, str]]


def _get_rows(views: JsonRow, name: str) -> list[JsonRow]:
    rows = views.get(name)
    return [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []


def _is_client_backend(row: JsonRow) -> bool:
    return row.get("backend_type") == "client backend" and row.get("application_name") != "holdfast_agent"


def _get_number(row: JsonRow, name: str) -> float:
    value = row.get(name)
    return float(value) if isinstance(value, int | float) else 0.0


def _normalize_query(row: JsonRow) -> str:
    query = row.get("query")
    return fingerprint(query.encode(errors="replace")).text if isinstance(query, str) and query else "?"


def _format_client(row: JsonRow) -> str:
    application = f" ({row['application_name']})" if row.get("application_name") else ""
    return f"{row.get('usename') or '?'}{application} in {row.get('datname') or '?'}"


def _format_seconds(row: JsonRow, name: str) -> str:
    return format_duration(_get_number(row, name) * 1000)


def _detect_lock_queues(activity: Sequence[JsonRow], locks: Sequence[JsonRow]) -> Detections:
    """Report the sessions at the head of lock queues, with the number of sessions they block directly or indirectly."""
    waits_for: dict[int, list[int]] = {}
    for row in locks:
        blockers = row.get("blocked_by")
        if isinstance(blockers, list) and isinstance(pid := row.get("pid"), int):
            waits_for.setdefault(pid, []).extend(b for b in blockers if isinstance(b, int))
    waits_for = {pid: blockers for pid, blockers in waits_for.items() if blockers}
    blocked_counts: Counter[int] = Counter()
    for pid in waits_for:
        blocked_counts.update(find_root_blockers(pid, waits_for))
    sessions = {row.get("pid"): row for row in activity}
    for root, count in blocked_counts.most_common(MAX_PER_KIND):
        if count >= MIN_BLOCKED_SESSIONS:
            yield (
                SymptomKind.LOCKS,
                f"{pluralize(count, 'session')} blocked by session {root}{_describe_blocker(sessions.get(root))}",
            )


def _describe_blocker(row: JsonRow | None) -> str:
    if row is None:
        return " (a prepared transaction, or a session that had ended)"
    if row.get("state") == "active":
        return (
            f" of {_format_client(row)}, which had run for {_format_seconds(row, 'query_s')}: {_normalize_query(row)}"
        )
    return (
        f" of {_format_client(row)}, {row.get('state') or 'idle'}, in a transaction open for "
        f"{_format_seconds(row, 'xact_s')}; last statement: {_normalize_query(row)}"
    )


def _detect_long_queries(active: Sequence[JsonRow]) -> Detections:
    longest = sorted((row for row in active if not _waits_for_lock(row)), key=lambda row: -_get_number(row, "query_s"))
    for row in longest[:MAX_PER_KIND]:
        if _get_number(row, "query_s") >= LONG_QUERY_S:
            waits = f", waiting for {row['wait_event']}" if row.get("wait_event") else ""
            text = f"a statement of {_format_client(row)} had run for {_format_seconds(row, 'query_s')}{waits}"
            yield SymptomKind.LONG_QUERY, f"{text}: {_normalize_query(row)}"


def _waits_for_lock(row: JsonRow) -> bool:
    return row.get("wait_event_type") == "Lock"


def _detect_identical_queries(active: Sequence[JsonRow]) -> Detections:
    if not active:
        return
    (statement, count), *_ = Counter(map(_normalize_query, active)).most_common(1)
    if count >= MIN_IDENTICAL_QUERIES and count >= MIN_IDENTICAL_FRACTION * len(active):
        yield SymptomKind.IDENTICAL_QUERIES, f"{count} of {len(active)} active statements were identical: {statement}"


def _detect_full_scans(active: Sequence[JsonRow], tables: JsonValue) -> Detections:
    """Report large tables that are scanned sequentially and named in an active statement."""
    by_database = tables if isinstance(tables, dict) else {}
    identifiers: dict[str, set[str]] = {}
    for row in active:
        identifiers.setdefault(str(row.get("datname")), set()).update(_extract_identifiers(row.get("query")))
    scanned = (
        (table, database)
        for database, named in identifiers.items()
        for table in _get_rows(by_database, database)
        if table.get("relname") in named and _is_fully_scanned(table)
    )
    largest = sorted(scanned, key=lambda item: -_get_number(item[0], "seq_tup_read"))
    for table, database in islice(largest, MAX_PER_KIND):
        name = f"{database}.{table.get('schemaname')}.{table.get('relname')}"
        rows, scans, indexed = (
            format_count(round(_get_number(table, column))) for column in ("n_live_tup", "seq_scan", "idx_scan")
        )
        yield SymptomKind.FULL_SCAN, f"{name} ({rows} rows) had {scans} sequential scans and {indexed} index scans"


def _extract_identifiers(query: JsonValue) -> set[str]:
    if not isinstance(query, str):
        return set()
    statements = split_standard(query.encode(errors="replace"))
    return {t.text for s in statements for t in s.tokens if t.kind in (TokenKind.WORD, TokenKind.QUOTED)}


def _is_fully_scanned(table: JsonRow) -> bool:
    rows = _get_number(table, "n_live_tup")
    scans = _get_number(table, "seq_scan")
    rows_read = _get_number(table, "seq_tup_read")
    return rows >= LARGE_TABLE_ROWS and scans > 0 and rows_read / scans >= FULL_SCAN_FRACTION * rows


def _detect_checkpoint_io(activity: Sequence[JsonRow], active: Sequence[JsonRow]) -> Detections:
    checkpointers = [
        r for r in activity if r.get("backend_type") == "checkpointer" and r.get("wait_event_type") == "IO"
    ]
    waiting = [row for row in active if row.get("wait_event_type") == "IO"]
    if checkpointers and len(waiting) >= MIN_IO_WAITERS:
        text = f"the checkpointer was waiting for I/O ({checkpointers[0].get('wait_event')})"
        yield SymptomKind.CHECKPOINT, f"{text}, as were {len(waiting)} of {len(active)} active statements"


def _detect_low_memory(kernel: JsonValue) -> Detections:
    kernel_info = kernel if isinstance(kernel, dict) else {}
    counters = _parse_kernel_counters(kernel_info.get("meminfo"))
    total = counters.get("MemTotal:", 0)
    available = counters.get("MemAvailable:", 0)
    if total and available * 100 < LOW_MEMORY_PERCENT * total:
        yield SymptomKind.MEMORY, f"{available // 1024} MiB of {total // 1024} MiB of memory were available"
    group = kernel_info.get("cgroup")
    killed = _parse_kernel_counters(group.get("memory.events")).get("oom_kill", 0) if isinstance(group, dict) else 0
    if killed:
        yield SymptomKind.MEMORY, f"the OOM killer had killed {format_count(killed)} of the processes in the cgroup"


def _parse_kernel_counters(text: JsonValue) -> dict[str, int]:
    """Parse lines of the form ``name number …``."""
    lines = [line.split() for line in text.splitlines()] if isinstance(text, str) else []
    return {fields[0]: int(fields[1]) for fields in lines if len(fields) > 1 and fields[1].isdigit()}


def _detect_pending_restart(settings: Sequence[JsonRow]) -> Detections:
    names = sorted(str(row.get("name")) for row in settings if row.get("pending_restart") is True)
    if names:
        yield SymptomKind.PENDING_RESTART, f"changed settings were pending a restart: {', '.join(names)}"
