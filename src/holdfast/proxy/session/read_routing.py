"""Routing of a session's reads to standbys (``holdfast.route=auto``).

A read-only batch outside a transaction, or a read-only transaction (`read_only_transaction`), goes to a standby that
has replayed the session's own writes. The router only chooses the connection; the session attaches to it as to any
other. A single read waits for a standby only if ``holdfast.wait_for`` names a position, or if its traffic class has
``prefer_standbys``. See docs/client/read-routing.md.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from holdfast.core.config.policy import ReadRoute
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.read_only_transactions import rate_statements
from holdfast.core.sql.readonly import is_read_only
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.inspection import InspectionSteps
from holdfast.proxy.protocol.proxy_commands import (
    AUTO,
    ROUTE,
    get_proxy_setting,
    get_wait_for_token,
    is_setting_command,
)
from holdfast.proxy.protocol.stateful_objects import Hazards
from holdfast.proxy.reads.standby_selection import EpochLsn, WriteMark
from holdfast.proxy.reads.standbys import ReadReplica, RoutedWork
from holdfast.proxy.session.decisions import Reject, Wait
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.read_only_transaction import ReadOnlyTransaction
from holdfast.proxy.session.server_links import ServerLinks
from holdfast.proxy.session.throttling import SessionThrottling

log = structlog.get_logger(__name__)

_PARSE: Final = bytes((m.PARSE,))
_ANY_TRANSACTION: Final = b"BEGIN READ ONLY"
"""The text that represents all read-only transactions in the eligibility cache."""
_NOT_SUPPORTED: Final = "0A000"
_SERVER_SPECIFIC_PARAMETERS: Final = frozenset(("in_hot_standby", "default_transaction_read_only", "server_version"))
"""Reported parameters that may differ between servers without affecting results."""


class ReadRouter:
    """Read routing for one session, and the WAL position that its reads require.

    ``route`` applies unless the session sets ``holdfast.route``. With ``prefers_standbys``, reads are also routed
    without ``auto``, but then only to a standby that has replayed the commits of all sessions.
    """

    def __init__(
        self,
        exchange: Exchange,
        links: ServerLinks,
        permits: Permits,
        route: ReadRoute,
        get_throttling: Callable[[], SessionThrottling],
        is_unblocked: Callable[[], bool],
        *,
        prefers_standbys: bool = False,
    ) -> None:
        self._exchange = exchange
        self._links = links
        self._permits = permits
        self._get_throttling = get_throttling
        self._is_unblocked = is_unblocked
        self._route = route
        self._prefers_standbys = prefers_standbys
        self._has_missed_standbys = False
        self._replicas = self._links.endpoint.replicas
        self._eligibility_cache = self._replicas.eligibility_cache
        login = self._links.login
        self._database = self._links.endpoint.databases.get(login.database)
        self._application_name = login.parameters.get("application_name", "")
        self._batch = FastBatch()
        self._may_write = True
        """True from receiving a possible write until its response is known to be complete."""
        self._write_mark: WriteMark | None = None
        """The time when that response was complete, until a WAL position that covers it is known."""
        self._written_position: EpochLsn | None = None
        """A WAL position that covers all of the session's writes."""
        self._ddl_counts: dict[CatalogCache, int] = {}
        """The session's `SessionState.ddl_count` when it last checked each standby's catalog."""
        self._role_defaults: frozenset[tuple[bytes | None, ...]] | None = None
        """The `role_defaults` of the session's own connection, or else those at its first routed work."""
        self.transaction = ReadOnlyTransaction(self._exchange, self._links, self)

    def route(self, data: bytes) -> RoutedWork | Wait | None:
        """Return the standby connection for new input that is a single read, or a wait for one; otherwise None."""
        if not self._is_between_transactions():
            self._may_write |= not self.transaction.is_open
            return None
        self._end_write()
        if (own := self._links.server) is not None and own.role_defaults is not None:
            self._role_defaults = own.role_defaults
        self.transaction.close()
        self._has_missed_standbys = False
        batch = self._batch
        if batch.try_begin(data, self._exchange.requests.texts) and self._is_read_only(batch):
            text = batch.text
            is_eligible = self._is_enabled and self._may_use_standby(text) and not self._needs_own_server(batch)
            result = self._route_read(text) if is_eligible else None
            if result is None:
                self._record_primary_read(text)
            return result
        if not (is_setting_command(data) or (self._is_enabled and self.transaction.try_open(data))):
            self._may_write = True
        return None

    def record_write(self) -> None:
        """Record that the primary is about to receive a statement that may write."""
        self._may_write = True

    def decline(self, work: RoutedWork) -> None:
        """Give back the result of a wait for a standby, so that the work runs on the primary."""
        work.give_back()
        self._replicas.counters.retried_on_primary += 1
        if work.text:
            self._record_primary_read(work.text)

    def on_response(self) -> None:
        """Mark the end of the session's writes if all responses are complete."""
        if self._may_write and self._is_between_transactions():
            self._end_write()

    def on_read_answered(self, read: RoutedWork) -> None:
        """Count a single read whose response the client has received."""
        if not read.sqlstate:
            self._eligibility_cache.record_success(self._links.pool_key, self._exchange.state.settings_key, read.text)
        self._count_on_standby(read)

    def on_failed(self, read: RoutedWork) -> None:
        """Count work that a standby has not answered, and keep it from the standbys if it may be the cause."""
        if not read.text:
            self.transaction.record_failure()
            return
        self._may_write = True
        self._replicas.counters.retried_on_primary += 1
        if not read.sqlstate:
            return
        log.debug("read.retried_on_primary", node=read.server.target.node, sqlstate=read.sqlstate)
        self._record_hidden_error(read)
        canary = self._replicas.canary
        if canary is None or not canary.is_on_canary(read.server):  # its errors say nothing about the other standbys
            self._eligibility_cache.record_failure(self._links.pool_key, read.text, read.sqlstate)

    def _record_hidden_error(self, work: RoutedWork) -> None:
        if self._replicas.canary is not None and work.text:
            self._replicas.canary.record(work.server, lambda: work.text, None)

    def _end_write(self) -> None:
        if self._may_write:
            self._may_write = False
            self._write_mark = self._replicas.mark_write()

    def _record_primary_read(self, text: bytes) -> None:
        """Treat a read on the primary as a possible write, unless a standby has executed the same statement."""
        if not self._eligibility_cache.has_succeeded(self._links.pool_key, self._exchange.state.settings_key, text):
            self._may_write = True

    def _is_read_only(self, batch: FastBatch) -> bool:
        if batch.bind_end and not batch.parse_end:  # the last Parse under this name may have failed
            parse_message = self._exchange.state.prepared.get(batch.name, b"")
            sql_offset = HEADER_BYTES + len(batch.name) + 1
            if parse_message[:1] != _PARSE or not parse_message.startswith(batch.sql + b"\0", sql_offset):
                return False
        return is_read_only(batch.text) and not self._eligibility_cache.is_known_write(self._links.pool_key, batch.text)

    def _needs_own_server(self, batch: FastBatch) -> bool:
        """Return whether the batch prepares a statement for later use, or uses one that must be prepared again."""
        if batch.parse_end:
            return bool(batch.name) or not batch.bind_end
        return not batch.is_simple and batch.name in self._exchange.state.stale

    def _is_between_transactions(self) -> bool:
        queue = self._exchange.queue
        return (
            not self._exchange.fast_batch.data
            and self._links.current.routed is None
            and queue.status == m.IDLE
            and queue.is_settled
            and self._is_unblocked()
            and self._exchange.replies.is_between_messages
            and self._exchange.parser.is_empty
        )

    @property
    def _is_auto(self) -> bool:
        proxy_settings = self._exchange.state.proxy_settings
        if not proxy_settings:
            return self._route is ReadRoute.AUTO
        return (get_proxy_setting(proxy_settings, ROUTE) or self._route.value) == AUTO

    @property
    def _is_enabled(self) -> bool:
        if self._is_auto:
            return True
        return self._prefers_standbys and not get_proxy_setting(self._exchange.state.proxy_settings, ROUTE)

    @property
    def needs_current_data(self) -> bool:
        """True if the session uses standbys without having accepted older data than the primary's."""
        return self._prefers_standbys and not self._is_auto

    @property
    def is_served_by_standbys(self) -> bool:
        """True if the class prefers standbys, unless the current read has found none."""
        return self._prefers_standbys and self._is_enabled and not self._has_missed_standbys

    def _may_use_standby(self, text: bytes) -> bool:
        """Return whether the statement needs no state of the session's own server and is eligible for a standby."""
        quarantine = self._links.endpoint.quarantine
        return (
            not self._exchange.state.pins
            and not (self._links.current.pool_handle is not None and self._exchange.state.prepared_by_sql)
            and (self._links.server is None or self._links.server.is_settled)
            and self._keeps_isolation()
            and not _needs_primary(self._links.current.catalog.hazards, text)
            and self._exchange.replies.reported_parameters.get("standard_conforming_strings") == "on"
            and not self._links.endpoint.databases.is_switching
            and not self._links.endpoint.databases.holds.is_draining
            and not self._eligibility_cache.has_failed(self._links.pool_key, text)
            and not self._eligibility_cache.have_settings_failed(
                self._links.pool_key, self._exchange.state.settings_key
            )
            and not (quarantine.is_enabled and quarantine.is_quarantined(text, self._links.login))
        )

    def _keeps_isolation(self, standby: ServerConnection | None = None) -> bool:
        """Return whether a standby would use the session's default isolation level. None offers SERIALIZABLE."""
        if setting := self._exchange.state.settings.get("default_transaction_isolation", "").lower():
            return "serializable" not in setting and b"serializable".hex() not in setting
        # A shared connection may be older than the default of the role or database.
        levels = {server.default_isolation for server in (self._links.server, standby) if server is not None}
        return len(levels) <= 1 and b"serializable" not in levels

    def _get_required_positions(self) -> list[EpochLsn] | None:
        """Return the WAL positions that a standby must have replayed, or None if they are not known yet."""
        if self._write_mark is not None:
            position = self._replicas.primary.find_covering_position(self._write_mark)
            if position is None:
                self._replicas.mark_write()
                return None
            self._written_position = position
            self._write_mark = None
        token = self._get_token_position()
        return [position for position in (self._written_position, token) if position is not None]

    def _get_token_position(self) -> EpochLsn | None:
        token = get_wait_for_token(self._exchange.state.proxy_settings, self._links.login.parameters)
        return None if token is None else EpochLsn(*token)

    def _is_token_replayed(self, readable: list[ReadReplica]) -> bool:
        token = self._get_token_position()
        return token is None or any(self._replicas.has_replayed_all(replica, [token]) for replica in readable)

    def _list_standbys(self) -> tuple[list[ReadReplica], list[ReadReplica]]:
        """Return the standbys within the lag limit, and those of them that have replayed what the session requires."""
        readable = self._replicas.list_readable()
        return readable, self._select_caught_up(readable)

    def _select_caught_up(self, standbys: list[ReadReplica]) -> list[ReadReplica]:
        required = self._get_required_positions()
        return [] if required is None else [r for r in standbys if self._replicas.has_replayed_all(r, required)]

    def _count_on_standby(self, work: RoutedWork) -> None:
        work.replica.reads_served += 1
        self._replicas.counters.on_standbys += 1
        self._database.routed_count += 1

    def _count_on_primary(self, readable: list[ReadReplica], caught_up: list[ReadReplica]) -> None:
        counters = self._replicas.counters
        counters.on_primary_busy += bool(caught_up)
        counters.on_primary_not_replayed += bool(readable) and not caught_up
        counters.on_primary_no_standby += not readable

    def _try_acquire(self, standbys: list[ReadReplica], text: bytes) -> RoutedWork | None:
        databases = self._links.endpoint.databases
        for replica in standbys:
            if (server := replica.pools.acquire(self._links.pool_key, self._application_name)) is not None:
                catalog = databases.get_catalog(
                    self._links.pool_key.database, f"standby {replica.target.node}", is_for_routing=True
                )
                return RoutedWork(replica, replica.pools.get_pool(self._links.pool_key), server, catalog, text)
        return None

    def _route_read(self, text: bytes) -> RoutedWork | Wait | None:
        if self._links.endpoint.throttle.may_delay_any and self._get_throttling().must_wait_to_route(text):
            return Wait(partial(self._wait_for_throttle, text))
        if not self._is_auto:
            return Wait(partial(self._wait_for_read, text))
        readable, caught_up = self._list_standbys()
        read = self._try_acquire(caught_up, text)
        if read is None:
            if self._prefers_standbys:
                return Wait(partial(self._wait_for_read, text))
            if readable and not caught_up and not self._is_token_replayed(readable):
                return Wait(partial(self._wait_for_token, text))
            self._count_on_primary(readable, caught_up)
            return None
        settings_steps = self._exchange.state.build_settings_diff(read.server.backend_state, self._application_name)
        has_defaults = self._has_own_defaults(read.server)
        if settings_steps or not has_defaults or self._lacks_own_ddl(read.catalog) or _is_catalog_due(read):
            read.give_back()  # a wait that is canceled before it starts could not release the connection
            return Wait(partial(self._acquire_for_read, caught_up, text))
        return self._accept(read)

    async def _wait_for_throttle(self, text: bytes) -> RoutedWork | Reject | None:
        if (rejection := await self._get_throttling().wait_to_route(text)) is not None:
            return rejection
        return await self._acquire_for_read(self._replicas.list_readable(), text)

    async def _wait_for_token(self, text: bytes) -> RoutedWork | None:
        """Wait until a standby has replayed the token's position, for at most ``read_wait_timeout_ms``."""
        replicas = self._replicas
        replicas.counters.waited += 1
        with suppress(TimeoutError):
            async with asyncio.timeout(replicas.policy.read_wait_timeout_ms / 1000):
                while not self._is_token_replayed(replicas.list_readable()):
                    await replicas.wait_for_sample()
        read = await self._acquire_for_read(replicas.list_readable(), text)
        replicas.counters.wait_timeouts += read is None
        return read

    async def _acquire_for_read(self, standbys: list[ReadReplica], text: bytes) -> RoutedWork | None:
        if self._prefers_standbys:
            return await self._wait_for_read(text)
        caught_up = self._select_caught_up(standbys) if self._may_use_standby(text) else []
        read = self._try_acquire(list(filter(self._replicas.contains, caught_up)), text)
        if read is None:
            self._count_on_primary(standbys, caught_up)
        else:
            read = await self._prepare(read)
        if read is None:
            self._record_primary_read(text)
        return read

    async def _wait_for_read(self, text: bytes) -> RoutedWork | None:
        read = await self._wait_for_preferred(text)
        if read is not None:
            read = await self._prepare(read)
        if read is None:
            self._record_primary_read(text)
        return read

    async def _wait_for_preferred(self, text: bytes) -> RoutedWork | None:
        """Acquire a standby connection for a class that prefers them. ``text`` is empty for a transaction."""
        replicas = self._replicas
        admission = self._links.endpoint.admission
        traffic_class = self._permits.admission.traffic_class
        is_shed = traffic_class in admission.shedding.classes
        limit_ms = replicas.policy.read_wait_timeout_ms
        if is_shed:  # the alternative is an error
            limit_ms = max(limit_ms, admission.queue_timeout_ms(traffic_class))
        if self.needs_current_data:
            self._write_mark = replicas.mark_write()
        flush_deadline_s = time.monotonic() + ProxyTimeouts.standby_flush_wait_ms / 1000
        flush_mark: WriteMark | None = None
        readable, caught_up = self._list_standbys()
        try:
            async with asyncio.timeout(limit_ms / 1000):
                while (is_shed or replicas.may_serve_reads) and self._may_use_standby(text or _ANY_TRANSACTION):
                    may_be_deposed = self.needs_current_data and self._links.endpoint.is_lease_expired()
                    if not may_be_deposed and (work := self._try_acquire(caught_up, text)) is not None:
                        return work
                    if readable and not caught_up and self._awaits_flush():
                        if flush_mark is not None and replicas.primary.find_covering_position(flush_mark) is not None:
                            break  # a primary without commits may not flush for many seconds
                        mark = replicas.mark_write()
                        if flush_mark is None and time.monotonic() > flush_deadline_s:
                            flush_mark = mark  # only a later sample tells a quiet primary from a slow agent
                    await replicas.wait_for_sample()
                    readable, caught_up = self._list_standbys()
            self._has_missed_standbys = not replicas.may_serve_reads
        except TimeoutError:
            self._has_missed_standbys = True  # shedding may begin while the read then waits for a primary
        self._count_on_primary(readable, caught_up)
        return None

    async def wait_until_current(self) -> bool:
        """Wait until the transaction's standby has all commits up to now. Return False if it does not catch up."""
        replicas = self._replicas
        work = self._links.current.routed
        mark = replicas.mark_write()
        flush_deadline_s = time.monotonic() + ProxyTimeouts.standby_flush_wait_ms / 1000
        flush_mark: WriteMark | None = None
        position: EpochLsn | None = None
        with suppress(TimeoutError):
            async with asyncio.timeout(ProxyTimeouts.standby_statement_wait_ms / 1000):
                while work is not None and work is self._links.current.routed:
                    position = position or replicas.primary.find_covering_position(mark)
                    if position is not None:
                        # The primary cannot take over. Asynchronous commits have had time to be flushed.
                        if flush_mark is not None and replicas.primary.find_covering_position(flush_mark) is not None:
                            position = replicas.primary.limit_to_flushed(position)
                        if self._has_reached(work, position):
                            return True
                        if replicas.primary.is_unflushed(position):
                            next_mark = replicas.mark_write()
                            if flush_mark is None and time.monotonic() > flush_deadline_s:
                                flush_mark = next_mark
                    await replicas.wait_for_sample()
        return False

    def _has_reached(self, work: RoutedWork, position: EpochLsn) -> bool:
        """Return whether a standby has replayed ``position`` or has been promoted, and no newer primary can exist."""
        endpoint = self._links.endpoint
        primary = endpoint.routing.get_primary()
        target = work.server.target
        is_promoted = primary is not None and primary.node == target.node
        return not endpoint.is_lease_expired() and (is_promoted or self._replicas.has_replayed(target, position))

    def _awaits_flush(self) -> bool:
        position = self._written_position
        return self._write_mark is None and position is not None and self._replicas.primary.is_unflushed(position)

    async def acquire_for_transaction(self) -> RoutedWork | None:
        """Return a standby connection that has the session's settings, or None if the primary must be used."""
        work = await self._wait_for_connection() if self._may_use_standby(_ANY_TRANSACTION) else None
        if work is not None:
            work = await self._prepare(work)
        if work is not None:
            self._count_on_standby(work)
        return work

    async def _wait_for_connection(self) -> RoutedWork | None:
        """Acquire a standby connection. Unlike a single read, a transaction is worth a login or a sample."""
        if self._prefers_standbys:
            return await self._wait_for_preferred(b"")
        replicas = self._replicas
        readable, caught_up = self._list_standbys()
        needs_token = bool(readable) and not self._is_token_replayed(readable)
        limit_ms = replicas.policy.read_wait_timeout_ms
        if not needs_token:
            limit_ms = min(limit_ms, ProxyTimeouts.standby_transaction_wait_ms)
        replicas.counters.waited += needs_token
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_ms / 1000):
                while replicas.may_serve_reads:
                    if (work := self._try_acquire(caught_up, b"")) is not None:
                        return work
                    if caught_up and not any(
                        replica.pools.expects_connection(self._links.pool_key) for replica in caught_up
                    ):
                        break
                    await replicas.wait_for_sample()
                    readable, caught_up = self._list_standbys()
        replicas.counters.wait_timeouts += needs_token
        self._count_on_primary(readable, caught_up)
        return None

    async def _prepare(self, work: RoutedWork) -> RoutedWork | None:
        """Apply the session's settings and read the catalog if due. Return None if the primary must be used."""
        is_prepared = False
        try:
            with suppress(ServerUnavailableError, ServerRefusedError, ProtocolViolationError, TimeoutError):
                async with asyncio.timeout(ProxyTimeouts.session_restore_timeout_ms / 1000):
                    await self._apply_settings(work)
                    is_prepared = await self._has_usable_defaults(work.server) and await self._refresh_catalog(work)
        finally:
            if not is_prepared:
                work.server.close()
                work.end()
        if is_prepared:
            return self._accept(work)
        self._replicas.counters.retried_on_primary += 1
        return None

    def _has_own_defaults(self, server: ServerConnection) -> bool:
        return self._role_defaults is not None and server.role_defaults == self._role_defaults

    async def _has_usable_defaults(self, server: ServerConnection) -> bool:
        """Return False if a shared connection is of no use to this session, and has other defaults than a new one."""
        if self._has_own_defaults(server):
            return True
        current = await server.fetch_role_defaults()
        if self._role_defaults is None:
            self._role_defaults = current
        return server.role_defaults == current

    def _lacks_own_ddl(self, catalog: CatalogCache) -> bool:
        return self._ddl_counts.get(catalog, 0) != self._exchange.state.ddl_count

    async def _refresh_catalog(self, work: RoutedWork) -> bool:
        """Read the standby's catalog if due. Return False if the objects that the work can use remain unknown."""
        catalog = work.catalog
        lacks_own_ddl = self._lacks_own_ddl(catalog)
        if not (lacks_own_ddl or self.needs_current_data or _is_catalog_due(work)):
            return True
        texts = [work.text] if work.text and not lacks_own_ddl else []
        was_loaded = catalog.is_loaded
        is_current = False

        def refresh() -> InspectionSteps:
            nonlocal is_current
            is_current = yield from catalog.refresh(texts=texts)
            if is_current and not (texts or was_loaded):  # another session's load may be incomplete, or older
                is_current = catalog.is_loaded and (yield from catalog.refresh())

        await work.server.inspect(refresh())
        if is_current and lacks_own_ddl:
            self._ddl_counts[catalog] = self._exchange.state.ddl_count
        return is_current

    async def _apply_settings(self, work: RoutedWork) -> None:
        state = self._exchange.state
        backend_state = work.server.backend_state
        work.server.detach()
        try:
            await work.server.replay(state.build_settings_diff(backend_state, self._application_name))
        except ServerRefusedError:
            self._record_hidden_error(work)
            self._eligibility_cache.record_settings_failure(self._links.pool_key, state.settings_key, _NOT_SUPPORTED)
            raise
        backend_state.record_settings(state.settings, self._application_name)

    def _accept(self, work: RoutedWork) -> RoutedWork | None:
        """Return ``work`` if its connection can stand in for the session's own; otherwise give that back."""
        endpoint = self._links.endpoint
        server = work.server
        is_usable = server.is_open and endpoint.get_drop_reason(server) is None and not endpoint.must_hold(server)
        needs_primary = bool(work.text) and _needs_primary(work.catalog.hazards, work.text)
        if needs_primary:
            self._eligibility_cache.record_failure(self._links.pool_key, work.text, _NOT_SUPPORTED)
        has_settings = self._has_own_defaults(server) and self._keeps_isolation(server)
        if is_usable and not needs_primary and has_settings and self._align_parameters(work):
            work.catalog.record_standby_use(server)
            return work
        work.give_back()
        self._replicas.counters.retried_on_primary += 1
        return None

    def _align_parameters(self, work: RoutedWork) -> bool:
        """Return whether the client can interpret the standby's results with the parameters that it has been sent."""
        parameters = work.server.parameters
        reported = self._exchange.replies.reported_parameters
        if parameters == reported:
            return True
        # A client's pool may discard a connection that reports in_hot_standby.
        parameters.update({name: reported[name] for name in _SERVER_SPECIFIC_PARAMETERS & reported.keys()})
        compared = (parameters.keys() | reported.keys()) - _SERVER_SPECIFIC_PARAMETERS - {"application_name"}
        names = sorted(name for name in compared if parameters.get(name) != reported.get(name))
        if names:
            fix = "use the same values for these parameters on all nodes"
            log.warning("replica.parameter_mismatch", node=work.server.target.node, parameters=names, fix=fix)
            self._eligibility_cache.record_failure(self._links.pool_key, work.text or _ANY_TRANSACTION, _NOT_SUPPORTED)
        return not names


def _needs_primary(hazards: Hazards, text: bytes) -> bool:
    """Return whether a read may depend on its server, leave session state, or have an effect that rules out a retry."""
    objects = hazards.primary_only
    has_escaped_name = b'&"' in text
    if objects and (has_escaped_name or objects.is_named_in(text)) and objects.rate(rate_statements(text)[1], text):
        return True
    return hazards.is_named_in(text) or (hazards.untracked is not None and hazards.untracked.is_named_in(text))


def _is_catalog_due(work: RoutedWork) -> bool:
    """Return whether the standby's catalog must be read first, because the work may use an object that has changed."""
    activity = UnverifiedStatements(work.catalog)
    if work.text:
        activity.add(work.text)
    now_s = time.monotonic()
    is_due = work.catalog.is_outdated or activity.is_check_due(now_s)
    if activity.is_infrequent and not is_due:
        work.catalog.postpone(activity.texts, now_s)
    return is_due
