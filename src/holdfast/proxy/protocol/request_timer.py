"""Measurement of the time that a client waits, from which latency histograms, the slow-query log and spans derive.

A *request* is a batch as the client sees it: it ends when ReadyForQuery is sent to the client, whether a server, a
standby, a replay or the proxy itself produced that message. A transaction's duration is the sum over its requests.
Times are in seconds on the caller's monotonic clock.
"""

from __future__ import annotations

import math
from typing import Any, Final

from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m

EXECUTING: Final = 0
QUEUED: Final = 1
"""Waiting for admission, a throttled query, a server connection or a standby's replay."""
HELD: Final = 2
"""Waiting for a server to become available, or for the outcome of a commit."""

_SERVICE_SQLSTATES: Final = ("08", "53", "57", "58", "72", "F0", "XX")
"""Connection, resources, operator intervention, system, snapshot, configuration file and internal errors (PostgreSQL
manual, appendix A)."""
_PROTOCOL_VIOLATION: Final = "08P01"
_QUERY_CANCELED: Final = "57014"
_RECOVERY_CONFLICTS: Final = ("40001", "40P01")
_CONNECTION_LOST: Final = "08006"

# C constants in the compiled module, hence without annotations. The .pxd file repeats the number of bounds.
_BOUNDS_S = LATENCY_BOUNDS_S
_BOUND_COUNT = len(LATENCY_BOUNDS_S)
_EXECUTING = EXECUTING
_QUEUED = QUEUED
_IDLE = m.IDLE
_IN_TRANSACTION = m.IN_TRANSACTION
_READY_FOR_QUERY = m.READY_FOR_QUERY
_ERROR = m.ERROR
_NOTICE = m.NOTICE
_NOTIFICATION = m.NOTIFICATION
_SUCCEEDED = 0
_FAILED_CLIENT = 1
_FAILED_SERVICE = 2


def is_service_error(sqlstate: str) -> bool:
    """Return whether an error is attributed to the database service rather than to the client's request."""
    return sqlstate.startswith(_SERVICE_SQLSTATES) and sqlstate != _PROTOCOL_VIOLATION


class LatencyHistogram:
    """Durations and failures of the transactions of one port and traffic class."""

    def __init__(self) -> None:
        self._counts = [0 for _ in range(_BOUND_COUNT + 1)]
        self._sum_s = 0.0
        self.failed_service = 0
        self.failed_client = 0

    def add(self, duration_s: float) -> None:
        index = 0
        while index < _BOUND_COUNT and duration_s > _BOUNDS_S[index]:
            index += 1
        self._counts[index] += 1
        self._sum_s += duration_s

    def status(self) -> dict[str, Any]:
        """Return the part of ``/status``. ``counts`` is not cumulative over the buckets."""
        failed = {"failed_service": self.failed_service, "failed_client": self.failed_client}
        return {"counts": list(self._counts), "sum_s": self._sum_s, **failed}


class RequestObserver:
    """Receiver of the requests that fail, are slow or may be traced. The attributes spare it all other calls."""

    def __init__(self) -> None:
        self.slow_s = math.inf
        self.is_tracing = False
        self.next_sample_s = -math.inf
        """Time from which a request without a trace context is wanted."""

    def observe(self, timer: RequestTimer, now_s: float) -> None:
        """Process the request that ``timer`` has just completed."""

    def observe_error(self, timer: RequestTimer, sqlstate: str) -> None:
        """Process the error that fails the transaction of ``timer``."""


class RequestTimer:
    """The timer of one session, which divides the time of each request into held, queued and executing.

    ``session`` is not used here. It is kept for the observer.
    """

    __slots__ = (
        "_failure",
        "_is_in_transaction",
        "_observer",
        "_since_s",
        "_transaction_s",
        "_unscanned_bytes",
        "execution_s",
        "histogram",
        "hold_s",
        "is_cancelled",
        "output_s",
        "phase",
        "queue_s",
        "request",
        "server",
        "session",
        "sqlstate",
    )

    def __init__(self, session: Any, observer: RequestObserver) -> None:
        self.session = session
        self.histogram: LatencyHistogram | None = None
        self.request = b""
        """The first messages of the request in progress; empty if there is none, or if it was pipelined."""
        self.server: Any = None
        """The `ServerConnection` to which the request was last sent."""
        self.phase = _EXECUTING
        self.hold_s = self.queue_s = self.execution_s = 0.0
        self.output_s = 0.0
        """Time at which the client was last sent a part of a response."""
        self.sqlstate = ""
        """The request's first error."""
        self.is_cancelled = False
        self._observer = observer
        self._since_s = self._transaction_s = 0.0
        self._failure = _SUCCEEDED
        self._is_in_transaction = False
        self._unscanned_bytes = 0

    def restart(self, now_s: float) -> None:
        """Discard the time since the last output, in which the proxy has waited for the client."""
        if not self.request:
            self.hold_s = self.queue_s = self.execution_s = 0.0
            self.is_cancelled = False
        elif self.output_s > self._since_s:
            self._advance(self.output_s)
        self._since_s = now_s

    def enter(self, phase: int, now_s: float) -> None:
        """Attribute the time from now on to `EXECUTING`, `QUEUED` or `HELD`."""
        if phase != self.phase:
            self._advance(now_s)
            self.phase = phase

    def on_sent(self, server: Any, now_s: float) -> None:
        self.server = server
        self.enter(_EXECUTING, now_s)

    def _advance(self, now_s: float) -> None:
        elapsed_s = now_s - self._since_s
        self._since_s = now_s
        if self.phase == _EXECUTING:
            self.execution_s += elapsed_s
        elif self.phase == _QUEUED:
            self.queue_s += elapsed_s
        else:
            self.hold_s += elapsed_s

    def is_observed(self, now_s: float) -> bool:
        """Return whether the observer may want the request, judging by the time so far."""
        return self._observer.is_tracing or now_s - self._since_s >= self._observer.slow_s

    def scan(self, data: bytes, now_s: float) -> None:
        """Find errors and the ends of requests in output to the client. Only rows may be split between calls."""
        position = self._unscanned_bytes
        size = len(data)
        if position:
            self.output_s = now_s
        while size - position >= 5:
            kind, length = headers.read_header(data, position)
            end = position + 1 + length
            if kind != _NOTICE and kind != _NOTIFICATION:  # these also arrive while the client is not waiting
                self.output_s = now_s
            if kind == _READY_FOR_QUERY and position + 5 < size:
                self.finish(data[position + 5], None, now_s)
            elif kind == _ERROR:
                self.fail(m.read_error_report(data[position + 5 : end]).sqlstate)
            position = max(end, position + 5)
        self._unscanned_bytes = max(0, position - size)

    def fail(self, sqlstate: str) -> None:
        """Record an error. The first one of a transaction determines its cause."""
        self.sqlstate = self.sqlstate or sqlstate
        if self._failure != _SUCCEEDED:
            return
        if self.phase != _EXECUTING:  # the proxy has rejected the request or lost its server, or the client gave up
            is_service = True
        elif sqlstate in _RECOVERY_CONFLICTS:
            is_service = self.server is not None and not self.server.target.is_primary
        else:
            is_service = is_service_error(sqlstate) and not (self.is_cancelled and sqlstate == _QUERY_CANCELED)
        self._failure = _FAILED_SERVICE if is_service else _FAILED_CLIENT
        self._observer.observe_error(self, sqlstate)

    def finish(self, status: int, text: bytes | None, now_s: float) -> None:
        """End the request with the transaction ``status``. ``text`` contains its SQL, or is None if that is unknown."""
        self._advance(now_s)
        duration_s = self.hold_s + self.queue_s + self.execution_s
        if duration_s >= self._observer.slow_s or (
            self._observer.is_tracing
            and (text is None or now_s >= self._observer.next_sample_s or text.find(b"traceparent") >= 0)
        ):
            self._observer.observe(self, now_s)
        self._transaction_s += duration_s
        self._is_in_transaction = status != _IDLE
        if status == _IDLE:
            self._end_transaction()
        elif status == _IN_TRANSACTION:
            self._failure = _SUCCEEDED  # rolled back to a savepoint
        # A pipelined request is timed from here, so that each period is counted once.
        self.hold_s = self.queue_s = self.execution_s = 0.0
        self.request = b""
        self.server = None
        self.phase = _EXECUTING
        if self.sqlstate:
            self.sqlstate = ""

    def _end_transaction(self) -> None:
        if self.histogram is not None:
            self.histogram.add(self._transaction_s)
            if self._failure != _SUCCEEDED:
                self.histogram.failed_service += self._failure == _FAILED_SERVICE
                self.histogram.failed_client += self._failure == _FAILED_CLIENT
        self._transaction_s = 0.0
        self._failure = _SUCCEEDED

    def close(self, now_s: float) -> None:
        """Count the request or transaction that the end of the session interrupts, and nothing afterwards."""
        if self.request:
            if self._failure == _SUCCEEDED:
                self._failure = _FAILED_CLIENT if self.phase == _EXECUTING else _FAILED_SERVICE
            self.sqlstate = self.sqlstate or _CONNECTION_LOST
            self.finish(_IDLE, None, now_s)
        elif self._is_in_transaction:
            self._end_transaction()
        self.histogram = None
        self._observer = _NO_OBSERVER


_NO_OBSERVER: Final = RequestObserver()
