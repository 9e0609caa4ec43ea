"""Statements whose clients have gone while the server still works on them.

They keep their places until the server has done with them: otherwise clients that give up early and come again would
pile up in the database what the gate keeps out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from holdfast.admission.limiter import Permit
from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire.frames import FrameDecoder
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES
from holdfast.proxy.protocol.responses import STREAMABLE
from holdfast.proxy.throttle.admission import Admission


class OrphanEndCallback(Protocol):
    """Told that an orphan's session is over."""

    def __call__(self, orphan: _OrphanedStatement, *, completed: bool) -> None:
        """``by_itself``: the statement was done."""


class OrphanedStatements:
    """The orphans of one port."""

    def __init__(self, admission: Admission, on_lost: Callable[[ServerConnection, Permit], None]) -> None:
        """``lost`` is told of each whose server is lost."""
        self._admission = admission
        self._on_lost = on_lost
        self._orphans: set[_OrphanedStatement] = set()

    def __len__(self) -> int:
        return len(self._orphans)

    def list_servers(self) -> list[ServerConnection]:
        """Those that work on them."""
        return [orphan.server for orphan in self._orphans]

    def adopt(
        self, server: ServerConnection, permit: Permit, on_done: Callable[[], None], *, is_between_messages: bool
    ) -> None:
        """Nobody waits for the answer any more: the beginning of it ends the session, and ``done`` is called."""
        orphan = _OrphanedStatement(server, permit, self._on_orphan_end, self._on_lost, on_done)
        orphan.parser = FrameDecoder(STREAMABLE) if is_between_messages else None
        self._orphans.add(orphan)
        server.attach(orphan)
        server.send_terminate()
        server.pause_reading(False)

    def reroute(self, get_drop_reason: Callable[[ServerConnection], str | None]) -> None:
        """The routing has changed: what must not be used any more is not waited for either."""
        for orphan in list(self._orphans):
            reason = get_drop_reason(orphan.server)
            if reason is not None:
                orphan.server.abort(reason)

    def kill(self, database: str) -> None:
        """A person ends those of a database: no server is lost by that."""
        for orphan in list(self._orphans):
            if orphan.server.database == database:
                orphan.server.drop()
                self._on_orphan_end(orphan, completed=False)

    def close(self) -> None:
        """Wait for none of them; what was sent still runs."""
        for orphan in list(self._orphans):
            orphan.server.close()
            self._on_orphan_end(orphan, completed=False)

    def _on_orphan_end(self, orphan: _OrphanedStatement, *, completed: bool) -> None:
        self._orphans.discard(orphan)
        orphan.on_done()
        if completed:
            self._admission.release(orphan.permit)
        else:
            self._admission.release_unused(orphan.permit)


class _OrphanedStatement:
    """In the place of a client."""

    def __init__(
        self,
        server: ServerConnection,
        permit: Permit,
        on_end: OrphanEndCallback,
        on_lost: Callable[[ServerConnection, Permit], None],
        on_done: Callable[[], None],
    ) -> None:
        self.server = server
        self.permit = permit
        self.on_done = on_done
        self.parser: FrameDecoder | None = None
        """None: the server is in the middle of its answer."""
        self._on_end = on_end
        self._on_lost = on_lost

    def on_server_data(self, data: bytes) -> None:
        """The statement is done, or has begun to answer: what it sends from now on meets a closed connection."""
        if self._is_async_message(data):
            return
        self.server.drop()
        self._on_end(self, completed=True)

    def _is_async_message(self, data: bytes) -> bool:
        """Whether the server has said no more than a notice: it may go on for hours before it says anything else."""
        try:
            return self.parser is not None and all(kind in ASYNC_MESSAGES for kind, _, _ in self.parser.feed(data)[1])
        except ProtocolViolationError:
            return False

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """The session has ended without a word."""
        self._on_lost(server, self.permit)
        self._on_end(self, completed=False)

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """Nothing is sent any more."""
