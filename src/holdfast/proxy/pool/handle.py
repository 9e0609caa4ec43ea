"""A session's part in a pool of server connections (transaction pooling)."""

from __future__ import annotations

import sys
import time

from holdfast.proxy.pool.pool import Pool
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.session_state import ReplayStep, SessionState
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap


class PoolHandle:
    """Joins a session's state to the connection that it has for a transaction."""

    __slots__ = ("_application_name", "names", "pool")

    def __init__(self, pool: Pool, application_name: str) -> None:
        self.pool = pool
        self.names = PreparedStatementMap()
        self._application_name = sys.intern(application_name)  # nearly all have one and the same

    def get_replay_steps(self, state: SessionState, server: ServerConnection, status: int) -> list[ReplayStep]:
        """What makes the connection's session this one."""
        return state.build_pooled_replay(status, server.backend_state, self._application_name)

    def try_acquire(self, state: SessionState, status: int) -> ServerConnection | None:
        """A connection that can be used as it is, without waiting for anything."""
        server = self.pool.peek()
        if server is not None and self.get_replay_steps(state, server, status):
            server = self._find_matching(state, time.monotonic())
        if server is None or self.get_replay_steps(state, server, status):
            return None
        return self.pool.acquire_idle()

    def peek_matching(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """A connection that may be used now, and to which nothing must be told; it stays in the pool, to be next."""
        server = self.pool.peek_at(now_s)
        if server is None or self.has_session_state(state, server):
            return server
        return self._find_matching(state, now_s)

    def _find_matching(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """One that is not next and has the session's state: telling the next one would take a round trip.

        So sessions of different applications hardly ever meet on a connection, if there are enough of them.
        """
        if not self.pool.is_lifo:
            return None
        idle = self.pool.idle
        server = idle.last
        while server is not None:
            if self.has_session_state(state, server):
                idle.remove(server)
                idle.append(server)
                server = self.pool.peek_at(now_s)
                return server if server is not None and self.has_session_state(state, server) else None
            server = server.prev_node
        return None

    def has_session_state(self, state: SessionState, server: ServerConnection) -> bool:
        """Whether the session's state is on the connection, so that nothing must be told to it."""
        backend_state = server.backend_state
        if (backend_state.settings or state.settings) and not state.has_same_settings(backend_state):
            return False
        name = backend_state.application_name
        return name is self._application_name or name == self._application_name

    def on_attached(self, state: SessionState, server: ServerConnection) -> None:
        """The session has the connection, and its state is on it."""
        self.names.on_attach()
        self._record_backend_state(state, server)

    @staticmethod
    def may_release(state: SessionState) -> bool:
        """Whether the session, between transactions, has nothing that it would miss on another connection."""
        return not (state.pins or state.prepared_by_sql)

    def release(self, state: SessionState, server: ServerConnection, now_s: float) -> None:
        """The session's transaction is over; ``now_s`` by the monotonic clock."""
        backend_state = server.backend_state
        if backend_state.settings or state.settings:
            self._record_backend_state(state, server)
        else:
            backend_state.application_name = self._application_name
        if state.has_reset_application_name:
            backend_state.application_name, state.has_reset_application_name = None, False
        self.pool.put_at(server, now_s)

    def _record_backend_state(self, state: SessionState, server: ServerConnection) -> None:
        backend_state = server.backend_state
        backend_state.application_name = self._application_name
        if not state.has_same_settings(backend_state):
            backend_state.settings = dict(state.settings)
