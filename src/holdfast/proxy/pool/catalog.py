"""Cache of the database objects whose use may change session state.

The whole catalog is read once. After that, a check reads only the objects that its statements can reach and those that
were created since the last check. The periodic check also *sweeps* a fixed number of the others, in the order of their
OIDs. The cost of a check therefore does not depend on the size of the schema.

For sessions with a `SessionHistory`, nothing is read until the agent reports stateful code or a session moves.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakSet

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol import inspection
from holdfast.proxy.protocol.activity import CHECKS_PER_S, CatalogCheckSchedule
from holdfast.proxy.protocol.catalog_queries import (
    LAST_BUILTIN_OID,
    OID_MAX,
    build_definitions_query,
    build_survey_query,
    build_versions_query,
)
from holdfast.proxy.protocol.history import CatalogSurvey, NameCache, SessionHistory, build_texts
from holdfast.proxy.protocol.stateful_objects import Definition, Hazards, HazardsBuilder, StateChangeRisk

log = structlog.get_logger(__name__)

SWEEP_SIZE: Final = 1000
"""The number of rows of pg_class, pg_proc and pg_type that a periodic check sweeps."""
_OBJECTS_PER_CHECK: Final = 1000
"""Checks that cover more relations and routines are proportionally less frequent."""
_INSUFFICIENT_PRIVILEGE: Final = "42501"

_Steps = Generator[inspection.InspectionRequest, m.ErrorReport | None, m.ErrorReport | None]


class _Version(NamedTuple):
    """Checksums of the objects with one name."""

    oids: bytes = b""
    definitions: bytes = b""


_ABSENT: Final = _Version()


class CatalogCache(CatalogCheckSchedule):
    """The `Hazards` of one database, read through the server connections of its sessions."""

    def __init__(self, database: str, connections: Iterable[ServerConnection] = ()) -> None:
        super().__init__(ProxyTimeouts.catalog_check_interval_ms / 1000)
        self._database = database
        self._connections = connections
        self._standby_connections: WeakSet[ServerConnection] = WeakSet()
        self._builder = HazardsBuilder()
        self._versions: dict[bytes, _Version] = {}
        self._read_s: dict[bytes, float] = {}  # when each version was requested
        self._change_count = self._installed_count = 0
        self._newest_oid = self._swept_oid = LAST_BUILTIN_OID
        self._unswept: set[bytes] = set()  # the names that this sweep has yet to find
        self._missed: set[bytes] = set()  # those that the last sweep did not find
        self._is_loaded = self._is_loading = False
        self._checked_s = 0.0  # the start of the last periodic check
        self._last_error = ""
        self._timer: asyncio.TimerHandle | None = None
        self.on_hazards_added: Callable[[], None] = lambda: None
        self.is_unreadable = False
        """True if the last check has failed for lack of privileges."""
        self._names = NameCache()
        self._histories: WeakSet[SessionHistory] = WeakSet()
        self._reported_version = self._read_version = ""
        self._is_reloading = False
        self.survey: CatalogSurvey | None = None
        self.survey_lock = asyncio.Lock()
        """Held around `rate_history` on a new connection, so that the sessions of a failover share its queries."""
        self.on_histories_rated: Callable[[], None] = lambda: None
        self.is_drain_survey_running = self._has_drain_waiters = False
        self._drain_survey_due_s = -math.inf

    @property
    def has_failed(self) -> bool:
        """True if no check has succeeded since the last error."""
        return bool(self._last_error)

    @property
    def is_outdated(self) -> bool:
        """True if the agent has reported stateful code that no session has begun to read."""
        return self._reported_version != self._read_version and not self._is_reloading

    def create_history(self) -> SessionHistory:
        """Return an empty history, whose risk follows the changes of `hazards`."""
        history = SessionHistory(self._names)
        self._histories.add(history)
        return history

    def set_reported_version(self, version: str) -> None:
        """Apply the database's entry in the `StatefulCodeReport`; empty if it has none."""
        self._reported_version = version

    def reload(self, server: ServerConnection) -> inspection.InspectionSteps:
        """Check every object."""
        version = self._reported_version
        self._is_reloading = True
        self._newest_oid = LAST_BUILTIN_OID
        try:
            if (yield from self.refresh(server, build_texts(self._versions))):
                self._read_version = version
        finally:
            self._is_reloading = False
            if not self.has_failed:  # after an error, the next transaction tries again
                self._notify_sessions()  # another one takes over if this one has ended

    def rate_history(
        self, server: ServerConnection, history: SessionHistory, xid: int | None, since_s: float
    ) -> Generator[inspection.InspectionRequest, m.ErrorReport | None, bool]:
        """Update the risk of ``history`` from the catalog as of the monotonic time ``since_s`` or later.

        ``xid`` was the next transaction ID when the history began. Return False if the catalog could not be read.
        """
        survey = self.survey
        if survey is None or survey.began_s < since_s:
            began_s = time.monotonic()
            rows = yield from inspection.fetch_rows(build_survey_query())
            if isinstance(rows, m.ErrorReport):
                return self._fail(rows)
            survey = self.survey = CatalogSurvey(rows, began_s)
        changed = [] if xid is None else survey.list_changed(history, xid)
        if survey.has_stateful_code or changed:
            if not history.is_complete:
                history.add_risk(StateChangeRisk.POSSIBLE)
            keys = history.list_keys()
            if not keys <= survey.checked_keys:
                keys |= self._names.list_keys()  # which spares most other sessions a query
                if not (yield from self.refresh(server, build_texts(keys - survey.checked_keys))):
                    return False
                survey.checked_keys |= keys
        # The session may have run an earlier definition that neither the proxy nor the agent has seen.
        history.apply_hazards(self._builder.build_users(changed))
        if survey.list_absent(history):
            history.add_risk(StateChangeRisk.POSSIBLE)
        return True

    def rate_before_move(
        self, server: ServerConnection, history: SessionHistory, xid: int | None
    ) -> inspection.InspectionSteps:
        """Run `rate_history` with a recent survey. A session that meets a running one is notified at its end."""
        if self.is_drain_survey_running:
            self._has_drain_waiters = True
            return
        now_s = time.monotonic()
        is_due = now_s >= self._drain_survey_due_s
        self.is_drain_survey_running = True
        try:
            if not (yield from self.rate_history(server, history, xid, now_s if is_due else -math.inf)):
                history.add_risk(StateChangeRisk.POSSIBLE)
            if is_due:
                self._drain_survey_due_s = time.monotonic() + ProxyTimeouts.drain_survey_age_ms / 1000
        finally:
            self.is_drain_survey_running = False
            if self._has_drain_waiters:
                self._has_drain_waiters = False
                self._notify_sessions()

    def _notify_sessions(self) -> None:
        """Let each session with a history decide whether to verify its state, once the running check has continued."""
        if self._histories:
            with suppress(RuntimeError):  # an abandoned check may be finalized after the event loop has ended
                asyncio.get_running_loop().call_soon(self.on_histories_rated)

    def refresh(
        self, server: ServerConnection | None = None, texts: Iterable[bytes] = ()
    ) -> Generator[inspection.InspectionRequest, m.ErrorReport | None, bool]:
        """Check the objects that the statements ``texts`` can reach; return whether ``hazards`` is current for them.

        This includes the periodic check if it is due. The ``commit_flags`` of ``server``, the connection that runs the
        requests, are updated as well.
        """
        began_s = time.monotonic()
        is_periodic = began_s >= self.due_s and not self._is_loading
        samples = self.samples.copy() if is_periodic else {}
        self.charge(began_s)
        self._schedule_last_check()
        if not self._is_loaded:
            self.due_s = -math.inf
        error = yield from self._check(server, {*texts, *samples.values()}, is_periodic)
        if self._installed_count != self._change_count:
            self._install()
        if error is not None:
            return self._fail(error)
        self.is_unreadable = False
        self._last_error = ""
        if is_periodic:
            self._checked_s = max(self._checked_s, began_s)
            self.forget_infrequent(samples)
        return True

    def _check(self, server: ServerConnection | None, texts: set[bytes], is_periodic: bool) -> _Steps:
        """Read names until the definitions lead to no further ones."""
        names = self._builder.find_reachable(texts)
        if is_periodic:
            names.update(self._missed.pop() for _ in range(min(len(self._missed), SWEEP_SIZE)))
        checked: set[bytes] = set()
        while names:
            change_count = self._change_count
            error = yield from self._read(server, names, is_periodic and not checked)
            if error is not None or change_count == self._change_count:
                return error
            checked |= names
            names = self._builder.find_reachable(texts) - checked
        return None

    def _read(self, server: ServerConnection | None, names: set[bytes], is_periodic: bool) -> _Steps:
        """Update ``names`` and the new objects. One session at a time reads the whole catalog."""
        began_s = time.monotonic()
        is_load = not (self._is_loaded or self._is_loading)
        newest_oid = OID_MAX if self._is_loading else self._newest_oid
        sweep_size = SWEEP_SIZE if is_periodic and self._is_loaded else 0
        self._is_loading |= is_load
        try:
            rows = yield from inspection.fetch_rows(
                build_versions_query(names, newest_oid, self._swept_oid, sweep_size)
            )
            if isinstance(rows, m.ErrorReport):
                return rows
            (message_level,), *found, (_, token_support, created_oid, swept_oid) = rows
            if token_support == b"false":
                self._disable_tokens()
            if server is not None:
                self._update_commit_flags(server, hides_warnings=message_level == b"error")
            versions = dict.fromkeys(names & self._versions.keys(), _ABSENT)
            versions.update((name, _Version(*checksums)) for name, _, *checksums in found)
            error = yield from self._read_definitions(versions, began_s)
        finally:
            if is_load:
                self._is_loading = False
        if error is not None:
            return error
        self._is_loaded |= is_load
        self._newest_oid = max(self._newest_oid, int(created_oid or 0))
        if not is_load:
            self._charge_excess(sum(int(count) for name, count, *_ in found if name and name in names), is_periodic)
        if sweep_size:
            self._advance_sweep(versions, swept_oid)
        return None

    def _read_definitions(self, versions: dict[bytes, _Version], read_s: float) -> _Steps:
        """Replace the definitions of the names whose ``versions``, as of the time ``read_s``, have changed."""
        changed = {name: version for name, version in versions.items() if version != self._versions.get(name, _ABSENT)}
        for name, version in list(changed.items()):
            if self._versions.get(name, version).oids != version.oids:
                for referring in self._builder.find_referring(name):
                    changed.setdefault(referring, self._versions[referring])
        definitions: dict[bytes, list[Definition]] = {name: [] for name in changed if changed[name].definitions}
        if definitions:
            # Rows are analyzed as they arrive, so that a large catalog does not stall the proxy.
            query = build_definitions_query(definitions)
            error = yield from inspection.run_request(query, lambda row: definitions[row[0]].append(Definition(*row)))
            if error is not None:
                return error
        for name, version in changed.items():
            if read_s < self._read_s.get(name, -math.inf):
                continue  # a later check has overtaken this one
            if name in definitions or self._versions.get(name, _ABSENT).definitions:
                self._change_count += 1
            if version == _ABSENT:
                self._builder.remove(name)
                self._versions.pop(name, None)
                self._read_s.pop(name, None)
            else:
                self._builder.add(name, definitions.get(name, ()))
                self._versions[name] = version
                self._read_s[name] = read_s
        return None

    def _charge_excess(self, object_count: int, is_periodic: bool) -> None:
        excess = object_count / _OBJECTS_PER_CHECK - 1
        if excess > 0 and is_periodic:
            self.due_s += excess * self.interval_s
            self._schedule_last_check()
        elif excess > 0:
            self.budget_available_s += excess / CHECKS_PER_S

    def _advance_sweep(self, found: Iterable[bytes], last_oid: bytes) -> None:
        """Continue after ``last_oid``, or begin again if it is empty."""
        self._unswept.difference_update(found)
        self._swept_oid = int(last_oid or LAST_BUILTIN_OID)
        if not last_oid:
            self._missed |= self._unswept
            self._unswept = set(self._versions)

    def record_standby_use(self, server: ServerConnection) -> None:
        """Record that a standby's shared connection is about to run a statement that no check may follow."""
        server.backend_state.unchecked_s = time.monotonic()
        if server.catalog is not self:
            server.catalog = self
            self._standby_connections.add(server)

    def inherit(self, other: CatalogCache) -> None:
        """Start from the cache of the same database in another cluster, which has the same definitions.

        Otherwise every held statement would read the catalog through a new backend before its client is answered.
        """
        if other._is_loaded:
            for name, definitions in other._builder.by_name.items():
                self._builder.add(name, definitions)
            self._versions.update(other._versions)
            self._read_version = self._reported_version
            self.hazards = other.hazards
            self.has_hazards = other.has_hazards
            self.reads_sequences = other.reads_sequences
            self.counts = other.counts.copy()
            self.samples = other.samples.copy()
            self.charge(time.monotonic())
            self._schedule_last_check()

    def _update_commit_flags(self, server: ServerConnection, *, hides_warnings: bool) -> None:
        if not hides_warnings:
            server.commit_flags &= ~HIDES_WARNINGS
        elif not server.commit_flags & HIDES_WARNINGS:  # a reload applies to the other backends too
            for each in (server, *(other for other in self._connections if other.target == server.target)):
                each.commit_flags |= HIDES_WARNINGS

    def _disable_tokens(self) -> None:
        """Stop commit tracking on the connections that were opened before its privilege was revoked."""
        for server in self._connections:
            if server.catalog is self:
                server.backend_state.token_argument_count = 0

    def _install(self) -> None:
        old = self.hazards
        new = self.hazards = self._builder.build()
        self.has_hazards = bool(new.risks)
        self.reads_sequences |= new.sequence_readers is not None
        self._installed_count = self._change_count
        added = Hazards(dict(new.risks.items() - old.risks.items())) if new.settings <= old.settings else new
        removed = dict(old.risks.items() - new.risks.items()) if old.settings <= new.settings else old.risks
        for changed in (Hazards(added.risks, new.settings), Hazards(removed, old.settings)):
            for history in self._histories if changed.risks else ():
                history.apply_hazards(changed)
        if added.risks or removed:
            self._notify_sessions()
        if added.risks:
            self.on_hazards_added()
        if added.risks and (
            self.last_skipped_s > self._checked_s or any(map(added.is_named_in, self.samples.values()))
        ):
            for server in self._find_unchecked():
                server.mark_state_unverified()

    def _find_unchecked(self) -> list[ServerConnection]:
        """Return the connections that have run a transaction that no catalog check has followed."""
        connections = (*self._connections, *self._standby_connections)
        return [s for s in connections if s.backend_state.unchecked_s > self._checked_s and s.catalog is self]

    def _schedule_last_check(self) -> None:
        """Schedule a check that covers the last transactions before the database becomes idle."""
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0.0, self.due_s - time.monotonic()) + self.interval_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check_idle)

    def _check_idle(self) -> None:
        self._timer = None
        any(server.verify_session() for server in self._find_unchecked())

    def _fail(self, error: m.ErrorReport) -> bool:
        self.due_s = -math.inf
        if error.text != self._last_error:
            fix = "allow the application's roles to read pg_catalog; until then every transaction is verified"
            log.warning("catalog.unreadable", database=self._database, reason=error.text, fix=fix)
        self._last_error = error.text
        self.is_unreadable = error.sqlstate == _INSUFFICIENT_PRIVILEGE
        return False
