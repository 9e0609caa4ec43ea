"""Enforcement of traffic class timeouts by the proxy, for cases where the server and its agent fail to enforce them.

The client's session is terminated, but the statement is not canceled: only the server knows whether a cancel would hit
a commit that waits for synchronous standbys. The statement keeps its permit and connection as an orphan, so that
clients that retry cannot add to the load.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from itertools import takewhile

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.traffic_classes import classify_session
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.admission.admission import RecordEvent
from holdfast.proxy.admission.deadlines import DeadlineViolation, SessionWait, check_deadline
from holdfast.proxy.errors import build_idle_timeout_error, build_statement_timeout_error
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.commit_tracking import is_committing
from holdfast.proxy.session.delivery import Withholding
from holdfast.proxy.session.fatal_errors import may_commit
from holdfast.proxy.session.session import Session
from holdfast.system import pacing, schedule


class SessionTimeoutEnforcer:
    """Periodic check of all sessions against the timeouts of their traffic classes. No statement needs a timer."""

    def __init__(
        self,
        sessions: Collection[Session],
        routing: Routing,
        timeouts: Callable[[], Timeouts],
        record_event: RecordEvent,
    ) -> None:
        """Watch ``sessions``, which must be a live view."""
        self._sessions = sessions
        self._routing = routing
        self._timeouts = timeouts
        self._record_event = record_event
        self._first_seen_ms: dict[tuple[Session, object], float] = {}
        """Monotonic time at which each wait was first seen, by session and wait identity."""

    async def run(self) -> None:
        """Check sessions forever. Like the agents, skip checks during a change of primary and in maintenance mode."""
        async for _ in schedule.every(lambda: self._timeouts().limit_check_interval_ms / 1000):
            await pacing.wait_if_idle()
            policy = self._routing.policy
            cluster_state = self._routing.primary_state
            is_serving = cluster_state is not None and cluster_state.phase is EpochPhase.SERVING
            if is_serving and policy.has_session_limits and not policy.paused:
                self._check_sessions(time.monotonic() * 1000)
            else:
                self._first_seen_ms.clear()

    def _check_sessions(self, now_ms: float) -> None:
        classes = self._routing.policy.get_traffic_classes()
        previous = self._first_seen_ms
        self._first_seen_ms = {}
        for session in list(self._sessions):
            wait = _find_wait(session)
            if wait is None:
                continue
            key = (session, wait.identity)
            login = session.login
            since_ms = self._first_seen_ms[key] = previous.get(key, now_ms)
            name = classify_session(classes, login.user, login.database, _get_application_name(session))
            violation = check_deadline(wait, now_ms - since_ms, classes[name], self._timeouts())
            if violation is None:
                continue
            session.track_messages()  # the pending statements decide whether and how the session ends
            if not _may_change_application_name(session):
                self._terminate_session(session, name, wait, violation)

    def _terminate_session(
        self, session: Session, traffic_class: str, wait: SessionWait, violation: DeadlineViolation
    ) -> None:
        limit = f"classes.{traffic_class}.{violation.setting} is {violation.limit_ms}"
        if not _terminate_on_timeout(session, limit, is_idle=not wait.statements):
            return
        session.endpoint.counters.sessions_timed_out += 1
        self._record_event(
            "session.timed-out",
            violation.rule,
            {
                "user": session.login.user,
                "database": session.login.database,
                "application": _get_application_name(session),
                "client": session.client.build_identity(session.login).address,
                "traffic_class": traffic_class,
                "statement": fingerprint(wait.text).text or "none",
                "elapsed_ms": violation.elapsed_ms,
                "limit_ms": violation.limit_ms,
            },
        )


def _find_wait(session: Session) -> SessionWait | None:
    """Return the running statement or idle transaction; None if the proxy or a slow client causes the delay."""
    if session.links.is_client_backlogged or session.server is None or session.delivery.is_unconfirmed:
        return None
    if (read := session.link.routed) is not None and read.text:
        return SessionWait(read, 1, read.text)
    queue = session.exchange.queue
    start_times = session.permit.since_ms, session.exchange.statement_started_ms
    if session.fast_path.has_batch or queue.head is not None or session.delivery.peek(Withholding.STATE_CHECK):
        batch = takewhile(lambda response: response.state is not ResponseState.SYNC, queue.pending())
        statements = max(1, sum(response.state is ResponseState.EXECUTE for response in batch))
        return SessionWait((start_times, queue.head), statements, session.exchange.find_running_sql() or b"")
    is_idle = queue.is_between_statements and session.waiting_since_s is None
    return SessionWait(start_times, 0) if is_idle and queue.status != m.IDLE else None


def _get_application_name(session: Session) -> str:
    """Return the server's current value, by which the agent also classifies the session."""
    return session.reported_parameters.get("application_name", "")


def _may_change_application_name(session: Session) -> bool:
    """Return whether a pending statement may set application_name, which the server reports only afterwards."""
    texts = (text for response in session.exchange.queue.pending() for text in (response.sql, *response.values) if text)
    return any(b"application_name" in text.lower() for text in texts)


def _terminate_on_timeout(session: Session, limit: str, *, is_idle: bool) -> bool:
    """End the session for exceeding the limit that ``limit`` describes; return False if it is committing."""
    if is_committing(session.exchange):
        return False
    if is_idle:
        session.terminate(build_idle_timeout_error(limit))
    else:
        session.terminate(build_statement_timeout_error(limit, may_commit=may_commit(session.exchange, session.links)))
    return True
