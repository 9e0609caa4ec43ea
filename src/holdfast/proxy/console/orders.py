"""PAUSE, RESUME, RECONNECT, WAIT_CLOSE, KILL, DISABLE and ENABLE.

What is paused is asked wherever the register is: a new epoch ends no pause, and RESUME lets nobody pass while no
primary serves.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from holdfast.model.timeouts import ProxyTimeouts
from holdfast.proxy.console.commands import Refused
from holdfast.proxy.console.house import House
from holdfast.proxy.console.shows import CONSOLE
from holdfast.proxy.server import ServerConnection
from holdfast.wire import messages as m

_KILLED = m.fatal("57P01", "the connection was ended by KILL in the console", hint="Connect again.")

_Meant = Callable[[ServerConnection], bool]


class Orders:
    """Carries them out. A database without a name means all of them."""

    def __init__(self, house: House) -> None:
        self._house = house
        self._databases = house.databases
        self._begun = asyncio.Event()
        self._looked = asyncio.Event()

    async def run(self) -> None:
        """For ever: while something is paused or outdated, sessions give up servers as they end what they had begun.

        Also those that were being opened when it was paused.
        """
        while True:
            await self._begun.wait()
            if self._is_under_way():
                self._busy(self._must_go)
            else:
                self._begun.clear()
            looked, self._looked = self._looked, asyncio.Event()
            looked.set()
            await asyncio.sleep(ProxyTimeouts().vacate_ms / 1000)

    def _is_under_way(self) -> bool:
        is_paused = self._databases.is_paused or any(database.is_paused for database in self._databases)
        return is_paused or any(server.is_outdated for server in self._servers())

    def _servers(self) -> set[ServerConnection]:
        """Also those that are on their way to a session."""
        standing = {server for server in self._databases.connections if server.is_open}
        return standing.union(seen.server for seen in self._house.servers())

    def _must_go(self, server: ServerConnection) -> bool:
        return server.is_outdated or self._databases.holds(server.database)

    def _busy(self, is_meant: _Meant) -> int:
        """How many servers still work; the others are given up, but for those with what cannot be moved."""
        house = self._house
        busy = 0
        for relay in list(house.relays.values()):
            if relay.current is not None and is_meant(relay.current):
                busy += not relay.vacate()
        for lane in house.lanes:
            busy += sum(map(is_meant, lane.orphans.servers()))
            for pool in lane.pools:
                pool.close_idle(is_meant)
        house.replicas.close_idle(is_meant)
        return busy + sum(is_meant(server) for server, is_idle in house.replicas.servers() if not is_idle)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        self._begun.set()
        while not condition():
            await self._looked.wait()

    # pauses

    async def pause(self, name: str | None) -> list[str]:
        """Let nothing begin, and wait until nothing is under way; returns what the person should know."""
        if name is None:
            if self._databases.is_paused:
                raise Refused("55000", "already suspended/paused")
            self._databases.is_paused = True
        else:
            self._check(name, "pause")
        said = self._unknown(name)
        if name is not None:
            self._databases.get(name).is_paused = True
        self._house.look_again()
        await self._wait_until(lambda: not (self._is_paused(name) and self._busy(self._of(name))))
        if not self._is_paused(name):
            return [*said, "somebody has ended the pause meanwhile"]
        kept = sum(self._of(name)(seen.server) for seen in self._house.servers())
        if kept:
            said.append(
                f"{kept} idle sessions keep their server connections, because they hold what cannot be moved (LISTEN, "
                "temporary tables, …). SHOW SERVERS lists them, KILL ends them."
            )
        return said

    def resume(self, name: str | None) -> None:
        """End a pause: that of all databases, or that of one."""
        if name is None:
            if not self._databases.is_paused:
                raise Refused("55000", "pooler is not paused/suspended", self._paused_ones())
            self._databases.is_paused = False
        else:
            self._check(name, "resume")
            if not self._databases.get(name).is_paused:
                hint = "All databases are paused: RESUME without a name." if self._databases.is_paused else None
                raise Refused("55000", f"database {name} is not paused", hint or self._paused_ones())
            self._databases.get(name).is_paused = False
        self._databases.resumed()
        self._house.look_again()

    def _is_paused(self, name: str | None) -> bool:
        return self._databases.is_paused if name is None else self._databases.get(name).is_paused

    def _paused_ones(self) -> str | None:
        names = ", ".join(database.name for database in self._databases if database.is_paused)
        return f"Paused by name: {names}." if names else None

    # connections

    def reconnect(self, name: str | None) -> None:
        """Use no server connection any more that is there now, once its session has ended what it had begun."""
        for server in filter(self._of(name), self._servers()):
            server.is_outdated = True
            server.opened_s = -math.inf  # its pool closes it when it is given back
        self._busy(lambda server: server.is_outdated)
        self._begun.set()

    async def wait_close(self, name: str | None) -> None:
        """Until those are closed."""
        is_meant = self._of(name)
        await self._wait_until(lambda: not any(server.is_outdated and is_meant(server) for server in self._servers()))

    def kill(self, name: str) -> list[str]:
        """End all sessions of a database at once, and let nobody in before RESUME."""
        self._check(name, "kill")
        said = self._unknown(name)
        self._databases.get(name).is_paused = True
        self._begun.set()
        self._house.look_again()
        for relay in list(self._house.relays.values()):
            if relay.login.database == name:
                relay.end(_KILLED)
        for lane in self._house.lanes:
            lane.orphans.kill(name)
        self._busy(self._of(name))
        return said

    # logins

    def disable(self, name: str, *, is_disabled: bool) -> list[str]:
        """Let nobody new in, or let them in again."""
        self._check(name, "disable" if is_disabled else "enable")
        said = self._unknown(name) if is_disabled else []
        self._databases.get(name).is_disabled = is_disabled
        return said

    @staticmethod
    def _of(name: str | None) -> _Meant:
        return lambda server: name is None or server.database == name

    @staticmethod
    def _check(name: str, verb: str) -> None:
        if name == CONSOLE:
            raise Refused("55000", f"cannot {verb} admin db: {CONSOLE}")

    def _unknown(self, name: str | None) -> list[str]:
        """A proxy knows no list of databases: a name that was mistyped must be noticed all the same."""
        if name is None or any(database.name == name for database in self._databases):
            return []
        return [f'nobody has used a database "{name}" here yet; upper and lower case differ']
