"""What people have said of a database at this proxy, and what its sessions have had.

A pause by a person and the register's hold are reasons of their own: neither ends the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from weakref import WeakSet

from holdfast.admission.limiter import DatabaseStats
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError

TRACKED_DATABASES_MAX: Final = 1000
"""From so many on, those are forgotten that nobody has ever used: names are what clients say they are."""


class DatabaseState:
    """One of them."""

    __slots__ = ("catalogs", "connection_limit_errors", "is_disabled", "is_paused", "is_used", "name", "stats")

    def __init__(self, name: str) -> None:
        self.name = name
        self.stats = DatabaseStats()
        self.catalogs: dict[str, CatalogCache] = {}
        self.connection_limit_errors: dict[str, str] = {}
        """By user: the message with which a server refused the last connection for a limit on their number."""
        self.is_used = False
        """A client has had a session there."""
        self.is_paused = False
        """Nothing begins there."""
        self.is_disabled = False
        """Nobody new is let in."""

    @property
    def is_known(self) -> bool:
        """Whether somebody has used it, or said something of it."""
        return self.is_used or self.is_paused or self.is_disabled


class DatabaseRegistry:
    """All that were asked for, by name."""

    def __init__(self) -> None:
        self.is_paused = False
        """Nothing begins anywhere."""
        self.connections: WeakSet[ServerConnection] = WeakSet()
        """Those of the ports from their login on, also while they are in nobody's hands; some may have ended."""
        self._by_name: dict[str, DatabaseState] = {}
        self._resumed = asyncio.Event()

    def __iter__(self) -> Iterator[DatabaseState]:
        return iter([database for database in self._by_name.values() if database.is_known])

    def get(self, name: str) -> DatabaseState:
        """The one of that name."""
        database = self._by_name.get(name)
        if database is None:
            if len(self._by_name) >= TRACKED_DATABASES_MAX:
                self._by_name = {existing.name: existing for existing in self}
            database = self._by_name[name] = DatabaseState(name)
        return database

    def get_catalog(self, name: str, source: str) -> CatalogCache:
        """Return a database's catalog as seen from ``source``, a port or a standby: standbys may lag."""
        catalogs = self.get(name).catalogs
        if source not in catalogs:
            catalogs[source] = CatalogCache(name, self.connections)
        return catalogs[source]

    def is_database_paused(self, name: str) -> bool:
        """Whether a person has said that nothing may begin there."""
        database = self._by_name.get(name)
        return self.is_paused or (database is not None and database.is_paused)

    def status(self) -> dict[str, dict[str, float]]:
        """For ``/status``: what the sessions of each have had."""
        fields = "transactions", "transaction_ms", "wait_ms"
        return {database.name: {name: getattr(database.stats, name) for name in fields} for database in self}

    def export_admin_state(self) -> dict[str, list[str]]:
        """What people have said, for a proxy that takes this one's place: names, and an empty one for all."""
        paused = [""] * self.is_paused + [database.name for database in self._by_name.values() if database.is_paused]
        return {
            "paused": paused,
            "disabled": [database.name for database in self._by_name.values() if database.is_disabled],
        }

    def import_admin_state(self, admin_state: Mapping[str, list[str]]) -> None:
        """It was said to the proxy whose place this one takes."""
        self.is_paused = "" in admin_state["paused"]
        for name in filter(None, admin_state["paused"]):
            self.get(name).is_paused = True
        for name in admin_state["disabled"]:
            self.get(name).is_disabled = True

    def accepts_logins(self, name: str) -> bool:
        """Whether new clients may log in."""
        database = self._by_name.get(name)
        return database is None or not database.is_disabled

    def notify_resumed(self) -> None:
        """Something may begin again: whoever waits looks whether he may."""
        self._resumed.set()
        self._resumed = asyncio.Event()

    async def wait_resumed(self, login: Mapping[str, str], on_wait: Callable[[], None], *, once: bool) -> None:
        """Until something may begin in the database of a login. ``begin`` is called if it must wait for that.

        With ``once`` raises ServerUnavailable instead of waiting.
        """
        name = login.get("database") or login["user"]
        while self.is_database_paused(name):
            if once:
                raise ServerUnavailableError(f"database {name} is paused")
            on_wait()
            await self._resumed.wait()
