"""Admission of the statements of a session: throttling, query quarantine and the concurrency limit."""

from __future__ import annotations

import time

from holdfast.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.throttling import SessionThrottling
from holdfast.proxy.throttle.admission import AdmissionFuture
from holdfast.proxy.throttle.quarantine import QuarantinePermit
from holdfast.sql.session_effects import PinReason
from holdfast.sql.traffic_class_hint import parse_traffic_class

_EXECUTING_MESSAGES = frozenset((m.QUERY, m.EXECUTE))
_DEADLOCK_FIELD = b"\0C40P01\0"


AdmissionDecision = m.ErrorReport | AdmissionFuture | None
"""A rejection, a future to wait for, or None if the statement may proceed."""


class SessionAdmission:
    """A session's interface to query quarantine and admission control."""

    __slots__ = ("_session", "quarantine_permit", "throttling")

    def __init__(self, session: FastPath) -> None:
        self._session = session
        self.quarantine_permit = QuarantinePermit()
        self.throttling: SessionThrottling | None = None

    def release_query_permits(self) -> None:
        """Release the permits for particular queries without counting the statement as a success or a failure."""
        if self.throttling is not None:
            self.throttling.release()
        self._session.endpoint.quarantine.release(self.quarantine_permit)

    @property
    def _has_locks(self) -> bool:
        """True if the session may hold locks that other sessions wait for."""
        response_queue = self._session.response_queue
        if response_queue.status != m.IDLE or PinReason.ADVISORY_LOCK in self._session.state.pins:
            return True
        return response_queue.in_batch and (
            response_queue.has_executed
            or any(response.state is ResponseState.EXECUTE for response in response_queue.pending())
        )

    def check_quarantine(self, kind: int, buffer: bytes, start: int, end: int) -> AdmissionDecision:
        """Check the statement against the quarantine. A session that may hold locks is never queued."""
        session = self._session
        if session.response_queue.status == m.IN_FAILED_TRANSACTION:
            return None  # the server executes nothing in a failed transaction
        sql = session.requests.get_sql(kind, buffer, start, end)
        may_wait, is_executed, is_first = (
            not self._has_locks,
            kind in _EXECUTING_MESSAGES,
            session.response_queue.is_between_statements,
        )
        return session.endpoint.quarantine.request_admission(
            self.quarantine_permit, sql, session.permit, may_wait=may_wait, is_executed=is_executed, is_first=is_first
        )

    def classify(self, kind: int, buffer: bytes, start: int, end: int) -> None:
        """Update the traffic class from the policy or a class comment, before a server or admission is requested."""
        session = self._session
        admission = session.endpoint.admission
        text = session.requests.get_sql(kind, buffer, start, end) if admission.allows_class_comments else None
        requested_class = parse_traffic_class(text) if text else ""
        if requested_class or session.permit_version != admission.version:
            session.renew_permit(requested_class)

    def request(self) -> AdmissionDecision:
        """Request admission. A session that may hold locks is always admitted, because others may wait for it."""
        session = self._session
        admission = session.endpoint.admission
        if admission.try_admit(session.permit, force=self._has_locks):
            return None
        session.release_pooled_server()  # a queued session must not occupy a pooled connection
        return admission.enqueue(session.permit)

    def record_statement_start(self, kind: int, buffer: bytes, start: int, end: int) -> None:
        """Count an execution, and restart the statement timer if a statement begins inside an open transaction."""
        session = self._session
        if session.endpoint.throttle.is_counting and kind in _EXECUTING_MESSAGES:
            sql = session.requests.get_sql(kind, buffer, start, end) or b""
            session.endpoint.throttle.count(session.permit, sql, 0, not self._has_locks)
        if session.response_queue.status != m.IDLE and session.response_queue.is_between_statements:
            session.statement_started_ms = time.monotonic() * 1000
            session.permit.mark_active(session.statement_started_ms)

    def record_statement_end(self, replies: ResponseTracker) -> None:
        """Count the completed statements, and release the permit if their transaction has ended."""
        session = self._session
        if replies.completed_count > replies.became_idle:
            session.permit.mark_idle(time.monotonic() * 1000, replies.completed_count - replies.became_idle)
        if replies.became_idle:
            session.endpoint.admission.release(session.permit)
        if self.throttling is not None:
            self.throttling.on_batch_end(is_idle=replies.became_idle)

    def detect_deadlock(self, data: bytes) -> None:
        """Tell the throttle if the server ``data`` reports a deadlock of a statement outside a transaction block."""
        session = self._session
        if data.find(_DEADLOCK_FIELD) >= 0 and session.response_queue.status == m.IDLE:
            running = session.get_running_statement()
            if running is not None and session.endpoint.kind is EndpointKind.WRITE:
                session.endpoint.throttle.record_deadlock(session.permit, running[0])
