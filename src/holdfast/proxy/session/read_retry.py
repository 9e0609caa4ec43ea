"""Transparent retry of a read whose server was lost.

A batch is retried if it was sent on its own outside a transaction, its text is read-only (`sql.readonly`), and the
client has received none of its response. It is retried once, not counting other connections that were lost with the
same server. The retry runs in a READ ONLY transaction, so that PostgreSQL rejects a hidden write (a function behind a
view, for example) instead of executing it twice.
"""

from __future__ import annotations

import time
from typing import Final

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.proxy.errors import build_outcome_unknown_error
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import build_extended_query, build_read_only_messages, has_parameters
from holdfast.proxy.protocol.fast_batch import BATCH_BYTES_MAX, FastBatch, iter_messages
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES, PendingResponse, ResponseState
from holdfast.proxy.protocol.responses import STREAMABLE
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.injected_messages import InjectedMessages, register_injected
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.sql.readonly import is_read_only

_READ_ONLY_VIOLATION: Final = "25006"
_QUERY_CANCELED: Final = "57014"
_ENDS_STATEMENT: Final = frozenset((m.COMMAND_COMPLETE, m.ERROR, m.READY_FOR_QUERY))


def record_request(session: FastPath, data: bytes) -> None:
    """Remember ``data`` for a retry if it arrives with nothing else in progress."""
    is_standalone = session.response_queue.is_settled and session.client_parser.is_empty
    session.retryable_batch = data if is_standalone and len(data) <= BATCH_BYTES_MAX else b""


def record_response(session: FastPath, out: bytes) -> None:
    """Rule out a retry once the client receives anything but asynchronous messages."""
    if any(kind not in ASYNC_MESSAGES for kind, _, _ in iter_messages(out)):
        session.retryable_batch = b""


def is_retryable(session: FastPath, lost_server: ServerConnection, previous: ReadRetry | None) -> bool:
    """Return whether the batch in progress may be executed again after the loss of ``lost_server``."""
    data, queue = session.retryable_batch, session.response_queue
    if not data or queue.status != m.IDLE or queue.is_between_statements or list_fatal_pins(session):
        return False
    if previous is not None and previous.data is data and not previous.is_same_loss(lost_server):
        return False  # the retry was lost as well
    ran_ms = time.monotonic() * 1000 - max(session.permit.since_ms, session.statement_started_ms)
    if ran_ms > ProxyTimeouts().max_retryable_read_ms:
        return False  # the statement may have crashed the server
    batch = FastBatch()
    if not batch.try_begin(data, session.requests.texts) or not is_read_only(batch.text):
        return False
    if session.endpoint.quarantine.is_quarantined(batch.text):
        return False  # the retry would reach the next server before the crash report arrives
    return not (batch.is_simple and has_parameters(batch.text))  # as an extended query, it would fail differently


class ReadRetry:
    """The retry of one batch, from the loss of its server until its statement ends."""

    __slots__ = ("_first_loss", "_response_parser", "_session", "data", "is_finished", "is_sent", "reason")

    def __init__(
        self, session: FastPath, lost_server: ServerConnection, reason: str, previous: ReadRetry | None
    ) -> None:
        self._session = session
        self.data: bytes = session.retryable_batch
        self.reason = reason
        self.is_sent = self.is_finished = False
        self._first_loss: tuple[str, float] = (lost_server.target.node, time.time())
        if previous is not None and previous.data is self.data:
            self._first_loss = previous._first_loss
        self._response_parser = FrameDecoder(STREAMABLE)

    def is_same_loss(self, server: ServerConnection) -> bool:
        """Return whether ``server`` is another connection to the first lost node, opened before that loss."""
        node, lost_s = self._first_loss
        return server.target.node == node and server.connected_at_s < lost_s

    def force_read_only(self, kind: int, buffer: bytes, start: int) -> InjectedMessages | None:
        """Make the transaction READ ONLY before the batch's first message; return the replacement for a Query."""
        session = self._session
        if self.is_sent or session.server is None:
            return None
        if not buffer.startswith(self.data, start):
            self.is_finished = True
            return None
        self.is_sent = True
        messages = build_read_only_messages()
        if kind != m.QUERY:
            session.server.write(register_injected(session.response_queue, messages))
            return None
        end = PendingResponse(ResponseState.SYNC, is_converted_query=True)
        messages += [*build_extended_query(self.data[HEADER_BYTES:-1]), (m.SYNC_MESSAGE, end)]
        session.state.remove_prepared(b"")  # a simple Query destroys the unnamed statement
        return InjectedMessages(register_injected(session.response_queue, messages), None, replaces_message=True)

    def filter_response(self, out: bytes) -> bytes:
        """Replace a read-only violation with an unknown-outcome error: the first attempt may have written."""
        if not self.is_sent:
            return out
        data, frames = self._response_parser.feed(out)
        for kind, start, end in frames:
            if kind not in _ENDS_STATEMENT:
                continue
            self.is_finished = True
            if (
                kind == m.ERROR
                and m.read_error_report(data[start + HEADER_BYTES : end]).sqlstate == _READ_ONLY_VIOLATION
            ):
                return data[:start] + build_outcome_unknown_error(self.reason).encode() + data[end:]
            break
        return out

    def adjust_error(self, report: m.ErrorReport) -> m.ErrorReport:
        """Replace a rejection, which would claim that the statement was never executed."""
        return report if report.sqlstate == _QUERY_CANCELED else build_outcome_unknown_error(self.reason)
