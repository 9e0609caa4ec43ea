"""Cache of the database objects whose use may change session state."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Generator, Iterable

import structlog

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol import inspection
from holdfast.proxy.protocol.activity import OBJECTS_PER_CHECK, CatalogCheckSchedule
from holdfast.proxy.protocol.stateful_objects import Hazards, HazardsBuilder
from holdfast.sql.commit_settings import HIDES_WARNINGS

log = structlog.get_logger(__name__)


class CatalogCache(CatalogCheckSchedule):
    """The `Hazards` of one database, read through the server connections of its sessions."""

    def __init__(self, database: str, connections: Iterable[ServerConnection] = ()) -> None:
        super().__init__(ProxyTimeouts().catalog_check_interval_ms / 1000)
        self._database = database
        self._connections = connections
        self._version: list[inspection.InspectionRow] | None = None
        self._checked_s = 0.0
        self._loads = 0
        self._last_error = ""
        self._timer: asyncio.TimerHandle | None = None

    def refresh(
        self, server: ServerConnection | None = None
    ) -> Generator[inspection.InspectionRequest, m.ErrorReport | None, bool]:
        """Read the catalog version, and the definitions if it has changed; return whether ``hazards`` is current.

        The ``commit_flags`` of ``server``, the connection that runs the requests, are updated as well.
        """
        began_s = time.monotonic()
        self.charge(began_s)
        self._schedule_last_check(began_s)
        if self._version is None:
            self.due_s = -math.inf
        rows = yield from inspection.fetch_rows(inspection.build_catalog_query(inspection.VERSION_SQL))
        if isinstance(rows, m.ErrorReport):
            return self._fail(rows)
        version = [row[:2] for row in rows]
        if server is not None:
            self._update_commit_flags(server, hides_warnings=any(b"error" in row[2:] for row in rows))
        if version != self._version:
            self.cost = max(1.0, int.from_bytes(version[0][0], "big") / OBJECTS_PER_CHECK)
            if self._loads and self.cost > 1:
                return False  # a large catalog is read by one session at a time
            builder = HazardsBuilder()
            self._loads += 1
            try:
                error = yield inspection.build_catalog_query(inspection.DEFINITIONS_SQL), builder.add
            finally:
                self._loads -= 1
            if error is not None:
                return self._fail(error)
            if began_s >= self._checked_s:  # else a later check has overtaken this one
                self._install(builder, version)
        self._checked_s = max(self._checked_s, began_s)
        return True

    def inherit(self, other: CatalogCache) -> None:
        """Start from the cache of the same database in another cluster, which has the same definitions.

        Otherwise every held statement would read the catalog through a new backend before its client is answered.
        """
        if other._version is not None:
            now_s = time.monotonic()
            self.hazards, self.has_hazards, self._version = other.hazards, other.has_hazards, other._version
            self.counts, self.samples, self.cost = other.counts.copy(), other.samples.copy(), other.cost
            self.charge(now_s)
            self._schedule_last_check(now_s)

    def _update_commit_flags(self, server: ServerConnection, *, hides_warnings: bool) -> None:
        if not hides_warnings:
            server.commit_flags &= ~HIDES_WARNINGS
        elif not server.commit_flags & HIDES_WARNINGS:  # a reload applies to the other backends too
            for each in (server, *(other for other in self._connections if other.target == server.target)):
                each.commit_flags |= HIDES_WARNINGS

    def _install(self, builder: HazardsBuilder, version: list[inspection.InspectionRow]) -> None:
        old, new = self.hazards, builder.build()
        self.hazards, self.has_hazards, self._version = new, bool(new.risks), version
        added = Hazards(dict(new.risks.items() - old.risks.items())) if new.settings <= old.settings else new
        if added.risks and (
            self.last_skipped_s > self._checked_s or any(map(added.is_named_in, self.samples.values()))
        ):
            for server in self._find_unchecked():
                server.mark_state_unverified()

    def _find_unchecked(self) -> list[ServerConnection]:
        """Return the connections that have run a transaction that no catalog check has followed."""
        return [s for s in self._connections if s.backend_state.unchecked_s > self._checked_s and s.catalog is self]

    def _schedule_last_check(self, now_s: float) -> None:
        """Schedule a check that covers the last transactions before the database becomes idle."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(2 * (self.due_s - now_s), self._check_idle)

    def _check_idle(self) -> None:
        self._timer = None
        any(server.verify_session() for server in self._find_unchecked())

    def _fail(self, error: m.ErrorReport) -> bool:
        self.due_s = -math.inf
        if error.text != self._last_error:
            fix = "allow the application's roles to read pg_catalog; until then every transaction is verified"
            log.warning("catalog.unreadable", database=self._database, reason=error.text, fix=fix)
        self._last_error = error.text
        return False
