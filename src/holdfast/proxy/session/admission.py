"""Admission of the statements of a session: shedding, throttling, query quarantine and the concurrency limit."""

from __future__ import annotations

import time
from functools import partial

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.read_only_transactions import begins_read_only
from holdfast.core.sql.readonly import is_read_only
from holdfast.core.sql.script import split_statements
from holdfast.core.sql.session_effects import PinReason
from holdfast.core.sql.traffic_class_hint import parse_traffic_class
from holdfast.proxy.admission.admission import AdmissionFuture
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.protocol.prerequisites import read_first_executed
from holdfast.proxy.protocol.request import EXECUTING_MESSAGES, Request
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.session.decisions import Decision, Reject, Stall, Wait
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits, WorkEnd
from holdfast.proxy.session.read_routing import ReadRouter
from holdfast.proxy.session.server_links import ServerLinks

_DEADLOCK_FIELD = b"\0C40P01\0"
_UNSHED_COMMANDS = frozenset(
    (b"set", b"reset", b"show", b"discard", b"deallocate", b"unlisten", b"close", b"commit", b"rollback", b"end")
)
"""Drivers and pools send these to maintain a connection. COMMIT and ROLLBACK also end prepared transactions."""


class SessionAdmission:
    """A session's interface to query quarantine and admission control."""

    __slots__ = (
        "_exchange",
        "_links",
        "_permits",
    )

    def __init__(self, exchange: Exchange, links: ServerLinks, permits: Permits) -> None:
        self._exchange = exchange
        self._links = links
        self._permits = permits

    @property
    def _has_locks(self) -> bool:
        """True if the session may hold locks that other sessions wait for."""
        response_queue = self._exchange.queue
        if response_queue.status != m.IDLE or PinReason.ADVISORY_LOCK in self._exchange.state.pins:
            return True
        return response_queue.in_batch and (
            response_queue.has_executed
            or any(response.state is ResponseState.EXECUTE for response in response_queue.pending())
        )

    def decide(self, request: Request) -> Decision:
        """Pass a statement through query quarantine and the concurrency limit.

        A session that may hold locks is never queued, because others may wait for it.
        """
        admission = self._links.endpoint.admission
        result = self._check_quarantine(request) if self._links.endpoint.quarantine.is_enabled else None
        needs_permit = result is None and not self._permits.admission.is_admitted and self._links.current.routed is None
        if needs_permit and not admission.try_admit(self._permits.admission, force=self._has_locks):
            result = admission.enqueue(self._permits.admission)
        if result is None:
            return None
        if isinstance(result, m.ErrorReport):
            return self._shed(result)
        return Wait(partial(self.wait_for, result), releases_server=True)

    def decide_shedding(self, request: Request, router: ReadRouter | None) -> Decision:
        """Reject new work of a class that is being shed. Work that has begun may hold locks, and continues."""
        queue = self._exchange.queue
        if (
            self._links.current.routed is not None
            or self._exchange.attempt.earlier_loss is not None
            or queue.is_skipping
        ):
            return None
        if queue.head is not None and not queue.in_batch:
            return Stall()  # in a pipeline, only the pending responses tell whether a transaction is open
        if self._has_locks or request.kind == m.EXECUTE:  # an Execute follows its Bind
            return None
        sql = request.sql
        if request.kind in (m.DESCRIBE, m.CLOSE):  # a session survives only the rejection of a batch's first message
            sql = read_first_executed(request.buffer, request.start, self._exchange.requests.texts)
        if sql is not None and all(statement.head[0] in _UNSHED_COMMANDS for statement in split_statements(sql)):
            return None
        # Reads on standbys need the primary now and then, for example to prepare a statement.
        if router is not None and router.is_served_by_standbys:
            is_read = is_read_only(sql or b"") or (begins_read_only(sql or b"") and request.kind == m.PARSE)
            if is_read or router.transaction.is_open:
                return None
        return self._shed(self._links.endpoint.admission.shed(self._permits.admission.traffic_class))

    async def wait_for(self, future: AdmissionFuture) -> Reject | None:
        """Wait in the queue of admission control or of a query on probation."""
        report = await future
        if self._links.server is None and self._links.pool is None:
            self._permits.release(WorkEnd.DEFERRED)  # a permit is of no use without a server
        return None if report is None else self._shed(report)

    def _shed(self, report: m.ErrorReport) -> Reject:
        self._links.endpoint.counters.record_shed(self._permits.admission.traffic_class)
        return Reject(report)

    def _check_quarantine(self, request: Request) -> m.ErrorReport | AdmissionFuture | None:
        if self._exchange.queue.status == m.IN_FAILED_TRANSACTION:
            return None  # the server executes nothing in a failed transaction
        return self._links.endpoint.quarantine.request_admission(
            self._permits.get_quarantine_permit(),
            request.sql,
            self._links.login,
            self._permits.admission,
            may_wait=not self._has_locks,
            is_executed=request.kind in EXECUTING_MESSAGES,
            is_first=self._exchange.queue.is_between_statements,
        )

    def find_requested_class(self, request: Request) -> str:
        """Return the traffic class that a comment in the statement names, if the policy allows such comments."""
        text = request.sql if self._links.endpoint.admission.allows_class_comments else None
        return parse_traffic_class(text) if text else ""

    def count_execution(self, request: Request) -> None:
        """Call `count_statement` if the message is a Query or an Execute."""
        if request.kind in EXECUTING_MESSAGES:
            self.count_statement(request.sql or b"")

    def count_statement(self, sql: bytes) -> None:
        """Tell the throttle that an execution of ``sql`` begins."""
        counter = self._links.endpoint.throttle.counter
        usage = self._permits.usage
        counter.begin(usage, counter.hash_statement(sql, 0, usage), not self._has_locks, time.monotonic() * 1000)

    def count_repeats(self, count: int) -> None:
        """Count further executions of the last statement in its batch."""
        counter = self._links.endpoint.throttle.counter
        usage = self._permits.usage
        for _ in range(count):
            counter.begin(usage, usage.running_hash, False, usage.began_ms)

    def record_statement_end(self, replies: ResponseTracker) -> None:
        """Count the completed statements, and release the permit if their transaction has ended."""
        if replies.completed_count > replies.became_idle:
            self._permits.admission.mark_idle(time.monotonic() * 1000, replies.completed_count - replies.became_idle)
        self._end_batch(is_idle=replies.became_idle)
        if replies.became_idle:
            self._permits.release(WorkEnd.COMPLETED)

    def record_routed_end(self) -> None:
        """Count a read or a transaction that a standby has completed. It had no admission permit."""
        now_ms = time.monotonic() * 1000
        self._end_batch(is_idle=True)
        duration_ms = now_ms - self._permits.usage.transaction_began_ms
        self._links.endpoint.admission.limiter.record_service(self._permits.admission, duration_ms, now_ms)

    def _end_batch(self, *, is_idle: bool) -> None:
        is_last = all(response.is_hidden for response in self._exchange.queue.pending())
        self._permits.release_throttled(is_idle=is_idle, is_last=is_last)

    def detect_deadlock(self, data: bytes) -> None:
        """Tell the throttle if the server ``data`` reports a deadlock of a statement outside a transaction block."""
        if data.find(_DEADLOCK_FIELD) >= 0 and self._exchange.queue.status == m.IDLE:
            sql = self._exchange.find_running_sql()
            if sql is not None and self._links.endpoint.kind is EndpointKind.WRITE:
                self._links.endpoint.throttle.record_deadlock(self._permits.admission, self._permits.usage, sql)
