"""Checks that need a response from the server before a client's message may be forwarded.

The session *stalls*: the proxy sends its own messages and a Flush inside the client's transaction, and buffers the
client's input until nothing is pending. The main use is to verify the shape of a statement that is prepared again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.proxy.entry import Entry
from holdfast.proxy.fates import Fate
from holdfast.proxy.lane import Lane
from holdfast.wire import messages as m
from holdfast.wire.frames import HEADER_BYTES
from holdfast.wire.guard import Told
from holdfast.wire.held import Held
from holdfast.wire.owed import Ledger, Owed, Reply
from holdfast.wire.shapes import CHANGED_MARKER, build_definition, has_fixed_shape
from holdfast.wire.sharing import SharedNames
from holdfast.wire.sql import LONG_BYTES, Kind, split_statements
from holdfast.wire.startup import Login

if TYPE_CHECKING:
    from holdfast.proxy.client import Client

_PROBE: Final = b"holdfast_probe"
_BIND: Final = bytes((m.BIND,))


@dataclass(frozen=True, slots=True)
class _Stall:
    message: bytes
    """The client's message that waits; empty if there is none."""
    was_in_batch: bool


class PreflightPath(Entry):
    """The part of a session that records and verifies the shapes of prepared statements (`wire.shapes`)."""

    __slots__ = ("_is_own_batch", "_next_describe", "_probe", "_stall", "_translation")

    def __init__(self, client: Client, lane: Lane, login: Login) -> None:
        super().__init__(client, lane, login)
        self._translation = b""  # what goes to the server in place of the message at hand
        self._stall: _Stall | None = None
        self._is_own_batch = False  # the open batch has no message of the client yet
        self._probe: Owed | None = None  # the Describe that the stalled message waits for
        self._next_describe: tuple[bytes | None, bytes | None] | None = None

    # stalling

    def _stall_for(self, own: Told, message: bytes) -> Fate:
        """Send the proxy's ``own`` messages, and process ``message`` again when no response is pending."""
        self._is_own_batch |= not self._ledger.in_batch
        self._stall = _Stall(message, was_in_batch=not self._is_own_batch)
        self._translation = self._sent(own) + m.message(m.FLUSH)
        return Fate.STALL

    def _end_stall(self, stall: _Stall) -> None:
        self._stall, message = None, stall.message
        if self._ledger.skipping:
            self._probe = None
            if message.startswith(b"Q") and not stall.was_in_batch:
                message = m.SYNC_MESSAGE  # the client has received the error, and needs only ReadyForQuery
        if message:
            self._client_cutter.push_back(message)

    def _abandon_stall(self, stall: _Stall) -> None:
        """Disregard the proxy's own messages to a lost server: the stalled message was never sent."""
        self._end_stall(stall)
        self._probe, ledger = None, self._ledger
        if not ledger.skipping:
            ledger.in_batch = stall.was_in_batch
            if not ledger.in_batch and all(owed.is_hidden for owed in ledger.pending()):
                self._replies.ledger = Ledger(ledger.status)

    def _resume(self) -> None:
        self._client.pause_reading(False)
        self._from_client_fully(b"")

    # recording shapes

    def _record_shape(self, owed: Owed, buffer: bytes, start: int, end: int) -> None:
        """Follow a forwarded Parse with a Describe, or use the client's if that is the next message."""
        name = owed.name
        if owed.reply is Reply.DESCRIBE:
            owed.describes, self._next_describe = self._next_describe, None
        elif name is None or not has_fixed_shape(owed.sql or b""):
            return
        elif buffer.startswith(m.describe_statement(name), end):
            self._next_describe = name, owed.makes
        elif name or not buffer.startswith(_BIND, end):
            describe = self._sent([_describe(owed.makes or name, name, owed.makes)])
            self._translation = (self._translation or buffer[start:end]) + describe

    def _record_sql_shapes(self) -> None:
        """Describe statements made by PREPARE. The session must be idle, so that an error aborts nothing."""
        state = self._state
        own: Told = []
        for name in sorted(state.prepared_by_sql.difference(state.shapes, state.stale)):
            state.shapes[name] = b""
            own += [_describe(name, name, None), (m.SYNC_MESSAGE, Owed(Reply.SYNC, is_hidden=True))]
        if own and self.current is not None:
            self._stall = _Stall(b"", was_in_batch=False)
            self.current.write(self._sent(own))

    # verifying shapes

    def _verify_shape(self, message: bytes, held: Held) -> Fate:
        """Stall a message that uses a prepared statement until the server's copy has the shape the client knows."""
        probe, self._probe = self._probe, None
        state = self._state
        name = _statement_used(message)
        is_sql = name is None
        if is_sql and state.stale:
            name = _statement_executed(self._requests.text_of(message[0], message, 0, len(message)) or b"")
        if name is None or self._ledger.skipping:
            return Fate.FORWARD
        shape = state.shapes.get(name, b"")
        if probe is not None and shape and probe.shape != shape:
            return self._stall_for([_describe(CHANGED_MARKER, None, None)], message)
        if name in state.stale:
            return self._restore_stale(name, shape, message, is_verified=probe is not None)
        if self._share is None or is_sql:
            return Fate.FORWARD
        return self._verify_shared(self._share.names, name, message, held)

    def _verify_shared(self, names: SharedNames, name: bytes, message: bytes, held: Held) -> Fate:
        state, ledger = self._state, self._ledger
        shape = state.shapes.get(name, b"")
        if names.is_ready(name, shape, held, ledger, state.mark):
            return Fate.FORWARD
        if any(owed.name == name or (owed.describes and owed.describes[0] == name) for owed in ledger.pending()):
            return self._stall_for([], message)  # an earlier batch of the pipeline redefines it
        if not shape:
            return Fate.FORWARD
        shared, own = names.prepare_again(name, build_definition(state.prepared[name], shape), held)
        describe, self._probe = _describe(shared, None, shared or None)
        return self._stall_for([*own, (describe, self._probe)], message)

    def _restore_stale(self, name: bytes, shape: bytes, message: bytes, *, is_verified: bool) -> Fate:
        """Try a stale statement under a scratch name, then let it replace its placeholder."""
        if self._ledger.head is not None:
            return self._stall_for([], message)  # a pending message may deallocate it
        definition = build_definition(self._state.prepared[name], shape)
        if is_verified:
            self._state.stale -= {name}
            return self._stall_for([_close(name), _parse(name, definition)], message)
        describe, self._probe = _describe(_PROBE, None, None)
        own: Told = [_close(_PROBE), _parse(_PROBE, definition), (describe, self._probe), _close(_PROBE)]
        return self._stall_for(own, message)


def _statement_used(message: bytes) -> bytes | None:
    if message[0] == m.BIND:
        return m.read_strings(message, 2, HEADER_BYTES)[0][1]
    if message[0] == m.DESCRIBE and message.startswith(b"S", HEADER_BYTES):
        return m.read_strings(message, 1, HEADER_BYTES + 1)[0][0]
    return None


def _statement_executed(sql: bytes) -> bytes | None:
    """Return the name after EXECUTE in the first statement. Later statements meet the placeholder."""
    for statement in split_statements(sql[:LONG_BYTES])[:1]:
        if statement.word(0) in ("execute", "explain", "create") and statement.has_word("execute"):
            return statement.name(statement.tokens.index((Kind.WORD, "execute")) + 1).encode("latin-1") or None
    return None


def _describe(server_name: bytes, client_name: bytes | None, shared: bytes | None) -> tuple[bytes, Owed]:
    owed = Owed(Reply.DESCRIBE, is_hidden=True)
    owed.describes = client_name, shared
    return m.describe_statement(server_name), owed


def _parse(name: bytes, definition: bytes) -> tuple[bytes, Owed]:
    return m.parse(name, definition), Owed(Reply.PARSE, is_hidden=True)


def _close(name: bytes) -> tuple[bytes, Owed]:
    return m.close_statement(name), Owed(Reply.CLOSE, is_hidden=True)
