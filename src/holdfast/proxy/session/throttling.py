"""A session's wait for a throttled query, and the return of a running read to the queue.

A transaction that has only begun gives up its pooled connection while it waits, so that throttled queries cannot
exhaust the pool. Its *preamble*, the BEGIN and any SET LOCAL, is repeated on the next connection.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.server_activity import ThrottleRule
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.sql.session_effects import PinReason
from holdfast.core.sql.space_usage import adds_data
from holdfast.proxy.admission.query_limit import ThrottlePermit
from holdfast.proxy.admission.sampling import PRIMARY, get_server_name
from holdfast.proxy.admission.throttled_queries import Prediction
from holdfast.proxy.errors import build_writes_rejected_error
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import Writes
from holdfast.proxy.protocol.effects import CodeSummary
from holdfast.proxy.protocol.prerequisites import list_upcoming
from holdfast.proxy.protocol.replay_rules import summarize_batch
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.resend_rules import Action
from holdfast.proxy.protocol.responses import STREAMABLE
from holdfast.proxy.session.decisions import Decision, Reject, Restart, Wait
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits, WorkEnd
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.restart import plan_move, plan_requeue
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.work_facts import is_declared_safe, list_batch_statements

_ENDS_STATEMENT: Final = frozenset((m.COMMAND_COMPLETE, m.PORTAL_SUSPENDED, m.ERROR, m.READY_FOR_QUERY))
_WITHHELD_BYTES_MAX: Final = 32 << 20
"""More than the socket buffers can hold, so a statement that sends this much after the signal was not cancelled."""
_BEGIN_COMPLETE: Final = (
    m.message(m.COMMAND_COMPLETE, b"BEGIN\0"),
    m.message(m.COMMAND_COMPLETE, b"START TRANSACTION\0"),
)
_FLUSH: Final = m.message(m.FLUSH)
_QUERY_CANCELED: Final = "57014"
_MIN_WRITE_S: Final = 0.001
_MAX_WRITE_DELAY_S: Final = 5.0
_UNDELAYED_CLASS: Final = "critical"
DEADLOCK_ERROR: Final = m.error(
    "40P01",
    "canceling statement because its executions keep deadlocking",
    detail="It was waiting for a lock and blocked other sessions. The proxy now runs one execution at a time.",
    hint="Retry the statement. To prevent deadlocks, lock rows in a consistent order.",
)


class ThrottleCancellation:
    """The response to a statement that the throttle is canceling, which may have rows before the error.

    The session withholds it and the client's further input, so the signal cannot hit a later statement.

    `is_signalled` becomes true once no signal is in transit any more, or that can no longer be found out.
    """

    def __init__(self, *, is_deadlock: bool) -> None:
        self.is_deadlock = is_deadlock
        self._received_bytes = 0
        self.is_signalled = False
        self.is_confirmed: bool | None = None
        """True if the statement has ended with the cancellation; None while it is running."""
        self._decoder = FrameDecoder(STREAMABLE)

    def on_signalled(self) -> None:
        self.is_signalled = True

    def feed(self, data: bytes) -> None:
        self._received_bytes += len(data)
        try:
            buffer, frames = self._decoder.feed(data)
            for kind, start, end in frames:
                if self.is_confirmed is None and kind in _ENDS_STATEMENT and buffer[start:end] not in _BEGIN_COMPLETE:
                    report = m.read_error_report(buffer[start + HEADER_BYTES : end]) if kind == m.ERROR else None
                    self.is_confirmed = report is not None and report.sqlstate == _QUERY_CANCELED
        except ProtocolViolationError:
            self.is_confirmed = False
        if self.is_confirmed is None and self._received_bytes > _WITHHELD_BYTES_MAX:
            self.is_confirmed = False


class ThrottleHost(Protocol):
    """The members of `Session` by which `Throttle` acts on its running statement."""

    @property
    def phase(self) -> Phase: ...

    def is_unblocked(self) -> bool: ...

    def track_messages(self) -> None: ...

    def begin_cancellation(self, cancellation: ThrottleCancellation) -> Callable[[bool], None]: ...


class SessionThrottling:
    """A session's interface to `Throttle`. It is created when the session may first have to wait."""

    __slots__ = (
        *("_exchange", "_has_joined_burst", "_is_delayed", "_is_in_burst", "_is_query_running", "_is_writing"),
        *("_links", "_permits", "_session", "_waiter", "_write_s", "prediction", "throttle_permit", "usage"),
    )

    def __init__(self, session: ThrottleHost, exchange: Exchange, links: ServerLinks, permits: Permits) -> None:
        self._session = session
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self.throttle_permit = ThrottlePermit(self)
        self.usage = permits.usage
        self.prediction: Prediction | None = None
        self._is_in_burst = False  # `_waiter` is a wait for a burst window
        self._has_joined_burst = False  # a batch waits for that only once
        self._waiter: asyncio.Future[m.ErrorReport | None] | None = None
        self._is_query_running = False  # the batch has the query itself, not just a statement that leads to it
        self._is_writing = False
        self._is_delayed = False
        self._write_s = 0.0
        """Duration of the session's writes since its last delay."""

    def decide(self, request: Request) -> Decision:
        """Make a batch wait for its query's limit, if possible without a permit and a pooled connection."""
        queue = self._exchange.queue
        self._permits.set_throttled(self.throttle_permit.limit is not None)  # a class comment replaces the permit
        is_new_batch = queue.is_between_statements and queue.status != m.IN_FAILED_TRANSACTION
        is_due = is_new_batch and self._waiter is None and self._links.endpoint.throttle.may_delay_any
        if is_due and not self._restricts_write(request):
            self._request(list_upcoming(request.buffer, request.start, self._exchange.requests.texts))
        if self._waiter is None:
            return None
        if self._plan_move() is not None:
            self._permits.release(WorkEnd.DEFERRED)
        return Wait(self._wait, releases_server=not self._is_in_burst)

    def must_wait_to_route(self, sql: bytes) -> bool:
        """Take the permit for a single read that is about to go to a standby. On True, call `wait_to_route`."""
        self._request([sql])
        return self._waiter is not None

    async def wait_to_route(self, sql: bytes) -> Reject | None:
        """Wait until the read of `must_wait_to_route` may run. Return None then, or its rejection."""
        while (rejection := await self._await_turn()) is None and self.must_wait_to_route(sql):
            pass
        return rejection

    def _request(self, texts: Sequence[bytes]) -> None:
        """Take the permit that the statements of a batch need, if any, or else create the waiter."""
        throttle = self._links.endpoint.throttle
        if self.throttle_permit.limit is not None:
            self._is_query_running = any(
                throttle.is_query_of(self.throttle_permit.query, self.usage, sql) for sql in texts
            )
            return
        for sql in texts if throttle.counter.is_enforcing else ():
            if (prediction := throttle.predict(self._permits.admission, self.usage, sql)) is not None:
                self._request_limit(prediction, texts)
                return
        if self._has_joined_burst or self._permits.admission.traffic_class == _UNDELAYED_CLASS:
            return
        for sql in texts:
            self._waiter = throttle.join_burst(self.usage, sql)
            if self._waiter is not None:
                self._is_in_burst = True
                self._has_joined_burst = True
                return

    def _request_limit(self, prediction: Prediction, texts: Sequence[bytes]) -> None:
        throttle = self._links.endpoint.throttle
        self.throttle_permit.has_locks = self._may_block_others()
        if prediction.query.limit.rule is ThrottleRule.DEADLOCKS and self.throttle_permit.has_locks:
            return
        self.prediction = prediction
        self._is_query_running = any(throttle.is_query_of(prediction.query, self.usage, sql) for sql in texts)
        result = throttle.request(self, prediction)
        self._permits.set_throttled(self.throttle_permit.limit is not None)
        if result is True:
            return
        self._waiter = asyncio.get_running_loop().create_future()
        if result is not False:
            self._waiter.set_result(result)

    def _plan_move(self) -> Restart | None:
        """Return the way to wait without a connection. A routed transaction would not return to its standby."""
        return (
            None
            if self._is_in_burst or self._links.current.routed is not None
            else plan_move(self._exchange, self._links)
        )

    def _restricts_write(self, request: Request) -> bool:
        """Prepare the rejection or the delay of a batch that adds data, if the primary's agent asks for it.

        A transaction is delayed once, before it has locks, and in proportion to the session's earlier writes. Short
        transactions therefore wait far less than a bulk load.
        """
        restriction = self._links.endpoint.throttle.write_restriction
        if restriction is None or self._links.current.routed is not None:
            self._write_s = 0.0
            return False
        texts = list_upcoming(request.buffer, request.start, self._exchange.requests.texts, one_batch=True)
        if not any(map(adds_data, texts)):
            return False
        loop = asyncio.get_running_loop()
        if restriction.slowdown is None:
            self._waiter = loop.create_future()
            self._waiter.set_result(build_writes_rejected_error(restriction.reason))
            return True
        if self._is_delayed or self._permits.admission.traffic_class == _UNDELAYED_CLASS or self._may_block_others():
            self._is_writing = True
            return False
        delay_s = min(_MAX_WRITE_DELAY_S, restriction.slowdown * max(_MIN_WRITE_S, self._write_s))
        self._is_delayed = True
        self._write_s = 0.0
        self._waiter = waiter = loop.create_future()
        loop.call_later(delay_s, lambda: None if waiter.done() else waiter.set_result(None))
        return True

    def _may_block_others(self) -> bool:
        """Return whether the session may hold locks beyond those of a read, or cannot give up a pooled connection."""
        if PinReason.ADVISORY_LOCK in self._exchange.state.pins:
            return True
        if self._exchange.queue.status == m.IDLE or self._plan_move() is not None:
            return False
        may_have_written = self._exchange.queue.writes != Writes.NONE
        return may_have_written or self._links.current.pool_handle is not None

    async def _wait(self) -> Reject | Restart | None:
        """Wait until the statement may run. A `Restart` gives up the connection, and the wait then begins again."""
        waiter = self._waiter
        assert waiter is not None
        if self._links.server is not None and self._exchange.queue.status == m.IN_TRANSACTION:
            # Any message stops idle_in_transaction_session_timeout, as the statement itself would have.
            self._links.server.write(_FLUSH)
            if self._links.current.pool_handle is None:
                await asyncio.wait((waiter,), timeout=ProxyTimeouts.throttled_idle_timeout_ms / 1000)
            if not waiter.done() and (move := self._plan_move()) is not None:
                return move
        return await self._await_turn()

    async def _await_turn(self) -> Reject | None:
        assert self._waiter is not None
        error = await self._waiter
        self._waiter = None
        self._is_in_burst = False
        if error is None:
            return None
        self._links.endpoint.counters.record_shed(self._permits.admission.traffic_class)
        return Reject(error)

    def on_wait_ended(self, error: m.ErrorReport | None) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(error)

    def on_adopted(self, prediction: Prediction) -> None:
        self.prediction = prediction
        self.throttle_permit.is_trial = False
        self.throttle_permit.is_preferred = False
        self._permits.set_throttled(True)
        self._is_query_running = True
        self._session.track_messages()  # only the general path releases the permit

    def on_batch_end(self, *, is_idle: bool, is_last: bool) -> None:
        """Release the permit after the throttled query, or at the end of a transaction that never reached it.

        ``is_last`` is false if later batches of a pipeline are running, one of which may have the query.
        """
        limit = self.throttle_permit.limit
        if self._is_writing:
            self._write_s += time.monotonic() - self._exchange.sent_s
        self._is_writing = False
        self._is_delayed &= not is_idle
        self._has_joined_burst = False
        if limit is not None and is_last and self._waiter is None and (self._is_query_running or is_idle):
            throttle = self._links.endpoint.throttle
            duration_ms = (time.monotonic() - self._exchange.sent_s) * 1000 if self._is_query_running else 0.0
            server_name = PRIMARY if self._links.server is None else get_server_name(self._links.server)
            if self.usage.running_hash >= 0:  # otherwise the batch has only prepared the statement
                throttle.complete(self, self._permits.admission, server_name, duration_ms)
            throttle.release(self.throttle_permit)
        self._permits.set_throttled(self.throttle_permit.limit is not None)

    def release(self) -> None:
        """Release the permit of a statement that will not complete, or give up the wait for it."""
        self._permits.set_throttled(False)
        self.throttle_permit.is_trial = False  # an interrupted trial may have been expensive, and allows no other
        self._links.endpoint.throttle.release(self.throttle_permit)
        if self._waiter is not None and self._is_in_burst:
            self.on_wait_ended(None)  # so that the next one gets its turn
        self._waiter = None
        self._is_in_burst = False

    @property
    def is_interrupted(self) -> bool:
        return self._session.phase is Phase.CANCELING

    @property
    def keeps_deadlocking(self) -> bool:
        return self.throttle_permit.limit is not None and self.throttle_permit.limit.rule is ThrottleRule.DEADLOCKS

    def find_interruptible(self) -> ServerConnection | None:
        """Return the connection if it runs a transaction's first statement, which reads or deadlocks."""
        queue = self._exchange.queue
        if self.throttle_permit.limit is None or queue.head is None or self._links.current.routed is not None:
            return None
        if not (self._session.is_unblocked() and self._exchange.replies.is_between_messages):
            return None
        if self.keeps_deadlocking:  # it fails, and is not sent again
            is_single = len(list_batch_statements(self._exchange) or ()) == 1
            return (
                self._links.server if is_single and queue.status == m.IDLE and not self._exchange.state.pins else None
            )
        action, _ = plan_requeue(self._exchange, self._links, is_canceled=False)
        return self._links.server if action is Action.CANCEL else None

    def summarize_repeated(self) -> CodeSummary:
        """Return the code that would run again after a cancellation; an empty summary if it needs no check."""
        if self.keeps_deadlocking or is_declared_safe(self._links):
            return CodeSummary()
        return summarize_batch(self._exchange.attempt.sent or b"", self._exchange.state.prepared)

    def interrupt(self) -> Callable[[bool], None]:
        return self._session.begin_cancellation(ThrottleCancellation(is_deadlock=self.keeps_deadlocking))
