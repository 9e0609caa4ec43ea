"""A session's part in a pool of server connections (transaction pooling)."""

from __future__ import annotations

import sys
import time

from holdfast.proxy.pool import Pool
from holdfast.proxy.server import ServerConnection
from holdfast.wire.sharing import SharedNames
from holdfast.wire.state import ReplayStep, SessionState


class Share:
    """Joins a session's state to the connection that it has for a transaction."""

    __slots__ = ("_application_name", "names", "pool")

    def __init__(self, pool: Pool, application_name: str) -> None:
        self.pool = pool
        self.names = SharedNames()
        self._application_name = sys.intern(application_name)  # nearly all have one and the same

    def steps(self, state: SessionState, server: ServerConnection, status: int) -> list[ReplayStep]:
        """What makes the connection's session this one."""
        return state.replay_shared(status, server.held, self._application_name)

    def borrow(self, state: SessionState, status: int) -> ServerConnection | None:
        """A connection that can be used as it is, without waiting for anything."""
        server = self.pool.peek()
        if server is not None and self.steps(state, server, status):
            server = self._another(state, time.monotonic())
        if server is None or self.steps(state, server, status):
            return None
        return self.pool.take()

    def peek_at_once(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """A connection that may be used now, and to which nothing must be told; it stays in the pool, to be next."""
        server = self.pool.peek_at(now_s)
        if server is None or self.is_there(state, server):
            return server
        return self._another(state, now_s)

    def _another(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """One that is not next and has the session's state: telling the next one would take a round trip.

        So sessions of different applications hardly ever meet on a connection, if there are enough of them.
        """
        if not self.pool.may_choose:
            return None
        idle = self.pool.idle
        server = idle.last
        while server is not None:
            if self.is_there(state, server):
                idle.remove(server)
                idle.append(server)
                server = self.pool.peek_at(now_s)
                return server if server is not None and self.is_there(state, server) else None
            server = server.before
        return None

    def is_there(self, state: SessionState, server: ServerConnection) -> bool:
        """Whether the session's state is on the connection, so that nothing must be told to it."""
        held = server.held
        if (held.settings or state.settings) and not state.has_all_on(held):
            return False
        name = held.application_name
        return name is self._application_name or name == self._application_name

    def has(self, state: SessionState, server: ServerConnection) -> None:
        """The session has the connection, and its state is on it."""
        self.names.attached()
        self._note(state, server)

    @staticmethod
    def may_give_back(state: SessionState) -> bool:
        """Whether the session, between transactions, has nothing that it would miss on another connection."""
        return not (state.pins or state.prepared_by_sql)

    def give_back(self, state: SessionState, server: ServerConnection, now_s: float) -> None:
        """The session's transaction is over; ``now_s`` by the monotonic clock."""
        held = server.held
        if held.settings or state.settings:
            self._note(state, server)
        else:
            held.application_name = self._application_name
        if state.has_reset_name:
            held.application_name, state.has_reset_name = None, False
        self.pool.give_at(server, now_s)

    def _note(self, state: SessionState, server: ServerConnection) -> None:
        held = server.held
        held.application_name = self._application_name
        if not state.has_all_on(held):
            held.settings = dict(state.settings)
