"""The values of ``currval()`` and ``lastval()`` of a session that changes its dedicated backend.

PostgreSQL cannot set them without changing or locking the sequence. They are therefore read before a planned move, and
inserted into a SELECT that asks for them. A new backend never returns a wrong value, but only an error, and that
error ends the session, as does a statement that could catch it.
See docs/internals/proxy.md#saved-sequence-values.
"""

from __future__ import annotations

import itertools
import re
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.session_effects import mentions_execute
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import build_hidden_command, build_hidden_sync
from holdfast.proxy.protocol.inspection import InspectionSteps
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.sequence_queries import (
    NO_SEQUENCES,
    UNKNOWN_SEQUENCES,
    build_merge,
    fetch_sequences,
    rewrite_select,
)
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.sequences import has_sequence_call
from holdfast.proxy.session.server_links import ServerLinks

VALUE_LOST_ERROR: Final = m.fatal(
    "55000",
    "terminating connection because its value of currval() or lastval() is not available",
    detail="The session has moved to another server connection. Transactions that it has committed are not affected.",
    hint="Use RETURNING, or call the function in the transaction that calls nextval().",
)
_SEQUENCES_MAX: Final = 50
"""Reading a value takes a lock and a subtransaction, in every session and while clients are held."""
_SEQUENCES_MAX_IF_READ: Final = 1000
"""The limit in a database that is known to use the functions."""
_STATEMENT_NAME: Final = b"holdfast_sequence_values"
# Unlike the message, the name of the reporting function (sequence.c) is not translated.
_UNDEFINED_ERROR: Final = re.compile(
    rb"E\0...S[^\0]++\0VERROR\0C55000\0M([^\0]++)\0(?:[^\0R][^\0]*+\0)*R(lastval|currval_oid)\0\0", re.DOTALL
)
_FORGETTING_TAG: Final = re.compile(rb"C\0\0\0.(?:(DISCARD) (?:ALL|SEQUENCES)|(?:CREATE|DROP) [A-Z ]++)\0", re.DOTALL)
_DISCARD: Final = re.compile(rb"\bdiscard\s++(?:all|sequences)\b", re.IGNORECASE)
_tags = itertools.count(1)


class SequenceValues:
    """The saved values of one session. With transaction pooling, and on the read-only port, there are none."""

    __slots__ = (
        "_backend",
        "_exchange",
        "_has_lost",
        "_links",
        "_permits",
        "_saved",
        "_saved_after_ms",
    )

    def __init__(self, exchange: Exchange, links: ServerLinks, permits: Permits) -> None:
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._saved = NO_SEQUENCES
        self._has_lost = False  # an earlier backend had values, or may have had
        self._backend: BackendState | None = None
        self._saved_after_ms: float | None = None  # the start of the last statement that `_saved` covers

    @property
    def has_unsaved(self) -> bool:
        """True if the backend has run a statement since its values were saved."""
        return self._backend is not None and self._saved_after_ms != self._permits.usage.began_ms

    @property
    def prefers_backend(self) -> bool:
        """True if the session may ask for its values in a statement that only its backend can answer."""
        return bool(self._saved.values) and self._links.current.catalog.reads_sequences

    def on_attached(self, server: ServerConnection) -> None:
        """Follow the session to ``server``, if that is a new dedicated backend of the read-write port."""
        is_dedicated = self._links.current.pool_handle is None and self._links.endpoint.kind is EndpointKind.WRITE
        if is_dedicated and server.backend_state is not self._backend:
            self.on_backend_closed()
            self._backend = server.backend_state
            self._saved_after_ms = self._permits.usage.began_ms

    def on_backend_closed(self) -> None:
        """Record that the backend is gone. If it has run a statement since `save`, its values become unknown."""
        if self.has_unsaved:
            self._saved = UNKNOWN_SEQUENCES
        self._has_lost = self._saved != NO_SEQUENCES
        self._backend = None

    def mark_lost(self) -> None:
        """Record that the session may have had values, none of which is known."""
        self._saved = UNKNOWN_SEQUENCES
        self._has_lost = True

    @property
    def is_guarded(self) -> bool:
        """True if even a statement without a call in its text must pass through `may_hide_loss`."""
        return self._has_lost and self._links.current.catalog.hazards.sequence_readers is not None

    def may_hide_loss(self, request: Request) -> bool:
        """Return whether the message may run code that asks for a lost value and catches the error."""
        if not self._has_lost or request.kind not in (m.QUERY, m.BIND, m.FUNCTION_CALL):
            return False
        sql = request.sql or b""
        if request.kind == m.FUNCTION_CALL:
            sql = b"holdfast_call_%d()" % int.from_bytes(request.message[HEADER_BYTES : HEADER_BYTES + 4])
        executed = self._exchange.state.find_executed(sql) if self.is_guarded and mentions_execute(sql.lower()) else []
        return any(map(self._links.current.catalog.hazards.may_catch_sequence_error, (sql, *executed)))

    def save(self) -> InspectionSteps:
        """Read the values from the idle backend."""
        limit = _SEQUENCES_MAX_IF_READ if self._links.current.catalog.reads_sequences else _SEQUENCES_MAX
        self._saved = yield from fetch_sequences(self._saved, limit)
        self._saved_after_ms = self._permits.usage.began_ms

    def translate(self, request: Request) -> bytes:
        """Return the message as the dedicated backend must receive it, after any messages of the proxy."""
        queue = self._exchange.queue
        if request.kind == m.FUNCTION_CALL:  # it is not counted as a statement
            self._saved_after_ms = None
        if self._saved.values and request.kind != m.PARSE and _DISCARD.search(request.sql or b""):
            self._saved = UNKNOWN_SEQUENCES  # a pipeline does not wait for the tag, and a DO block sends none
        if request.kind not in (m.QUERY, m.BIND) or not has_sequence_call(request.sql or b""):
            return request.message
        self._links.current.catalog.record_sequence_read()
        values = self._saved.values
        tag = next(_tags)
        sql = rewrite_select(request.sql or b"", tag) if values and self._has_lost else None
        if sql is None or (request.kind == m.QUERY and queue.in_batch):
            return request.message
        injected = build_hidden_command(build_merge(values, filter(str.isdigit, values), tag).encode())
        if request.kind == m.QUERY:
            return register_injected(queue, [*injected, build_hidden_sync()]) + m.query(sql)
        portal, name, parameters = request.message[HEADER_BYTES:].split(b"\0", 2)
        parse = self._find_parse(name)
        if parse is None:
            return request.message
        types = parse[HEADER_BYTES:].split(b"\0", 2)[2]
        injected += [
            (m.close_statement(_STATEMENT_NAME), PendingResponse(ResponseState.CLOSE, is_hidden=True)),
            (m.parse(_STATEMENT_NAME, sql + b"\0" + types), PendingResponse(ResponseState.PARSE, is_hidden=True)),
        ]
        return register_injected(queue, injected) + m.message(m.BIND, b"\0".join((portal, _STATEMENT_NAME, parameters)))

    def _find_parse(self, name: bytes) -> bytes | None:
        parse = self._exchange.state.prepared.get(name)
        for response in self._exchange.queue.pending():
            if response.state is ResponseState.PARSE and response.name == name:
                parse = response.body
        return parse if parse and parse[0] == m.PARSE else None

    def find_lost_value(self, output: bytes) -> int | None:
        """Follow the server's ``output``; return the offset of an error that an earlier backend might not have sent."""
        if self._saved == NO_SEQUENCES:
            return None
        for error in _UNDEFINED_ERROR.finditer(output) if self._has_lost and self._exchange.replies.error else ():
            names = self._saved.names
            if names is None or error[2] == b"lastval" or any(name in error[1] for name in names):
                return error.start()
        for tag in _FORGETTING_TAG.finditer(output):
            if tag[1]:
                self._saved = NO_SEQUENCES
                self._has_lost = False
            elif self._saved.values:  # the checksum misses a sequence that is created, used and dropped
                self._saved = UNKNOWN_SEQUENCES
        return None
