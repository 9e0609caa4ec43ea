"""The compiled part of `ServerConnection`: the state and output used for every statement."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any, Final, Protocol

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.parameters import ServerParameters
from holdfast.proxy.admission.linked_list import ListNode
from holdfast.proxy.net.reactor import DataHandler, Socket
from holdfast.proxy.net.streams import ByteSink
from holdfast.proxy.protocol.state_base import BackendState


class _NullOutput:
    """Sink that discards data written before the connection is established."""

    def write(self, data: bytes) -> None: ...


_NULL_OUTPUT: Final = _NullOutput()


class ServerDataReceiver(Protocol):
    """An object that can be attached to a server connection."""

    def on_server_data(self, data: bytes) -> None: ...


class ServerConnectionBase(ListNode):
    """Base of `ServerConnection`. Methods declared ``cdef`` in the ``.pxd`` file are visible only to compiled code."""

    def __init__(self) -> None:
        super().__init__()
        self.parameters = ServerParameters()
        self.backend_state = BackendState()
        self.token_prefix = secrets.token_hex(8)
        """The secret part of its commit tokens. A client may learn its own, and every role can write any token."""
        self.status = m.IDLE
        self.on_hold = False
        """True if new transactions must wait, as `Endpoint.must_hold` last decided."""
        self.opened_s = 0.0
        """Monotonic time from which its lifetime counts. It is set to minus infinity to end that lifetime."""
        self.pending_cancels = 0
        """Cancel requests in flight. They must not reach the next session that uses the connection."""
        self.has_unconfirmed_cancel = False
        """True if a cancel request was sent without confirmation and may still arrive."""
        self.cancelled_s = -1.0
        """Monotonic time until which a forwarded cancel request may have reached the backend."""
        self.commit_flags = 0
        """The `sql.commit_settings` flags of the backend's settings at login."""
        self.validated_version = -1
        """The last routing version for which `Endpoint.is_usable` accepted the connection."""
        self.is_write_buffer_full = False
        self.output: ByteSink = _NULL_OUTPUT
        self.socket: Socket | None = None
        """The reactor socket, if the transport is a `SocketTransport`."""
        self.idle_handler: Any = None
        """The `IdleConnectionHandler`, created when the connection first becomes idle in a pool."""
        self._transport: asyncio.Transport | None = None
        self._session: Any = None
        self._lost_reason: str | None = None

    def is_connected(self) -> bool:
        if self._lost_reason is not None:
            return False
        if self.socket is not None:
            return not self.socket.is_closing
        return self._transport is None or not self._transport.is_closing()

    @property
    def is_open(self) -> bool:
        return self.is_connected()

    @property
    def is_settled(self) -> bool:
        """True if no cancel request is in flight and the write buffer is not full."""
        return not (self.pending_cancels or self.is_write_buffer_full)

    def attach(self, session: ServerDataReceiver) -> None:
        """Deliver all further server data to ``session``."""
        self._session = session
        if self.socket is not None:
            self.socket.data_handler = session if isinstance(session, DataHandler) else None
            self.socket.data_callback = session.on_server_data

    def attach_handler(self, session: ServerDataReceiver, handler: DataHandler) -> None:
        """Attach like `attach`, but pass the data of a reactor socket directly to ``handler``."""
        self._session = session
        if self.socket is not None:
            self.socket.data_handler = handler
