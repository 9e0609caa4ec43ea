"""Checks that need a response from the server before a client's message may be forwarded.

The session *stalls*: the proxy sends its own messages and a Flush inside the client's transaction, and buffers the
client's input until nothing is pending. The main use is to verify the shape of a statement that is prepared again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.lexer import LONG_SQL_BYTES, TokenKind
from holdfast.core.sql.script import split_statements
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.protocol.statement_descriptions import (
    CHANGED_MARKER,
    ShapeChange,
    build_definition,
    has_fixed_shape,
    rate_shape_change,
)
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.server_links import ServerLinks

_PROBE_STATEMENT_NAME: Final = b"holdfast_probe"
_BIND: Final = bytes((m.BIND,))


@dataclass(frozen=True, slots=True)
class StalledMessage:
    """A pause in forwarding, until the server has answered everything that is pending."""

    message: bytes
    """The client's message that waits; empty if there is none."""
    was_in_batch: bool


class Preflight:
    """A session's stalls, and the recording and verification of the shapes of its prepared statements."""

    __slots__ = ("_exchange", "_links", "_next_describe", "_probe", "is_proxy_batch")

    def __init__(self, exchange: Exchange, links: ServerLinks) -> None:
        self._exchange = exchange
        self._links = links
        self.is_proxy_batch = False  # the open batch has no message of the client yet
        self._probe: PendingResponse | None = None  # the Describe that the stalled message waits for
        self._next_describe: tuple[bytes | None, bytes | None] | None = None

    def on_client_message(self) -> None:
        self.is_proxy_batch = False

    def begin_stall(self, injected: OutgoingMessages, message: bytes) -> tuple[StalledMessage, bytes]:
        """Return the stall that holds ``message``, and the bytes to send to the server meanwhile."""
        self.is_proxy_batch |= not self._exchange.queue.in_batch
        stall = StalledMessage(message, was_in_batch=not self.is_proxy_batch)
        return stall, register_injected(self._exchange.queue, injected) + m.message(m.FLUSH)

    def end_stall(self, stall: StalledMessage) -> None:
        """Put the stalled message back into the client's input, now that the server has answered."""
        message = stall.message
        if self._exchange.queue.is_skipping:
            self._probe = None
            if message.startswith(b"Q") and not stall.was_in_batch:
                message = m.SYNC_MESSAGE  # the client has received the error, and needs only ReadyForQuery
        if message:
            self._exchange.parser.push_back(message)

    def abandon_stall(self, stall: StalledMessage) -> None:
        """Disregard the proxy's own messages to a lost server: the stalled message was never sent."""
        self.end_stall(stall)
        self._probe = None
        self._exchange.replies.abandon_injected(stall.was_in_batch)

    def close_forgotten(self, bind: bytes) -> bytes:
        """Return a Close of the unnamed statement if ``bind`` uses it although the session has none; else nothing.

        After the proxy has rejected a Parse, the server still has the previous statement, which the Bind would run.
        """
        if _parse_statement_name(bind) != b"" or b"" in self._exchange.state.prepared:
            return b""
        return register_injected(self._exchange.queue, [_build_close(b"")])

    def record_shape(self, response: PendingResponse, buffer: bytes, end: int) -> bytes:
        """Return a Describe to send after a forwarded Parse; nothing if the client's next message is one."""
        name = response.name
        if response.state is ResponseState.DESCRIBE:
            response.shape_targets = self._next_describe
            self._next_describe = None
        elif name is None or not has_fixed_shape(response.sql or b""):
            return b""
        elif buffer.startswith(m.describe_statement(name), end):
            self._next_describe = name, response.created_name
        elif name or not buffer.startswith(_BIND, end):
            return register_injected(
                self._exchange.queue,
                [_build_describe(response.created_name or name, name, response.created_name)],
            )
        return b""

    def record_sql_shapes(self) -> bool:
        """Describe statements made by PREPARE, if necessary, and return whether the input must stall for that.

        The session must be idle, so that an error aborts nothing.
        """
        state = self._exchange.state
        injected: OutgoingMessages = []
        for name in state.take_undescribed():
            injected += [
                _build_describe(name, name, None),
                (m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)),
            ]
        if not injected or self._links.server is None:
            return False
        self._links.server.write(register_injected(self._exchange.queue, injected))
        return True

    def verify_shape(
        self, message: bytes, backend_state: BackendState, buffer: bytes, end: int
    ) -> OutgoingMessages | None:
        """Return the messages to stall ``message`` for, or None if its prepared statement has the known shape.

        The client's next message is at ``buffer[end:]``.

        An empty list means that the pending responses must arrive first. The message then comes here again.
        """
        probe = self._probe
        self._probe = None
        state = self._exchange.state
        name = _parse_statement_name(message)
        pool_handle = self._links.current.pool_handle
        if pool_handle is not None and self._exchange.queue.head is not None and pool_handle.names.may_exist(message):
            return []  # the pending responses tell whether the name is free
        is_sql = name is None
        if is_sql and state.stale:
            name = _parse_executed_name(self._exchange.requests.get_sql(message[0], message, 0, len(message)) or b"")
        if name is None or self._exchange.queue.is_skipping:
            return None
        shape = state.shapes.get(name, b"")
        if state.is_outdated(name):
            if probe is None:
                return self._prepare_outdated(name, shape, backend_state)
            change = rate_shape_change(shape, probe.shape, message, buffer, end)
            if change is ShapeChange.KNOWN:
                state.adopt_shape(name, probe.shape)
            if change is not ShapeChange.UNSAFE:
                return None
        if probe is not None and shape and probe.shape != shape:
            return [_build_describe(CHANGED_MARKER, None, None)]
        if name in state.stale:
            return self._restore_stale(name, shape, is_verified=probe is not None)
        if self._links.current.pool_handle is None or is_sql:
            return None
        return self._verify_shared(self._links.current.pool_handle.names, name, backend_state)

    def _verify_shared(
        self, names: PreparedStatementMap, name: bytes, backend_state: BackendState
    ) -> OutgoingMessages | None:
        state = self._exchange.state
        response_queue = self._exchange.queue
        shape = state.shapes.get(name, b"")
        if names.is_in_doubt(name, state.prepared.get(name, b"")):
            if response_queue.head is not None:
                return []
            names.reconcile(state.prepared)
        if names.is_ready(name, shape, backend_state, response_queue, state.settings_key):
            return None
        if any(
            response.name == name or (response.shape_targets and response.shape_targets[0] == name)
            for response in response_queue.pending()
        ):
            return []  # an earlier batch of the pipeline redefines it
        if not shape:
            return None
        shared, injected = names.prepare_again(name, build_definition(state.prepared[name], shape), backend_state)
        describe, self._probe = _build_describe(shared, None, shared or None)
        return [*injected, (describe, self._probe)]

    def _prepare_outdated(self, name: bytes, shape: bytes, backend_state: BackendState) -> OutgoingMessages | None:
        """Prepare and describe a statement again. The locks that this takes fix its shape for the transaction."""
        state = self._exchange.state
        queue = self._exchange.queue
        if queue.head is not None:
            return []  # a pending message may deallocate it
        if queue.status == m.IN_FAILED_TRANSACTION and not queue.is_status_outdated:
            return None  # the server rejects the client's message
        if not shape:  # a transaction replay has replaced the statement
            state.unmark_stale(name)
            return None
        definition = build_definition(state.prepared[name], shape)
        if self._links.current.pool_handle is not None and name not in state.prepared_by_sql:
            names = self._links.current.pool_handle.names
            names.reconcile(state.prepared)
            names.is_ready(name, shape, backend_state, queue, state.settings_key)  # applies the settings key
            shared, injected = names.prepare_again(name, definition, backend_state)
            describe, self._probe = _build_describe(shared, None, shared or None)
            return [*injected, (describe, self._probe)]
        state.mark_substituted(name)
        describe, self._probe = _build_describe(name, None, None)
        return [
            _build_close(_PROBE_STATEMENT_NAME),
            _build_parse(_PROBE_STATEMENT_NAME, definition),  # if this fails, the name must remain in use
            _build_close(_PROBE_STATEMENT_NAME),
            _build_close(name),
            _build_parse(name, definition),
            (describe, self._probe),
        ]

    def _restore_stale(self, name: bytes, shape: bytes, *, is_verified: bool) -> OutgoingMessages | None:
        """Try a stale statement under a scratch name, then let it replace its placeholder."""
        if self._exchange.queue.head is not None:
            return []  # a pending message may deallocate it
        definition = build_definition(self._exchange.state.prepared[name], shape)
        if is_verified:
            self._exchange.state.unmark_stale(name)
            return [_build_close(name), _build_parse(name, definition)]
        describe, self._probe = _build_describe(_PROBE_STATEMENT_NAME, None, None)
        injected: OutgoingMessages = [
            _build_close(_PROBE_STATEMENT_NAME),
            _build_parse(_PROBE_STATEMENT_NAME, definition),
            (describe, self._probe),
            _build_close(_PROBE_STATEMENT_NAME),
        ]
        return injected


def _parse_statement_name(message: bytes) -> bytes | None:
    if message[0] == m.BIND:
        return m.read_strings(message, 2, HEADER_BYTES)[0][1]
    if message[0] == m.DESCRIBE and message.startswith(b"S", HEADER_BYTES):
        return m.read_strings(message, 1, HEADER_BYTES + 1)[0][0]
    return None


def _parse_executed_name(sql: bytes) -> bytes | None:
    """Return the name after EXECUTE in the first statement. Later statements meet the placeholder."""
    for statement in split_statements(sql[:LONG_SQL_BYTES])[:1]:
        if statement.word(0) in ("execute", "explain", "create") and statement.has_word("execute"):
            return statement.name(statement.tokens.index((TokenKind.WORD, "execute")) + 1).encode("latin-1") or None
    return None


def _build_describe(
    server_name: bytes, client_name: bytes | None, shared: bytes | None
) -> tuple[bytes, PendingResponse]:
    response = PendingResponse(ResponseState.DESCRIBE, is_hidden=True)
    response.shape_targets = client_name, shared
    return m.describe_statement(server_name), response


def _build_parse(name: bytes, definition: bytes) -> tuple[bytes, PendingResponse]:
    return m.parse(name, definition), PendingResponse(ResponseState.PARSE, is_hidden=True)


def _build_close(name: bytes) -> tuple[bytes, PendingResponse]:
    return m.close_statement(name), PendingResponse(ResponseState.CLOSE, is_hidden=True)
