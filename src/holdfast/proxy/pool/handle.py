"""A session's use of a transaction pool."""

from __future__ import annotations

import sys
import time

from holdfast.proxy.pool.pool import Pool
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.session_state import ReplayStep, SessionState
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap


class PoolHandle:
    """Link between a session's state and the pooled connection that it holds during a transaction."""

    __slots__ = ("_application_name", "names", "pool")

    def __init__(self, pool: Pool, application_name: str) -> None:
        self.pool = pool
        self.names = PreparedStatementMap()
        self._application_name = sys.intern(application_name)  # most sessions have the same name

    def get_replay_steps(self, state: SessionState, server: ServerConnection, status: int) -> list[ReplayStep]:
        """Return the steps that give ``server`` the session's ``state`` and transaction ``status``."""
        return state.build_pooled_replay(status, server.backend_state, self._application_name)

    def try_acquire(self, state: SessionState, status: int) -> ServerConnection | None:
        """Acquire an idle connection that needs no state replay, or return None."""
        server = self.pool.peek()
        if server is not None and self.get_replay_steps(state, server, status):
            server = self._find_matching(state, time.monotonic())
        if server is None or self.get_replay_steps(state, server, status):
            return None
        return self.pool.acquire_idle()

    def peek_matching(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """Return a usable idle connection that needs no state replay. It stays in the pool, as the next to be used."""
        server = self.pool.peek_at(now_s)
        if server is None or self.has_session_state(state, server):
            return server
        return self._find_matching(state, now_s)

    def _find_matching(self, state: SessionState, now_s: float) -> ServerConnection | None:
        """Move an idle connection that has the session's state to the front of the pool, and return it.

        This saves a round trip, and tends to keep different applications on different connections.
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
        backend_state = server.backend_state
        if (backend_state.settings or state.settings) and not state.has_same_settings(backend_state):
            return False
        name = backend_state.application_name
        return name is self._application_name or name == self._application_name

    def on_attached(self, state: SessionState, server: ServerConnection) -> None:
        """Record that the session holds ``server`` and that its state has been restored there."""
        self.names.on_attach()
        state.has_reset_application_name = False  # a RESET on a connection that was lost does not affect this one
        self._record_backend_state(state, server)

    @staticmethod
    def may_release(state: SessionState) -> bool:
        """Return whether the session has no state that pins it to its connection."""
        return not (state.pins or state.prepared_by_sql)

    def release(self, state: SessionState, server: ServerConnection, now_s: float) -> None:
        """Return the connection to the pool after a transaction. ``now_s`` is the monotonic time."""
        self.record_release(state, server)
        self.pool.put_at(server, now_s)

    def record_release(self, state: SessionState, server: ServerConnection) -> None:
        """Record the settings that the session leaves on the connection."""
        backend_state = server.backend_state
        if backend_state.settings or state.settings:
            self._record_backend_state(state, server)
        else:
            backend_state.application_name = self._application_name
        if state.has_reset_application_name:
            backend_state.application_name = None
            state.has_reset_application_name = False
        backend_state.has_own_sequences = False

    def _record_backend_state(self, state: SessionState, server: ServerConnection) -> None:
        backend_state = server.backend_state
        backend_state.application_name = self._application_name
        if not state.has_same_settings(backend_state):
            backend_state.settings = dict(state.settings)
