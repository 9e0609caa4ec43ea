"""The replacement of server connections between transactions, for new TLS settings or a canary."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.system import schedule

_POLL_INTERVAL_S: Final = 0.05


class Reconnector:
    """The task that closes outdated server connections. A pinned session keeps its connection."""

    def __init__(self, proxy: ProxyView) -> None:
        self._proxy = proxy
        self._has_outdated = asyncio.Event()

    def reconnect(self, matches: Callable[[ServerConnection], bool] = lambda server: True) -> None:
        """Mark the matching server connections to be closed as soon as they are idle."""
        for server in filter(matches, self._list_servers()):
            server.is_outdated = True
            server.opened_s = -math.inf  # makes the pool close it on release
        self._close_idle()
        self._has_outdated.set()

    async def run(self) -> None:
        """Close outdated connections as they become idle, including those still being opened."""
        async for _ in schedule.every(_POLL_INTERVAL_S, immediately=True):
            await self._has_outdated.wait()
            if any(map(_is_outdated, self._list_servers())):
                self._close_idle()
            else:
                self._has_outdated.clear()

    def _list_servers(self) -> set[ServerConnection]:
        """Return all server connections, including those not yet attached to a session."""
        open_servers = {server for server in self._proxy.databases.connections if server.is_open}
        return open_servers.union(usage.server for usage in self._proxy.servers())

    def _close_idle(self) -> None:
        for session in list(self._proxy.sessions.values()):
            if session.server is not None and session.server.is_outdated:
                session.move.release_idle_server()
        for endpoint in self._proxy.endpoints:
            for pool in endpoint.pools:
                pool.close_idle(_is_outdated)
        self._proxy.replicas.close_idle(_is_outdated)


def _is_outdated(server: ServerConnection) -> bool:
    return server.is_outdated
