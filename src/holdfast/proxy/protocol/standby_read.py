"""A read that a standby answers in place of the primary: what it is sent, and what the client gets of the answer.

The client is shown nothing until the answer is complete or large. Whatever goes wrong before (an error, a setting that
the standby does not take, a lost connection) is not its business: the same batch, which only reads, goes to the primary
after all.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.session_state import ReplayStep, SessionState
from holdfast.proxy.protocol.shapes import build_definition, compute_shape
from holdfast.proxy.protocol.shared_statements import PREPARED_MAX
from holdfast.proxy.protocol.state_base import BackendState

BUFFERED_BYTES_MAX: Final = 64 * 1024
"""A larger answer is passed on as it comes; what goes wrong then is told to the client."""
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
"""query_canceled: by the client, its statement_timeout or a person; what is in the way of replay has another one."""
_UNNAMED: Final = b""
_SERVER_SPECIFIC_PARAMETERS: Final = frozenset(("in_hot_standby", "default_transaction_read_only", "server_version"))
"""Reported parameters that may differ between servers without changing an answer."""


@dataclass(frozen=True, slots=True)
class StandbyRequest:
    """What goes to the standby, and how much of its answer is not the client's."""

    data: bytes
    hidden_ready_count: int
    """So many ReadyForQuery come before the client's answer begins,"""
    hidden_completion_count: int
    """and then so many completions of messages that the client did not send."""
    created_name: bytes | None = None
    """The prepared statement that the standby has then,"""
    evicted_name: bytes | None = None
    """and the one that it has not any more, because there were as many as may be."""
    shape: bytes = b""
    """The shape that the statement must have, if one of the completions describes it."""


def build_standby_request(
    fast_batch: FastBatch, state: SessionState, backend: BackendState, application_name: str
) -> StandbyRequest | None:
    """What to send a standby, on whose connection is what ``held`` says; None: the batch is not for a standby.

    It is a common batch (`FastBatch`) of a session that has nothing that cannot be told to another server.
    """
    steps = state.build_settings_diff(backend, application_name)
    request = _translate_batch(fast_batch, state, backend)
    return (
        None
        if request is None
        else replace(request, data=_join_steps(steps) + request.data, hidden_ready_count=len(steps))
    )


def _join_steps(steps: Sequence[ReplayStep]) -> bytes:
    return b"".join(step.message for step in steps)


def _translate_batch(fast_batch: FastBatch, state: SessionState, backend: BackendState) -> StandbyRequest | None:
    """The batch with the names that the standby knows, after what makes sure that it does."""
    data = fast_batch.data
    if fast_batch.is_simple or fast_batch.parse_end:
        outlives_batch = bool(fast_batch.parse_end) and (
            fast_batch.name != _UNNAMED or not fast_batch.bind_end
        )  # for a later batch
        return None if outlives_batch else StandbyRequest(data, 0, 0)
    parse = state.prepared.get(fast_batch.name)
    if parse is None or parse[0] != m.PARSE:
        return None
    shape = state.shapes.get(fast_batch.name, b"")
    definition = build_definition(parse, shape)
    if fast_batch.name == _UNNAMED:
        prefix = _build_prepare(_UNNAMED, definition, shape)
        return StandbyRequest(b"".join(prefix) + data, 0, len(prefix), shape=shape)
    name = b"holdfast_" + blake2b(definition + state.settings_key + shape, digest_size=16).hexdigest().encode()
    bind_body = data[
        fast_batch.bind_start + HEADER_BYTES + len(fast_batch.portal) + 1 + len(fast_batch.name) : fast_batch.bind_end
    ]
    bind = m.message(m.BIND, fast_batch.portal + b"\0" + name + bind_body)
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
    """The standby has answered well: what is on its connection now."""
    backend.application_name = application_name
    backend.settings = dict(state.settings)
    if created_name is not None:
        if created_name not in backend.prepared and len(backend.prepared) >= PREPARED_MAX:
            del backend.prepared[next(iter(backend.prepared))]
        backend.prepared.pop(created_name, None)
        backend.prepared[created_name] = b""


def are_parameters_compatible(parameters: dict[str, str], reported: dict[str, str]) -> bool:
    """Whether a client that knows one server's reported parameters can read the other one's answers."""
    if parameters == reported:
        return True
    names = (parameters.keys() | reported.keys()) - _SERVER_SPECIFIC_PARAMETERS - {"application_name"}
    return all(parameters.get(name) == reported.get(name) for name in names)


class StandbyResponse:
    """The answer of a standby to one batch."""

    def __init__(self, request: StandbyRequest) -> None:
        self.has_failed = False
        """It is not for the client; the primary must be asked."""
        self.is_complete = False
        """The standby has said all."""
        self.is_connection_dirty = False
        """What is on the connection is not known."""
        self.is_partly_forwarded = False
        """The client has got a part of it."""
        self.sqlstate = ""
        """Of the error that was met."""
        self.setting_sqlstate = ""
        """The SQLSTATE with which the standby refused a setting of the session."""
        self.forwards_errors = False
        """The client is told of an error: it asked for one, by a request to cancel."""
        self.parameters: dict[str, str] = {}
        """What changed while the session's settings were told."""
        self._hidden_ready_count = request.hidden_ready_count
        self._hidden_completion_count = request.hidden_completion_count
        self._shape, self._parameter_types = request.shape, b""
        self._decoder = FrameDecoder()  # whole messages: what the primary may say meanwhile does not come inside of one
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0

    def feed(self, data: bytes) -> bytes:
        """Walk what came; returns what the client gets now. Raises ProtocolViolation."""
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
        """Whether a message is not the client's; what it says is noted."""
        if kind == m.PARAMETER_STATUS:
            name, value = m.read_parameter_status(buffer[start + HEADER_BYTES : end])
            self.parameters[name] = value
            if not self._hidden_ready_count:
                self._fail(is_connection_dirty=True)  # a read changes no setting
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
                    self._fail()  # the standby may only be behind, so the primary decides
            self._hidden_completion_count -= kind in (m.PARSE_COMPLETE, m.CLOSE_COMPLETE)
            return kind != m.ERROR and kind != m.READY_FOR_QUERY
        return False

    def reject(self) -> None:
        """The client cannot be given this answer."""
        self._fail()

    def _fail(self, *, is_connection_dirty: bool = False) -> None:
        self.is_connection_dirty = self.is_connection_dirty or is_connection_dirty
        if not self.is_partly_forwarded:
            self.has_failed = True
            self._buffered, self._buffered_bytes = [], 0
