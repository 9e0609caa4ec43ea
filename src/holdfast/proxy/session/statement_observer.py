"""The slow-query log, the counting of errors, and the choice of the requests for which spans are exported."""

from __future__ import annotations

import math
from functools import partial
from itertools import filterfalse
from typing import Final

import structlog

from holdfast.api.monitoring.tracing import SpanWriter, TimedStatement
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.fingerprint import READ_BYTES_MAX, fingerprint
from holdfast.core.sql.sqlcommenter import TraceParent, parse_traceparent
from holdfast.proxy.endpoint.error_counter import ErrorCounter
from holdfast.proxy.protocol.prerequisites import is_lone_begin, list_upcoming
from holdfast.proxy.protocol.request_timer import RequestObserver, RequestTimer
from holdfast.proxy.reads.canary import CanaryTraffic
from holdfast.proxy.session.session import Session
from holdfast.system.log_limit import LogRateLimiter

log = structlog.get_logger(__name__)

SAMPLE_INTERVAL_S: Final = 1.0
"""Interval between the spans of requests that are not slow and have no trace context."""
_SLOW_EVENT: Final = "statement.slow"
_IDLE_SESSION_TIMEOUT: Final = "57P05"
_MALFORMED: Final = ("08P01", "42601")
"""Protocol violations and syntax errors, whose values cannot be recognized, for example because a quote is missing."""


class StatementObserver(RequestObserver):
    """The observer of all sessions of a proxy. Rate limits apply before a statement's text is normalized."""

    def __init__(self, spans: SpanWriter | None, errors: ErrorCounter) -> None:
        super().__init__()
        self._errors = errors
        self._spans = spans
        self.is_tracing = spans is not None
        self.rate_limited_count = 0
        """Statements that got no span because of ``proxy.max_traced_statements_per_s``."""
        self._log_limit = LogRateLimiter()
        self._spans_per_s = 0
        self._slow_query_s = math.inf
        self._canary: CanaryTraffic | None = None
        self._window_ends_s = -math.inf
        self._window_count = 0

    def configure(self, slow_query_ms: int, spans_per_s: int) -> None:
        self._slow_query_s = slow_query_ms / 1000 or math.inf
        self._spans_per_s = spans_per_s
        self.set_canary(self._canary)

    def set_canary(self, canary: CanaryTraffic | None) -> None:
        """Receive every request while a canary runs. This needs no further check in the compiled timer."""
        self._canary = canary
        self.slow_s = self._slow_query_s if canary is None else 0.0

    async def close(self) -> None:
        spans = self._spans
        self._spans = None
        self.is_tracing = False
        if spans is not None:
            await spans.close()

    def observe(self, timer: RequestTimer, now_s: float) -> None:
        if self._canary is not None and timer.server is not None and not timer.server.target.is_primary:
            self._canary.record(timer.server, partial(find_text, timer), None if timer.sqlstate else timer.execution_s)
        is_slow = timer.hold_s + timer.queue_s + timer.execution_s >= self._slow_query_s
        is_logged = is_slow and self._log_limit.try_acquire(_SLOW_EVENT)
        if not (is_logged or self.is_tracing):
            return
        sql = find_text(timer)
        parent = parse_traceparent(sql)
        is_traced = self.is_tracing and self._try_sample(parent, is_slow, now_s)
        if not (is_logged or is_traced):
            return
        statement = _describe(timer, sql)
        if is_traced and self._spans is not None:
            self._spans.write(statement, parent)
        if is_logged:
            trace = {} if parent is None else {"trace_id": f"{parent.trace_id:032x}"}
            self._log_limit.emit(log.warning, _SLOW_EVENT, **statement.to_log_fields(), **trace)

    def observe_error(self, timer: RequestTimer, sqlstate: str) -> None:
        if sqlstate != _IDLE_SESSION_TIMEOUT:
            login = timer.session.login
            self._errors.record(login.database, sqlstate, login.user, partial(_read_failed_query, timer, sqlstate))

    def _try_sample(self, parent: TraceParent | None, is_slow: bool, now_s: float) -> bool:
        is_due = now_s >= self.next_sample_s
        if not (is_slow or is_due if parent is None else parent.is_sampled):
            return False
        if is_due and parent is None:
            self.next_sample_s = now_s + SAMPLE_INTERVAL_S
        if now_s >= self._window_ends_s:
            self._window_ends_s = now_s + 1
            self._window_count = 0
        self._window_count += 1
        self.rate_limited_count += self._window_count > self._spans_per_s
        return self._window_count <= self._spans_per_s


def find_text(timer: RequestTimer) -> bytes:
    """Return the request's first statement, apart from a BEGIN that a driver has sent with it."""
    texts = list_upcoming(timer.request, 0, timer.session.exchange.requests.texts, one_batch=True)
    if not texts and timer.request[:1] == bytes((m.PARSE,)):  # the statement is only being prepared
        texts = timer.request[HEADER_BYTES:].split(b"\0", 2)[1:2]
    return next(filterfalse(is_lone_begin, texts), texts[0] if texts else b"")


def _read_failed_query(timer: RequestTimer, sqlstate: str) -> tuple[str, str]:
    return ("", "") if sqlstate in _MALFORMED else _normalize(find_text(timer))


def _normalize(sql: bytes) -> tuple[str, str]:
    """Return the ID of a statement, and its text without values."""
    query_id, text = fingerprint(sql)
    if (end := sql.find(b"\\'", 0, READ_BYTES_MAX)) >= 0:
        # Whether this quote ends a constant depends on standard_conforming_strings, so the rest may be a value.
        text = fingerprint(sql[:end].rstrip(b"\\")).text.removesuffix("…") + "…"
    return query_id, text


def _describe(timer: RequestTimer, sql: bytes) -> TimedStatement:
    session: Session = timer.session
    client = session.client.build_identity(session.login)
    server = timer.server
    query_id, text = _normalize(sql)
    return TimedStatement(
        query=text,
        query_id=query_id,
        client=client,
        port=session.endpoint.kind.value,
        traffic_class=session.permit.traffic_class,
        server=None if server is None else (server.target.node, server.target.host, server.target.port),
        sqlstate=timer.sqlstate,
        hold_s=timer.hold_s,
        queue_s=timer.queue_s,
        execution_s=timer.execution_s,
    )
