"""The statistics and catalogs of each database, and the holds that apply to new transactions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from weakref import WeakSet

from holdfast.core.model.proxy_status import DatabaseStatus
from holdfast.core.pgwire.replication import get_replication_mode
from holdfast.proxy.admission.limiter import DatabaseStats
from holdfast.proxy.pool.active_holds import ActiveHolds
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError

TRACKED_DATABASES_MAX: Final = 1000
"""Size at which unused databases are discarded. Clients can request arbitrary names."""


class DatabaseState:
    """The proxy's state for one database name."""

    __slots__ = (
        "catalogs",
        "connection_limit_errors",
        "is_used",
        "name",
        "routed_count",
        "stats",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.stats = DatabaseStats()
        self.routed_count = 0
        """Transactions that read routing has sent to standbys. They bypass admission, and thus `stats`."""
        self.catalogs: dict[str, CatalogCache] = {}
        self.connection_limit_errors: dict[str, str] = {}
        """By user: the message with which a server refused the last connection for a limit on their number."""
        self.is_used = False


class DatabaseRegistry:
    """The `DatabaseState` of each requested database. Iteration skips those never used."""

    def __init__(self) -> None:
        self.is_switching = False
        """True while a move to another cluster holds new transactions. It does not hold replication connections."""
        self.connections: WeakSet[ServerConnection] = WeakSet()
        """The endpoints' server connections from login onward, including unassigned ones. Some may be closed."""
        self.holds = ActiveHolds()
        self.on_hazards_added: Callable[[str], None] = lambda name: None
        """Callback for a database in which further objects can change session state."""
        self._by_name: dict[str, DatabaseState] = {}
        self._resumed = asyncio.Event()

    def __iter__(self) -> Iterator[DatabaseState]:
        return iter([database for database in self._by_name.values() if database.is_used])

    def get(self, name: str) -> DatabaseState:
        database = self._by_name.get(name)
        if database is None:
            if len(self._by_name) >= TRACKED_DATABASES_MAX:
                self._by_name = {existing.name: existing for existing in self}
            database = self._by_name[name] = DatabaseState(name)
        return database

    def is_known(self, name: str) -> bool:
        return name in self._by_name and self._by_name[name].is_used

    def get_catalog(self, name: str, source: str, *, is_for_routing: bool = False) -> CatalogCache:
        """Return a database's catalog as seen from ``source``, a port or a standby: standbys may lag."""
        catalogs = self.get(name).catalogs
        if source not in catalogs:
            catalogs[source] = CatalogCache(name, self.connections, is_for_routing=is_for_routing)
            catalogs[source].on_hazards_added = lambda: self.on_hazards_added(name)
        return catalogs[source]

    def expire_catalogs(self, name: str) -> None:
        """Check the database's catalog after its next transaction."""
        for catalog in self.get(name).catalogs.values():
            catalog.due_s = -math.inf

    def status(self) -> dict[str, DatabaseStatus]:
        return {
            database.name: {
                "transactions": database.stats.transactions,
                "transaction_ms": database.stats.transaction_ms,
                "wait_ms": database.stats.wait_ms,
            }
            for database in self
        }

    def inherit(self, other: DatabaseRegistry) -> None:
        """Copy the shutdown state and the catalogs of the proxy whose clients are moving here from another cluster."""
        self.holds.is_draining = other.holds.is_draining
        for database in other:
            for source, catalog in database.catalogs.items():
                self.get_catalog(database.name, source, is_for_routing=catalog.is_for_routing).inherit(catalog)

    def notify_resumed(self) -> None:
        self._resumed.set()
        self._resumed = asyncio.Event()

    async def wait_resumed(self, login: Mapping[str, str], on_wait: Callable[[], None], *, once: bool) -> None:
        """Wait until no move to another cluster holds the login, calling ``on_wait`` before each wait.

        With ``once``, raise `ServerUnavailableError` instead of waiting.
        """
        while self.is_switching and get_replication_mode(login) is None:
            if once:
                raise ServerUnavailableError("the proxy is switching to another cluster")
            on_wait()
            await self._resumed.wait()
