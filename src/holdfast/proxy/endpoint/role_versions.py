"""The `RoleVersion` with which a new session joins the pools and the caches.

A role can be altered, or dropped and created again under its name. Sessions therefore share connections and results
only if they have the same version of the role. An agent's lookup provides that version. Otherwise, a transaction pool's
idle connection reads it, or a login of its own does.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.endpoint.auth_query import ConnectionProvider, abort_on_reroute
from holdfast.proxy.net.limits import CACHED_USERS_MAX
from holdfast.proxy.pool.pool import Pool
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.server_connection import (
    ServerConnection,
    ServerFullError,
    ServerRefusedError,
    ServerUnavailableError,
)
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.routing.router import ServerTarget
from holdfast.system.waiting import Wait

BUSY_POOL_LOGIN_INTERVAL_S = 1.0
"""Shortest time between two logins that read the version for a pool without an idle connection."""
_LOGINS_MAX: Final = 4 * CACHED_USERS_MAX


class _VersionEndpoint(ConnectionProvider, Protocol):
    admission: Admission

    def list_targets(self) -> list[ServerTarget]: ...

    async def try_login(
        self, target: ServerTarget, parameters: dict[str, str], users: UserRegistry, timeout_ms: int
    ) -> ServerConnection: ...


@dataclass(slots=True)
class _Login:
    """Knowledge of a user in a database, with monotonic times."""

    version: RoleVersion
    read_s: float = -math.inf
    """Start of the last attempt to read the version. It serves all clients that were waiting by then."""
    logged_in_s: float = -math.inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class RoleVersions:
    """The latest versions that one endpoint has seen."""

    def __init__(self, endpoint: _VersionEndpoint) -> None:
        self._endpoint = endpoint
        self._logins: dict[tuple[str, str], _Login] = {}

    def get_latest(self, user: str, database: str) -> RoleVersion:
        entry = self._logins.get((user, database))
        return UNKNOWN_ROLE_VERSION if entry is None else entry.version

    def record(self, login: StartupMessage, version: RoleVersion) -> None:
        """Note a version. The pools of earlier ones close each connection once it is idle, and their sessions move."""
        key = login.user, login.database
        entry = self._logins.pop(key, _Login(version))
        self._logins[key] = entry  # the most recent comes last
        if len(self._logins) > _LOGINS_MAX:
            del self._logins[next(iter(self._logins))]
        if entry.version == version:
            return
        entry.version = version
        for server in self._endpoint.databases.connections:
            if (server.user, server.database) == key and server.role_version != version:
                server.opened_s = -math.inf
        for pool in self._endpoint.pools:
            if (pool.key.user, pool.key.database) == key and pool.key.role != version:
                pool.close_idle(lambda server: True)

    async def resolve(self, login: StartupMessage, reported: RoleVersion | None) -> RoleVersion:
        """Return the version for a session of a transaction pool; ``reported`` is that of an agent's recent answer.

        While no server can tell, this is the latest one. Raises `ServerRefusedError` if the server refuses the login.
        """
        if reported is not None:
            self.record(login, reported)
            if not reported.may_be_refused:
                return reported
        entry = self._logins.setdefault((login.user, login.database), _Login(UNKNOWN_ROLE_VERSION))
        began_s = time.monotonic()
        async with entry.lock:
            if entry.read_s < began_s:
                read_s = time.monotonic()
                try:
                    self.record(login, await self._read(login, entry))
                finally:
                    if not entry.version.role_id:  # a client can name any number of databases
                        self._logins.pop((login.user, login.database), None)
                entry.read_s = read_s
        return entry.version

    async def _read(self, login: StartupMessage, entry: _Login) -> RoleVersion:
        endpoint = self._endpoint
        version = entry.version
        if endpoint.databases.is_switching:
            return version
        traffic_class = endpoint.admission.create_permit(login).traffic_class
        pool = endpoint.pools.get(make_pool_key(login, version), traffic_class)
        current = await self._ask_pool(pool) if version.is_complete else None
        is_recent = time.monotonic() - entry.logged_in_s < BUSY_POOL_LOGIN_INTERVAL_S
        is_unchanged = current == version or (current is None and is_recent and pool.open_count > 0)
        targets = endpoint.list_targets() if endpoint.can_serve() else []
        if (is_unchanged and not version.may_be_refused) or not targets:
            return current or version
        version = await self._ask_server(login, targets[0], current or version)
        entry.logged_in_s = time.monotonic()
        return version

    async def _ask_pool(self, pool: Pool) -> RoleVersion | None:
        if (server := pool.acquire_idle()) is None:
            return None
        try:
            async with Wait(self._endpoint.settings.timeouts.server_connect_timeout_ms / 1000):
                with abort_on_reroute(self._endpoint, server):
                    version = await server.fetch_role_version()
        except (ServerUnavailableError, ProtocolViolationError, TimeoutError):
            server.drop()
            return None
        except BaseException:
            server.drop()
            raise
        pool.put(server)
        return version or UNKNOWN_ROLE_VERSION  # the query fails if the role was dropped

    async def _ask_server(self, login: StartupMessage, target: ServerTarget, fallback: RoleVersion) -> RoleVersion:
        endpoint = self._endpoint
        timeout_ms = endpoint.settings.timeouts.server_connect_timeout_ms
        attempt = endpoint.try_login(target, login.parameters, endpoint.users, timeout_ms)
        with suppress(ServerUnavailableError):
            try:
                server = await endpoint.routing.run_while(lambda: target in endpoint.list_targets(), attempt)
            except ServerFullError as error:
                if fallback.may_be_refused and (error.shortage.user or error.shortage.database):
                    raise ServerRefusedError(error.report) from None
                raise
            return fallback if server is None else server.role_version
        return fallback
