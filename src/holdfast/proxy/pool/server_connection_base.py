"""What every statement needs of a `server.ServerConnection`: its state, and the way to the socket."""

from __future__ import annotations

import asyncio
from typing import Any, Final, Protocol

from holdfast.admission.linked_list import ListNode
from holdfast.pgwire import messages as m
from holdfast.pgwire.parameters import ServerParameters
from holdfast.proxy.net.reactor import DataHandler, Socket
from holdfast.proxy.net.streams import ByteSink
from holdfast.proxy.protocol.state_base import BackendState


class _NullOutput:
    """Takes what is sent before there is a connection."""

    def write(self, data: bytes) -> None:
        """Nobody hears it."""


_NULL_OUTPUT: Final = _NullOutput()


class ServerDataReceiver(Protocol):
    """Who hears what a server says."""

    def on_server_data(self, data: bytes) -> None:
        """The server sent bytes."""


class ServerConnectionBase(ListNode):
    """A connection to a server, whoever uses it.

    What `link.pxd` declares as a function of C only compiled modules can call.
    """

    def __init__(self) -> None:
        super().__init__()
        self.parameters = ServerParameters()
        self.backend_state = BackendState()
        """What its session holds, where sessions share it."""
        self.status = m.IDLE
        self.on_hold = False
        """New statements must wait: a switchover is on its way."""
        self.opened_s = 0.0
        self.pending_cancels = 0
        """Requests to cancel that are under way: whoever uses the connection next must not meet one."""
        self.has_unconfirmed_cancel = False
        """A request to cancel was sent, and may still arrive."""
        self.cancelled_s = -1.0
        """Monotonic time until which a forwarded cancel request may have reached the backend."""
        self.commit_flags = 0
        """The `wire.commit_settings` flags of the backend's settings at login."""
        self.validated_version = -1
        """The routing's last version that spoke in no way against it (`Lane.is_fit`)."""
        self.is_write_buffer_full = False
        """The server has not taken yet what was written."""
        self.output: ByteSink = _NULL_OUTPUT
        """Where to send, without asking whether the connection is there."""
        self.socket: Socket | None = None
        """The same, if it is a socket of the proxy's own."""
        self.idle_handler: Any = None
        """Who hears it in a pool (`pool.Rest`), once it has been in one."""
        self._transport: asyncio.Transport | None = None
        self._session: Any = None
        self._lost_reason: str | None = None

    def is_connected(self) -> bool:
        """Whether it can be used."""
        if self._lost_reason is not None:
            return False
        if self.socket is not None:
            return not self.socket.is_closing
        return self._transport is None or not self._transport.is_closing()

    @property
    def is_open(self) -> bool:
        """Whether it can be used."""
        return self.is_connected()

    @property
    def is_settled(self) -> bool:
        """Whether nothing is under way to the server; if it is, its session is told when that is over."""
        return not (self.pending_cancels or self.is_write_buffer_full)

    def attach(self, session: ServerDataReceiver) -> None:
        """From now on everything goes to ``session``."""
        self._session = session
        if self.socket is not None:
            self.socket.data_handler = session if isinstance(session, DataHandler) else None
            self.socket.data_callback = session.on_server_data

    def attach_handler(self, session: DataHandler) -> None:
        """The same, of a session that hears its wires itself."""
        self._session = session
        if self.socket is not None:
            self.socket.data_handler = session
