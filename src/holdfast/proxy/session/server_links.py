"""The server connections of a session. This module alone acquires, attaches and detaches them, and is compiled.

A connection is dedicated to the session, belongs to a transaction pool, or is one of a standby's shared connections
(`RoutedWork`). While a session uses a standby, its dedicated connection is *parked*: it stays open, and
`Endpoint.resume` brings it up to date when it is needed again.
"""

from __future__ import annotations

import time
from enum import Enum, auto

from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.holds import HoldFailedError
from holdfast.proxy.errors import build_pinned_session_error, build_replaced_role_error
from holdfast.proxy.net.reactor import DataHandler
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import Pool, PoolWaiter
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.rollback import roll_back_and_release
from holdfast.proxy.pool.server_connection import ServerConnection, ServerHandler, ServerRefusedError
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.prerequisites import begins_transaction, is_preamble
from holdfast.proxy.protocol.rejected_batch import RejectedBatch
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.request_timer import HELD, RequestTimer
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.decisions import Reject
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import SINGLE_USE_VERSION, Permits, WorkEnd


class DetachReason(Enum):
    """The reason why a session gives up its server connection."""

    RELEASED = auto()
    """It is not needed for now. It is reused if that is safe, after an open transaction has been rolled back."""
    REPLACED = auto()
    """It is intact, but must be closed."""
    ABANDONED = auto()
    """The work on it is given up, together with the permits."""
    LOST = auto()
    """Likewise, because the connection or its server has failed."""
    SESSION_ENDED = auto()
    """A running statement keeps the connection and the permits, as it would keep running on a direct connection."""


class ServerLink:
    """The use of the port's own server, or of a standby for ``routed`` work."""

    __slots__ = ("activity", "catalog", "pool_handle", "routed", "server")

    def __init__(self, pool_handle: PoolHandle | None, catalog: CatalogCache, routed: RoutedWork | None) -> None:
        self.server: ServerConnection | None = None
        self.pool_handle = pool_handle
        """Set with transaction pooling, and on a standby's shared connection."""
        self.catalog = catalog
        self.activity = UnverifiedStatements(catalog)
        self.routed = routed


class ServerLinks:
    """The link to the port's own server, and the link that the session uses now. It is a `ServerRequester`.

    `primary` is the former, even on the read-only port, where its server is usually a standby. `current` is the same
    object, except while a routed read or transaction uses a standby.
    """

    __slots__ = (
        *("_exchange", "_permits", "_standby_handle", "current", "endpoint", "is_client_backlogged", "login", "parked"),
        *("_timer", "pool_key", "primary", "routes_reads"),
    )

    def __init__(
        self,
        endpoint: Endpoint,
        login: StartupMessage,
        role: RoleVersion,
        exchange: Exchange,
        permits: Permits,
        timer: RequestTimer,
    ) -> None:
        self.endpoint = endpoint
        self.login = login
        self._exchange = exchange
        self._permits = permits
        self._timer = timer
        self.pool_key = make_pool_key(login, role)
        """The key of all connections and results that the session shares with others."""
        pool_handle = endpoint.create_pool_handle(login, self.pool_key, permits.admission.traffic_class)
        exchange.replies.set_names(None if pool_handle is None else pool_handle.names)
        self.primary = ServerLink(pool_handle, endpoint.databases.get_catalog(login.database, endpoint.kind), None)
        self.current = self.primary
        self.parked: ServerConnection | None = None
        self._standby_handle: PoolHandle | None = None  # valid until a statement is prepared elsewhere
        self.is_client_backlogged = False
        """True while the client does not read its output, so that the server's data is not read either."""
        self.routes_reads = False

    @property
    def server(self) -> ServerConnection | None:
        return self.current.server

    @property
    def pool(self) -> Pool | None:
        """The session's connection pool; None in session pooling."""
        return self.current.pool_handle.pool if self.current.pool_handle is not None else None

    @property
    def server_parameters(self) -> dict[str, str]:
        return self.login.parameters

    @property
    def traffic_class(self) -> str:
        return self._permits.admission.traffic_class

    def renew_permit(self, requested_class: str = "") -> None:
        """Call `Permits.renew`, and follow the traffic class to its pool."""
        self._permits.renew(self.login, requested_class)
        self._switch_to_class_pool()

    def accept_role(self, version: RoleVersion) -> None:
        """Share connections and results under ``version``. Raises `ServerRefusedError` if it is another role's."""
        own = self.pool_key.role
        if own.is_other_role(version):
            raise ServerRefusedError(build_replaced_role_error(self.login.user))
        if version == own or not version.role_id or (own.is_complete and not version.is_complete):
            return
        self.pool_key = make_pool_key(self.login, version)
        self.endpoint.role_versions.record(self.login, version)
        pool_handle = self.primary.pool_handle
        if pool_handle is not None:
            pool_handle.pool = self.endpoint.pools.get(self.pool_key, pool_handle.pool.traffic_class)

    def _switch_to_class_pool(self) -> None:
        """Take the next pooled connection from the pool of the permit's traffic class."""
        pool_handle = self.current.pool_handle
        if pool_handle is None or pool_handle.pool.traffic_class == self._permits.admission.traffic_class:
            return
        if self.current.server is None:
            pool_handle.pool = self.endpoint.pools.get(pool_handle.pool.key, self._permits.admission.traffic_class)
        else:  # the connection must return to its own pool first; the fast path checks only the version
            self._permits.version = SINGLE_USE_VERSION

    def take_ready(self, request: Request) -> ServerConnection | None:
        """Take a pooled or parked connection that already has the session's state, if there is one."""
        if self.current.pool_handle is not None:
            return self.current.pool_handle.try_acquire(self._exchange.state, self._exchange.replies.queue.status)
        parked = self.parked
        if parked is None or not parked.is_open or parked.status != m.IDLE:
            return None
        if request.uses_fresh_unnamed:
            self._skip_unnamed_on_resume()
        if self.endpoint.get_drop_reason(parked) is not None or self.get_replay_steps(parked):
            return None
        self.endpoint.replicas.parked.discard(parked)
        return self._take_parked()

    async def acquire(self, waiter: PoolWaiter | None = None) -> ServerConnection | Reject:
        """Wait for a connection that has the session's state. Raises `ServerRefusedError`.

        If the hold times out or is not allowed, the result is a `Reject` with the error for the client.
        """
        requested_s = time.time()
        try:
            server = await self._resume_parked() or await self.endpoint.acquire(self, waiter=waiter)
        except HoldFailedError as error:
            if self.server is None and self._exchange.state.channels:  # a listener would not learn of the rejection
                raise ServerRefusedError(error.report) from None
            return Reject(error.report)
        if self._permits.admission.is_admitted:
            is_admitted = self._permits.admission.restart_timer(time.monotonic() * 1000)
            # Request admission again after a slow login, but not after a wait in the pool, which could repeat forever.
            if not is_admitted and server.connected_at_s >= requested_s:
                self._permits.release(WorkEnd.DEFERRED)
        return server

    async def _resume_parked(self) -> ServerConnection | None:
        parked = self._take_parked()
        stale = self._exchange.state.stale
        substituted = self._exchange.state.substituted
        server = None if parked is None else await self.endpoint.resume(parked, self)
        if server is None and parked is not None and parked.has_unverified_state:
            loss = classify_connection_loss(self._exchange.replies.queue)
            reason = "the connection to the primary was closed while the session was not using it"
            raise ServerRefusedError(build_pinned_session_error(loss, reason, [PinReason.UNVERIFIED]))
        if server is not None:  # unlike a new connection, it still has their placeholders
            self._exchange.state.stale |= stale
            self._exchange.state.substituted |= substituted
        return server

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """Return the steps that restore the session on ``server``, including the start of a transaction that moves."""
        preamble = self.find_preamble() or ()
        status = m.IDLE if preamble else self._exchange.replies.queue.status
        if self.current.pool_handle is not None:
            steps = self.current.pool_handle.get_replay_steps(self._exchange.state, server, status)
        elif server.parked_statements is not None:
            steps = self._exchange.state.build_resume(status, server.backend_state, server.parked_statements)
        else:
            steps = self._exchange.state.build_replay(status)
        return [*steps, *(ReplayStep(m.query(sql)) for sql in preamble)]

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""
        self._exchange.state.mark_stale(names)

    def find_preamble(self, *, is_running: bool = False) -> tuple[bytes, ...] | None:
        """Return the statements that reopen the transaction; None if it may have done more than begin.

        With ``is_running``, the last statement is left out.
        """
        status = self._exchange.replies.queue.status
        if status == m.IDLE or self._exchange.attempt.preamble:
            return self._exchange.attempt.preamble
        texts = [text for text in self.current.activity.list_all_texts() or () if text]
        if is_running:
            del texts[-1:]
        elif not all(sql in texts for sql, _ in self._exchange.requests.portals.values()):
            return None  # a portal has been bound but not executed
        if status != m.IN_TRANSACTION or not texts or not begins_transaction(texts[0]):
            return None
        return tuple(texts) if all(map(is_preamble, texts)) else None

    def on_hold_started(self) -> None:
        """Give up the admission permit, which is useless without a server and which other clients may need."""
        if self._exchange.replies.queue.head is None:  # otherwise the timer belongs to a running request
            self._timer.enter(HELD, time.monotonic())
        self._permits.release(WorkEnd.DEFERRED)

    def attach(
        self, server: ServerConnection, routed: RoutedWork | None, session: ServerHandler, handler: DataHandler
    ) -> dict[str, str]:
        """Continue on ``server``, which has the session's state; return the parameters to report to the client."""
        if routed is None:
            self._standby_handle = None
        else:
            self._enter_standby(routed)
        link = self.current
        changed = self._exchange.replies.attach(server.status, server.parameters, server.backend_state)
        if routed is not None:
            routed.reported_parameters = self._exchange.replies.reported_parameters
        link.server = server
        self._exchange.attempt.on_attached()
        server.attach_handler(session, handler)
        if link.pool_handle is not None:
            link.pool_handle.on_attached(self._exchange.state, server)
        if self.is_client_backlogged:
            server.pause_reading(True)
        return changed

    def attach_fast(
        self, pool_handle: PoolHandle, server: ServerConnection, session: ServerHandler, handler: DataHandler
    ) -> None:
        """Do the work of `attach` for a pooled connection that `ResponseTracker.try_attach_fast` has accepted."""
        pool_handle.names.on_attach()
        self._exchange.state.has_reset_application_name = False  # as in `PoolHandle.on_attached`
        server.on_hold = False
        self.current.server = server
        server.attach_handler(session, handler)

    def detach_fast(self) -> None:
        """Do the work of `detach` for an idle pooled connection, which the caller passes on."""
        self.current.server = None

    def detach(self, reason: DetachReason, status: int | None = None) -> None:
        """Give up the server connection, if any. ``status`` is the transaction status afterwards, if that changes."""
        server = self.current.server
        queue = self._exchange.replies.queue
        pool_handle = self.current.pool_handle
        routed = self.current.routed
        has_partial_message = self._exchange.is_forwarding and self._exchange.parser.inside_frame
        is_between_messages = self._exchange.replies.is_between_messages
        is_reusable = reason is DetachReason.RELEASED and not has_partial_message and self._is_reusable()
        self.current.server = None
        self._exchange.forget_connection()
        if routed is not None:
            self._leave_standby(routed)
        if reason is not DetachReason.SESSION_ENDED:  # the pending responses identify an orphaned statement
            self._exchange.replies.reset(queue.status if status is None else status)
        elif (parked := self._take_parked()) is not None:
            parked.close()
        if server is not None and is_reusable:
            self._release(server, queue.status, pool_handle, routed)
        elif server is not None:
            is_intact = not has_partial_message and reason not in (DetachReason.LOST, DetachReason.ABANDONED)
            if not is_intact:
                server.drop()
            elif (
                reason is DetachReason.SESSION_ENDED and self._permits.admission.is_admitted and queue.head is not None
            ):
                self._orphan(server, is_between_messages)
                return
            else:
                server.close()
        if reason is DetachReason.LOST:
            self._permits.release(WorkEnd.LOST)
        elif reason in (DetachReason.ABANDONED, DetachReason.SESSION_ENDED):
            self._permits.release(WorkEnd.ABANDONED)
        self._switch_to_class_pool()

    def _is_reusable(self) -> bool:
        """Return whether the state of the connection is known, and nothing is in transit in either direction."""
        server = self.current.server
        queue = self._exchange.replies.queue
        if server is None or not server.is_settled or server.has_unconfirmed_cancel:
            return False
        if not queue.is_between_statements or queue.has_ignored_syncs or not self._exchange.replies.is_between_messages:
            return False
        if self.current.routed is not None and self.current.routed.has_changed_parameters(
            self._exchange.replies.reported_parameters
        ):
            return False
        if self._may_have_unverified_state():
            return False
        return self.current.pool_handle is None or self.current.pool_handle.may_release(self._exchange.state)

    def _may_have_unverified_state(self) -> bool:
        """Return whether the open transaction may have created state, such as a lock, that a rollback would keep."""
        return self._exchange.replies.queue.status != m.IDLE and bool(
            self.current.activity.summarize().rate(self.current.catalog.hazards)
        )

    def _release(
        self, server: ServerConnection, status: int, pool_handle: PoolHandle | None, routed: RoutedWork | None
    ) -> None:
        """Park a dedicated connection, or return a shared one, whose transaction has ``status``, to its pool."""
        server.status = status
        if self.is_client_backlogged:
            server.pause_reading(False)
        if pool_handle is None:
            self.parked = server
            self.endpoint.replicas.park(server, self._exchange.state)
            return
        pool = pool_handle.pool if routed is None else routed.pool
        pool_handle.record_release(self._exchange.state, server)
        if status == m.IDLE:
            pool.put(server)
        else:
            roll_back_and_release(server, pool)

    def _orphan(self, server: ServerConnection, is_between_messages: bool) -> None:
        if self._exchange.replies.queue.in_batch:  # without a Flush, its silent end would look like a server crash
            server.write(m.message(m.FLUSH))
        on_done = self._permits.release_orphan
        self.endpoint.orphans.adopt(server, self._permits.admission, on_done, is_between_messages=is_between_messages)

    def _take_parked(self) -> ServerConnection | None:
        """Return the parked connection, which the caller must resume or close."""
        parked = self.parked
        self.parked = None
        return parked

    def _skip_unnamed_on_resume(self) -> None:
        """Save the round trip that restores the unnamed statement on the parked connection: it is being replaced."""
        if self.parked is not None and self.parked.parked_statements is not None:
            self.parked.parked_statements.pop(b"", None)
            self.forget_unnamed()

    def _enter_standby(self, routed: RoutedWork) -> None:
        """Track the session as with transaction pooling, and against the standby's own catalog."""
        pool_handle = self.primary.pool_handle
        if pool_handle is None:
            if self._standby_handle is None:
                self._standby_handle = PoolHandle(routed.pool, self.login.parameters.get("application_name", ""))
                self._standby_handle.names.has_unconfirmed_changes = True
            pool_handle = self._standby_handle
            pool_handle.names.reconcile(self._exchange.state.prepared)
            self._exchange.replies.set_names(pool_handle.names)
        self.current = ServerLink(pool_handle, routed.catalog, routed)

    def _leave_standby(self, routed: RoutedWork) -> None:
        routed.end()
        self.current = self.primary
        if self.current.pool_handle is None:
            self._exchange.replies.set_names(None)
        if routed.is_withheld and routed.has_changed_parameters(self._exchange.replies.reported_parameters):
            self._exchange.replies.set_reported_parameters(routed.reported_parameters)  # the client has not been told

    def forget_replaced_statement(self, request: Request) -> None:
        """Drop the unnamed statement, as a failed Parse does. A later Bind must not run the previous text."""
        if request.parses_unnamed:
            self._exchange.requests.texts.pop(b"", None)
            self.forget_unnamed()

    def can_follow(self, batch: RejectedBatch) -> bool:
        """Return whether the session can take the transaction status that the client expects after a rejected batch.

        A change of the status needs another server connection, so the session must have no state that only this one
        has.
        """
        must_detach = self.current.server is not None and batch.status != self._exchange.replies.queue.status
        if must_detach and (self._exchange.state.pins or self._may_have_unverified_state()):
            return False
        return batch.is_status_known

    def record_bypassed_batch(self, batch: FastBatch) -> None:
        """Record the effect on the unnamed statement of a batch that the stale result cache has answered."""
        if batch.bind_end and not batch.parse_end:
            return
        if batch.parse_end:
            self._exchange.requests.texts[batch.name] = batch.sql
            self._exchange.state.add_prepared(batch.name, batch.data[: batch.parse_end])
        else:
            self._exchange.state.remove_prepared(b"")
        self.reconcile_names()

    def replace_prepared(self, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None:
        """Replace the prepared statements (see `SessionState`). The session must have no server."""
        state = self._exchange.state
        state.prepared = prepared
        state.shapes = shapes
        state.last_parse = None
        self._exchange.requests.reset_texts(prepared)
        state.prepared_by_sql = frozenset(prepared.keys() - self._exchange.requests.texts.keys()) or EMPTY_SET
        self.reconcile_names()

    def forget_unnamed(self) -> None:
        """Drop the unnamed statement, as a simple Query does, without telling a server."""
        self._exchange.state.remove_prepared(b"")
        self.reconcile_names()

    def reconcile_names(self) -> None:
        """Follow a change of the prepared statements that no server has seen."""
        self._standby_handle = None
        if self.current.pool_handle is not None:
            self.current.pool_handle.names.has_unconfirmed_changes = True
            self.current.pool_handle.names.reconcile(self._exchange.state.prepared)
