"""Cache of the database objects whose use may change session state.

The whole catalog is read once. After that, a check reads only the objects that its statements can reach and those that
were created since the last check. The periodic check also *sweeps* a fixed number of the others, in the order of their
OIDs. The cost of a check therefore does not depend on the size of the schema.

A check reads nothing if the agent's `CatalogVersion` shows that it would find nothing.

Read routing must know the objects of a transaction before it knows the statements. On a standby, the periodic check and
one without statements therefore also scan the catalog for changed rows.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakSet

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol import inspection
from holdfast.proxy.protocol.activity import CHECKS_PER_S, CatalogCheckSchedule
from holdfast.proxy.protocol.catalog_queries import (
    LAST_BUILTIN_OID,
    OID_MAX,
    build_definitions_query,
    build_versions_query,
)
from holdfast.proxy.protocol.commit_tracking import TokenForm, choose_token_form
from holdfast.proxy.protocol.stateful_objects import (
    LOCKED_MARK,
    STEP_SIZE,
    TOO_LARGE_MARK,
    Definition,
    Hazards,
    HazardsBuilder,
)
from holdfast.system.cpu_budget import CpuBudget

log = structlog.get_logger(__name__)

SWEEP_SIZE: Final = 1000
"""The number of rows of pg_class, pg_proc and pg_type that a periodic check sweeps."""
_OBJECTS_PER_CHECK: Final = 1000
"""Checks that cover more relations and routines are proportionally less frequent."""
_COMPLETE_READ_PAUSE_FACTOR: Final = 20
"""The pause after a complete read, relative to its duration, so that a changing schema is mostly checked by name."""
KEYS_MAX: Final = 500_000
"""Limit on the distinct words of a database's source texts. Each takes about 300 bytes."""
_ALWAYS_ALLOWED_KEYS: Final = 200
"""New words that one text may add beyond that limit, so that ordinary functions are still examined."""

VersionSteps = Generator[inspection.InspectionRequest, m.ErrorReport | None, CatalogVersion]
_Steps = Generator[inspection.InspectionRequest, m.ErrorReport | None, m.ErrorReport | None]


class _Version(NamedTuple):
    """Checksums of the objects with one name."""

    oids: bytes = b""
    definitions: bytes = b""


_ABSENT: Final = _Version()
_PAUSE: Final[inspection.InspectionRequest] = (m.SYNC_MESSAGE, lambda row: None)
"""A round trip during which the event loop serves other clients. The server neither logs nor counts it."""


class CatalogCache(CatalogCheckSchedule):
    """The `Hazards` of one database, read through the server connections of its sessions."""

    def __init__(
        self, database: str, connections: Iterable[ServerConnection] = (), *, is_for_routing: bool = False
    ) -> None:
        super().__init__(ProxyTimeouts.catalog_check_interval_ms / 1000)
        self._database = database
        self._connections = connections
        self.is_for_routing = is_for_routing
        self._horizon = b""  # the changes of all earlier transaction IDs have been read
        self.is_outdated = False
        """True from the start of a periodic check that is late, as after an idle time, until one has succeeded."""
        self._standby_connections: WeakSet[ServerConnection] = WeakSet()
        self._builder = HazardsBuilder()
        self._cpu_budget = CpuBudget()
        self._has_logged_omission = False
        self._versions: dict[bytes, _Version] = {}
        self._read_s: dict[bytes, float] = {}  # when each version was requested
        self._change_count = self._installed_count = 0
        self._newest_oid = self._swept_oid = LAST_BUILTIN_OID
        self._unswept: set[bytes] = set()  # the names that this sweep has yet to find
        self._missed: set[bytes] = set()  # those that the last sweep did not find
        self._is_loaded = self._is_loading = False
        self.is_loaded = False
        """True once ``hazards`` covers the whole catalog."""
        self._installation: Iterator[None] | None = None
        self._checked_s = 0.0  # the start of the last periodic check
        self._last_error = ""
        self._checksum = ""  # the agent's answer to the last check
        self._checksum_changes = 0
        self._is_changing = False  # that answer differed from the one before it
        self._is_complete = False  # all objects have been read since that checksum appeared
        self._complete_read_due_s = -math.inf
        self._is_stateless = False  # the last answer made the definitions unnecessary
        self._had_no_effects = False  # according to the last answer that the agent has really given
        self._needs_definitions = False
        self._timer: asyncio.TimerHandle | None = None
        self.on_hazards_added: Callable[[], None] = lambda: None

    def choose_token_form(self, text: bytes, is_query: bool) -> TokenForm:
        """Return `choose_token_form` for this database. A write is not tracked before the first check."""
        return (
            choose_token_form(text, is_query, self.hazards)
            if self.is_loaded or self._had_no_effects
            else TokenForm.NONE
        )

    def require_definitions(self) -> None:
        """Read the catalog even without stateful code, for the objects that depend on sequences or on the primary."""
        self._needs_definitions = True
        if self._is_stateless:
            self._is_stateless = False
            self.due_s = -math.inf

    def refresh(
        self, server: ServerConnection | None = None, texts: Iterable[bytes] = (), ask_agent: VersionSteps | None = None
    ) -> Generator[inspection.InspectionRequest, m.ErrorReport | None, bool]:
        """Check the objects that the statements ``texts`` can reach; return whether ``hazards`` is current for them.

        This includes the periodic check if it is due. The ``commit_flags`` of ``server``, the connection that runs the
        requests, are updated as well. ``ask_agent`` must return a version that is newer than this call.
        """
        began_s = time.monotonic()
        is_periodic = began_s >= self.due_s and not self._is_loading
        samples = self.samples.copy() if is_periodic else {}
        self.is_outdated |= is_periodic and self.is_overdue(began_s)
        self.charge(began_s)
        self._schedule_last_check()
        if not (self.is_loaded or self._is_stateless):
            self.due_s = -math.inf
        checked = {*texts, *samples.values()}
        if self._is_changing and not (is_periodic or self._is_stateless or self._is_complete):
            # During a migration, the agent would scan the whole catalog only to report another change.
            try:
                error = yield from self._check(server, checked, is_periodic)
            finally:
                self._forget_complete_read()  # one may have begun meanwhile, on another server
        else:
            version = UNKNOWN_CATALOG_VERSION if ask_agent is None else (yield from ask_agent)
            error = yield from self._check_version(server, version, checked, is_periodic)
        yield from self._await_installation()
        if error is not None:
            return self._fail(error)
        if is_periodic:
            self._checked_s = max(self._checked_s, began_s)
            self.is_outdated = False
            self.forget_infrequent(samples)
        return True

    def _check_version(
        self, server: ServerConnection | None, version: CatalogVersion, texts: set[bytes], is_periodic: bool
    ) -> _Steps:
        """Read nothing, everything, or what ``texts`` can reach, depending on the agent's answer."""
        is_unchanged = version.checksum == self._checksum
        self._is_changing = self._is_loaded and not is_unchanged
        self._record_checksum(version.checksum)
        has_effects = (
            version.has_stateful_code or self.has_hazards or self.hazards.untracked or self.hazards.token_sensitive
        )
        self._is_stateless = not (has_effects or self._needs_definitions)
        if version != UNKNOWN_CATALOG_VERSION:  # the agent's host may just have been lost, when tokens matter most
            self._had_no_effects = not has_effects
        if self._is_stateless or self._is_complete:
            return None
        if not self._is_loaded:
            self.due_s = -math.inf
        is_due = not self._is_loaded or (is_unchanged and time.monotonic() >= self._complete_read_due_s)
        try:
            if version.checksum and is_due and not self._is_loading:
                return (yield from self._read_completely(server))
            return (yield from self._check(server, texts, is_periodic))
        finally:
            self._record_checksum(version.checksum)  # a standby that lags may have replaced newer definitions

    def _record_checksum(self, checksum: str) -> None:
        if checksum != self._checksum:
            self._checksum = checksum
            self._forget_complete_read()

    def _forget_complete_read(self) -> None:
        self._checksum_changes += 1
        self._is_complete = False

    def _read_completely(self, server: ServerConnection | None) -> _Steps:
        began_s = time.monotonic()
        changes = self._checksum_changes
        self._complete_read_due_s = math.inf
        try:
            error = yield from self._read(server, {b"", *self._versions}, is_periodic=False, is_complete=True)
        finally:
            self._complete_read_due_s = began_s + _COMPLETE_READ_PAUSE_FACTOR * (time.monotonic() - began_s)
        self._is_complete = error is None and changes == self._checksum_changes
        return error

    def _check(self, server: ServerConnection | None, texts: set[bytes], is_periodic: bool) -> _Steps:
        """Read names until the definitions lead to no further ones."""
        names = self._builder.find_reachable(texts)
        if is_periodic:
            names.update(self._missed.pop() for _ in range(min(len(self._missed), SWEEP_SIZE)))
        checked: set[bytes] = set()
        while names:
            change_count = self._change_count
            error = yield from self._read(server, names, is_periodic and not checked, finds_changes=not texts)
            if error is not None or change_count == self._change_count:
                return error
            checked |= names
            names = self._builder.find_reachable(texts) - checked
        return None

    def _read(
        self,
        server: ServerConnection | None,
        names: set[bytes],
        is_periodic: bool,
        *,
        is_complete: bool = False,
        finds_changes: bool = False,
    ) -> _Steps:
        """Update ``names`` and the new objects, or all objects. One session at a time loads the catalog."""
        began_s = time.monotonic()
        is_load = not (self._is_loaded or self._is_loading)
        newest_oid = OID_MAX if self._is_loading else self._newest_oid
        if is_complete:
            newest_oid = LAST_BUILTIN_OID
        sweep_size = SWEEP_SIZE if is_periodic and self._is_loaded else 0
        horizon = self._horizon if is_periodic or finds_changes else b""
        self._is_loading |= is_load
        try:
            rows = yield from inspection.fetch_rows(
                build_versions_query(
                    names, newest_oid, self._swept_oid, sweep_size, is_for_routing=self.is_for_routing, horizon=horizon
                )
            )
            if isinstance(rows, m.ErrorReport):
                return rows
            next_horizon = rows.pop(0)[0] if self.is_for_routing else b""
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
        if horizon or is_load:
            self._horizon = next_horizon
        self._newest_oid = max(self._newest_oid, int(created_oid or 0))
        if not (is_load or is_complete):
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
        new_keys: set[bytes] = set()

        def receive(row: inspection.InspectionRow) -> None:
            name, _, _, source = row
            definitions[name].append(self._analyze(row, new_keys))
            if LOCKED_MARK in source:  # no version matches this one, so the name will be read again
                changed[name] = changed[name]._replace(definitions=LOCKED_MARK)
                self._forget_complete_read()

        if definitions:
            # Rows are analyzed as they arrive, so that a large catalog does not stall the proxy.
            query = build_definitions_query(definitions, is_for_routing=self.is_for_routing)
            error = yield from inspection.run_request(query, receive)
            if error is not None:
                return error
        # If this is interrupted, the referring names must not be left out, because their versions are unchanged.
        for count, (name, version) in enumerate(reversed(changed.items()), 1):
            if not count % STEP_SIZE:
                yield _PAUSE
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

    def _analyze(self, row: inspection.InspectionRow, new_keys: set[bytes]) -> Definition:
        """Analyze a row within the limits of time and memory. ``new_keys`` collects the words that this read adds."""
        name, key, used, source = row
        if not source:
            return Definition(*row)
        definition = None if TOO_LARGE_MARK in source else self._cpu_budget.run(partial(Definition, *row[:3]), source)
        if definition is not None:
            known = self._builder.used_keys
            added = [word for word in definition.dependencies if word not in new_keys and word not in known]
            if len(added) <= _ALWAYS_ALLOWED_KEYS or len(known) + len(new_keys) + len(added) <= KEYS_MAX:
                new_keys.update(added)
                return definition
        if not self._has_logged_omission:
            self._has_logged_omission = True
            effect = "this and any further object that is too large or complex is assumed to change session state"
            log.warning(
                "catalog.not_examined", database=self._database, name=name.decode(errors="replace"), effect=effect
            )
        return Definition(name, key, used, TOO_LARGE_MARK)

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
        if other.is_loaded:
            for name, definitions in other._builder.by_name.items():
                self._builder.add(name, definitions)
            self._versions.update(other._versions)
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

    def _await_installation(self) -> inspection.InspectionSteps:
        """Make ``hazards`` include the changes so far. Concurrent checks advance the same installation."""
        is_loaded = self._is_loaded
        change_count = self._change_count
        while self._installed_count < change_count:
            self._installation = self._installation or self._install()
            try:
                next(self._installation)
            except StopIteration:
                self._installation = None
            else:
                yield _PAUSE
        self.is_loaded |= is_loaded

    def _install(self) -> Iterator[None]:
        change_count = self._change_count
        new = yield from self._builder.build()
        if len(new.risks) > STEP_SIZE:
            yield
        old = self.hazards
        self.hazards = new
        self.has_hazards = bool(new.risks)
        self.reads_sequences |= new.sequence_readers is not None
        self._installed_count = change_count
        changed = {key: risk for key, risk in new.risks.items() if old.risks.get(key) != risk}
        added = Hazards(changed) if new.settings <= old.settings and len(changed) <= STEP_SIZE else new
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
        self._had_no_effects = False
        self.due_s = -math.inf
        if error.text != self._last_error:
            fix = "allow the application's roles to read pg_catalog; until then every transaction is verified"
            log.warning("catalog.unreadable", database=self._database, reason=error.text, fix=fix)
        self._last_error = error.text
        return False
