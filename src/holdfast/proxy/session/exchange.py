"""The record of the messages between a session's client and its server. It performs no I/O, and is compiled."""

from __future__ import annotations

import time
from itertools import filterfalse

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.prerequisites import is_lone_begin
from holdfast.proxy.protocol.request import STREAMED_CLIENT_MESSAGES
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.transaction_record import TransactionRecord
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.session.attempt import Attempt

_IDLE = m.IDLE  # a C variable when compiled


class Exchange:
    """The parser, the trackers and the current attempt of one session. Times are monotonic."""

    __slots__ = (
        *("attempt", "fast_batch", "is_forwarding", "parser", "record", "replies", "requests", "result_recorder"),
        *("sent_s", "state", "statement_started_ms"),
    )

    def __init__(self) -> None:
        self.parser = FrameDecoder(STREAMED_CLIENT_MESSAGES)
        """The client's input that has not been sent yet."""
        self.is_forwarding = False
        """True if the rest of a partly received message goes to the server."""
        self.requests = RequestTracker()
        self.state = SessionState()
        self.replies = ResponseTracker(self.requests, self.state, None)
        self.fast_batch = FastBatch()
        """The batch of `FastPath`, of which the trackers know nothing. It has no ``data`` if there is none."""
        self.attempt = Attempt()
        self.record: TransactionRecord | None = None
        """The open transaction, if the policy enables replay for the session."""
        self.result_recorder: ResultRecorder | None = None
        self.statement_started_ms = 0.0
        """The start of the last statement inside a transaction."""
        self.sent_s = 0.0
        """The time of the last request to a server with no pending response."""

    @property
    def queue(self) -> ResponseQueue:
        return self.replies.queue

    def find_running_sql(self) -> bytes | None:
        """Return the text of the oldest unanswered statement, preferably not a lone BEGIN; None if there is none."""
        if self.fast_batch.data:
            return self.fast_batch.text
        texts = [response.sql for response in self.replies.queue.pending() if response.sql is not None]
        # The server sends the response to a BEGIN only at the end of its batch.
        return next(filterfalse(is_lone_begin, texts), texts[0] if texts else None)

    def record_for_replay(self, data: bytes) -> None:
        """Add client messages that are being forwarded to the record, if there is one."""
        is_first = self.record is not None and self.record.add_request(data, self.replies.queue.status == _IDLE)
        if is_first and self.state.previous_prepared:
            self.state.previous_prepared.clear()

    def record_response(self, output: bytes, *, is_pending: bool) -> None:
        """Record output that `replies` has just returned. ``is_pending`` tells whether a request awaited it."""
        if self.replies.completed_count:
            self.attempt.end()
        self.attempt.record_response(output)
        recorder = self.result_recorder
        if recorder is not None and not recorder.add(output):
            self.result_recorder = None
        elif recorder is not None and self.replies.became_idle:
            self.result_recorder = None
            if recorder.has_single_result():
                recorder.finish()
        if self.replies.became_idle:
            self.clear_record()
        elif self.record is not None and output and is_pending:
            self.record.add_response(output, self.sent_s, time.monotonic())

    def clear_record(self) -> None:
        if self.record is not None:
            self.record.clear()

    def forget_connection(self) -> None:
        """Discard what applies only to the server connection that the session is leaving, except pending responses."""
        self.is_forwarding = False
        self.result_recorder = None
        self.requests.clear_portals()
        self.attempt.rule_out_resend()
