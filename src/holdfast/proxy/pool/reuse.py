"""Reuse of server connections in session pooling, for applications that connect for each request.

A connection passes to the next client only if it is known to behave like a new one. Whatever is unknown or late closes
it, which merely costs that client a login. See docs/internals/decisions/2027-01-01-connection-reuse.md.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

import structlog

from holdfast.core.config.timeouts import REUSE_IDLE_S
from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.proxy.pool.pool import PoolLimits, PoolRules
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.protocol import reuse_rules as rules
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.routing.router import ServerTarget

log = structlog.get_logger(__name__)

REUSE_SESSION_S = 5.0
"""Duration of a session beyond which its login was too small a part of its cost to reuse its connection."""
REUSE_PAUSE_S = 10.0
"""Shortest time between two reads of a catalog for reuse."""
REUSE_UNSUITABLE_S = 300.0
"""Longest time after which a database whose connections could not be reused is examined again."""


SHORT_SESSIONS_MIN: Final = 10
"""Number of equal short sessions, without a pause between them, with which reuse begins."""
_KEPT_MAX: Final = 32
_TRACKED_MAX: Final = 1000

RequestVersion = Callable[[ServerTarget, str], asyncio.Future[CatalogVersion] | None]
"""Function that asks a server's agent for a version of a database's catalog that is newer than the call."""


@dataclass(slots=True, eq=False)
class _LoginGroup:
    """The sessions with equal startup parameters and an equal `RoleLookup.login_version`."""

    version: str
    short_sessions: int = 0
    is_recorded: bool = False
    """True once `short_sessions` has reached its minimum. After a pause, even the first sessions are recorded."""
    ended_s: float = -math.inf
    idle: dict[ServerConnection, None] = field(default_factory=dict)


@dataclass(slots=True)
class _Database:
    """Knowledge of a database, with monotonic times."""

    names: rules.CatalogNames | None = None
    confirmed_s: float = -math.inf
    version: CatalogVersion = UNKNOWN_CATALOG_VERSION
    version_since_s: float = math.inf
    """Time since which every answer of the agent has been `version`."""
    next_read_s: float = -math.inf
    read_pause_s: float = REUSE_PAUSE_S
    """Doubled by each read of the names that does not allow reuse."""


@dataclass(slots=True)
class ReuseCandidate:
    """A session whose connection may be reused."""

    group: _LoginGroup
    began_s: float
    input: bytearray | None
    """A copy of the client's messages; None if the connection will not be reused."""
    server: ServerConnection | None = None
    parameters: dict[str, str] = field(default_factory=dict)
    """The parameters that `server` reported at login."""

    def record_login(self, server: ServerConnection) -> None:
        self.server = server
        if self.input is not None:
            self.parameters = dict(server.parameters)

    def record_input(self, data: bytes, now_s: float) -> bool:
        """Copy the client's data; return False instead if the session has become too long for reuse."""
        if self.input is not None:
            if len(self.input) + len(data) > rules.INPUT_BYTES_MAX:
                return False
            self.input += data
        return now_s - self.began_s <= REUSE_SESSION_S


@dataclass(slots=True)
class _IdleHandler:
    """`ServerHandler` of an idle connection, which is closed if the server sends anything."""

    close: Callable[[], None]

    def on_server_data(self, data: bytes) -> None:
        self.close()

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        self.close()

    def on_server_backpressure(self, is_backlogged: bool) -> None: ...


class ConnectionReuse:
    """The connections to the primary that one endpoint keeps between two sessions."""

    def __init__(
        self, endpoint: PoolRules, get_limits: Callable[[], PoolLimits], request_version: RequestVersion
    ) -> None:
        self._request_version = request_version
        self._endpoint = endpoint
        self._get_limits = get_limits
        self._groups: dict[tuple[tuple[str, str], ...], _LoginGroup] = {}
        self._databases: dict[str, _Database] = {}
        self._kept: dict[ServerConnection, tuple[_LoginGroup, asyncio.TimerHandle, asyncio.Task[None]]] = {}

    @property
    def is_resetting(self) -> bool:
        return any(not task.done() for _, _, task in self._kept.values())

    def begin_session(self, parameters: Mapping[str, str], login_version: str) -> ReuseCandidate | None:
        """Record a login, for which an agent has just reported ``login_version``."""
        key = tuple(parameters.items())
        group = self._groups.get(key)
        if group is None or group.version != login_version:
            if not rules.has_plain_startup(parameters):
                return None
            if len(self._groups) >= _TRACKED_MAX:
                self._groups.clear()
                self._databases.clear()
            group = self._groups[key] = _LoginGroup(login_version)
        return ReuseCandidate(group, time.monotonic(), bytearray() if group.is_recorded else None)

    def take(self, candidate: ReuseCandidate) -> ServerConnection | None:
        """Return an idle connection for a new session, which must attach to it before awaiting."""
        while candidate.group.idle:
            server = next(reversed(candidate.group.idle))
            if self._is_current(server):
                self._forget(server)
                server.detach()
                return server
            self._close(server)
        return None

    def offer(self, candidate: ReuseCandidate, server: ServerConnection) -> None:
        """Take over the connection of a session that has ended outside a transaction, and reset or close it."""
        group = candidate.group
        idle_timeout_s = min(REUSE_IDLE_S, self._get_limits().idle_timeout_s)
        if candidate.began_s - group.ended_s > idle_timeout_s:
            group.short_sessions = 0
        group.short_sessions += 1
        group.is_recorded |= group.short_sessions >= SHORT_SESSIONS_MIN
        group.ended_s = time.monotonic()
        # A backend acts on a cancel request some time after the postmaster has confirmed it.
        is_plain = server is candidate.server and server.cancelled_s < 0 and not server.login_notices
        is_needed = group.short_sessions >= SHORT_SESSIONS_MIN and len(self._kept) < _KEPT_MAX
        if not (is_plain and is_needed and self._is_current(server)):
            server.close()
            return
        server.detach()
        loop = asyncio.get_running_loop()
        timer = loop.call_later(idle_timeout_s, self._close, server)
        self._kept[server] = (group, timer, loop.create_task(self._prepare(candidate, server)))

    def close_idle(self, should_close: Callable[[ServerConnection], object]) -> bool:
        """Close the selected connections, including those that are being reset. Return whether there were any."""
        closing = list(filter(should_close, self._kept))
        for server in closing:
            self._close(server)
        return bool(closing)

    def _is_current(self, server: ServerConnection) -> bool:
        if not server.is_open or server.is_outdated or server.has_unverified_state:
            return False
        return time.time() - server.connected_at_s < self._get_limits().lifetime_s and self._endpoint.is_usable(server)

    def _forget(self, server: ServerConnection) -> None:
        group, timer, task = self._kept.pop(server)
        group.idle.pop(server, None)
        timer.cancel()
        task.cancel()

    def _close(self, server: ServerConnection) -> None:
        self._forget(server)
        server.close()

    async def _prepare(self, candidate: ReuseCandidate, server: ServerConnection) -> None:
        database = self._databases.setdefault(server.database, _Database())
        try:
            is_like_new = await self._try_reset(candidate, server, database)
        except (ServerUnavailableError, ProtocolViolationError) as error:
            log.debug("server.reset_failed", database=server.database, reason=str(error))
            database.names = None  # a missing privilege must not cause an error after every session
            is_like_new = False
        if not is_like_new or server.take_unread():
            self._close(server)
            return
        state = BackendState(candidate.parameters.get("application_name", ""))
        state.process_id = server.process_id
        state.token_argument_count = server.backend_state.token_argument_count
        server.backend_state = state
        server.attach(_IdleHandler(lambda: self._close(server)))
        candidate.group.idle[server] = None

    async def _try_reset(self, candidate: ReuseCandidate, server: ServerConnection, database: _Database) -> bool:
        """Return whether the connection now behaves like a new one. Raises `ServerUnavailableError`."""
        now_s = time.monotonic()
        names = database.names if now_s - database.confirmed_s < REUSE_UNSUITABLE_S else None
        if names is None and now_s < database.next_read_s:
            return False
        used = rules.scan_input(bytes(candidate.input or b""))
        if used is None or (names is not None and not names.allows(used)):
            return False
        if not await self._update_version(server, database):
            return False
        if names is None:
            await self._read_names(server, database)
            return False
        # The names describe what the session has run only if the catalog had their version before it and after it.
        if candidate.input is None or candidate.began_s < database.version_since_s:
            return False
        database.confirmed_s = now_s
        ((is_clean, supports_tokens),) = await server.reset_and_query(rules.BACKEND_SQL)
        if server.backend_state.token_argument_count and supports_tokens != b"t":
            return False
        return is_clean == b"t" and database.names is names and dict(server.parameters) == candidate.parameters

    async def _update_version(self, server: ServerConnection, database: _Database) -> bool:
        """Ask the agent for the catalog's version, and return whether it allows connections to be kept.

        It does not if they could hinder other clients. DROP DATABASE, for example, blocks logins while it waits for the
        sessions to end, but reuse would let new ones begin forever.
        """
        answer = self._request_version(server.target, server.database)
        version = UNKNOWN_CATALOG_VERSION if answer is None else await asyncio.shield(answer)
        if version.history and version == database.version:
            return True
        # A part of the history is late, so earlier resets may have missed the change. This also ends `_read_names`.
        self.close_idle(lambda other: other is not server and other.database == server.database)
        if not version.history:
            return False
        if version.checksum != database.version.checksum:
            database.names = None
        database.version = version
        database.version_since_s = time.monotonic()
        return True

    async def _read_names(self, server: ServerConnection, database: _Database) -> None:
        """Read the names. If they are newer than ``database.version``, the agent's next answer discards them."""
        if time.monotonic() < database.next_read_s:  # another connection has received the same answer
            return
        database.names = None
        database.next_read_s = time.monotonic() + database.read_pause_s
        database.read_pause_s = min(2 * database.read_pause_s, REUSE_UNSUITABLE_S)
        database.names = rules.CatalogNames.from_rows(await server.reset_and_query(rules.NAMES_SQL))
        if database.names is not None:
            database.confirmed_s = time.monotonic()
            database.read_pause_s = REUSE_PAUSE_S
            database.next_read_s = database.confirmed_s + REUSE_PAUSE_S
