"""A session that goes on in another process: what that one must know of it.

Only a session that has nothing but what a server can be told again moves, and only between two transactions: the same
that lets a session go on with another server after a failover.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass, field

from holdfast.proxy.relay import Relay
from holdfast.proxy.routed import Routed
from holdfast.proxy.streams import Stream
from holdfast.wire import messages as m
from holdfast.wire.commit_settings import scan_settings
from holdfast.wire.startup import Login


@dataclass(frozen=True, slots=True)
class Moving:
    """A session without its socket. Bytes are written as text of as many characters (ISO 8859-1)."""

    port: str
    """Its `lane.Purpose`."""
    minor: int
    parameters: dict[str, str]
    process_id: int
    secret: str
    reported: dict[str, str]
    """What it was told of a server's parameters."""
    settings: dict[str, str]
    own: dict[str, str]
    prepared: dict[str, str]
    prepared_by_sql: list[str]
    since_s: float
    """When the client came, in seconds since 1970."""
    shapes: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, relay: Relay, since_s: float) -> Moving:
        """Of a session that can move."""
        state, login = relay._state, relay.login
        return cls(
            relay.lane.purpose.value,
            login.minor,
            dict(login.parameters),
            relay.process_id,
            _text(relay.secret),
            dict(relay.reported),
            dict(state.settings),
            dict(state.own),
            {_text(name): _text(message) for name, message in state.prepared.items()},
            [_text(name) for name in state.prepared_by_sql],
            since_s,
            {_text(name): _text(shape) for name, shape in state.shapes.items()},
        )

    @property
    def login(self) -> Login:
        """What the client logged in with."""
        return Login(self.minor, dict(self.parameters), ())

    def arrive(self, relay: Relay) -> None:
        """Give a fresh session all that this one had."""
        state = relay._state
        state.settings.update(self.settings)
        relay._requests.commit_flags = scan_settings(";".join(self.settings.values()).encode())
        state.own.update(self.own)
        state.prepared.update({name.encode("latin-1"): text.encode("latin-1") for name, text in self.prepared.items()})
        state.shapes.update({name.encode("latin-1"): shape.encode("latin-1") for name, shape in self.shapes.items()})
        state.prepared_by_sql = frozenset(name.encode("latin-1") for name in self.prepared_by_sql)
        for name, message in state.prepared.items():
            if message[0] == m.PARSE:
                (_, relay._requests.texts[name]), _ = m.read_strings(message, 2, 5)
        if relay._share is not None:
            relay._share.names.is_supposed = True
            relay._share.names.settled(state.prepared)


def take_leave(relay: Relay, stream: Stream, since_s: float) -> tuple[socket.socket, Moving] | None:
    """The client's socket and session, if it can move now; it is over here then. None: nothing has changed.

    ``since_s`` is when the client came.
    """
    if stream.get_extra_info("ssl_object") is not None or stream.is_closing() or stream.get_write_buffer_size():
        return None
    if isinstance(relay, Routed) and relay._reads.is_under_way:
        return None
    if not relay.is_at_rest() or not relay.vacate() or relay.current is not None:
        return None
    moving, sock = Moving.of(relay, since_s), stream.detach()
    relay.client_lost()
    return sock, moving


def _text(raw: bytes) -> str:
    return raw.decode("latin-1")
