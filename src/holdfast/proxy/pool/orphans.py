"""Orphaned statements: those that are still running after their client has disconnected.

They keep their admission permits until they finish. Otherwise, clients that time out and retry would overload the
server despite the concurrency limit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES
from holdfast.proxy.protocol.responses import STREAMABLE


class OrphanEndCallback(Protocol):
    """Callback for the end of an orphaned statement. ``completed`` is false if it was interrupted."""

    def __call__(self, orphan: _OrphanedStatement, *, completed: bool) -> None: ...


class OrphanedStatements:
    """The orphaned statements of one endpoint."""

    def __init__(self, on_lost: Callable[[ServerConnection, Permit], None]) -> None:
        self._on_lost = on_lost
        self._orphans: set[_OrphanedStatement] = set()

    def __len__(self) -> int:
        return len(self._orphans)

    def list_servers(self) -> list[ServerConnection]:
        return [orphan.server for orphan in self._orphans]

    def list_statements(self) -> list[tuple[ServerConnection, Permit]]:
        return [(orphan.server, orphan.permit) for orphan in self._orphans]

    def adopt(
        self, server: ServerConnection, permit: Permit, on_done: Callable[[bool], None], *, is_between_messages: bool
    ) -> None:
        """Take over a connection from its session. Close it when the response begins.

        ``on_done`` then learns whether the statement has completed, and must return ``permit``.
        """
        orphan = _OrphanedStatement(server, permit, self._on_orphan_end, self._on_lost, on_done)
        orphan.parser = FrameDecoder(STREAMABLE) if is_between_messages else None
        self._orphans.add(orphan)
        server.attach(orphan)
        server.send_terminate()
        server.pause_reading(False)

    def deliver(self, server: ServerConnection, data: bytes) -> None:
        """Give the orphan on ``server``, if any, the data that its session had received but not processed."""
        orphan = next((orphan for orphan in self._orphans if orphan.server is server), None)
        if orphan is not None:
            orphan.on_server_data(data)

    def reroute(self, get_drop_reason: Callable[[ServerConnection], str | None]) -> None:
        """Abort the connections that a routing change invalidates."""
        for orphan in list(self._orphans):
            if (reason := get_drop_reason(orphan.server)) is not None:
                orphan.server.abort(reason)

    def close(self) -> None:
        """Close all connections. The statements continue to run on the server."""
        for orphan in list(self._orphans):
            orphan.server.close()
            self._on_orphan_end(orphan, completed=False)

    def _on_orphan_end(self, orphan: _OrphanedStatement, *, completed: bool) -> None:
        self._orphans.discard(orphan)
        orphan.on_done(completed)


class _OrphanedStatement:
    """The `ServerHandler` of an orphaned statement."""

    def __init__(
        self,
        server: ServerConnection,
        permit: Permit,
        on_end: OrphanEndCallback,
        on_lost: Callable[[ServerConnection, Permit], None],
        on_done: Callable[[bool], None],
    ) -> None:
        self.server = server
        self.permit = permit
        self.on_done = on_done
        self.parser: FrameDecoder | None = None
        """None if a message was partly received at the time of adoption."""
        self._on_end = on_end
        self._on_lost = on_lost

    def on_server_data(self, data: bytes) -> None:
        if self._is_async_message(data):
            self.server.backend_state.record_notices(data)
            return
        self.server.drop()
        self._on_end(self, completed=True)

    def _is_async_message(self, data: bytes) -> bool:
        """Return whether the data has only asynchronous messages, which do not show that the statement is done."""
        try:
            return self.parser is not None and all(kind in ASYNC_MESSAGES for kind, _, _ in self.parser.feed(data)[1])
        except ProtocolViolationError:
            return False

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        self._on_lost(server, self.permit)
        self._on_end(self, completed=False)

    def on_server_backpressure(self, is_backlogged: bool) -> None: ...
