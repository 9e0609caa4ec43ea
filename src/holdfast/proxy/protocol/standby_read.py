"""Execution of a read-only batch on a standby instead of the primary.

The response is buffered until it is complete or large. Until then, a failure (an error, a rejected setting or a lost
connection) is hidden from the client, and the batch is sent to the primary instead.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.shared_statements import PREPARED_MAX
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.protocol.statement_descriptions import build_definition, compute_shape

BUFFERED_BYTES_MAX: Final = 64 * 1024
"""Larger responses are streamed, after which errors can no longer be hidden from the client."""
_EXPECTED_MESSAGES: Final = frozenset(
    (
        m.DATA_ROW,
        m.ROW_DESCRIPTION,
        m.COMMAND_COMPLETE,
        m.EMPTY_QUERY,
        m.NOTICE,
        m.PARSE_COMPLETE,
        m.BIND_COMPLETE,
        m.PARAMETER_DESCRIPTION,
        m.NO_DATA,
        m.PORTAL_SUSPENDED,
    )
)
_CANCELLED: Final = "57014"
"""query_canceled: a cancel request or `statement_timeout`. Recovery conflicts use other SQLSTATEs."""
_UNNAMED: Final = b""
SERVER_SPECIFIC_PARAMETERS: Final = frozenset(("in_hot_standby", "default_transaction_read_only", "server_version"))
"""Reported parameters that may differ between servers without affecting results."""


@dataclass(frozen=True, slots=True)
class StandbyRequest:
    """Messages for a standby, and the number of leading responses to hide from the client."""

    data: bytes
    hidden_ready_count: int
    """Number of ReadyForQuery messages that respond to replayed settings."""
    hidden_completion_count: int
    """Number of completions that then respond to hidden Parse, Describe and Close messages."""
    created_name: bytes | None = None
    """The prepared statement that the connection has afterwards."""
    evicted_name: bytes | None = None
    """The statement that was closed to stay within `PREPARED_MAX`."""
    shape: bytes = b""
    """The shape that a hidden Describe must return."""


def build_standby_request(
    fast_batch: FastBatch, state: SessionState, backend: BackendState, application_name: str
) -> StandbyRequest | None:
    """Build the request for a standby connection in state `backend`, or return None if the batch is ineligible.

    The session must not be pinned.
    """
    steps = state.build_settings_diff(backend, application_name)
    request = _translate_batch(fast_batch, state, backend)
    if request is None:
        return None
    settings = b"".join(step.message for step in steps)
    return replace(request, data=settings + request.data, hidden_ready_count=len(steps))


def _translate_batch(fast_batch: FastBatch, state: SessionState, backend: BackendState) -> StandbyRequest | None:
    """Translate the statement name, and prepend the messages that prepare the statement on the standby."""
    data = fast_batch.data
    if fast_batch.is_simple or fast_batch.parse_end:
        outlives_batch = bool(fast_batch.parse_end) and (fast_batch.name != _UNNAMED or not fast_batch.bind_end)
        return None if outlives_batch else StandbyRequest(data, 0, 0)
    parse = state.prepared.get(fast_batch.name)
    if parse is None or parse[0] != m.PARSE or state.is_outdated(fast_batch.name):
        return None
    shape = state.shapes.get(fast_batch.name, b"")
    definition = build_definition(parse, shape)
    if fast_batch.name == _UNNAMED:
        prefix = _build_prepare(_UNNAMED, definition, shape)
        return StandbyRequest(b"".join(prefix) + data, 0, len(prefix), shape=shape)
    name = b"holdfast_" + blake2b(definition + state.settings_key + shape, digest_size=16).hexdigest().encode()
    name_end = fast_batch.bind_start + HEADER_BYTES + len(fast_batch.portal) + 1 + len(fast_batch.name)
    bind = m.message(m.BIND, fast_batch.portal + b"\0" + name + data[name_end : fast_batch.bind_end])
    batch = data[: fast_batch.bind_start] + bind + data[fast_batch.bind_end :]
    if name in backend.prepared:
        return StandbyRequest(batch, 0, 0, name)
    evicted_name = next(iter(backend.prepared)) if len(backend.prepared) >= PREPARED_MAX else None
    prefix = [m.close_statement(name), *_build_prepare(name, definition, shape)]
    if evicted_name is not None:
        prefix.insert(0, m.close_statement(evicted_name))
    return StandbyRequest(b"".join(prefix) + batch, 0, len(prefix), name, evicted_name, shape)


def _build_prepare(name: bytes, definition: bytes, shape: bytes) -> list[bytes]:
    return [m.parse(name, definition), *([m.describe_statement(name)] if shape else [])]


def update_backend_state(
    backend: BackendState, state: SessionState, application_name: str, created_name: bytes | None
) -> None:
    """Record the state of a standby connection after a successful request."""
    backend.application_name = application_name
    backend.settings = dict(state.settings)
    if created_name is not None:
        if created_name not in backend.prepared and len(backend.prepared) >= PREPARED_MAX:
            del backend.prepared[next(iter(backend.prepared))]
        backend.prepared.pop(created_name, None)
        backend.prepared[created_name] = b""


def are_parameters_compatible(parameters: dict[str, str], reported: dict[str, str]) -> bool:
    """Return whether a client that was sent `reported` can interpret results produced under `parameters`."""
    if parameters == reported:
        return True
    names = (parameters.keys() | reported.keys()) - SERVER_SPECIFIC_PARAMETERS - {"application_name"}
    return all(parameters.get(name) == reported.get(name) for name in names)


class StandbyResponse:
    """A standby's response to one batch."""

    def __init__(self, request: StandbyRequest) -> None:
        self.has_failed = False
        """True if the response was discarded and the batch must be sent to the primary."""
        self.is_complete = False
        self.is_connection_dirty = False
        """True if the connection's session state is unknown."""
        self.is_partly_forwarded = False
        self.sqlstate = ""
        self.setting_sqlstate = ""
        """The SQLSTATE with which the standby refused a setting of the session."""
        self.forwards_errors = False
        """True if the client sent a cancel request, and must therefore receive any error."""
        self.parameters: dict[str, str] = {}
        """Parameters that changed while the session's settings were replayed."""
        self._hidden_ready_count = request.hidden_ready_count
        self._hidden_completion_count = request.hidden_completion_count
        self._shape, self._parameter_types = request.shape, b""
        self._decoder = FrameDecoder()  # whole messages only, because the primary may interleave notifications
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0

    def feed(self, data: bytes) -> bytes:
        """Process data from the standby and return the bytes to forward. Raises `ProtocolViolationError`."""
        buffer, frames = self._decoder.feed(data)
        for kind, start, end in frames:
            if self._is_hidden(kind, buffer, start, end):
                continue
            if kind == m.READY_FOR_QUERY:
                self.is_complete = True
                if buffer[start + HEADER_BYTES] != m.IDLE:
                    self._fail(is_connection_dirty=True)
            elif kind == m.ERROR:
                self.sqlstate = m.read_error_report(buffer[start + HEADER_BYTES : end]).sqlstate
                if self.sqlstate != _CANCELLED and not (self.is_partly_forwarded or self.forwards_errors):
                    self._fail()
            elif kind not in _EXPECTED_MESSAGES:
                self._fail(is_connection_dirty=True)
            if not self.has_failed:
                self._buffered.append(buffer[start:end])
                self._buffered_bytes += end - start
        if self.has_failed or not (
            self.is_complete or self.is_partly_forwarded or self._buffered_bytes > BUFFERED_BYTES_MAX
        ):
            return b""
        out = b"".join(self._buffered)
        self._buffered, self._buffered_bytes = [], 0
        return out

    def _is_hidden(self, kind: int, buffer: bytes, start: int, end: int) -> bool:
        """Consume a message that must be hidden from the client, and return whether it was one."""
        if kind == m.PARAMETER_STATUS:
            name, value = m.read_parameter_status(buffer[start + HEADER_BYTES : end])
            self.parameters[name] = value
            if not self._hidden_ready_count:
                self._fail(is_connection_dirty=True)  # a read must not change a setting
            return True
        if self._hidden_ready_count:
            if kind == m.READY_FOR_QUERY:
                self._hidden_ready_count -= 1
            elif kind == m.ERROR:
                self.setting_sqlstate = m.read_error_report(buffer[start + HEADER_BYTES : end]).sqlstate
                self._fail(is_connection_dirty=True)
            return True
        if self._hidden_completion_count:
            if kind == m.PARAMETER_DESCRIPTION:
                self._parameter_types = buffer[start + HEADER_BYTES : end]
            elif kind in (m.ROW_DESCRIPTION, m.NO_DATA):
                self._hidden_completion_count -= 1
                if compute_shape(self._parameter_types, buffer[start + HEADER_BYTES : end]) != self._shape:
                    self._fail()  # the standby may only be lagging, so the primary decides
            self._hidden_completion_count -= kind in (m.PARSE_COMPLETE, m.CLOSE_COMPLETE)
            return kind != m.ERROR and kind != m.READY_FOR_QUERY
        return False

    def reject(self) -> None:
        """Mark the read as failed and discard its response, unless part of it has been forwarded to the client."""
        self._fail()

    def _fail(self, *, is_connection_dirty: bool = False) -> None:
        self.is_connection_dirty = self.is_connection_dirty or is_connection_dirty
        if not self.is_partly_forwarded:
            self.has_failed = True
            self._buffered, self._buffered_bytes = [], 0
