"""The activity report as lines of text, for the command line and for incident reports."""

import math
from collections.abc import Callable, Iterator
from typing import Final

from holdfast.core.model.formatting import fold_statement, format_duration, format_period, format_utc, pluralize
from holdfast.core.model.quoting import format_name
from holdfast.features.monitoring.activity.types import ActivityReport, CurrentSessions, LockQueue, SampledSession

_BARS: Final = "_▁▂▃▄▅▆▇█"
_COLUMNS_MAX: Final = 100

Fold = Callable[[str], str]


def format_span(since_s: int, until_s: int) -> str:
    since = format_utc(1000 * since_s)[:19]
    until = format_utc(1000 * until_s)[:19]
    return f"{since} to {until.removeprefix(since[:11])} UTC"


def format_report(report: ActivityReport, fold: Fold = fold_statement) -> Iterator[str]:
    yield f"Activity from {format_span(report.since_s, report.until_s)}"
    yield from (f"  {line}" for line in describe_missing(report))
    yield ""
    if all(load is None for load in report.series):
        yield "There are no samples of this period."
        return
    yield from _format_chart(report)
    row = "{:>9} {:>6}  {}".format
    yield ""
    yield row("SESSIONS", "SHARE", "WAIT EVENT") if report.waits else "No sample shows an active session."
    yield from (row(f"{w.sessions:.2f}", f"{w.percent:.0f} %", w.name) for w in report.waits)
    for dimension, part in report.slices.items():
        if part.shares:
            yield ""
            yield row("SESSIONS", "SHARE", dimension.upper())
        yield from (
            row(f"{s.sessions:.2f}", f"{s.percent:.0f} %", format_name(s.name) or "(none)") for s in part.shares
        )
    if report.queries:
        yield ""
        yield row("SESSIONS", "SHARE", "STATEMENT")
    for q in report.queries:
        yield row(f"{q.sessions:.2f}", f"{q.percent:.0f} %", fold(q.name))
        yield row("", "", f"{format_name(q.user)} in {format_name(q.database)}, mostly {q.main_wait}")
    for queue in report.queues:
        yield ""
        yield describe_queue(queue)
        yield from _format_tree(queue, fold, with_ids=False)


def format_current(current: CurrentSessions, fold: Fold = fold_statement) -> Iterator[str]:
    for queue in current.queues:
        yield ""
        yield f"Lock queue on {queue.node} now: {pluralize(queue.waiting, 'session')} waiting"
        yield from _format_tree(queue, fold, with_ids=True)
    if current.oldest:
        yield ""
        yield "Oldest transactions now"
    for session in current.oldest:
        yield from _format_session(session, fold, with_id=True)
    for node, problem in current.problems.items():
        yield f"\nThe current sessions of {node} are unknown: {problem}"


def describe_missing(report: ActivityReport) -> Iterator[str]:
    yield from (f"{node}: {problem}" for node, problem in report.problems.items())
    for node in dict.fromkeys(gap.node for gap in report.gaps):
        gaps = [gap for gap in report.gaps if gap.node == node]
        longest = max(gaps, key=lambda gap: gap.missing_s)
        span = format_span(longest.since_s, longest.until_s)
        more = f", and {pluralize(len(gaps) - 1, 'shorter gap')}" if len(gaps) > 1 else ""
        yield f"{node}: no samples for {format_period(longest.missing_s)} of {span}{more}"


def describe_queue(queue: LockQueue) -> str:
    span = format_span(queue.first_s, queue.last_s)
    return f"Lock queue on {queue.node} from {span}: up to {pluralize(queue.waiting, 'session')} waiting"


def describe_session(s: SampledSession) -> str:
    state = f"{s.state}, began {format_duration(s.transaction_ms)} earlier"
    if s.lock:
        state = f"waiting {format_duration(s.waiting_ms)} for {s.lock}"
    elif s.wait:
        state += f", {s.wait}"
    client = f"; {format_name(s.user)} in {format_name(s.database)}" if s.user else ""
    return state + client + (f" ({s.application})" if s.application else "")


def _format_chart(report: ActivityReport) -> Iterator[str]:
    totals = [None if load is None else sum(load.values()) for load in report.series]
    peak = max(total or 0 for total in totals)
    width = math.ceil(len(totals) / _COLUMNS_MAX)
    bars = ""
    for index in range(0, len(totals), width):
        known = [total for total in totals[index : index + width] if total is not None]
        bars += _BARS[math.ceil(max(known) / max(peak, 1) * (len(_BARS) - 1))] if known else "?"
    peak_at = format_utc(1000 * (report.since_s + totals.index(peak) * report.step_s))[:19]
    yield f"Active sessions: at most {peak:.1f}, at {peak_at} ({format_period(width * report.step_s)} per column)"
    yield f"  {bars}"
    column_s = width * report.step_s
    for node in dict.fromkeys(gap.node for gap in report.gaps):
        gaps = [gap for gap in report.gaps if gap.node == node]
        marks = "".join(
            "?" if any(gap.since_s < at_s + column_s and at_s < gap.until_s for gap in gaps) else " "
            for at_s in range(report.since_s, report.until_s, column_s)
        )
        yield f"  {marks}  gaps of {node}"


def _format_tree(queue: LockQueue, fold: Fold, *, with_ids: bool) -> Iterator[str]:
    for session in queue.tree:
        yield from _format_session(session, fold, with_id=with_ids)
    if omitted := queue.waiting - sum(1 + session.similar for session in queue.tree[1:]):
        yield f"  and {omitted} more"


def _format_session(s: SampledSession, fold: Fold, *, with_id: bool) -> Iterator[str]:
    indent = "  " + "   " * s.depth
    name = s.id if with_id else f"PID {s.pid}"
    name += f" and {s.similar} more" if s.similar else ""
    yield (f"{indent[:-3]}└─ " if s.depth else indent) + (f"{name}  " if s.pid else "") + describe_session(s)
    if s.statement:
        yield f"{indent}{'last statement: ' if s.state.startswith('idle') else ''}{fold(s.statement)}"
