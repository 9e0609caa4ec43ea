"""Serialization of a session for an online restart.

As in a failover, a session can move only between transactions, and only if all of its state can be replayed.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass, field

from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.session.session import Session
from holdfast.sql.commit_settings import scan_settings


@dataclass(frozen=True, slots=True)
class SessionSnapshot:
    """A session without its socket, in a form that JSON can carry. Bytes are decoded as ISO 8859-1."""

    endpoint_kind: str
    protocol_minor: int
    parameters: dict[str, str]
    process_id: int
    cancel_key: str
    reported_parameters: dict[str, str]
    settings: dict[str, str]
    proxy_settings: dict[str, str]
    prepared: dict[str, str]
    prepared_by_sql: list[str]
    connected_at_s: float
    """Unix time."""
    shapes: dict[str, str] = field(default_factory=dict)
    address: str = ""
    """The client's ``host:port``, which differs from the socket's peer behind a load balancer."""
    outdated: list[str] = field(default_factory=list, kw_only=True)

    @classmethod
    def from_session(cls, session: Session, connected_at_s: float) -> SessionSnapshot:
        state, login = session.state, session.login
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
            session.client.build_identity(login).address,
            outdated=[_decode_latin1(name) for name in state.outdated],
        )

    @property
    def login(self) -> StartupMessage:
        return StartupMessage(self.protocol_minor, dict(self.parameters), ())

    def restore(self, session: Session) -> None:
        """Copy the saved state into a new session."""
        state = session.state
        state.settings.update(self.settings)
        for sql in self.settings.values():
            session.requests.commit_flags |= scan_settings(sql.encode("latin-1"))
        state.proxy_settings.update(self.proxy_settings)
        session.replace_prepared(_encode_latin1(self.prepared), _encode_latin1(self.shapes))
        state.mark_outdated(name.encode("latin-1") for name in self.outdated)


def detach_session(
    session: Session, stream: SocketTransport, connected_at_s: float
) -> tuple[socket.socket, SessionSnapshot] | None:
    """End the session in this process and return its socket and snapshot; return None if it cannot move now."""
    if stream.get_extra_info("ssl_object") is not None or stream.is_closing() or stream.get_write_buffer_size():
        return None
    if not session.is_transferable() or not session.release_idle_server() or session.server is not None:
        return None
    snapshot, sock = SessionSnapshot.from_session(session, connected_at_s), stream.detach()
    session.on_client_lost()
    return sock, snapshot


def _decode_latin1(raw: bytes) -> str:
    return raw.decode("latin-1")


def _encode_latin1(texts: dict[str, str]) -> dict[bytes, bytes]:
    return {name.encode("latin-1"): text.encode("latin-1") for name, text in texts.items()}
