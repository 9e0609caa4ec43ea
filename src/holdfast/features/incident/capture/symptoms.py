"""Detection of symptoms, such as lock queues or low memory, in the diagnostic snapshot of a failing primary.

Statements are reported without their constants, because the event log has a wider audience than the snapshot.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from pydantic import JsonValue

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_count, format_duration
from holdfast.core.model.server_rules import MemoryState, SessionSample, check_io, check_locks, check_memory
from holdfast.core.sql.fingerprint import fingerprint, has_proxy_mark
from holdfast.core.sql.lexer import TokenKind, split_standard

LONG_QUERY_S = 5.0
MIN_IDENTICAL_QUERIES = 8
MIN_IDENTICAL_FRACTION = 0.5
"""Minimum number, and fraction of all active statements, that must share a fingerprint."""
LARGE_TABLE_ROWS = 100_000
FULL_SCAN_FRACTION = 0.5
"""Minimum fraction of a table that its sequential scans must read on average."""
MAX_PER_KIND = 3

JsonRow = Mapping[str, JsonValue]


def detect_symptoms(snapshot: JsonRow) -> tuple[Finding, ...]:
    server = snapshot.get("server")
    views = server if isinstance(server, dict) else {}
    activity = _get_rows(views, "activity")
    active = [row for row in activity if _is_client_backend(row) and row.get("state") == "active"]
    return (
        *check_locks(_list_lock_sessions(activity, _get_rows(views, "locks")), is_failing=True),
        *_detect_long_queries(active),
        *_detect_identical_queries(active),
        *_detect_full_scans(active, views.get("tables")),
        *_detect_io_waits(activity, active),
        *_detect_low_memory(snapshot.get("kernel")),
    )


def _get_rows(views: JsonRow, name: str) -> list[JsonRow]:
    rows = views.get(name)
    return [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []


def _is_client_backend(row: JsonRow) -> bool:
    is_own = row.get("application_name") == "holdfast_agent" or has_proxy_mark(str(row.get("query")))
    return row.get("backend_type") == "client backend" and not is_own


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


def _format_label(row: JsonRow) -> str:
    return f"{_format_client(row)}: {_normalize_query(row)}"


def _list_lock_sessions(activity: Sequence[JsonRow], locks: Sequence[JsonRow]) -> list[SessionSample]:
    """Return the blocked and blocking sessions. A statement's duration stands for its wait, which is not recorded."""
    waits_for: dict[int, list[int]] = {}
    for row in locks:
        blockers = row.get("blocked_by")
        if isinstance(blockers, list) and isinstance(pid := row.get("pid"), int):
            waits_for.setdefault(pid, []).extend(b for b in blockers if isinstance(b, int))
    involved = set(waits_for).union(*waits_for.values())
    return [
        SessionSample(
            pid,
            _format_label(row),
            "client" if str(row.get("state")).startswith("idle") else "other",
            round(1000 * _get_number(row, "xact_s")),
            tuple(waits_for.get(pid, ())),
            round(1000 * _get_number(row, "query_s")),
        )
        for row in activity
        if isinstance(pid := row.get("pid"), int) and pid in involved
    ]


def _detect_long_queries(active: Sequence[JsonRow]) -> Iterator[Finding]:
    longest = sorted((row for row in active if not _waits_for_lock(row)), key=lambda row: -_get_number(row, "query_s"))
    for row in longest[:MAX_PER_KIND]:
        if _get_number(row, "query_s") >= LONG_QUERY_S:
            waits = f", waiting for {row['wait_event']}" if row.get("wait_event") else ""
            text = f"a statement of {_format_client(row)} had run for {_format_seconds(row, 'query_s')}{waits}"
            message = f"{text}: {_normalize_query(row)}"
            yield Finding("long_query", Severity.WARNING, message)


def _waits_for_lock(row: JsonRow) -> bool:
    return row.get("wait_event_type") == "Lock"


def _detect_identical_queries(active: Sequence[JsonRow]) -> Iterator[Finding]:
    if not active:
        return
    (statement, count), *_ = Counter(map(_normalize_query, active)).most_common(1)
    if count >= MIN_IDENTICAL_QUERIES and count >= MIN_IDENTICAL_FRACTION * len(active):
        message = f"{count} of {len(active)} active statements were identical: {statement}"
        yield Finding("identical_queries", Severity.WARNING, message)


def _detect_full_scans(active: Sequence[JsonRow], tables: JsonValue) -> Iterator[Finding]:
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
        message = f"{name} ({rows} rows) had {scans} sequential scans and {indexed} index scans"
        yield Finding("full_scan", Severity.WARNING, message)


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


def _detect_io_waits(activity: Sequence[JsonRow], active: Sequence[JsonRow]) -> Iterator[Finding]:
    is_checkpointing = any(
        r.get("backend_type") == "checkpointer" and r.get("wait_event_type") == "IO" for r in activity
    )
    waiting = Counter(_format_label(row) for row in active if row.get("wait_event_type") == "IO")
    running = sum(row.get("wait_event_type") is None for row in active)
    return check_io(waiting, running, is_checkpointing=is_checkpointing)


def _detect_low_memory(kernel: JsonValue) -> Iterator[Finding]:
    kernel_info = kernel if isinstance(kernel, dict) else {}
    counters = _parse_kernel_counters(kernel_info.get("meminfo"))
    yield from check_memory(MemoryState(1024 * counters.get("MemAvailable:", 0), 1024 * counters.get("MemTotal:", 0)))
    group = kernel_info.get("cgroup")
    killed = _parse_kernel_counters(group.get("memory.events")).get("oom_kill", 0) if isinstance(group, dict) else 0
    if killed:  # not an error, and so no cause: the counter has no times
        message = f"the OOM killer had killed {format_count(killed)} of the processes in the cgroup"
        yield Finding("memory_low", Severity.WARNING, message)


def _parse_kernel_counters(text: JsonValue) -> dict[str, int]:
    """Parse lines of the form ``name number …``."""
    lines = [line.split() for line in text.splitlines()] if isinstance(text, str) else []
    return {fields[0]: int(fields[1]) for fields in lines if len(fields) > 1 and fields[1].isdigit()}
