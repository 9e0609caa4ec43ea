"""A session that goes on in another process: what that one must know of it.

Only a session that has nothing but what a server can be told again moves, and only between two transactions: the same
that lets a session go on with another server after a failover.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass, field

from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.session.read_routing import Routed
from holdfast.proxy.session.session import Relay
from holdfast.sql.commit_settings import scan_settings


@dataclass(frozen=True, slots=True)
class SessionSnapshot:
    """A session without its socket. Bytes are written as text of as many characters (ISO 8859-1)."""

    endpoint_kind: str
    """Its `lane.Purpose`."""
    protocol_minor: int
    parameters: dict[str, str]
    process_id: int
    cancel_key: str
    reported_parameters: dict[str, str]
    """What it was told of a server's parameters."""
    settings: dict[str, str]
    proxy_settings: dict[str, str]
    prepared: dict[str, str]
    prepared_by_sql: list[str]
    connected_at_s: float
    """When the client came, in seconds since 1970."""
    shapes: dict[str, str] = field(default_factory=dict)

    @classmethod
    def from_session(cls, session: Relay, connected_at_s: float) -> SessionSnapshot:
        """Of a session that can move."""
        state, login = session._state, session.login
        return cls(
            session.endpoint.kind.value,
            login.minor,
            dict(login.parameters),
            session.process_id,
            _decode_latin1(session.cancel_key),
            dict(session.reported_parameters),
            dict(state.settings),
            dict(state.proxy_settings),
            {_decode_latin1(name): _decode_latin1(message) for name, message in state.prepared.items()},
            [_decode_latin1(name) for name in state.prepared_by_sql],
            connected_at_s,
            {_decode_latin1(name): _decode_latin1(shape) for name, shape in state.shapes.items()},
        )

    @property
    def login(self) -> StartupMessage:
        """What the client logged in with."""
        return StartupMessage(self.protocol_minor, dict(self.parameters), ())

    def restore(self, session: Relay) -> None:
        """Give a fresh session all that this one had."""
        state = session._state
        state.settings.update(self.settings)
        session._requests.commit_flags = scan_settings(";".join(self.settings.values()).encode())
        state.proxy_settings.update(self.proxy_settings)
        state.prepared.update({name.encode("latin-1"): text.encode("latin-1") for name, text in self.prepared.items()})
        state.shapes.update({name.encode("latin-1"): shape.encode("latin-1") for name, shape in self.shapes.items()})
        state.prepared_by_sql = frozenset(name.encode("latin-1") for name in self.prepared_by_sql)
        for name, message in state.prepared.items():
            if message[0] == m.PARSE:
                (_, session._requests.texts[name]), _ = m.read_strings(message, 2, 5)
        if session._pool_handle is not None:
            session._pool_handle.names.has_unconfirmed_changes = True
            session._pool_handle.names.reconcile(state.prepared)


def detach_session(
    session: Relay, stream: SocketTransport, connected_at_s: float
) -> tuple[socket.socket, SessionSnapshot] | None:
    """The client's socket and session, if it can move now; it is over here then. None: nothing has changed.

    ``since_s`` is when the client came.
    """
    if stream.get_extra_info("ssl_object") is not None or stream.is_closing() or stream.get_write_buffer_size():
        return None
    if isinstance(session, Routed) and session._reads.is_active:
        return None
    if not session.is_transferable() or not session.release_idle_server() or session.server is not None:
        return None
    snapshot, sock = SessionSnapshot.from_session(session, connected_at_s), stream.detach()
    session.on_client_lost()
    return sock, snapshot


def _decode_latin1(raw: bytes) -> str:
    return raw.decode("latin-1")
