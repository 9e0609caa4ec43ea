"""Disposal of a standby's response that the session no longer needs."""

from __future__ import annotations

from holdfast.model.errors import ProtocolViolationError
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.standby_read import StandbyResponse
from holdfast.proxy.reads.standbys import ReadReplica


class ResponseDrain:
    """A `ServerHandler` that discards the rest of a response and then releases the connection."""

    def __init__(self, key: PoolKey, replica: ReadReplica, server: ServerConnection, readback: StandbyResponse) -> None:
        self._key = key
        self._replica = replica
        self._server = server
        self._readback = readback
        server.attach(self)
        self._release_if_done()

    def on_server_data(self, data: bytes) -> None:
        try:
            self._readback.feed(data)
        except ProtocolViolationError as violation:
            self._server.abort(str(violation))
            return
        self._release_if_done()

    def _release_if_done(self) -> None:
        readback, server = self._readback, self._server
        if readback.is_connection_dirty or readback.is_complete:
            must_close = readback.is_connection_dirty or server.pending_cancels or server.has_unconfirmed_cancel
            self._replica.release(self._key, server, is_reusable=not must_close)

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        self._replica.release(self._key, server, is_reusable=False)

    def on_server_backpressure(self, is_backlogged: bool) -> None: ...
