"""What people have said of a database at this proxy, and what its sessions have had.

A pause by a person and the register's hold are reasons of their own: neither ends the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from weakref import WeakSet

from holdfast.core.admission.gate import Tally
from holdfast.proxy.catalog import Catalog
from holdfast.proxy.server import ServerConnection, ServerUnavailable

NAMES_MAX: Final = 1000
"""From so many on, those are forgotten that nobody has ever used: names are what clients say they are."""


class Database:
    """One of them."""

    __slots__ = ("catalogs", "full", "is_disabled", "is_paused", "is_used", "name", "tally")

    def __init__(self, name: str) -> None:
        self.name = name
        self.tally = Tally()
        self.catalogs: dict[str, Catalog] = {}
        self.full: dict[str, str] = {}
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


class Databases:
    """All that were asked for, by name."""

    def __init__(self) -> None:
        self.is_paused = False
        """Nothing begins anywhere."""
        self.connections: WeakSet[ServerConnection] = WeakSet()
        """Those of the ports from their login on, also while they are in nobody's hands; some may have ended."""
        self._all: dict[str, Database] = {}
        self._resumed = asyncio.Event()

    def __iter__(self) -> Iterator[Database]:
        return iter([database for database in self._all.values() if database.is_known])

    def get(self, name: str) -> Database:
        """The one of that name."""
        database = self._all.get(name)
        if database is None:
            if len(self._all) >= NAMES_MAX:
                self._all = {known.name: known for known in self}
            database = self._all[name] = Database(name)
        return database

    def get_catalog(self, name: str, source: str) -> Catalog:
        """Return a database's catalog as seen from ``source``, a port or a standby: standbys may lag."""
        catalogs = self.get(name).catalogs
        if source not in catalogs:
            catalogs[source] = Catalog(name, self.connections)
        return catalogs[source]

    def holds(self, name: str) -> bool:
        """Whether a person has said that nothing may begin there."""
        database = self._all.get(name)
        return self.is_paused or (database is not None and database.is_paused)

    def status(self) -> dict[str, dict[str, float]]:
        """For ``/status``: what the sessions of each have had."""
        told = "transactions", "inside_ms", "waited_ms"
        return {each.name: {name: getattr(each.tally, name) for name in told} for each in self}

    def said(self) -> dict[str, list[str]]:
        """What people have said, for a proxy that takes this one's place: names, and an empty one for all."""
        paused = [""] * self.is_paused + [each.name for each in self._all.values() if each.is_paused]
        return {"paused": paused, "disabled": [each.name for each in self._all.values() if each.is_disabled]}

    def heard(self, said: Mapping[str, list[str]]) -> None:
        """It was said to the proxy whose place this one takes."""
        self.is_paused = "" in said["paused"]
        for name in filter(None, said["paused"]):
            self.get(name).is_paused = True
        for name in said["disabled"]:
            self.get(name).is_disabled = True

    def lets_in(self, name: str) -> bool:
        """Whether new clients may log in."""
        database = self._all.get(name)
        return database is None or not database.is_disabled

    def resumed(self) -> None:
        """Something may begin again: whoever waits looks whether he may."""
        self._resumed.set()
        self._resumed = asyncio.Event()

    async def wait_resumed(self, login: Mapping[str, str], begin: Callable[[], None], *, once: bool) -> None:
        """Until something may begin in the database of a login. ``begin`` is called if it must wait for that.

        With ``once`` raises ServerUnavailable instead of waiting.
        """
        name = login.get("database") or login["user"]
        while self.holds(name):
            if once:
                raise ServerUnavailable(f"database {name} is paused")
            begin()
            await self._resumed.wait()
