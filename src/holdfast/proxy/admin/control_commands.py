"""PAUSE, RESUME, RECONNECT, WAIT_CLOSE, KILL, DISABLE and ENABLE.

What is paused is asked wherever the register is: a new epoch ends no pause, and RESUME lets nobody pass while no
primary serves.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.admin.show_commands import CONSOLE_DATABASE
from holdfast.proxy.pool.server_connection import ServerConnection

_KILLED = m.fatal("57P01", "the connection was ended by KILL in the console", hint="Connect again.")

_ServerFilter = Callable[[ServerConnection], bool]


class AdminCommands:
    """Carries them out. A database without a name means all of them."""

    def __init__(self, proxy: ProxyView) -> None:
        self._proxy = proxy
        self._databases = proxy.databases
        self._work_pending = asyncio.Event()
        self._polled = asyncio.Event()

    async def run(self) -> None:
        """For ever: while something is paused or outdated, sessions give up servers as they end what they had begun.

        Also those that were being opened when it was paused.
        """
        while True:
            await self._work_pending.wait()
            if self._is_draining():
                self._drain_servers(self._should_close)
            else:
                self._work_pending.clear()
            polled, self._polled = self._polled, asyncio.Event()
            polled.set()
            await asyncio.sleep(ProxyTimeouts().pause_poll_interval_ms / 1000)

    def _is_draining(self) -> bool:
        is_paused = self._databases.is_paused or any(database.is_paused for database in self._databases)
        return is_paused or any(server.is_outdated for server in self._get_servers())

    def _get_servers(self) -> set[ServerConnection]:
        """Also those that are on their way to a session."""
        open_servers = {server for server in self._databases.connections if server.is_open}
        return open_servers.union(usage.server for usage in self._proxy.servers())

    def _should_close(self, server: ServerConnection) -> bool:
        return server.is_outdated or self._databases.is_database_paused(server.database)

    def _drain_servers(self, matches: _ServerFilter) -> int:
        """How many servers still work; the others are given up, but for those with what cannot be moved."""
        proxy = self._proxy
        busy = 0
        for session in list(proxy.sessions.values()):
            if session.server is not None and matches(session.server):
                busy += not session.release_idle_server()
        for endpoint in proxy.endpoints:
            busy += sum(map(matches, endpoint.orphans.list_servers()))
            for pool in endpoint.pools:
                pool.close_idle(matches)
        proxy.replicas.close_idle(matches)
        return busy + sum(matches(server) for server, is_idle in proxy.replicas.iter_connections() if not is_idle)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        self._work_pending.set()
        while not condition():
            await self._polled.wait()

    # pauses

    async def pause(self, name: str | None) -> list[str]:
        """Let nothing begin, and wait until nothing is under way; returns what the person should know."""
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
            return [*notices, "somebody has ended the pause meanwhile"]
        pinned = sum(self._build_filter(name)(usage.server) for usage in self._proxy.servers())
        if pinned:
            notices.append(
                f"{pinned} idle sessions keep their server connections, because they hold what cannot be moved (LISTEN, "
                "temporary tables, …). SHOW SERVERS lists them, KILL ends them."
            )
        return notices

    def resume(self, name: str | None) -> None:
        """End a pause: that of all databases, or that of one."""
        if name is None:
            if not self._databases.is_paused:
                raise ConsoleError("55000", "pooler is not paused/suspended", self._format_paused_hint())
            self._databases.is_paused = False
        else:
            self._reject_admin_database(name, "resume")
            if not self._databases.get(name).is_paused:
                hint = "All databases are paused: RESUME without a name." if self._databases.is_paused else None
                raise ConsoleError("55000", f"database {name} is not paused", hint or self._format_paused_hint())
            self._databases.get(name).is_paused = False
        self._databases.notify_resumed()
        self._proxy.notify_availability_changed()

    def _is_paused(self, name: str | None) -> bool:
        return self._databases.is_paused if name is None else self._databases.get(name).is_paused

    def _format_paused_hint(self) -> str | None:
        names = ", ".join(database.name for database in self._databases if database.is_paused)
        return f"Paused by name: {names}." if names else None

    # connections

    def reconnect(self, name: str | None) -> None:
        """Use no server connection any more that is there now, once its session has ended what it had begun."""
        for server in filter(self._build_filter(name), self._get_servers()):
            server.is_outdated = True
            server.opened_s = -math.inf  # its pool closes it when it is given back
        self._drain_servers(lambda server: server.is_outdated)
        self._work_pending.set()

    async def wait_close(self, name: str | None) -> None:
        """Until those are closed."""
        matches = self._build_filter(name)
        await self._wait_until(
            lambda: not any(server.is_outdated and matches(server) for server in self._get_servers())
        )

    def kill(self, name: str) -> list[str]:
        """End all sessions of a database at once, and let nobody in before RESUME."""
        self._reject_admin_database(name, "kill")
        notices = self._warn_if_unknown(name)
        self._databases.get(name).is_paused = True
        self._work_pending.set()
        self._proxy.notify_availability_changed()
        for session in list(self._proxy.sessions.values()):
            if session.login.database == name:
                session.terminate(_KILLED)
        for endpoint in self._proxy.endpoints:
            endpoint.orphans.kill(name)
        self._drain_servers(self._build_filter(name))
        return notices

    # logins

    def disable(self, name: str, *, is_disabled: bool) -> list[str]:
        """Let nobody new in, or let them in again."""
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
        """A proxy knows no list of databases: a name that was mistyped must be noticed all the same."""
        if name is None or any(database.name == name for database in self._databases):
            return []
        return [f'nobody has used a database "{name}" here yet; upper and lower case differ']
