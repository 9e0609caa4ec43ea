"""State machine that matches each server message to the client request that caused it.

Every client message that expects a response is queued. Each server message is looked up in `TRANSITIONS` under the
state of the oldest entry; an unlisted combination raises `ProtocolViolationError`.

The transitions follow the PostgreSQL manual, "Frontend/Backend Protocol", section "Message Flow".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import format_message_type
from holdfast.core.sql.lexer import CONTROLS_BY_TAG, TransactionControl
from holdfast.core.sql.script import classify_controls


@dataclass(frozen=True, slots=True)
class CommitToken:
    """Identifier that the proxy writes to the WAL in a transaction, so that its commit can be found."""

    text: str
    epoch: int
    after_lsn: Lsn
    """A WAL position of the epoch's primary that precedes the token."""
    pid: int
    """The process ID of the backend that received the token."""


class ResponseState(IntEnum):
    """The request that the server is responding to, and the phase of the response."""

    QUERY = 1
    QUERY_COPY_IN = 2
    QUERY_COPY_OUT = 3
    QUERY_FAILED = 4
    PARSE = 5
    BIND = 6
    DESCRIBE = 7
    EXECUTE = 8
    EXECUTE_COPY_IN = 9
    EXECUTE_COPY_OUT = 10
    CLOSE = 11
    SYNC = 12
    CALL = 13
    COPY_END = 14
    """A pipelined CopyDone or CopyFail. The server ignores it unless a COPY is in progress."""


class ResponseStep(IntEnum):
    """The effect of a server message on the pending response."""

    CONTINUE = 1
    STATEMENT_COMPLETE = 2
    """A statement succeeded. The response to a multi-statement query continues."""
    DONE = 3
    COPY_IN = 4
    FAILED = 5
    """The statement failed, and the response continues until ReadyForQuery."""
    SKIP_TO_SYNC = 6
    """The statement failed; the server ignores everything up to the next Sync."""
    READY = 7
    ASYNC = 8
    """A notice, notification or parameter status, which can arrive at any time."""
    UNSOLICITED = 9
    """An ErrorResponse with no request pending: the server is about to close the connection."""


_ROWS = {m.DATA_ROW: (ResponseStep.CONTINUE, None)}
_COPY_ROWS = {m.COPY_DATA: (ResponseStep.CONTINUE, None), m.COPY_DONE: (ResponseStep.CONTINUE, None)}
_SKIP = {m.ERROR: (ResponseStep.SKIP_TO_SYNC, None)}
_READY = {m.READY_FOR_QUERY: (ResponseStep.READY, None)}

TRANSITIONS: Final[Mapping[ResponseState, Mapping[int, tuple[ResponseStep, ResponseState | None]]]] = {
    ResponseState.QUERY: {
        **_ROWS,
        **_READY,
        m.ROW_DESCRIPTION: (ResponseStep.CONTINUE, None),
        m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, None),
        m.EMPTY_QUERY: (ResponseStep.CONTINUE, None),
        m.COPY_IN: (ResponseStep.COPY_IN, ResponseState.QUERY_COPY_IN),
        m.COPY_OUT: (ResponseStep.CONTINUE, ResponseState.QUERY_COPY_OUT),
        m.ERROR: (ResponseStep.FAILED, ResponseState.QUERY_FAILED),
    },
    ResponseState.QUERY_COPY_IN: {
        m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, ResponseState.QUERY),
        m.ERROR: (ResponseStep.FAILED, ResponseState.QUERY_FAILED),
    },
    ResponseState.QUERY_COPY_OUT: {
        **_COPY_ROWS,
        m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, ResponseState.QUERY),
        m.ERROR: (ResponseStep.FAILED, ResponseState.QUERY_FAILED),
    },
    ResponseState.QUERY_FAILED: _READY,
    ResponseState.PARSE: {m.PARSE_COMPLETE: (ResponseStep.DONE, None), **_SKIP},
    ResponseState.BIND: {m.BIND_COMPLETE: (ResponseStep.DONE, None), **_SKIP},
    ResponseState.DESCRIBE: {
        m.PARAMETER_DESCRIPTION: (ResponseStep.CONTINUE, None),
        m.ROW_DESCRIPTION: (ResponseStep.DONE, None),
        m.NO_DATA: (ResponseStep.DONE, None),
        **_SKIP,
    },
    ResponseState.EXECUTE: {
        **_ROWS,
        m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, None),
        m.EMPTY_QUERY: (ResponseStep.DONE, None),
        m.PORTAL_SUSPENDED: (ResponseStep.DONE, None),
        m.COPY_IN: (ResponseStep.COPY_IN, ResponseState.EXECUTE_COPY_IN),
        m.COPY_OUT: (ResponseStep.CONTINUE, ResponseState.EXECUTE_COPY_OUT),
        **_SKIP,
    },
    ResponseState.EXECUTE_COPY_IN: {m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, None), **_SKIP},
    ResponseState.EXECUTE_COPY_OUT: {
        **_COPY_ROWS,
        m.COMMAND_COMPLETE: (ResponseStep.STATEMENT_COMPLETE, None),
        **_SKIP,
    },
    ResponseState.CLOSE: {m.CLOSE_COMPLETE: (ResponseStep.DONE, None), **_SKIP},
    # A deferred constraint fails at Sync: an error, then ReadyForQuery.
    ResponseState.SYNC: {m.ERROR: (ResponseStep.FAILED, None), **_READY},
    ResponseState.CALL: {
        m.FUNCTION_RESULT: (ResponseStep.CONTINUE, None),
        m.ERROR: (ResponseStep.FAILED, None),
        **_READY,
    },
    ResponseState.COPY_END: {},
}
"""Step and next state (None if unchanged), by current state and server message type."""

ASYNC_MESSAGES: Final = frozenset((m.NOTICE, m.PARAMETER_STATUS, m.NOTIFICATION))

EXPECTED_RESPONSES: Final[Mapping[int, ResponseState]] = {
    m.QUERY: ResponseState.QUERY,
    m.PARSE: ResponseState.PARSE,
    m.BIND: ResponseState.BIND,
    m.DESCRIBE: ResponseState.DESCRIBE,
    m.EXECUTE: ResponseState.EXECUTE,
    m.CLOSE: ResponseState.CLOSE,
    m.SYNC: ResponseState.SYNC,
    m.FUNCTION_CALL: ResponseState.CALL,
    m.COPY_DONE: ResponseState.COPY_END,
    m.COPY_FAIL: ResponseState.COPY_END,
}

NO_RESPONSE_MESSAGES: Final = frozenset((m.FLUSH, m.COPY_DATA, m.TERMINATE))

EXTENDED_MESSAGES: Final = frozenset((m.PARSE, m.BIND, m.DESCRIBE, m.EXECUTE, m.CLOSE))
"""Extended-protocol messages, which open a batch that a Sync must end."""

_SIMPLE: Final = frozenset(
    (ResponseState.QUERY, ResponseState.QUERY_COPY_IN, ResponseState.QUERY_COPY_OUT, ResponseState.QUERY_FAILED)
)


class PendingResponse:
    """A response that the server has yet to complete. `name` is a prepared statement name.

    - `is_hidden`: the proxy sent the request, and only an error is forwarded to the client.
    - `created_name`, `dropped_name`, `used_name`: the statement on a pooled connection that the request creates, drops
      or uses. `client_name` is the client's name for `used_name`.
    - `is_token_statement`: the request belongs to the statement that writes the commit token.
    - `token`: set on the response that reports the commit to the client.
    - `is_suppressed`: the completion message is dropped.
    - `is_converted_query`: the request is part of a simple query that was converted to the extended protocol.
    - `successor`: the response to whose `deferred` the completion message is moved, instead of being forwarded.
    - `deferred`: a message that is forwarded when this response begins, unless the batch has failed before.
    """

    __slots__ = (
        "body",
        "client_name",
        "completed_count",
        "created_name",
        "deferred",
        "dropped_name",
        "is_converted_query",
        "is_hidden",
        "is_indirect",
        "is_suppressed",
        "is_token_statement",
        "name",
        "shape",
        "shape_targets",
        "sql",
        "state",
        "successor",
        "token",
        "used_name",
        "values",
    )

    def __init__(
        self,
        state: ResponseState,
        sql: bytes | None = None,
        name: bytes | None = None,
        body: bytes = b"",
        values: tuple[bytes | None, ...] = (),
        *,
        is_hidden: bool = False,
        created_name: bytes | None = None,
        dropped_name: bytes | None = None,
        is_token_statement: bool = False,
        is_converted_query: bool = False,
    ) -> None:
        self.state = state
        self.sql = sql
        self.name = name
        self.body = body
        """The whole message of a Parse. For a Describe, ``S`` if it names a statement and ``P`` for a portal."""
        self.values = values
        self.completed_count = 0
        """The number of statements of `sql` that have completed."""
        self.is_hidden = is_hidden
        self.created_name = created_name
        self.dropped_name = dropped_name
        self.used_name: bytes | None = None
        self.client_name = b""
        self.shape_targets: tuple[bytes | None, bytes | None] | None = None
        """For a Describe that yields a ``shape``: the client's name and the shared name to record it under."""
        self.shape = b""
        self.is_token_statement = is_token_statement
        self.is_converted_query = is_converted_query
        self.is_indirect = False
        """True if `sql` uses EXECUTE on a statement from a Parse, which can be any command, even COMMIT."""
        self.is_suppressed = False
        self.successor: PendingResponse | None = None
        self.deferred = b""
        self.token: CommitToken | None = None

    @property
    def is_simple(self) -> bool:
        """True if the request is a simple Query."""
        return self.state in _SIMPLE


_EMPTY_QUEUE: Final[deque[PendingResponse]] = deque(maxlen=0)
"""Shared by all idle sessions, because an empty deque takes 600 bytes."""


def _changes_status(response: PendingResponse, status: int) -> bool:
    """Return whether a completed statement changed the transaction status.

    In a failed transaction, any statement that succeeds does.
    """
    return status == m.IN_FAILED_TRANSACTION or classify_controls(response.sql or b"") in (
        [TransactionControl.COMMIT],
        [TransactionControl.ROLLBACK],
        [TransactionControl.UNKNOWN],
    )


class ResponseQueue:
    """The pending responses of one server connection, in order."""

    __slots__ = (
        *("_copying", "_queue", "_ignored_syncs", "batch_failed", "has_executed", "in_batch", "is_status_outdated"),
        *("control_tags", "is_skipping", "status", "withholds_result", "writes"),
    )

    def __init__(self, status: int = m.IDLE, pending: Sequence[PendingResponse] = ()) -> None:
        self._queue = deque(pending) if pending else _EMPTY_QUEUE
        self._copying = False
        self._ignored_syncs = 0
        self.status = status
        """Transaction status in the last ReadyForQuery."""
        self.is_status_outdated = False
        """True if an Execute has since ended the transaction or its failed state, so that later statements may commit.
        """
        self.is_skipping = False
        """True after an error, while the server discards messages until a Sync that has not been sent yet."""
        self.in_batch = False
        """True if extended-protocol messages were sent without a following Sync."""
        self.has_executed = False
        """True if a statement was executed since the last ReadyForQuery."""
        self.batch_failed = False
        """True if an ErrorResponse arrived since the last ReadyForQuery."""
        self.control_tags: list[tuple[PendingResponse, int, bytes]] | None = None
        """The request, statement index and tag of each of `CONTROLS_BY_TAG` since the last ReadyForQuery."""
        self.writes = 0
        """The `commit_tracking.Writes` of the open transaction."""
        self.withholds_result = False
        """True if the first batch is a tracked write outside a block, whose result must wait for its commit."""

    @property
    def is_between_statements(self) -> bool:
        """True if no response is pending and no batch is open. A transaction may be open."""
        return not self._queue and not self.in_batch and not self._copying and not self.is_skipping

    @property
    def is_settled(self) -> bool:
        """True if `is_between_statements`, and no ReadyForQuery is outstanding for an earlier statement or Sync."""
        return self.is_between_statements and not (self.has_executed or self.batch_failed or self._ignored_syncs)

    @property
    def is_idle(self) -> bool:
        """True if `is_between_statements`, and no transaction block is open."""
        return self.status == m.IDLE and self.is_between_statements

    @property
    def has_ignored_syncs(self) -> bool:
        """True if a Sync was sent during COPY. The server still responds to it if the COPY had already failed."""
        return self._ignored_syncs > 0

    @property
    def is_copying_in(self) -> bool:
        return self._copying

    @property
    def head(self) -> PendingResponse | None:
        """The response that the server sends next, or None if none is pending."""
        return self._queue[0] if self._queue else None

    @property
    def pending_count(self) -> int:
        return len(self._queue)

    def pending(self) -> Iterator[PendingResponse]:
        return iter(self._queue)

    def on_sent(self, kind: int, response: PendingResponse | None = None) -> None:
        """Record a client message. Raises `ProtocolViolationError` if it is not allowed now."""
        state = EXPECTED_RESPONSES.get(kind)
        if state is None and kind not in NO_RESPONSE_MESSAGES:
            raise ProtocolViolationError(f"invalid frontend message type {format_message_type(kind)}")
        if self._copying:
            self._on_sent_during_copy(kind)
            return
        if kind == m.SYNC:
            self.in_batch = self.is_skipping = False
        elif kind in EXTENDED_MESSAGES:
            self.in_batch = True
        elif state is ResponseState.QUERY or state is ResponseState.CALL:
            self.in_batch = self.is_skipping  # its ReadyForQuery also ends the preceding batch
        if state is None or self.is_skipping or (state is ResponseState.COPY_END and not self._queue):
            return
        if self._queue is _EMPTY_QUEUE:
            self._queue = deque()
        self._queue.append(response or PendingResponse(state))

    def list_last(self, count: int) -> list[PendingResponse]:
        return list(islice(reversed(self._queue), count))[::-1]

    def withhold_result(self, sync: PendingResponse, writes: int) -> None:
        """Keep the result of the open batch from the client until the Sync has committed it.

        ``sync`` is the response to that Sync, and ``writes`` the `commit_tracking.Writes` of the batch.
        """
        self.withholds_result = True
        self.writes = max(self.writes, writes)
        if self._queue:  # a client may take the last completion for the commit
            self._queue[-1].successor = sync

    def repeat(self, models: list[PendingResponse], count: int) -> None:
        """Record ``count`` more times the Bind, Describe or Execute messages for which ``models`` are pending."""
        for model in models * count:
            response = PendingResponse(model.state, model.sql, body=model.body)
            response.used_name = model.used_name
            response.client_name = model.client_name
            self._queue.append(response)

    def _on_sent_during_copy(self, kind: int) -> None:
        if kind == m.SYNC:
            self._ignored_syncs += 1
        elif kind in (m.COPY_DONE, m.COPY_FAIL):
            self._copying = False
        elif kind not in NO_RESPONSE_MESSAGES:
            raise ProtocolViolationError(f"unexpected message type {format_message_type(kind)} during COPY")

    def on_received(self, kind: int) -> ResponseStep:
        """Advance the queue by one server message. Raises `ProtocolViolationError` if it is unexpected.

        After `ResponseStep.READY`, the caller must pass the transaction status to `on_ready`.
        """
        if kind in ASYNC_MESSAGES:
            return ResponseStep.ASYNC
        if not self._queue:
            return self._on_unsolicited(kind)
        head = self._queue[0]
        transition = TRANSITIONS[head.state].get(kind)
        if transition is None:
            raise ProtocolViolationError(
                f"unexpected server message {format_message_type(kind)} in response to {head.state.name.lower()}"
            )
        step, next_state = transition
        if step is ResponseStep.CONTINUE:
            if next_state is not None:
                head.state = next_state
            return step
        if kind == m.PORTAL_SUSPENDED:  # all writes are done, and the Sync will commit them
            self.has_executed = True
        self._advance(head, step, next_state)
        return step

    def _advance(self, head: PendingResponse, step: ResponseStep, next_state: ResponseState | None) -> None:
        if step is ResponseStep.STATEMENT_COMPLETE:
            self._copying = False
            self._ignored_syncs = 0
            head.completed_count += 1
            self.has_executed = True
            if not head.is_simple:
                self._queue.popleft()
                if self.status != m.IDLE and _changes_status(head, self.status):
                    self.is_status_outdated = True
            self._drop_stray_copy_ends()
        elif step is ResponseStep.DONE:
            self._queue.popleft()
            self._drop_stray_copy_ends()
        elif step is ResponseStep.COPY_IN:
            self._begin_copy()
        elif step is ResponseStep.FAILED:
            self._copying = False
            self.batch_failed = True
        elif step is ResponseStep.SKIP_TO_SYNC:
            self._copying = False
            self.batch_failed = True
            self._skip_to_sync()
        if next_state is not None:
            head.state = next_state

    def on_tag(self, response: PendingResponse, tag: bytes) -> None:
        """Record the command tag, without its zero byte, of the statement that `on_received` has just completed."""
        if tag in CONTROLS_BY_TAG:
            self.control_tags = self.control_tags or []
            self.control_tags.append((response, response.completed_count - 1, tag))

    def on_ready(self, status: int) -> None:
        """Complete the oldest response at ReadyForQuery. Raises `ProtocolViolationError` for an invalid status."""
        if status not in (m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION):
            raise ProtocolViolationError(f"server sent invalid transaction status {format_message_type(status)}")
        if self._queue:
            self._queue.popleft()
        else:
            self._ignored_syncs -= 1
        self._drop_stray_copy_ends()
        if not self._queue:
            self._queue = _EMPTY_QUEUE
        self.status = status
        if status == m.IDLE:
            self.writes = 0
        self.control_tags = None
        self.has_executed = self.batch_failed = self.is_status_outdated = self.withholds_result = False

    def _drop_stray_copy_ends(self) -> None:
        while self._queue and self._queue[0].state is ResponseState.COPY_END:
            self._queue.popleft()

    def _on_unsolicited(self, kind: int) -> ResponseStep:
        if kind == m.ERROR:
            return ResponseStep.UNSOLICITED
        if kind == m.READY_FOR_QUERY and self._ignored_syncs > 0:
            self.is_skipping = self.in_batch = False  # the copy had failed before the server read that Sync
            return ResponseStep.READY
        raise ProtocolViolationError(f"unexpected server message {format_message_type(kind)} with no request pending")

    def _begin_copy(self) -> None:
        """Remove pipelined Sync messages from the queue, because the server ignores them during COPY FROM STDIN."""
        self._copying = True
        queue = self._queue
        while len(queue) > 1:
            state = queue[1].state
            if state is ResponseState.SYNC:
                self._ignored_syncs += 1
            elif state is ResponseState.COPY_END:
                self._copying = False
            else:
                raise ProtocolViolationError("unexpected client message before the end of COPY")
            del queue[1]
            if not self._copying:
                break
        if not queue[0].is_simple:
            self.in_batch = not any(response.state is ResponseState.SYNC for response in queue)

    def _skip_to_sync(self) -> None:
        queue = self._queue
        while queue and queue[0].state is not ResponseState.SYNC:
            queue.popleft()  # the server discards simple queries as well
        self.is_skipping = not queue
        self.in_batch = self.in_batch or self.is_skipping
