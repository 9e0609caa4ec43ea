"""PAUSE, RESUME, RECONNECT, WAIT_CLOSE, KILL, DISABLE and ENABLE.

A failover does not end a pause, and RESUME does not release statements while there is no primary.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.admin.show_commands import CONSOLE_DATABASE
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.system import schedule

_KILLED = m.fatal("57P01", "terminating connection due to KILL in the admin console", hint="Reconnect.")

_ServerFilter = Callable[[ServerConnection], bool]


class AdminCommands:
    """Executor of the control commands. A ``name`` of None means all databases; returned strings are client notices."""

    def __init__(self, proxy: ProxyView) -> None:
        self._proxy = proxy
        self._databases = proxy.databases
        self._work_pending = asyncio.Event()
        self._polled = asyncio.Event()

    async def run(self) -> None:
        """Close paused or outdated connections as they become idle, including those still being opened."""
        async for _ in schedule.every(ProxyTimeouts.pause_poll_interval_ms / 1000, immediately=True):
            await self._work_pending.wait()
            if self._is_draining():
                self._drain_servers(self._should_close)
            else:
                self._work_pending.clear()
            polled = self._polled
            self._polled = asyncio.Event()
            polled.set()

    def _is_draining(self) -> bool:
        is_paused = self._databases.is_paused or any(database.is_paused for database in self._databases)
        return is_paused or any(server.is_outdated for server in self._get_servers())

    def _get_servers(self) -> set[ServerConnection]:
        """Return all server connections, including those not yet attached to a session."""
        open_servers = {server for server in self._databases.connections if server.is_open}
        return open_servers.union(usage.server for usage in self._proxy.servers())

    def _should_close(self, server: ServerConnection) -> bool:
        return server.is_outdated or self._databases.is_database_paused(server.database)

    def _drain_servers(self, matches: _ServerFilter) -> int:
        """Close the matching idle connections that no session is pinned to, and return the number still busy."""
        proxy = self._proxy
        busy = 0
        for session in list(proxy.sessions.values()):
            if session.server is not None and matches(session.server):
                busy += not session.move.release_idle_server()
        for endpoint in proxy.endpoints:
            busy += sum(map(matches, endpoint.orphans.list_servers()))
            for pool in endpoint.pools:
                pool.close_idle(matches)
        proxy.replicas.close_idle(matches)
        return busy

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        self._work_pending.set()
        while not condition():
            await self._polled.wait()

    async def pause(self, name: str | None) -> list[str]:
        """Hold new transactions, and wait until the running ones have finished."""
        if name is None:
            if self._databases.is_paused:
                raise ConsoleError("55000", "already suspended/paused")
            self._databases.is_paused = True
        else:
            self._reject_admin_database(name, "pause")
        notices = self._warn_if_unknown(name)
        if name is not None:
            self._databases.get(name).is_paused = True
        self._proxy.notify_availability_changed()
        await self._wait_until(lambda: not (self._is_paused(name) and self._drain_servers(self._build_filter(name))))
        if not self._is_paused(name):
            return [*notices, "another session ran RESUME before the pause completed"]
        pinned = sum(self._build_filter(name)(usage.server) for usage in self._proxy.servers())
        if pinned:
            notices.append(
                f"{pinned} idle sessions keep their server connections because of session state such as LISTEN or "
                "temporary tables. Use SHOW SERVERS to list them or KILL to terminate them."
            )
        return notices

    def resume(self, name: str | None) -> None:
        if name is None:
            if not self._databases.is_paused:
                raise ConsoleError("55000", "pooler is not paused/suspended", self._format_paused_hint())
            self._databases.is_paused = False
        else:
            self._reject_admin_database(name, "resume")
            if not self._databases.get(name).is_paused:
                hint = (
                    "All databases are paused. Run RESUME without a database name."
                    if self._databases.is_paused
                    else None
                )
                raise ConsoleError("55000", f"database {name} is not paused", hint or self._format_paused_hint())
            self._databases.get(name).is_paused = False
        self._databases.notify_resumed()
        self._proxy.notify_availability_changed()

    def _is_paused(self, name: str | None) -> bool:
        return self._databases.is_paused if name is None else self._databases.get(name).is_paused

    def _format_paused_hint(self) -> str | None:
        names = ", ".join(database.name for database in self._databases if database.is_paused)
        return f"Individually paused databases: {names}." if names else None

    def reconnect(self, name: str | None) -> None:
        """Mark the current server connections to be closed as soon as they are idle."""
        self.reconnect_matching(self._build_filter(name))

    def reconnect_matching(self, matches: _ServerFilter) -> None:
        for server in filter(matches, self._get_servers()):
            server.is_outdated = True
            server.opened_s = -math.inf  # makes the pool close it on release
        self._drain_servers(lambda server: server.is_outdated)
        self._work_pending.set()

    async def wait_close(self, name: str | None) -> None:
        """Wait until the connections marked by RECONNECT are closed."""
        matches = self._build_filter(name)
        await self._wait_until(lambda: not any(s.is_outdated and matches(s) for s in self._get_servers()))

    def kill(self, name: str) -> list[str]:
        """Terminate all sessions of a database and pause it."""
        self._reject_admin_database(name, "kill")
        notices = self._warn_if_unknown(name)
        self._databases.get(name).is_paused = True
        self._work_pending.set()
        self._proxy.notify_availability_changed()
        for session in list(self._proxy.sessions.values()):
            if session.login.database == name:
                session.terminate(_KILLED)
        for replication in self._proxy.replication:
            if replication.login.database == name:
                replication.terminate(_KILLED)
        for endpoint in self._proxy.endpoints:
            endpoint.orphans.kill(name)
        self._drain_servers(self._build_filter(name))
        return notices

    def disable(self, name: str, *, is_disabled: bool) -> list[str]:
        """Reject new logins to a database, or accept them again."""
        self._reject_admin_database(name, "disable" if is_disabled else "enable")
        notices = self._warn_if_unknown(name) if is_disabled else []
        self._databases.get(name).is_disabled = is_disabled
        return notices

    @staticmethod
    def _build_filter(name: str | None) -> _ServerFilter:
        return lambda server: name is None or server.database == name

    @staticmethod
    def _reject_admin_database(name: str, verb: str) -> None:
        if name == CONSOLE_DATABASE:
            raise ConsoleError("55000", f"cannot {verb} admin db: {CONSOLE_DATABASE}")

    def _warn_if_unknown(self, name: str | None) -> list[str]:
        """Return a notice for a possibly mistyped name. The proxy has no list of databases to check it against."""
        if name is None or any(database.name == name for database in self._databases):
            return []
        return [describe_unknown_database(name)]


def describe_unknown_database(name: str) -> str:
    return f'no client has used database "{name}" through this proxy; names are case-sensitive'
