"""A session's wait for a throttled query, and the return of a running read to the queue.

A transaction that has only begun gives up its pooled connection while it waits, so that throttled queries cannot
exhaust the pool. Its *preamble*, the BEGIN and any SET LOCAL, is repeated on the next connection.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from holdfast.admission.query_cost import EXPENSIVE_MS
from holdfast.admission.query_limit import ThrottlePermit, ThrottleRule
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.proxy.errors import build_writes_rejected_error
from holdfast.proxy.pool.server_connection import ServerConnection, ServerHandler, ServerUnavailableError
from holdfast.proxy.protocol.commit_tracking import Writes
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.message_actions import WORK_STARTING_MESSAGES
from holdfast.proxy.protocol.prerequisites import (
    begins_transaction,
    is_lone_begin,
    is_preamble,
    list_executed,
    list_upcoming,
)
from holdfast.proxy.protocol.replay_rules import IneligibleReason
from holdfast.proxy.protocol.response_queue import ResponseQueue
from holdfast.proxy.protocol.responses import STREAMABLE
from holdfast.proxy.session.fast_path import FastPath
from holdfast.sql.readonly import is_read_only
from holdfast.sql.session_effects import PinReason
from holdfast.sql.space_usage import adds_data

_ENDS_STATEMENT: Final = frozenset((m.COMMAND_COMPLETE, m.PORTAL_SUSPENDED, m.ERROR, m.READY_FOR_QUERY))
_WITHHELD_BYTES_MAX: Final = 32 << 20
"""More than the socket buffers can hold, so a statement that sends this much after the signal was not cancelled."""
_BEGIN_COMPLETE: Final = m.message(m.COMMAND_COMPLETE, b"BEGIN\0")
_BATCH_ENDS: Final = frozenset((m.QUERY, m.SYNC))
_QUERY_CANCELED: Final = "57014"
_MIN_WRITE_S, _MAX_WRITE_DELAY_S = 0.001, 5.0
_UNDELAYED_CLASS: Final = "critical"
_DEADLOCK_ERROR: Final = m.error(
    "40P01",
    "canceling statement because its executions keep deadlocking",
    detail="It was waiting for a lock and blocked other sessions. The proxy now runs one execution at a time.",
    hint="Retry the statement. To prevent deadlocks, lock rows in a consistent order.",
)


class SessionThrottling:
    """A session's interface to `Throttle`. It is created when the session first meets a throttled query."""

    __slots__ = (
        *("_interruption", "_is_delayed", "_is_query_running", "_is_writing", "_resume", "_session", "_waiter"),
        *("_write_s", "preamble", "throttle_permit"),
    )

    def __init__(self, session: FastPath, resume: Callable[[], object]) -> None:
        """``resume`` makes the session process its buffered input."""
        self._session, self._resume = session, resume
        self.throttle_permit = ThrottlePermit(self)
        self.preamble: tuple[bytes, ...] = ()
        """Set while the open transaction has no server connection."""
        self._waiter: asyncio.Future[m.ErrorReport | None] | None = None
        self._is_query_running = False  # the batch has the query itself, not just a statement that leads to it
        self._interruption: _Interruption | None = None
        self._is_writing = self._is_delayed = False
        self._write_s = 0.0
        """Duration of the session's writes since its last delay."""

    def must_wait(self, kind: int, buffer: bytes, start: int) -> bool:
        """Return whether the session must call `wait` before it forwards the message at ``start``."""
        session, throttle_permit = self._session, self.throttle_permit
        throttle, permit, queue = session.endpoint.throttle, session.permit, session.response_queue
        permit.is_throttled |= throttle_permit.limit is not None  # a class comment replaces the permit
        if kind not in WORK_STARTING_MESSAGES or not queue.is_between_statements:
            return False
        if queue.status == m.IN_FAILED_TRANSACTION or not (session.server is None or session.server.target.is_primary):
            return False
        if self._restricts_write(buffer, start):
            return self._step_aside()
        texts = list_upcoming(buffer, start, session.requests.texts)
        if (held := throttle_permit.limit) is not None:
            self._is_query_running = any(throttle.is_query_of(held, sql) for sql in texts)
            return False
        limits = ((throttle.find_limit(permit, sql), sql) for sql in texts)
        limit, sql = next((pair for pair in limits if pair[0] is not None), (None, b""))
        if limit is None:
            return False
        throttle_permit.has_locks = self._may_block_others()
        if limit.rule is ThrottleRule.DEADLOCKS and throttle_permit.has_locks:
            return False
        self._is_query_running = throttle.is_query_of(limit, sql)
        result = throttle.request(limit, throttle_permit, permit)
        permit.is_throttled |= throttle_permit.limit is not None
        if result is True:
            return False
        self._waiter = asyncio.get_running_loop().create_future()
        if result is not False:
            self._waiter.set_result(result)
        return self._step_aside()

    def _step_aside(self) -> bool:
        """Release the permit and the pooled connection for the time of the wait, if possible. Return True."""
        if self._find_preamble() is not None:
            self._session.endpoint.admission.defer(self._session.permit)
            self._session.release_pooled_server()
        return True

    def _restricts_write(self, buffer: bytes, start: int) -> bool:
        """Prepare the rejection or the delay of a batch that adds data, if the primary's agent asks for it.

        A transaction is delayed once, before it has locks, and in proportion to the session's earlier writes. Short
        transactions therefore wait far less than a bulk load.
        """
        session, restriction = self._session, self._session.endpoint.throttle.write_restriction
        if restriction is None:
            self._write_s = 0.0
            return False
        if not any(map(adds_data, list_upcoming(buffer, start, session.requests.texts, one_batch=True))):
            return False
        loop = asyncio.get_running_loop()
        if restriction.slowdown is None:
            self._waiter = loop.create_future()
            self._waiter.set_result(build_writes_rejected_error(restriction.reason))
            return True
        if self._is_delayed or session.permit.traffic_class == _UNDELAYED_CLASS or self._may_block_others():
            self._is_writing = True
            return False
        delay_s = min(_MAX_WRITE_DELAY_S, restriction.slowdown * max(_MIN_WRITE_S, self._write_s))
        self._is_delayed, self._write_s = True, 0.0
        self._waiter = waiter = loop.create_future()
        loop.call_later(delay_s, lambda: None if waiter.done() else waiter.set_result(None))
        return True

    def _may_block_others(self) -> bool:
        """Return whether the session may hold locks beyond those of a read, or cannot give up a pooled connection."""
        session = self._session
        if PinReason.ADVISORY_LOCK in session.state.pins:
            return True
        if session.response_queue.status == m.IDLE or self._find_preamble():
            return False
        may_have_written = session.response_queue.writes != Writes.NONE
        return may_have_written or session.pool_handle is not None

    def _find_preamble(self, *, is_running: bool = False) -> tuple[bytes, ...] | None:
        """Return the statements that repeat the open transaction; None if the session may hold locks or other state."""
        session = self._session
        if session.state.pins or session.state.prepared_by_sql:
            return None
        if session.response_queue.status == m.IDLE or self.preamble:
            return self.preamble
        texts = tuple(filter(None, session.activity.list_all_texts() or ()))[: -1 if is_running else None]
        has_cursor = any(session.requests.portals) and not is_running
        if not texts or has_cursor or session.state.has_uncommitted or not begins_transaction(texts[0]):
            return None
        return texts if all(map(is_preamble, texts)) else None

    async def wait(self) -> m.ErrorReport | None:
        """Wait until the statement may run, or return the error with which it is rejected."""
        session, waiter, preamble = self._session, self._waiter, self._find_preamble()
        assert waiter is not None
        if preamble and session.pool_handle is None:  # a longer wait could run into an idle-in-transaction timeout
            await asyncio.wait((waiter,), timeout=ProxyTimeouts().throttled_idle_timeout_ms / 1000)
        server, preamble = session.server, self._find_preamble()
        if preamble and server is not None and server.is_settled and not waiter.done():
            await self._give_up_server(server, preamble)
        if (error := await waiter) is not None:
            self._fail_transaction()
        self._waiter = None
        return error

    async def _give_up_server(self, server: ServerConnection, preamble: tuple[bytes, ...]) -> None:
        session = self._session
        session.server, self.preamble = None, preamble
        session.requests.clear_portals()
        if session.pool_handle is None:
            server.close()
            return
        server.detach()
        try:
            async with asyncio.timeout(ProxyTimeouts().session_restore_timeout_ms / 1000):
                await server.query("ROLLBACK")
        except (ServerUnavailableError, ProtocolViolationError, TimeoutError):
            server.drop()
        except asyncio.CancelledError:
            server.drop()
            raise
        else:
            if server.has_unconfirmed_cancel:
                server.drop()
            else:
                session.pool_handle.release(session.state, server, time.monotonic())

    def _fail_transaction(self) -> None:
        """Roll back the open transaction, which must not commit without the statement. A pinned session is ended."""
        session, self.preamble = self._session, ()
        if session.response_queue.status != m.IN_TRANSACTION or session.state.pins:
            return
        self._drop_server(m.IN_FAILED_TRANSACTION)
        session.state.on_connection_lost()
        session.activity.clear()

    def _drop_server(self, status: int) -> None:
        session = self._session
        server, session.server, session.replies.queue = session.server, None, ResponseQueue(status)
        if server is not None:
            server.drop()
        if session.record is not None and status == m.IDLE:
            session.record.clear()
        elif session.record is not None:
            session.record.discard(IneligibleReason.CANCELED)
        session.requests.clear_portals()
        session.endpoint.admission.release_unused(session.permit)

    def on_wait_ended(self, error: m.ErrorReport | None) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(error)

    def on_adopted(self) -> None:
        self._session.permit.is_throttled = self._is_query_running = True
        self._session.fall_back()  # only the general path releases the permit

    def on_batch_end(self, *, is_idle: bool) -> None:
        """Release the permit after the throttled query, or at the end of a transaction that never reached it."""
        session, limit = self._session, self.throttle_permit.limit
        if self._is_writing:
            self._write_s += time.monotonic() - session.sent_s
        self._is_writing, self._is_delayed = False, self._is_delayed and not is_idle
        if limit is not None and (self._is_query_running or is_idle):
            if self._is_query_running:
                duration_ms = (time.monotonic() - session.sent_s) * 1000
                limit.record_duration(duration_ms)
                session.permit.is_suspect &= duration_ms >= EXPENSIVE_MS
            session.endpoint.throttle.complete(limit, self.throttle_permit, has_run=self._is_query_running)
            self._is_query_running = False

    def release(self) -> None:
        """Release the permit of a statement that will not complete, or give up the wait for it."""
        session = self._session
        session.permit.is_throttled = False
        session.endpoint.throttle.release(self.throttle_permit)
        if self._waiter is not None or self.preamble:
            self._waiter = None
            self._fail_transaction()

    @property
    def is_interrupted(self) -> bool:
        return self._interruption is not None and self._interruption.server is self._session.server

    @property
    def keeps_deadlocking(self) -> bool:
        return self.throttle_permit.limit is not None and self.throttle_permit.limit.rule is ThrottleRule.DEADLOCKS

    def find_interruptible(self) -> ServerConnection | None:
        """Return the connection if it runs a transaction's first statement, which reads or deadlocks."""
        session, data = self._session, self._session.retryable_batch
        if self.is_interrupted or self.throttle_permit.limit is None or not session.is_unblocked():
            return None
        if session.response_queue.head is None or self._find_preamble(is_running=True) is None:
            return None
        if not (data and session.client_parser.is_empty and session.replies.is_between_messages):
            return None
        kinds = [kind for kind, _, _ in iter_messages(data)]
        if kinds.count(m.BIND) != kinds.count(m.EXECUTE) or kinds[-1] not in _BATCH_ENDS:
            return None
        *before, last = list(list_executed(data, 0, session.requests.texts)) or [b""]
        is_single = _BATCH_ENDS.isdisjoint(kinds[:-1]) and (not before or session.response_queue.status == m.IDLE)
        if self.keeps_deadlocking:
            return session.server if is_single and not before and session.response_queue.status == m.IDLE else None
        return session.server if is_single and all(map(is_lone_begin, before)) and is_read_only(last) else None

    def interrupt(self) -> Callable[[bool], None]:
        session = self._session
        assert session.server is not None
        preamble, error = (
            self._find_preamble(is_running=True) or (),
            _DEADLOCK_ERROR if self.keeps_deadlocking else None,
        )
        on_end = partial(self._requeue, session.retryable_batch, preamble, error)
        self._interruption = _Interruption(session, session.server, on_end)
        return self._interruption.on_signalled

    def _requeue(
        self, data: bytes, preamble: tuple[bytes, ...], error: m.ErrorReport | None, is_cancelled: bool
    ) -> bool:
        """Queue the cancelled batch again, or answer it with ``error``. Return False to forward the response."""
        session, self._interruption = self._session, None
        if not is_cancelled or session.retryable_batch is not data:  # the client has cancelled it as well
            return False
        self._drop_server(session.response_queue.status)
        self.release()
        self.preamble, session.rejection = preamble, error
        session.activity.clear()
        for sql in preamble:
            session.activity.add(sql)
        session.client_parser.append(data)
        self._resume()
        return True


class _Interruption:
    """The `ServerHandler` of a statement that is being cancelled.

    It withholds the response, which may have rows before the error, and the client's further input. The signal
    therefore cannot hit a later statement.
    """

    def __init__(self, session: FastPath, server: ServerConnection, on_end: Callable[[bool], bool]) -> None:
        self._session, self.server, self._on_end = session, server, on_end
        self._data = bytearray()
        self._decoder = FrameDecoder(STREAMABLE)
        self._is_signalled = False
        self._is_cancelled: bool | None = None
        server.attach(self)
        session.client.pause_reading(True)

    def on_signalled(self, is_certain: bool) -> None:
        self._is_signalled = True
        if self._session.server is self.server and not is_certain:
            self.server.abort("the server did not confirm the cancellation of a throttled statement")
        self._proceed()

    def _proceed(self) -> None:
        session, server = self._session, self.server
        if session.server is not server:
            return
        server.pause_reading(not self._is_signalled)
        if self._is_signalled and self._is_cancelled is not None and not self._on_end(self._is_cancelled):
            server.attach(session)
            server.pause_reading(session.is_client_backlogged)
            session.client.pause_reading(False)
            session.on_server_data(bytes(self._data))

    def on_server_data(self, data: bytes) -> None:
        self._data += data
        try:
            buffer, frames = self._decoder.feed(data)
            for kind, start, end in frames:
                if self._is_cancelled is None and kind in _ENDS_STATEMENT and buffer[start:end] != _BEGIN_COMPLETE:
                    report = m.read_error_report(buffer[start + HEADER_BYTES : end]) if kind == m.ERROR else None
                    self._is_cancelled = report is not None and report.sqlstate == _QUERY_CANCELED
        except ProtocolViolationError:
            self._is_cancelled = False
        if self._is_cancelled is None and len(self._data) > _WITHHELD_BYTES_MAX:
            self._is_cancelled = False
        self._proceed()

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        self._session.client.pause_reading(False)
        cast(ServerHandler, self._session).on_server_lost(server, reason)

    def on_server_backpressure(self, is_backlogged: bool) -> None: ...
