"""Checks that need a response from the server before a client's message may be forwarded.

The session *stalls*: the proxy sends its own messages and a Flush inside the client's transaction, and buffers the
client's input until nothing is pending. The main use is to verify the shape of a statement that is prepared again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.protocol.message_actions import MessageAction
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.shapes import CHANGED_MARKER, build_definition, has_fixed_shape
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.session.admission import AdmissionPath
from holdfast.sql.lexer import LONG_SQL_BYTES, TokenKind, split_statements

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

_PROBE_STATEMENT_NAME: Final = b"holdfast_probe"
_BIND: Final = bytes((m.BIND,))


@dataclass(frozen=True, slots=True)
class _Stall:
    message: bytes
    """The client's message that waits; empty if there is none."""
    was_in_batch: bool


class PreflightPath(AdmissionPath):
    """The part of a session that records and verifies the shapes of prepared statements (`wire.shapes`)."""

    __slots__ = ("_is_proxy_batch", "_next_describe", "_probe", "_replacement_bytes", "_stall")

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._replacement_bytes = b""  # what goes to the server in place of the message at hand
        self._stall: _Stall | None = None
        self._is_proxy_batch = False  # the open batch has no message of the client yet
        self._probe: PendingResponse | None = None  # the Describe that the stalled message waits for
        self._next_describe: tuple[bytes | None, bytes | None] | None = None

    # stalling

    def _stall_for(self, injected: OutgoingMessages, message: bytes) -> MessageAction:
        """Send the proxy's ``own`` messages, and process ``message`` again when no response is pending."""
        self._is_proxy_batch |= not self._response_queue.in_batch
        self._stall = _Stall(message, was_in_batch=not self._is_proxy_batch)
        self._replacement_bytes = self._register_injected(injected) + m.message(m.FLUSH)
        return MessageAction.STALL

    def _end_stall(self, stall: _Stall) -> None:
        self._stall, message = None, stall.message
        if self._response_queue.is_skipping:
            self._probe = None
            if message.startswith(b"Q") and not stall.was_in_batch:
                message = m.SYNC_MESSAGE  # the client has received the error, and needs only ReadyForQuery
        if message:
            self._client_parser.push_back(message)

    def _abandon_stall(self, stall: _Stall) -> None:
        """Disregard the proxy's own messages to a lost server: the stalled message was never sent."""
        self._end_stall(stall)
        self._probe, response_queue = None, self._response_queue
        if not response_queue.is_skipping:
            response_queue.in_batch = stall.was_in_batch
            if not response_queue.in_batch and all(response.is_hidden for response in response_queue.pending()):
                self._replies.queue = ResponseQueue(response_queue.status)

    def _resume(self) -> None:
        self._client.pause_reading(False)
        self._process_client_data(b"")

    # recording shapes

    def _record_shape(self, response: PendingResponse, buffer: bytes, start: int, end: int) -> None:
        """Follow a forwarded Parse with a Describe, or use the client's if that is the next message."""
        name = response.name
        if response.state is ResponseState.DESCRIBE:
            response.shape_targets, self._next_describe = self._next_describe, None
        elif name is None or not has_fixed_shape(response.sql or b""):
            return
        elif buffer.startswith(m.describe_statement(name), end):
            self._next_describe = name, response.created_name
        elif name or not buffer.startswith(_BIND, end):
            describe = self._register_injected(
                [_build_describe(response.created_name or name, name, response.created_name)]
            )
            self._replacement_bytes = (self._replacement_bytes or buffer[start:end]) + describe

    def _record_sql_shapes(self) -> None:
        """Describe statements made by PREPARE. The session must be idle, so that an error aborts nothing."""
        state = self._state
        injected: OutgoingMessages = []
        for name in sorted(state.prepared_by_sql.difference(state.shapes, state.stale)):
            state.shapes[name] = b""
            injected += [
                _build_describe(name, name, None),
                (m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)),
            ]
        if injected and self.server is not None:
            self._stall = _Stall(b"", was_in_batch=False)
            self.server.write(self._register_injected(injected))

    # verifying shapes

    def _verify_shape(self, message: bytes, backend_state: BackendState) -> MessageAction:
        """Stall a message that uses a prepared statement until the server's copy has the shape the client knows."""
        probe, self._probe = self._probe, None
        state = self._state
        name = _parse_statement_name(message)
        is_sql = name is None
        if is_sql and state.stale:
            name = _parse_executed_name(self._requests.get_sql(message[0], message, 0, len(message)) or b"")
        if name is None or self._response_queue.is_skipping:
            return MessageAction.FORWARD
        shape = state.shapes.get(name, b"")
        if probe is not None and shape and probe.shape != shape:
            return self._stall_for([_build_describe(CHANGED_MARKER, None, None)], message)
        if name in state.stale:
            return self._restore_stale(name, shape, message, is_verified=probe is not None)
        if self._pool_handle is None or is_sql:
            return MessageAction.FORWARD
        return self._verify_shared(self._pool_handle.names, name, message, backend_state)

    def _verify_shared(
        self, names: PreparedStatementMap, name: bytes, message: bytes, backend_state: BackendState
    ) -> MessageAction:
        state, response_queue = self._state, self._response_queue
        shape = state.shapes.get(name, b"")
        if names.is_ready(name, shape, backend_state, response_queue, state.settings_key):
            return MessageAction.FORWARD
        if any(
            response.name == name or (response.shape_targets and response.shape_targets[0] == name)
            for response in response_queue.pending()
        ):
            return self._stall_for([], message)  # an earlier batch of the pipeline redefines it
        if not shape:
            return MessageAction.FORWARD
        shared, injected = names.prepare_again(name, build_definition(state.prepared[name], shape), backend_state)
        describe, self._probe = _build_describe(shared, None, shared or None)
        return self._stall_for([*injected, (describe, self._probe)], message)

    def _restore_stale(self, name: bytes, shape: bytes, message: bytes, *, is_verified: bool) -> MessageAction:
        """Try a stale statement under a scratch name, then let it replace its placeholder."""
        if self._response_queue.head is not None:
            return self._stall_for([], message)  # a pending message may deallocate it
        definition = build_definition(self._state.prepared[name], shape)
        if is_verified:
            self._state.stale -= {name}
            return self._stall_for([_build_close(name), _build_parse(name, definition)], message)
        describe, self._probe = _build_describe(_PROBE_STATEMENT_NAME, None, None)
        injected: OutgoingMessages = [
            _build_close(_PROBE_STATEMENT_NAME),
            _build_parse(_PROBE_STATEMENT_NAME, definition),
            (describe, self._probe),
            _build_close(_PROBE_STATEMENT_NAME),
        ]
        return self._stall_for(injected, message)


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
