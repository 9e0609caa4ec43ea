"""The state of a session that both of its paths share, its phase, and the ownership of its server connection.

This is the only module that assigns `SessionBase.server`. A connection is dedicated to the session, belongs to a
transaction pool, or is one of a standby's shared connections (`RoutedWork`). While a session uses a standby, its
dedicated connection is *parked*: it stays open, and `Endpoint.resume` brings it up to date when it is needed again.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.errors import build_replaced_role_error
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import QueuedSession
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.pool.reuse import ReuseCandidate
from holdfast.proxy.pool.rollback import roll_back_and_release
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.activity import UnverifiedStatements
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.request import STREAMED_CLIENT_MESSAGES
from holdfast.proxy.protocol.request_timer import RequestTimer
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.attempt import Attempt
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.phase import MOVES, SERVER_BOUND_PHASES, IllegalMoveError, Phase

SINGLE_USE_VERSION = -1
"""A permit version that matches no policy, so that the next statement renews its permit."""
_PHASES = tuple(Phase)
_PHASE_COUNT = len(Phase)
_IS_LEGAL = bytes([target in MOVES[source] for source in Phase for target in Phase])
"""`MOVES` as a matrix, which compiled code reads without a call."""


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


class SessionBase(QueuedSession):
    """Compiled base of `FastPath` and `Session`. All three have slots, to keep idle connections small."""

    __slots__ = (
        *("_is_forwarding", "_parked", "_phase", "_phase_data", "_primary_trackers", "_standby_handle", "_stats"),
        *("activity", "attempt", "catalog", "client", "client_parser", "endpoint", "is_client_backlogged", "login"),
        *("permit", "permit_version", "pool_handle", "replies", "requests", "routed", "server", "state", "timer"),
        *("_reuse_candidate", "pool_key"),
    )

    def __init__(self, client: ClientConnection, endpoint: Endpoint, login: StartupMessage, role: RoleVersion) -> None:
        self.client = client
        self.endpoint = endpoint
        self.login = login
        self.server: ServerConnection | None = None
        self.routed: RoutedWork | None = None
        """Set while `server` is a standby's connection that serves the read-write port."""
        self._stats = endpoint.databases.get(login.database).stats
        self.timer = RequestTimer(self, endpoint.observer)
        self.permit = self._create_permit()
        self.permit_version = endpoint.admission.version
        self.pool_key = make_pool_key(login, role)
        """The key of all connections and results that the session shares with others."""
        self.pool_handle: PoolHandle | None = endpoint.create_pool_handle(
            login, self.pool_key, self.permit.traffic_class
        )
        """Set with transaction pooling, and on a standby's shared connection."""
        self.requests = RequestTracker()
        self.state = SessionState()
        self.catalog = endpoint.databases.get_catalog(login.database, endpoint.kind)
        self.activity = UnverifiedStatements(self.catalog)
        self.replies = ResponseTracker(
            self.requests, self.state, self.pool_handle.names if self.pool_handle is not None else None
        )
        self.client_parser = FrameDecoder(STREAMED_CLIENT_MESSAGES)
        """The client's input that has not been sent yet."""
        self.attempt = Attempt()
        self.is_client_backlogged = False
        self._phase = int(Phase.TRACKING)  # a C integer when compiled
        self._phase_data: object = None
        self._is_forwarding = False  # the rest of a partly received message goes to the server
        self._parked: ServerConnection | None = None
        self._reuse_candidate: ReuseCandidate | None = None
        self._primary_trackers: tuple[Any, ...] = ()  # `pool_handle`, `catalog` and `activity`, after a routed read
        self._standby_handle: PoolHandle | None = None  # valid until a statement is prepared elsewhere

    @property
    def phase(self) -> Phase:
        return _PHASES[self._phase]

    def _set_phase(self, phase: int, data: object) -> None:
        """Enter ``phase`` with the data that `Phase` describes.

        Raises `IllegalMoveError`, and then keeps the phase and disconnects the client.
        """
        if not _IS_LEGAL[self._phase * _PHASE_COUNT + phase]:
            # The caller may hold a response. Without it, the client would hang, or take the next one for it.
            self.client.abort()
            raise IllegalMoveError(self.phase, Phase(phase))
        self._phase = phase
        self._phase_data = data

    def _move_to(self, phase: Phase, data: object = None) -> None:
        """Call `_set_phase`, which is a C function when compiled, for the general path."""
        self._set_phase(phase, data)

    def _end_server_bound_phase(self) -> None:
        if self.phase in SERVER_BOUND_PHASES:
            self._move_to(Phase.TRACKING)

    @property
    def response_queue(self) -> ResponseQueue:
        return self.replies.queue

    def on_server_data(self, data: bytes) -> None:
        raise NotImplementedError

    def _release_query_permits(self) -> None:
        """Release the permits of throttling and quarantine."""
        raise NotImplementedError

    def _forget_exchange(self) -> None:
        """Discard what the subclasses know of the messages exchanged with the server that is being detached."""
        raise NotImplementedError

    def _create_permit(self, requested_class: str = "") -> Permit:
        permit = self.endpoint.admission.create_permit(self.login, requested_class)
        permit.holder = self
        permit.stats = self._stats
        self.timer.histogram = self.endpoint.latency[permit.traffic_class]
        return permit

    def _renew_permit(self, requested_class: str = "") -> None:
        """Replace the permit with one of the class that the policy assigns now, or that a statement has requested."""
        self.permit = self._create_permit(requested_class)
        self.permit_version = SINGLE_USE_VERSION if requested_class else self.endpoint.admission.version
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
        pool_handle = self._primary_trackers[0] if self._primary_trackers else self.pool_handle
        if pool_handle is not None:
            pool_handle.pool = self.endpoint.pools.get(self.pool_key, pool_handle.pool.traffic_class)

    def _switch_to_class_pool(self) -> None:
        """Take the next pooled connection from the pool of the permit's traffic class."""
        pool_handle = self.pool_handle
        if pool_handle is None or pool_handle.pool.traffic_class == self.permit.traffic_class:
            return
        if self.server is None:
            pool_handle.pool = self.endpoint.pools.get(pool_handle.pool.key, self.permit.traffic_class)
        else:  # the connection must return to its own pool first; the fast path checks only the version
            self.permit_version = SINGLE_USE_VERSION

    def _attach(self, server: ServerConnection, routed: RoutedWork | None = None) -> None:
        """Continue on ``server``, which has the session's state. The present connection, if any, is detached."""
        if self.server is not None:
            self._detach(DetachReason.REPLACED if routed is None else DetachReason.RELEASED)
        if routed is None:
            self._standby_handle = None
        else:
            self._enter_standby(routed)
        changed = self.replies.attach(server.status, server.parameters, server.backend_state)
        for name, value in changed.items():
            self.client.write(m.parameter_status(name, value))
        if routed is not None:
            routed.reported_parameters = self.replies.reported_parameters
        self.server = server
        self.attempt.on_attached()
        self._end_server_bound_phase()
        server.attach(self)
        if self.pool_handle is not None:
            self.pool_handle.on_attached(self.state, server)
        if self.is_client_backlogged:
            server.pause_reading(True)

    def _attach_fast(self, pool_handle: PoolHandle, server: ServerConnection) -> None:
        """Do the work of `_attach` for a pooled connection that `ResponseTracker.try_attach_fast` has accepted."""
        pool_handle.names.on_attach()
        self.state.has_reset_application_name = False  # as in `PoolHandle.on_attached`
        server.on_hold = False
        self.server = server
        server.attach_handler(self)

    def _detach_fast(self) -> None:
        """Do the work of `_detach` for an idle pooled connection, which the caller passes on."""
        self.server = None

    def _detach(self, reason: DetachReason, status: int | None = None) -> None:
        """Give up the server connection, if any. ``status`` is the transaction status afterwards, if that changes."""
        server = self.server
        queue = self.replies.queue
        pool_handle = self.pool_handle
        routed = self.routed
        has_partial_message = self._is_forwarding and self.client_parser.inside_frame
        is_between_messages = self.replies.is_between_messages
        is_reusable = reason is DetachReason.RELEASED and not has_partial_message and self._is_reusable()
        self.server = None
        self._end_server_bound_phase()
        self._is_forwarding = False
        self.requests.clear_portals()
        self.attempt.forget_connection()
        self._forget_exchange()
        if routed is not None:
            self._leave_standby(routed)
        if reason is not DetachReason.SESSION_ENDED:  # the pending responses identify an orphaned statement
            self.replies.reset(queue.status if status is None else status)
        elif (parked := self._take_parked()) is not None:
            parked.close()
        if server is not None and is_reusable:
            self._release(server, queue.status, pool_handle, routed)
        elif server is not None:
            is_intact = not has_partial_message and reason not in (DetachReason.LOST, DetachReason.ABANDONED)
            if not is_intact:
                server.drop()
            elif reason is DetachReason.SESSION_ENDED and self.permit.is_admitted and queue.head is not None:
                self._orphan(server, is_between_messages)
                return
            else:
                server.close()
        if reason is DetachReason.LOST:
            self._release_query_permits()
            self.endpoint.admission.release_lost(self.permit)
        elif reason in (DetachReason.ABANDONED, DetachReason.SESSION_ENDED):
            self._release_query_permits()
            self.endpoint.admission.release_unused(self.permit)
        self._switch_to_class_pool()

    def allow_reuse(self, candidate: ReuseCandidate, server: ServerConnection) -> None:
        """Record the client's input, so that ``server`` may serve another client after this session."""
        candidate.record_login(server)
        self._reuse_candidate = candidate

    def _offer_for_reuse(self) -> None:
        """Give up the connection of a client that is logging out, if it is idle and may serve another one."""
        server = self.server
        candidate = self._reuse_candidate
        self._reuse_candidate = None
        if server is None or candidate is None or self.is_client_backlogged or server.parked_statements is not None:
            return
        if self.replies.queue.is_idle and self._is_reusable():
            self.server = None
            self.endpoint.pools.reuse.offer(candidate, server)

    def _is_reusable(self) -> bool:
        """Return whether the state of the connection is known, and nothing is in transit in either direction."""
        server = self.server
        queue = self.replies.queue
        if server is None or not server.is_settled or server.has_unconfirmed_cancel:
            return False
        if not queue.is_between_statements or queue.has_ignored_syncs or not self.replies.is_between_messages:
            return False
        if self.routed is not None and self.routed.has_changed_parameters(self.replies.reported_parameters):
            return False
        if self._may_have_unverified_state():
            return False
        return self.pool_handle is None or self.pool_handle.may_release(self.state)

    def _may_have_unverified_state(self) -> bool:
        """Return whether the open transaction may have created state, such as a lock, that a rollback would keep."""
        return self.replies.queue.status != m.IDLE and bool(self.activity.summarize().rate(self.catalog.hazards))

    def _release(
        self, server: ServerConnection, status: int, pool_handle: PoolHandle | None, routed: RoutedWork | None
    ) -> None:
        """Park a dedicated connection, or return a shared one, whose transaction has ``status``, to its pool."""
        server.status = status
        if self.is_client_backlogged:
            server.pause_reading(False)
        if pool_handle is None:
            self._parked = server
            self.endpoint.replicas.park(server, self.state)
            return
        pool = pool_handle.pool if routed is None else routed.pool
        pool_handle.record_release(self.state, server)
        if status == m.IDLE:
            pool.put(server)
        else:
            roll_back_and_release(server, pool)

    def _orphan(self, server: ServerConnection, is_between_messages: bool) -> None:
        if self.replies.queue.in_batch:  # without a Flush, its silent end would look like a server crash
            server.write(m.message(m.FLUSH))
        self.endpoint.orphans.adopt(
            server, self.permit, self._release_query_permits, is_between_messages=is_between_messages
        )

    def _take_parked(self) -> ServerConnection | None:
        """Return the parked connection, which the caller must resume or close."""
        parked = self._parked
        self._parked = None
        return parked

    def _skip_unnamed_on_resume(self) -> None:
        """Save the round trip that restores the unnamed statement on the parked connection: it is being replaced."""
        if self._parked is not None and self._parked.parked_statements is not None:
            self._parked.parked_statements.pop(b"", None)
            self.state.remove_prepared(b"")
            self._reconcile_names()

    def _enter_standby(self, routed: RoutedWork) -> None:
        """Track the session as with transaction pooling, and against the standby's own catalog."""
        self._primary_trackers = self._primary_trackers or (self.pool_handle, self.catalog, self.activity)
        self.routed = routed
        self.catalog = routed.catalog
        self.activity = UnverifiedStatements(routed.catalog)
        if self.pool_handle is not None:
            return
        if self._standby_handle is None:
            self._standby_handle = PoolHandle(routed.pool, self.login.parameters.get("application_name", ""))
            self._standby_handle.names.has_unconfirmed_changes = True
        self.pool_handle = self._standby_handle
        self.pool_handle.names.reconcile(self.state.prepared)
        self.replies.set_names(self.pool_handle.names)

    def _leave_standby(self, routed: RoutedWork) -> None:
        routed.end()
        self.routed = None
        self.pool_handle, self.catalog, self.activity = self._primary_trackers
        if self.pool_handle is None:
            self.replies.set_names(None)
        if routed.is_withheld and routed.has_changed_parameters(self.replies.reported_parameters):
            self.replies.set_reported_parameters(routed.reported_parameters)  # the client has not been told

    def _record_bypassed_batch(self, batch: FastBatch) -> None:
        """Record the effect on the unnamed statement of a batch that the stale result cache has answered."""
        if batch.bind_end and not batch.parse_end:
            return
        if batch.parse_end:
            self.requests.texts[batch.name] = batch.sql
            self.state.add_prepared(batch.name, batch.data[: batch.parse_end])
        else:
            self.state.remove_prepared(b"")
        self._reconcile_names()

    def replace_prepared(self, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None:
        """Replace the prepared statements (see `SessionState`). The session must have no server."""
        state = self.state
        state.prepared = prepared
        state.shapes = shapes
        state.last_parse = None
        self.requests.reset_texts(prepared)
        state.prepared_by_sql = frozenset(prepared.keys() - self.requests.texts.keys()) or EMPTY_SET
        self._reconcile_names()

    def _reconcile_names(self) -> None:
        """Follow a change of the prepared statements that no server has seen."""
        self._standby_handle = None
        if self.pool_handle is not None:
            self.pool_handle.names.has_unconfirmed_changes = True
            self.pool_handle.names.reconcile(self.state.prepared)
