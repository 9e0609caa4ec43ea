"""Which replies a server still owes: the table of legal moves, and the machine that walks it.

Everything a client sends that provokes a reply is queued; every message of the server is looked up under the state of
the queue's head. A pair that is not in the table raises ProtocolViolation. Nothing is ever inferred from bytes that
merely look like a message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import format_message_type
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.script import classify_controls

if TYPE_CHECKING:
    from holdfast.proxy.protocol.commit_tracking import CommitToken


class ResponseState(IntEnum):
    """What the server is answering, and how far it has come."""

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
    """CopyDone or CopyFail, sent ahead of the copy it ends; a server that is not copying ignores it."""


class ResponseStep(IntEnum):
    """What one message of the server means."""

    CONTINUE = 1
    """More of the same answer follows."""
    STATEMENT_COMPLETE = 2
    """A statement ended well (CommandComplete and its like); the answer may go on."""
    DONE = 3
    """This answer is complete."""
    COPY_IN = 4
    """The server now reads the client's copy data."""
    FAILED = 5
    """The statement failed; the answer goes on up to ReadyForQuery."""
    SKIP_TO_SYNC = 6
    """The statement failed; the server ignores everything up to the next Sync."""
    READY = 7
    """ReadyForQuery."""
    ASYNC = 8
    """A message that may come at any time and answers nothing."""
    UNSOLICITED = 9
    """An ErrorResponse that answers nothing: the server is about to close the connection."""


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
"""State of the answer → type of the message → what it means, and the next state if it changes."""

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
"""What a client's message provokes."""

NO_RESPONSE_MESSAGES: Final = frozenset((m.FLUSH, m.COPY_DATA, m.TERMINATE))
"""What a client may send that is never answered."""

EXTENDED_MESSAGES: Final = frozenset((m.PARSE, m.BIND, m.DESCRIBE, m.EXECUTE, m.CLOSE))
"""Messages of the extended protocol: a Sync must follow before the session is between statements again."""

_SIMPLE: Final = frozenset(
    (ResponseState.QUERY, ResponseState.QUERY_COPY_IN, ResponseState.QUERY_COPY_OUT, ResponseState.QUERY_FAILED)
)


class PendingResponse:
    """One reply that is owed. ``sql`` is the statement's text (Query, Parse, Execute), ``name`` a statement's name.

    A reply that ``is_hidden`` is not the client's: it did not ask for it, and does not see it unless it is an error.
    On a shared connection a completed one ``makes`` or ``drops`` a prepared statement, by its shared name. One that
    ``uses`` a statement there, which the client has ``called`` something else, fails if that has become outdated.

    Of the guard of commits (`wire.guard`): one that ``is_guard`` makes, binds or executes its statement; the one whose
    answer tells the client of the commit has the ``token``. What completes one that ``is_kept`` is not for the client
    before the next message, and what completes one that ``is_muted`` not at all. One that ``is_plain`` stands for a
    part of a simple Query.
    """

    __slots__ = (
        "body",
        "client_name",
        "completed_count",
        "created_name",
        "dropped_name",
        "is_converted_query",
        "is_hidden",
        "is_suppressed",
        "is_token_statement",
        "is_withheld",
        "name",
        "shape",
        "shape_targets",
        "sql",
        "state",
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
        self.values = values
        self.completed_count = 0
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
        self.is_withheld = False
        self.is_suppressed = False
        self.token: CommitToken | None = None

    @property
    def is_simple(self) -> bool:
        """Whether it answers a simple Query."""
        return self.state in _SIMPLE


_EMPTY_QUEUE: Final[deque[PendingResponse]] = deque(maxlen=0)
"""What most clients are owed; a deque of its own would take each of them 600 bytes."""


def _changes_status(response: PendingResponse, status: int) -> bool:
    """Of a transaction. In one that has failed nothing else is done at all."""
    return status == m.IN_FAILED_TRANSACTION or classify_controls(response.sql or b"") in (
        [TransactionControl.COMMIT],
        [TransactionControl.ROLLBACK],
    )


class ResponseQueue:
    """What one server owes to one client."""

    __slots__ = (
        *("_copying", "_queue", "_ignored_syncs", "batch_failed", "has_executed", "in_batch", "is_status_outdated"),
        *("is_skipping", "status"),
    )

    def __init__(self, status: int = m.IDLE) -> None:
        self._queue = _EMPTY_QUEUE
        self._copying = False
        self._ignored_syncs = 0
        self.status = status
        """Of the last ReadyForQuery."""
        self.is_status_outdated = False
        """An Execute has ended that transaction since, or its failure: what follows may commit."""
        self.is_skipping = False
        """The server failed and ignores everything until a Sync that the client has not sent yet."""
        self.in_batch = False
        """The client sent messages of the extended protocol and no Sync after them."""
        self.has_executed = False
        """Since the last ReadyForQuery a statement was executed whose transaction has not ended."""
        self.batch_failed = False
        """An ErrorResponse came since the last ReadyForQuery."""

    @property
    def is_between_statements(self) -> bool:
        """Nothing is owed and no batch is open; a transaction may be."""
        return not self._queue and not self.in_batch and not self._copying and not self.is_skipping

    @property
    def is_settled(self) -> bool:
        """Between statements, and nothing of those before can have an effect any more."""
        return self.is_between_statements and not (self.has_executed or self.batch_failed or self._ignored_syncs)

    @property
    def is_idle(self) -> bool:
        """Nothing is owed and no transaction is open."""
        return self.status == m.IDLE and self.is_between_statements

    @property
    def has_ignored_syncs(self) -> bool:
        """Although nothing is owed: a Sync in the middle of a COPY is answered if the COPY had failed before."""
        return self._ignored_syncs > 0

    @property
    def is_copying_in(self) -> bool:
        """The server reads copy data."""
        return self._copying

    @property
    def head(self) -> PendingResponse | None:
        """What is being answered now."""
        return self._queue[0] if self._queue else None

    def pending(self) -> Iterator[PendingResponse]:
        """All that is owed, in order."""
        return iter(self._queue)

    def on_sent(self, kind: int, response: PendingResponse | None = None) -> None:
        """The client's message ``kind`` goes to the server. Raises ProtocolViolation if it must not."""
        state = EXPECTED_RESPONSES.get(kind)
        if state is None and kind not in NO_RESPONSE_MESSAGES:
            raise ProtocolViolationError(f"a client must not send a message of type {format_message_type(kind)} now")
        if self._copying:
            self._on_sent_during_copy(kind)
            return
        if kind == m.SYNC:
            self.in_batch = self.is_skipping = False
        elif kind in EXTENDED_MESSAGES:
            self.in_batch = True
        elif state is ResponseState.QUERY or state is ResponseState.CALL:
            self.in_batch = self.is_skipping  # its own end is that of what was sent before it, too
        if state is None or self.is_skipping or (state is ResponseState.COPY_END and not self._queue):
            return
        if self._queue is _EMPTY_QUEUE:
            self._queue = deque()
        self._queue.append(response or PendingResponse(state))

    def _on_sent_during_copy(self, kind: int) -> None:
        if kind == m.SYNC:
            self._ignored_syncs += 1
        elif kind in (m.COPY_DONE, m.COPY_FAIL):
            self._copying = False
        elif kind not in NO_RESPONSE_MESSAGES:
            raise ProtocolViolationError(
                f"a client must not send a message of type {format_message_type(kind)} during COPY"
            )

    def on_received(self, kind: int) -> ResponseStep:
        """The server's message ``kind``; the head of the queue advances with it. Raises ProtocolViolation."""
        if kind in ASYNC_MESSAGES:
            return ResponseStep.ASYNC
        if not self._queue:
            return self._on_unsolicited(kind)
        head = self._queue[0]
        transition = TRANSITIONS[head.state].get(kind)
        if transition is None:
            raise ProtocolViolationError(
                f"a server sent {format_message_type(kind)} while it owed {head.state.name.lower()}"
            )
        step, next_state = transition
        if step is ResponseStep.CONTINUE:
            if next_state is not None:
                head.state = next_state
            return step
        if kind == m.PORTAL_SUSPENDED:  # only rows are left: what it writes is written, and the Sync commits it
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

    def on_ready(self, status: int) -> None:
        """Finish the head at ReadyForQuery with its status byte. Raises ProtocolViolation on an impossible one."""
        if status not in (m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION):
            raise ProtocolViolationError(f"a server sent the unknown transaction status {format_message_type(status)}")
        if self._queue:
            self._queue.popleft()
        else:
            self._ignored_syncs -= 1
        self._drop_stray_copy_ends()
        if not self._queue:
            self._queue = _EMPTY_QUEUE
        self.status = status
        self.has_executed = self.batch_failed = self.is_status_outdated = False

    def _drop_stray_copy_ends(self) -> None:
        while self._queue and self._queue[0].state is ResponseState.COPY_END:
            self._queue.popleft()

    def _on_unsolicited(self, kind: int) -> ResponseStep:
        if kind == m.ERROR:
            return ResponseStep.UNSOLICITED
        if kind == m.READY_FOR_QUERY and self._ignored_syncs > 0:
            self.is_skipping = self.in_batch = False  # the copy had failed before the server read that Sync
            return ResponseStep.READY
        raise ProtocolViolationError(f"a server sent {format_message_type(kind)} while it owed nothing")

    def _begin_copy(self) -> None:
        """Sync and Flush are ignored during COPY IN, so what was sent ahead must be taken back."""
        self._copying = True
        queue = self._queue
        while len(queue) > 1:
            state = queue[1].state
            if state is ResponseState.SYNC:
                self._ignored_syncs += 1
            elif state is ResponseState.COPY_END:
                self._copying = False
            else:
                raise ProtocolViolationError("a client sent other messages ahead of the end of its COPY")
            del queue[1]
            if not self._copying:
                break
        if not queue[0].is_simple:
            self.in_batch = not any(response.state is ResponseState.SYNC for response in queue)

    def _skip_to_sync(self) -> None:
        queue = self._queue
        while queue and queue[0].state is not ResponseState.SYNC:
            queue.popleft()  # also a simple Query: it is ignored as everything is
        self.is_skipping = not queue
        self.in_batch = self.in_batch or self.is_skipping
