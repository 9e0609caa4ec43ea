"""Tracking and filtering of the messages that a server sends to a client."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import CONTINUED, HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.parameters import ServerParameters, intern_parameters
from holdfast.core.sql.syntax import SYNTAX_PARAMETERS
from holdfast.proxy.net.limits import PROCESS_ID_BASE, TURN_MESSAGES_MIN, TURN_S, WITHHELD_BYTES_MAX
from holdfast.proxy.protocol.commit_tracking import Writes, classify_writes
from holdfast.proxy.protocol.long_messages import LONG_MESSAGE_BYTES, LongMessages
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState, ResponseStep
from holdfast.proxy.protocol.session_state import DroppedStatements, SessionState
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.protocol.statement_descriptions import (
    CHANGED_ERROR,
    CHANGED_MARKER,
    UNMATCHABLE,
    compute_shape,
    is_result_type_changed,
)

STREAMABLE: Final = frozenset((m.DATA_ROW, m.COPY_DATA, m.FUNCTION_RESULT))
_INSPECTED: Final = frozenset((m.ERROR, m.NOTICE, m.PARAMETER_STATUS))
_RESULTS: Final = frozenset((m.COMMAND_COMPLETE, m.PORTAL_SUSPENDED, m.FUNCTION_RESULT))
_SUCCESSES: Final = _RESULTS | {
    *(m.PARSE_COMPLETE, m.BIND_COMPLETE, m.CLOSE_COMPLETE, m.PARAMETER_DESCRIPTION, m.ROW_DESCRIPTION, m.NO_DATA),
    m.DATA_ROW,
}
_COMMIT_RESPONSES: Final = (m.message(m.COMMAND_COMPLETE, b"COMMIT\0"), m.ready_for_query(m.IDLE))
_SENDER_PID_END: Final = HEADER_BYTES + 4
_QUOTED_CHARACTERS_MAX: Final = 2000
"""Limit for a fatal error's text in the proxy's own errors and log, which excludes the substitute of a stand-in."""
_INSUFFICIENT_PRIVILEGE: Final = "42501"
_SYNC_REP_WAIT_ROUTINE: Final = "SyncRepWaitForLSN"
"""Routine that warns of an interrupted synchronous replication wait. The server then reports success anyway."""


class ResponseTracker:
    """The server-to-client half of a session.

    `feed` advances the `queue`, applies completed statements to the session's state, and removes the responses to
    hidden messages. After each call, the session must look at `abandon_reason`, `completed_count` and `became_idle`.
    """

    __slots__ = (
        "_backend",
        "_decoder",
        "_names",
        "_parameters",
        "_requests",
        "_state",
        "abandon_reason",
        "became_idle",
        "completed_count",
        "error",
        "fatal",
        "has_failed",
        "has_written",
        "is_commit_unconfirmed",
        "long_reports",
        "process_id",
        "queue",
        "reported_parameters",
        "token_row",
    )

    def __init__(self, requests: RequestTracker, state: SessionState, names: PreparedStatementMap | None) -> None:
        self.queue = ResponseQueue()
        self.reported_parameters = intern_parameters({})
        """Parameters reported to the client. The object is shared between sessions and must not be modified."""
        self.abandon_reason: str | None = None
        """If set, the connection must be closed, and its last message must not be forwarded."""
        self.fatal: m.ErrorReport | None = None
        """The error with which the server ended the session; valid only while `abandon_reason` is set."""
        self.is_commit_unconfirmed = False
        """True if the connection is abandoned because a synchronous replication wait was interrupted."""
        self.became_idle = False
        """True if the last `feed` left no pending response and no open transaction."""
        self.completed_count = 0
        """Number of client queries and batches that the last `feed` completed."""
        self.error = b""
        """The last ErrorResponse that the last `feed` returned, if any."""
        self.has_failed = False
        """True if the last completed batch contained an error."""
        self.has_written = False
        """True if the transaction is known to have changed rows. The session clears it when the transaction ends."""
        self._requests = requests
        self._state = state
        self._names = names
        self._decoder = FrameDecoder(STREAMABLE)
        self.long_reports: LongMessages | None = None
        """The original of the last error, notice or parameter for which `feed` has returned a stand-in."""
        self._parameters = ServerParameters()
        self._backend = BackendState()
        self.token_row: bytes | None = None
        """The body of the message in which the server returned the LSN of the last commit token."""
        self.process_id = 0
        """The process ID that the proxy gave the client in BackendKeyData."""

    @property
    def inside_frame(self) -> bool:
        """True if a large message has been forwarded in part."""
        return self._decoder.inside_frame

    @property
    def is_between_messages(self) -> bool:
        return self._decoder.is_empty

    @property
    def sqlstate(self) -> str:
        """The SQLSTATE of `error`; empty if there is none."""
        return m.read_error_report(self.error[HEADER_BYTES:]).sqlstate if self.error else ""

    def reset(self, status: int) -> None:
        """Expect no response any more, and continue in the transaction ``status``."""
        self.queue = ResponseQueue(status)
        self.abandon_reason = None
        self.fatal = None
        self.is_commit_unconfirmed = False
        self.has_written = False
        if not self.is_between_messages:
            self._decoder = FrameDecoder(STREAMABLE)
            self.long_reports = None

    def set_reported_parameters(self, parameters: dict[str, str]) -> None:
        self.reported_parameters = intern_parameters(parameters)

    def set_names(self, names: PreparedStatementMap | None) -> None:
        self._names = names

    def attach(self, status: int, parameters: ServerParameters, backend: BackendState) -> dict[str, str]:
        """Switch to another server connection, and return the parameters that must be reported to the client."""
        self.reset(status)
        self._parameters = parameters
        self._backend = backend
        if parameters == self.reported_parameters:
            return {}
        changed = {name: value for name, value in parameters.items() if self.reported_parameters.get(name) != value}
        self.reported_parameters = intern_parameters({**self.reported_parameters, **changed})
        return changed

    def try_attach_fast(self, parameters: ServerParameters, backend: BackendState) -> bool:
        """Switch connections if no reported parameter differs. No response may be pending."""
        reported = self.reported_parameters
        if (
            parameters.equality_key is None or parameters.equality_key is not reported.equality_key
        ) and not parameters.equals(reported):
            return False
        self._parameters = parameters
        self._backend = backend
        return True

    def buffer_partial(self, data: bytes) -> None:
        """Take over the start of an incomplete message from the fast path."""
        if data:
            self._decoder.append(data)

    def reports_success(self, data: bytes) -> bool:
        """Return whether `feed` would complete a statement or a batch without an error.

        What precedes a tracked commit does not count, because the proxy has made the server send it early.
        """
        if self.long_reports is not None and (incomplete := self.long_reports.incomplete) is not None:
            return len(data) > incomplete.missing_bytes
        buffer, frames = self._decoder.peek(data)
        has_failed = self.queue.batch_failed
        is_early = not has_failed and any(response.token is not None for response in self.queue.pending())
        for kind, start, end in frames:
            is_early = is_early and kind != m.ERROR and buffer[start:end] not in _COMMIT_RESPONSES
            if is_early and kind != m.NOTICE:
                continue
            if kind == m.COMMAND_COMPLETE or (kind == m.READY_FOR_QUERY and not has_failed):
                return True
            if kind == m.NOTICE and m.read_error_report(buffer[start + 5 : end]).routine == _SYNC_REP_WAIT_ROUTINE:
                break
            if kind in (m.ERROR, m.READY_FOR_QUERY):
                has_failed = kind == m.ERROR
        return False

    def feed(
        self, data: bytes, unread: Callable[[bytes], None] | None = None, clock: Callable[[], float] = float
    ) -> bytes:
        """Process server data and return the bytes to forward. Raises `ProtocolViolationError`.

        After `TURN_S` on ``clock``, the remaining data is passed to ``unread``, if given, and counts as not received.
        """
        if self.long_reports is not None:
            data = self.long_reports.feed(data)
        queue = self.queue
        names = self._names
        self.became_idle = False
        self.completed_count = 0
        self.error = b""
        if queue.withholds_result and self._try_withhold(data):
            return b""
        began_s = clock()
        buffer, frames = self._decoder.feed(data)
        decoded_s = clock()
        until_s = decoded_s + max(TURN_S, decoded_s - began_s)  # the next turn decodes the rest again
        out = b""  # output that precedes a removed or replaced message
        begin = 0
        end = 0
        for index, (kind, start, end) in enumerate(frames):
            if unread and index >= TURN_MESSAGES_MIN and clock() > until_s and queue.head is not None:
                self._decoder = FrameDecoder(STREAMABLE)
                unread(buffer[start:])
                return out + buffer[begin:start]
            if kind == CONTINUED:
                continue
            if kind in _INSPECTED and self._inspect_message(kind, buffer[start + 5 : end]):
                return out + buffer[begin:start]
            head = queue.head
            # The response to a simple query has notices and errors before the description and the command tag.
            if head is not None and head.deferred and not (head.is_converted_query and kind in (m.NOTICE, m.ERROR)):
                out += buffer[begin:start] + (b"" if queue.batch_failed else head.deferred)
                begin = start
                head.deferred = b""
            if kind == m.NOTIFICATION:
                out += buffer[begin:start] + self._translate_notification(buffer[start:end])
                begin = end
                continue
            if kind == m.NOTICE and head is not None and head.is_token_statement:  # from debug_print_plan, for example
                out += buffer[begin:start]
                begin = end
            step = queue.on_received(kind)
            if head is not None and head.shape_targets is not None:
                self._record_shape(head, kind, buffer[start + 5 : end])
            if kind in _RESULTS and head is not None and not head.is_hidden:
                self._record_writes(kind, head, buffer[start + 5 : end])
            if step is ResponseStep.CONTINUE:
                if head is not None and head.is_hidden:
                    out += buffer[begin:start]
                    begin = end
                    if head.is_token_statement:
                        self.token_row = buffer[start + 5 : end]
                continue
            if kind == m.ERROR and head is not None:
                out += buffer[begin:start] + self._handle_error(head, buffer[start:end])
                begin = end
            if step is ResponseStep.READY:
                self._on_ready(head, buffer[start + 5])
                if head is not None and head.is_hidden:
                    out += buffer[begin:start]
                    begin = end
                else:
                    self.completed_count += 1
            elif head is not None:
                dropped = self._requests.on_complete(self._state, kind, head, buffer, start, end)
                if step is ResponseStep.DONE or step is ResponseStep.STATEMENT_COMPLETE:
                    if names is not None:
                        self._update_prepared_names(names, head, dropped)
                    if head.is_hidden or head.is_suppressed or (kind == m.NO_DATA and head.is_converted_query):
                        out += buffer[begin:start]
                        begin = end
                    elif head.successor is not None:
                        head.successor.deferred = buffer[start:end]
                        out += buffer[begin:start]
                        begin = end
        if self._decoder.incomplete_size_bytes > LONG_MESSAGE_BYTES and self._decoder.next_kind in _INSPECTED:
            self.long_reports = self.long_reports or LongMessages(is_request=False)
            self.long_reports.take_over(self._decoder)
        return out + buffer[begin:end] if out else buffer[begin:end]

    def _try_withhold(self, data: bytes) -> bool:
        """Leave ``data`` untracked in the decoder, if it only continues a result whose commit is still to come.

        After a loss, the statement can then be sent again, because the client has seen nothing of it.
        """
        if self._decoder.buffered_bytes + len(data) > WITHHELD_BYTES_MAX:
            self.queue.withholds_result = False
            return False
        buffer, frames = self._decoder.peek(data)
        is_executed = False
        for kind, start, end in frames:
            is_executed |= kind in _RESULTS
            if is_executed and kind in (m.NOTICE, m.ERROR) and self._inspect_message(kind, buffer[start + 5 : end]):
                break
            if kind not in _SUCCESSES and not (is_executed and kind == m.NOTICE):
                return False
        self._decoder.append(data)
        return True

    def peek_result(self, unconfirmed: bytes) -> bytes:
        """Return the withheld result of a write outside a block. ``unconfirmed`` is data that `feed` has not seen."""
        if not self.queue.withholds_result:
            return b""
        buffer, frames = self._decoder.peek(unconfirmed)
        frames = list(takewhile(lambda frame: frame[0] not in (m.ERROR, m.READY_FOR_QUERY), frames))
        return b"".join(buffer[start:end] for kind, start, end in frames if kind in _SUCCESSES)

    def release_result(
        self, result: bytes, pending: Sequence[PendingResponse]
    ) -> tuple[bytes, tuple[PendingResponse, ...]]:
        """Process the `peek_result` of a lost connection, whose write has turned out to have committed.

        Return the output for the client, and those of the ``pending`` responses that it leaves unanswered.
        """
        status = self.queue.status
        self.queue = ResponseQueue(m.IDLE, pending)
        output = self.feed(result)
        remaining = tuple(self.queue.pending())
        self.token_row = None
        self.reset(status)
        return output, remaining

    def _on_ready(self, head: PendingResponse | None, status: int) -> None:
        queue = self.queue
        self.has_failed = failed = queue.batch_failed
        queue.on_ready(status)
        self._state.on_ready(queue.status, failed)
        if head is not None and (head.is_simple or head.is_converted_query):
            self._state.remove_prepared(b"")  # a simple query drops the unnamed statement
        self._requests.on_ready(self._state, failed, queue.is_between_statements)
        self.became_idle = queue.is_idle
        if self.became_idle:
            self._requests.clear_portals()

    def take_original(self, output: bytes) -> list[bytes] | None:
        """Return the pieces to send instead of ``output`` if it contains a stand-in, and otherwise None."""
        reports = self.long_reports
        if reports is None or (pieces := reports.restore(output)) is None:
            return None
        reports.keep_used(())
        self.long_reports = None if reports.incomplete is None else reports
        return pieces

    def take_token_row(self) -> bytes | None:
        token_row = self.token_row
        self.token_row = None
        return token_row

    def record_write(self) -> None:
        self.has_written = True

    def forget_write(self) -> None:
        self.has_written = False

    def abandon_injected(self, was_in_batch: bool) -> None:
        """Forget the hidden messages that were sent last, so that a lost server does not seem to have had work.

        ``was_in_batch`` tells whether the client had a batch open before them.
        """
        queue = self.queue
        if queue.is_skipping:
            return
        queue.in_batch = was_in_batch
        if not was_in_batch and all(response.is_hidden for response in queue.pending()):
            self.reset(queue.status)

    def record_tag(self, tag: bytes) -> None:
        """Update `has_written` from a command tag, which includes the final zero byte."""
        if tag.startswith((b"INSERT", b"UPDATE", b"DELETE", b"MERGE")):
            self.has_written = self.has_written or not tag.endswith(b" 0\0")
        elif tag == b"ROLLBACK\0":
            self.has_written = False

    def _record_writes(self, kind: int, head: PendingResponse, body: bytes) -> None:
        if kind == m.COMMAND_COMPLETE:
            self.record_tag(body)
            self.queue.on_tag(head, body[:-1])
        if self.queue.writes != Writes.CERTAIN:
            tag = body if kind == m.COMMAND_COMPLETE else b"SELECT"
            self.queue.writes = max(self.queue.writes, classify_writes(head.sql, tag))

    def _record_shape(self, head: PendingResponse, kind: int, body: bytes) -> None:
        name, shared_name = head.shape_targets or (None, None)
        if kind == m.PARAMETER_DESCRIPTION:
            head.shape = body
        elif kind in (m.ROW_DESCRIPTION, m.NO_DATA):
            head.shape = compute_shape(head.shape, body)
            if name is not None:
                self._state.shapes[name] = head.shape
            if shared_name is not None:
                self._backend.prepared[shared_name] = head.shape
        elif kind == m.ERROR and name is not None and is_result_type_changed(m.read_error_report(body)):
            self._state.shapes[name] = UNMATCHABLE

    def _handle_error(self, head: PendingResponse, message: bytes) -> bytes:
        """Track an ErrorResponse, and return it as the client must receive it."""
        self._on_error(head, message[HEADER_BYTES:])
        translated = self._translate_error(head, message)
        self.error = translated or self.error
        return translated

    def _on_error(self, head: PendingResponse, error: bytes) -> None:
        if head.is_token_statement:
            self._on_token_error(error)
        if head.sql is not None:
            self._state.on_error(head.sql)
            if head.state is ResponseState.PARSE and head.name is not None and not head.is_hidden:
                if head.name == b"":
                    self._state.remove_prepared(b"")  # even a failed Parse drops the unnamed statement
                self._requests.on_parse_error(self._state, head.name, head.sql)
        if head.used_name is not None and self._names is not None:
            self._names.on_error(head.used_name, m.read_error_report(error), self._backend)

    def _translate_error(self, head: PendingResponse, message: bytes) -> bytes:
        following = self.queue.head
        if head.is_suppressed:
            return b""  # the client has received the error of the commit token
        if head.is_hidden and not head.is_token_statement and following is not None and following.is_hidden:
            return b""  # the client's own message follows and will fail too
        if (head.is_hidden or self._state.stale) and CHANGED_MARKER in message:
            return CHANGED_ERROR
        if head.used_name is not None:
            return m.message(m.ERROR, message[5:].replace(head.used_name, head.client_name))
        return message

    def _inspect_message(self, kind: int, body: bytes) -> bool:
        """Process an error, notice or parameter status, and return whether the connection must be abandoned."""
        if kind == m.PARAMETER_STATUS:
            name, value = m.read_parameter_status(body)
            if name in SYNTAX_PARAMETERS:
                self._state.on_parameter_changed(name, self.reported_parameters.get(name, value), value)
            self.reported_parameters = intern_parameters({**self.reported_parameters, name: value})
            self._parameters[name] = value
        elif kind == m.ERROR:
            report = m.read_error_report(body)
            if report.is_fatal:
                self.fatal = replace(report, text=report.text[:_QUOTED_CHARACTERS_MAX])
                self.abandon_reason = f"{report.severity}: {self.fatal.text}"
        elif _SYNC_REP_WAIT_ROUTINE.encode() in body and m.read_error_report(body).routine == _SYNC_REP_WAIT_ROUTINE:
            self.abandon_reason = "the wait for synchronous replication was interrupted"
            self.is_commit_unconfirmed = True
            self.fatal = None
        else:
            self._backend.record_notices(body)
        return self.abandon_reason is not None

    def _translate_notification(self, message: bytes) -> bytes:
        """Replace the backend's PID with the one known to the client, which uses it to recognize its own NOTIFY."""
        if len(message) < _SENDER_PID_END:
            raise ProtocolViolationError("NotificationResponse message is too short")
        sender = int.from_bytes(message[HEADER_BYTES:_SENDER_PID_END], "big")
        if sender == self._backend.process_id:
            sender = self.process_id
        elif sender == self.process_id:  # another backend now has the PID of the session's first one
            sender += PROCESS_ID_BASE
        return message[:HEADER_BYTES] + sender.to_bytes(4, "big") + message[_SENDER_PID_END:]

    def _on_token_error(self, error: bytes) -> None:
        """Suppress the completion of the COMMIT, which now rolls back. The client receives the error instead."""
        for response in self.queue.pending():
            if response.state is ResponseState.SYNC and not response.is_hidden:
                break
            response.is_suppressed = not response.is_hidden
            if response.is_simple:
                break
        if m.read_error_report(error).sqlstate == _INSUFFICIENT_PRIVILEGE:  # revoked since the role check
            self._backend.token_argument_count = 0

    def _update_prepared_names(
        self, names: PreparedStatementMap, head: PendingResponse, dropped: DroppedStatements | None
    ) -> None:
        if head.state is ResponseState.PARSE and head.name == b"":
            names.on_unnamed_parsed()
        prepared = self._backend.prepared
        if head.dropped_name is not None:
            prepared.pop(head.dropped_name, None)
        if head.created_name is not None:
            prepared[head.created_name] = b""
        if dropped is not None:
            names.on_deallocate(dropped, self._backend)
