"""The general path of a session, on which every message in both directions is tracked (docs/internals/proxy.md).

A client's message enters at `Session.process_client_data`, and passes through four stages in `Session._run_stages`:

1. *Hold* stops it while a command holds new transactions, or reports that its transaction was lost.
2. *Place* finds the server connection, and waits if no server is available.
3. *Admit* applies the query quarantine and the concurrency limit.
4. *Prepare* makes sure that the statement behaves on this connection as it would on the client's own.

Each stage returns a `Decision`, which the session carries out. If none objects, the message is sent. Its response
enters at `Session.process_server_data`, and is confirmed (`confirmation`), tracked and delivered. These invariants
hold:

- Input that has not been sent is in `Exchange.parser`, in order. A message that must wait is put back there.
- Work is sent a second time only as `resend_rules` decides.
- Either a failure is hidden completely, or the client learns the known outcome. Unless the session has opted in to
  survivable errors, it then ends, so that no later statement runs in the belief that the earlier ones did.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Coroutine, Mapping
from functools import partial, wraps
from typing import Concatenate, Final, ParamSpec, TypeVar

import structlog

from holdfast.core.config.policy import ReadRoute
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import CONTINUED, HEADER_BYTES, Frame, format_message_type
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.commit_settings import SKIPS_WAIT, scan_settings
from holdfast.core.sql.exclusive_database_access import find_exclusive_database
from holdfast.proxy.admission.admission import AdmissionFuture
from holdfast.proxy.admission.admission_base import SessionUsage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.endpoint.commit_verifier import UNCONFIRMED_REASON
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.holds import HoldFailedError, release_hold
from holdfast.proxy.endpoint.provisional_login import ProvisionalLogin
from holdfast.proxy.errors import (
    build_outcome_unknown_error,
    build_pinned_session_error,
    build_standby_state_error,
    make_fatal,
)
from holdfast.proxy.net.limits import (
    HELD_BYTES_MAX,
    PENDING_RESPONSES_MAX,
    TURN_MESSAGES_MIN,
    TURN_S,
    WITHHELD_BYTES_MAX,
)
from holdfast.proxy.pool.pool import Pool, PoolWaiter
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.commit_tracking import (
    build_extended_query,
    build_read_only_messages,
)
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.inspection import Inspection
from holdfast.proxy.protocol.long_messages import LONG_MESSAGE_BYTES, TOKEN_BYTES
from holdfast.proxy.protocol.proxy_commands import AUTO, ROUTE, get_proxy_setting, rewrite_messages
from holdfast.proxy.protocol.rejected_batch import RejectedBatch
from holdfast.proxy.protocol.repeats import forward_repeats
from holdfast.proxy.protocol.replay_rules import IneligibleReason
from holdfast.proxy.protocol.request import (
    BATCH_ENDING_MESSAGES,
    IGNORED_WHEN_IDLE,
    SELF_CONTAINED_MESSAGES,
    WORK_STARTING_MESSAGES,
    Request,
)
from holdfast.proxy.protocol.request_timer import HELD, QUEUED, RequestTimer
from holdfast.proxy.protocol.resend_rules import Action
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.protocol.stale_result_options import READY_BYTES
from holdfast.proxy.protocol.state_base import NO_PREVIOUS
from holdfast.proxy.protocol.transaction_record import TransactionRecord
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session.admission import SessionAdmission
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.commit_tracking import CommitTracking
from holdfast.proxy.session.confirmation import (
    record_abandoned_commit,
    record_acknowledgment,
    record_commit,
    try_withhold,
)
from holdfast.proxy.session.decisions import Decision, Reject, Restart, Stall, Wait, WaitResult
from holdfast.proxy.session.delivery import Delivery, Withholding
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.fatal_errors import is_meant_for_session, qualify_termination
from holdfast.proxy.session.injected_messages import build_hidden_failure, register_injected
from holdfast.proxy.session.interruption import describe_loss
from holdfast.proxy.session.listen import RESTORED_NOTICE
from holdfast.proxy.session.permits import Permits, WorkEnd
from holdfast.proxy.session.phase import MOVES, READING_PHASES, SERVER_BOUND_PHASES, IllegalMoveError, Phase
from holdfast.proxy.session.placement import Placement
from holdfast.proxy.session.planned_move import PlannedMove
from holdfast.proxy.session.preflight import Preflight, StalledMessage
from holdfast.proxy.session.promoted_standby import check_request, find_drop_reason
from holdfast.proxy.session.read_retry import acquire_for_retry
from holdfast.proxy.session.read_routing import ReadRouter
from holdfast.proxy.session.recovery import LossRecovery
from holdfast.proxy.session.restart import plan_fallback, plan_requeue
from holdfast.proxy.session.sequence_values import VALUE_LOST_ERROR, SequenceValues
from holdfast.proxy.session.sequences import choose_discard, discard_sequences
from holdfast.proxy.session.server_links import DetachReason, ServerLink, ServerLinks
from holdfast.proxy.session.stale_results import StaleResults
from holdfast.proxy.session.state_check import StateCheck
from holdfast.proxy.session.survivable_errors import has_survivable_errors
from holdfast.proxy.session.throttling import DEADLOCK_ERROR, SessionThrottling, ThrottleCancellation
from holdfast.proxy.session.transaction_replay import TransactionReplay

log = structlog.get_logger(__name__)

FINAL_ERROR_DELAY_S = 1.0
"""Time for which the proxy waits for the next statement of a lost transaction, to answer it with the fatal error."""


_P = ParamSpec("_P")
_T = TypeVar("_T")
_CANCEL_ERROR: Final = m.error("57014", "canceling statement due to user request")
_PREPARING_STATES: Final = frozenset((ResponseState.PARSE, ResponseState.DESCRIBE, ResponseState.CLOSE))
_ROLLBACK_RESPONSE: Final = m.message(m.COMMAND_COMPLETE, b"ROLLBACK\0") + m.ready_for_query(m.IDLE)


def _outside_event(handler: Callable[Concatenate[Session, _P], _T]) -> Callable[Concatenate[Session, _P], _T]:
    """Make ``handler`` leave the fast path first, so that the trackers describe everything that is in progress."""

    @wraps(handler)
    def enter(session: Session, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        is_routed_read = session.fast_path.has_batch and session.link.routed is not None
        session.fast_path.fall_back()
        if is_routed_read:
            session._move_to(Phase.RUNNING_ALONE)
        return handler(session, *arguments, **options)

    return enter


class Session:
    """An authenticated client's session, which outlives its server connections. It has slots, to keep it small.

    ``process_id`` and ``secret`` are the cancel key that the client has received. The methods that are marked with
    `_outside_event` leave the fast path first, and so may be called while a batch is in progress there.
    """

    __slots__ = (
        *("_awaits_turn", "_commit_tracking", "_move", "_phase_data", "_placement", "_preflight"),
        *("_recovery", "_state_check", "_wait_started_s", "cancel_key", "client", "delivery"),
        *("endpoint", "exchange", "fast_path", "links", "login", "permits", "phase", "process_id"),
        *("provisional_login", "read_router", "rejection", "sequences", "timer"),
    )

    def __init__(
        self,
        client: ClientConnection,
        endpoint: Endpoint,
        login: StartupMessage,
        process_id: int,
        secret: bytes,
        role: RoleVersion,
    ) -> None:
        self.client = client
        self.endpoint = endpoint
        self.login = login
        self.timer = RequestTimer(self, endpoint.observer)
        self.exchange = Exchange()
        self.permits = Permits(endpoint, login, self.timer)
        self.links = ServerLinks(endpoint, login, role, self.exchange, self.permits, self.timer)
        self.fast_path = FastPath(self, self.exchange, self.links, self.permits, self.timer)
        self.delivery = Delivery()
        self.set_cancel_key(process_id, secret)
        self.phase = Phase.TRACKING
        self._phase_data: object = None
        self._awaits_turn = False
        self.rejection: m.ErrorReport | None = None
        """The error with which to answer the next statement, whose wait has failed."""
        self.read_router: ReadRouter | None = None
        self._state_check = StateCheck(self.exchange, self.links, self.delivery)
        self.sequences = SequenceValues(self.exchange, self.links, self.permits)
        self._move: PlannedMove | None = None
        self._preflight = Preflight(self.exchange, self.links)
        self._placement = Placement(self.exchange, self.links) if endpoint.kind is EndpointKind.READ else None
        self._commit_tracking: CommitTracking | None = None
        self.provisional_login: ProvisionalLogin | None = None
        """The login, until it is verified. Meanwhile, the session can only read on standbys, through its router."""
        self._wait_started_s = 0.0
        self._recovery: LossRecovery | None = None  # a replay spans phases, because it takes the place of the client

    def _move_to(self, phase: Phase, data: object = None) -> None:
        """Enter ``phase`` with the data that `Phase` describes.

        Raises `IllegalMoveError`, and then keeps the phase and disconnects the client.
        """
        if phase not in MOVES[self.phase] or self.fast_path.has_batch:
            # The caller may hold a response. Without it, the client would hang, or take the next one for it.
            self.client.abort()
            raise IllegalMoveError(self.phase, phase)
        self.fast_path.require_check()
        self.phase = phase
        self._phase_data = data

    def _attach(self, server: ServerConnection, routed: RoutedWork | None = None) -> None:
        """Continue on ``server``, which has the session's state. The present connection, if any, is detached."""
        if self.server is not None:
            self.detach(DetachReason.REPLACED if routed is None else DetachReason.RELEASED)
        self._end_server_bound_phase()
        for name, value in self.links.attach(server, routed, self, self.fast_path).items():
            self.client.write(m.parameter_status(name, value))

    def detach(self, reason: DetachReason, status: int | None = None) -> None:
        """Give up the server connection, and whatever depends on it. See `ServerLinks.detach` for the arguments."""
        self._end_server_bound_phase()
        self.forget_exchange()
        self.links.detach(reason, status)
        self._update_reading()

    def _end_server_bound_phase(self) -> None:
        self.fast_path.require_check()
        if self.phase in SERVER_BOUND_PHASES:
            self._move_to(Phase.TRACKING)

    # State, as the stages and the rest of the proxy see it

    @property
    def is_closed(self) -> bool:
        return self.phase is Phase.CLOSED

    @property
    def link(self) -> ServerLink:
        return self.links.current

    @property
    def server(self) -> ServerConnection | None:
        return self.links.current.server

    @property
    def inspection(self) -> Inspection | None:
        """The proxy's own queries on the server connection, while they run."""
        return self._state_check.inspection

    @property
    def permit(self) -> Permit:
        return self.permits.admission

    @property
    def usage(self) -> SessionUsage:
        return self.permits.usage

    @property
    def _admission_control(self) -> SessionAdmission:
        """It has no state, so an idle session need not keep it."""
        return SessionAdmission(self.exchange, self.links, self.permits)

    @property
    def move(self) -> PlannedMove:
        """The steps before a planned loss of the server. Outside a hold, only `close_unused_server` keeps state."""
        move = self._move or PlannedMove(
            self, self.exchange, self.links, self.permits, self.sequences, self._state_check
        )
        if self.is_held:
            self._move = move
        return move

    @property
    def _wait_task(self) -> asyncio.Task[None] | None:
        data = self._phase_data
        return data if isinstance(data, asyncio.Task) else None

    @property
    def _stall(self) -> StalledMessage | None:
        data = self._phase_data
        return data if isinstance(data, StalledMessage) else None

    @property
    def _replay(self) -> TransactionReplay | None:
        return None if self._recovery is None else self._recovery.replay

    @property
    def is_recovering(self) -> bool:
        """True while the loss of a server is being handled, during which the client's input waits."""
        return self._recovery is not None and self._recovery.is_running

    @property
    def _unreported_loss(self) -> str | None:
        return None if self._recovery is None else self._recovery.unreported_reason

    @property
    def _is_reading(self) -> bool:
        has_failed = self._recovery is not None and self._recovery.has_failed
        return self.phase in READING_PHASES and self.inspection is None and not (has_failed or self._awaits_turn)

    def is_unblocked(self) -> bool:
        """Return whether the session only forwards, and keeps no error or response from its client."""
        has_undelivered = self.rejection or self.inspection or self.delivery.is_unconfirmed
        return self.phase is Phase.TRACKING and self._recovery is None and not has_undelivered

    @property
    def is_fast_path_allowed(self) -> bool:
        """True if the session has nothing in effect for which every message must pass through the stages."""
        is_followed = self.read_router is not None and self.read_router.transaction.is_open
        has_requirement = self._placement is not None and self._placement.has_requirement
        is_guarded = self.sequences.is_guarded
        return self.is_unblocked() and not (
            self.provisional_login or self.is_held or is_followed or has_requirement or is_guarded or self.may_be_shed
        )

    @property
    def may_be_shed(self) -> bool:
        """True if the session's class is being shed, or may have changed meanwhile. Only the general path sheds."""
        admission = self.endpoint.admission
        classes = admission.shedding.classes
        return bool(classes) and (self.permit.traffic_class in classes or self.permits.version != admission.version)

    def is_client_waiting(self) -> bool:
        """Return whether the client awaits a response. Only then does the time count towards its latency."""
        queue = self.exchange.replies.queue
        if queue.is_copying_in:
            return False
        if not self.timer.request:  # only a pipelined request can be in progress
            return queue.head is not None and not self.is_recovering and not all(r.is_hidden for r in queue.pending())
        return bool(queue.head or self._wait_task or self.is_recovering or self.inspection)

    @property
    def _router(self) -> ReadRouter:
        assert self.read_router is not None
        return self.read_router

    @property
    def _routed_read(self) -> RoutedWork | None:
        """The single read that runs on a standby, as opposed to a read-only transaction."""
        return self.link.routed if self.link.routed is not None and self.link.routed.text else None

    @property
    def reported_parameters(self) -> Mapping[str, str]:
        """The server parameters as last reported to the client."""
        return self.exchange.replies.reported_parameters

    @property
    def pool(self) -> Pool | None:
        return self.links.pool

    @property
    def is_held(self) -> bool:
        """True if a command or a shutdown holds the session's new transactions."""
        holds = self.endpoint.databases.holds
        if holds.is_draining:
            return self.exchange.attempt.earlier_loss is None  # a batch that is being retried is not new
        return bool(holds.requests) and self.endpoint.kind is EndpointKind.WRITE and holds.is_held(self.login)

    @property
    def last_statement_at_s(self) -> float:
        """Unix time at which the last statement began; earlier than the login if there was none."""
        return time.time() - time.monotonic() + max(self.permit.since_ms, self.exchange.statement_started_ms) / 1000

    @property
    def waiting_since_s(self) -> float | None:
        """Monotonic time since which a statement has waited to be sent, or None."""
        if (wait := self.fast_path.wait) is not None:
            return wait.since_s if isinstance(wait, PoolWaiter) else self.permit.since_ms / 1000
        return self._wait_started_s if self._wait_task is not None else None

    def has_open_transaction(self) -> bool:
        """Return whether the session may hold locks on the primary, or may yet commit."""
        if self.is_recovering:
            return not self.is_closed
        if self.server is None or self.link.routed is not None:
            # The substitute for a lost transaction can only end, and its client may stay idle for hours.
            is_moving = bool(self.exchange.attempt.preamble) and self._unreported_loss is None
            return (is_moving or self._may_pass_hold()) and not self.is_closed
        return not self.exchange.queue.is_idle or self.inspection is not None or self._may_pass_hold()

    def _may_pass_hold(self) -> bool:
        return self.is_held and self.move.is_in_grace_period()

    @property
    def has_only_prepared(self) -> bool:
        """True if a batch is open outside a transaction block, but has only prepared, described or closed statements.

        asyncpg ends these messages with Flush, and sends no Sync before its next statement.
        """
        queue = self.exchange.queue
        if not queue.in_batch or queue.status != m.IDLE or queue.has_executed or self.exchange.requests.portals:
            return False
        if self.link.routed or self.exchange.attempt.earlier_loss or queue.has_ignored_syncs or not self.is_unblocked():
            return False
        return all(response.state in _PREPARING_STATES for response in queue.pending())

    def get_running_statement(self) -> tuple[bytes, float] | None:
        """Return the text of the running statement and its monotonic start time in milliseconds."""
        sql = self.exchange.find_running_sql()
        return None if sql is None else (sql, max(self.permit.since_ms, self.exchange.statement_started_ms))

    def get_throttling(self) -> SessionThrottling:
        if not isinstance(self.permits.throttling, SessionThrottling):
            self.permits.throttling = SessionThrottling(self, self.exchange, self.links, self.permits)
        return self.permits.throttling

    def get_commit_tracking(self) -> CommitTracking:
        self._commit_tracking = self._commit_tracking or CommitTracking(
            self.exchange, self.links, self.fast_path.build_token_content
        )
        return self._commit_tracking

    # Life cycle, and events from the rest of the proxy

    def start(self, server: ServerConnection | None, parameters: dict[str, str]) -> None:
        """Begin the session after the login response, in which the client received ``parameters``."""
        self.exchange.replies.set_reported_parameters(parameters)
        startup = ";".join(map("=".join, self.login.parameters.items())).replace("-", "_")
        self.exchange.requests.add_commit_flags(scan_settings(startup.encode(errors="replace")) & SKIPS_WAIT)
        self.report_opt_out()
        self.apply_replay_policy()
        if self.link.pool_handle is not None:
            self.link.catalog.require_definitions()
        self._reset_placement()
        self.apply_holds()
        if server is not None:
            self._continue_on(server)
            self.release_pooled_server()

    def on_client_data(self, data: bytes) -> None:
        self.fast_path.on_client_data(data)

    def on_server_data(self, data: bytes) -> None:
        self.fast_path.on_server_data(data)

    @_outside_event
    def track_messages(self) -> None:
        """Leave the fast path, because only the general path can hold, shed or throttle a statement.

        The decorator does all of the work.
        """

    def defer_login(self, login: ProvisionalLogin | None) -> None:
        """Require the verification of ``login``, if any, before the first statement that is not routed."""
        self.provisional_login = login

    def set_cancel_key(self, process_id: int, secret: bytes) -> None:
        """Replace the values for BackendKeyData, before the session is registered."""
        self.process_id = process_id
        self.exchange.replies.process_id = process_id
        self.cancel_key = secret

    @_outside_event
    def on_client_lost(self) -> None:
        """End the session. Idempotent, because Terminate and the closing of the socket both lead here."""
        if not self.is_client_waiting():
            self.timer.restart(time.monotonic())
        if self.client.transport is None or self.client.transport.is_closing():  # otherwise the client moves on
            self.exchange.state.forget_long_requests()
        if self.is_closed:
            return
        record_abandoned_commit(self.exchange, self.links)
        wait_task = self._wait_task
        self._move_to(Phase.CLOSED)
        if self._recovery is not None:
            self._recovery.abandon()
        self.exchange.clear_record()
        self._end_state_check()
        self.timer.close(time.monotonic())
        if wait_task is not None:
            self._cancel_task(wait_task)
        if self.delivery.is_verifying:  # the statement has ended, so it does not become an orphan
            self.permits.release(WorkEnd.UNUSED)
        server = self.server
        withheld = self.delivery.take(Withholding.UNCONFIRMED)
        self.detach(DetachReason.SESSION_ENDED)
        if server is not None and withheld:
            self.endpoint.orphans.deliver(server, withheld)
        self.endpoint.throttle.forget_session(self)

    @_outside_event
    def terminate(self, report: m.ErrorReport | None) -> None:
        """Close both connections, after sending ``report``, if any, to the client.

        If the session's work may still commit, an SQLSTATE that invites a retry is replaced by 08007
        (`qualify_termination`).
        """
        is_truncated = self.exchange.replies.inside_frame and not self.delivery.peek(Withholding.ROUTED_READ)
        if report is not None:
            unresolved = None if self._recovery is None else self._recovery.unresolved
            report = qualify_termination(self.exchange, self.links, report, unresolved)
            self.timer.fail(report.sqlstate)
        self.on_client_lost()
        if report is not None and (original := self.exchange.replies.take_original(report.encode())) is not None:
            self.client.write(report.encode(), original)
            report = None
        self.client.close(None if is_truncated else report)  # the client would read it as the rest of a row

    @_outside_event
    def take_held_input(self) -> bytes | None:
        """Return the input that no server has received, and end the session; return None if it is not idle.

        A session whose next statement is waiting counts as idle, and so does a pinned one.
        """
        self.move.end_idle_batch()
        if self.phase not in (Phase.TRACKING, Phase.WAITING) or self.inspection is not None:
            return None
        is_retrying = self.exchange.attempt.earlier_loss or self.exchange.attempt.pending_check
        is_unfinished = self.link.routed or self.rejection
        is_partial = self.exchange.parser.inside_frame or not self.exchange.replies.is_between_messages
        is_partial |= self.exchange.state.long_requests is not None and not self.exchange.parser.is_empty
        if self._recovery or is_retrying or is_unfinished or is_partial or self.links.is_client_backlogged:
            return None
        if not self.exchange.queue.is_idle or self._may_pass_hold() or not self.move.close_idle_server():
            return None
        data = self.exchange.parser.take()
        self.timer.request = b""  # the request has not failed
        self.on_client_lost()
        return data

    @_outside_event
    def cancel(self) -> ServerConnection | None:
        """Handle a cancel request: end a wait in the proxy, or return the server whose statement is running."""
        self.timer.is_cancelled = True
        self.exchange.attempt.rule_out_resend()
        if self._recovery is not None and self._recovery.unresolved is not None:
            self._recovery.unresolved.cancel()
            return None
        if self._replay is not None and not self._replay.is_client_waiting:
            return None
        if self._replay is not None and self._replay.interrupt():
            return self.server
        if self._is_behind_own_query():
            self._cancel_wait()
            self.rejection = _CANCEL_ERROR
            return None
        if self.exchange.queue.head is not None:  # a statement queued behind it keeps waiting
            if self.exchange.record is not None:
                self.exchange.record.discard(IneligibleReason.CANCELED)
            return self.server
        if self._wait_task is not None and not self.exchange.parser.is_empty:
            self._cancel_wait()
            self._resume_after_wait(Reject(_CANCEL_ERROR))
        return None

    def _is_behind_own_query(self) -> bool:
        """Return whether the client's only unanswered statement waits for a query between transactions."""
        is_checking = self.inspection is not None and not self.delivery.peek(Withholding.STATE_CHECK)
        is_describing = self._stall is not None and not self._stall.message
        return (is_checking or is_describing) and self.exchange.parser.next_kind in WORK_STARTING_MESSAGES

    def reroute(self) -> None:
        """Apply a routing change: drop a server that must not be used, and hold or release statements and responses."""
        if self.server is not None and self._routed_read is None:  # a session in a wait queue keeps its position
            self._apply_routing(self.server)

    @_outside_event
    def _apply_routing(self, server: ServerConnection) -> None:
        reason = find_drop_reason(self.exchange, self.links, server)
        if reason is not None:
            server.abort(reason)
            return
        server.on_hold = self.endpoint.must_hold(server)
        if self.delivery.is_unconfirmed and not self.endpoint.must_withhold(server):
            self._release_withheld(server, is_verified=False)

    def is_route_current(self, server: ServerConnection) -> bool:
        """Return whether the routing requires no action of this session, which uses ``server``.

        The caller can then omit `reroute`, which would needlessly take the session off the fast path.
        """
        endpoint = self.endpoint
        if server.on_hold or self.delivery.is_unconfirmed or endpoint.must_hold(server):
            return False
        return endpoint.get_drop_reason(server) is None and not endpoint.has_better_target(server)

    def apply_holds(self) -> None:
        """Follow a change in `ActiveHolds`. Only the general path can hold a statement."""
        if self.is_held:
            self.track_messages()
        elif self._move is not None and self._move.closes_after_save:
            self._move.on_hold_released()
        else:
            self._move = None
        self._mark_outdated()

    def _mark_outdated(self) -> None:
        if self.endpoint.databases.holds.may_change_results(self.login.database):
            self.exchange.state.mark_outdated()

    def apply_replay_policy(self) -> None:
        """Start or stop recording the session's transactions. One that is in progress is not recorded."""
        endpoint = self.endpoint
        is_enabled = endpoint.routing.policy.is_replay_enabled
        if is_enabled and self.exchange.record is None and endpoint.kind is EndpointKind.WRITE:
            self.exchange.record = TransactionRecord(endpoint.replays.memory)
            self.exchange.state.previous_prepared = NO_PREVIOUS
            if self.fast_path.has_batch or not self.exchange.queue.is_idle:
                self.exchange.record.discard(IneligibleReason.SESSION_STATE)
        elif not is_enabled and self.exchange.record is not None:
            self.exchange.record.clear()
            self.exchange.record = None
            self.exchange.state.previous_prepared = None

    def enable_read_routing(self, route: ReadRoute, *, prefers_standbys: bool = False) -> None:
        """Create the read router. ``route`` applies unless the session sets ``holdfast.route``."""
        self.read_router = ReadRouter(
            self.exchange,
            self.links,
            self.permits,
            route,
            self.get_throttling,
            self.is_unblocked,
            prefers_standbys=prefers_standbys,
        )
        self.links.routes_reads = True
        self.link.catalog.require_definitions()
        self.endpoint.replicas.set_sampler_login(self.login.user, self.login.database)
        self.fast_path.enable_routing(self.read_router)

    def apply_route_setting(self) -> None:
        """Enable read routing if the session has set ``holdfast.route`` to ``auto``."""
        is_eligible = self.read_router is None and self.endpoint.kind is EndpointKind.WRITE
        if is_eligible and get_proxy_setting(self.exchange.state.proxy_settings, ROUTE) == AUTO:
            self.enable_read_routing(ReadRoute.PRIMARY)

    def report_opt_out(self) -> None:
        """Tell the endpoint if this session has ever lowered synchronous_commit."""
        if self.exchange.requests.commit_flags & SKIPS_WAIT:
            self.endpoint.opt_outs.add(self.login, self.endpoint.routing.epoch)

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        """Stop reading from the server while the client's write buffer is full, or resume that."""
        self.links.is_client_backlogged = is_backlogged
        if not is_backlogged:
            self._update_reading()
        if not is_backlogged and self.timer.request:
            self.timer.restart(time.monotonic())
        if self.server is not None:
            self.server.pause_reading(is_backlogged)

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        """Stop reading from the client while the server's write buffer is full, or resume that."""
        self._update_reading()
        if not is_backlogged:
            self.release_pooled_server()

    # Describe

    def try_route(self, data: bytes) -> bool:
        """Offer new input to the read router. Return True if it is a single read that the router has taken over."""
        router = self.read_router
        assert router is not None
        router.transaction.count_input()
        if self.links.parked is not None and self.links.parked.has_unverified_state:  # a standby would lack that state
            router.record_write()
            return False
        result = router.route(data)
        if result is None:
            if router.transaction.is_open:
                self.track_messages()
            return False
        self.endpoint.databases.get(self.login.database).stats.received_bytes += len(data)
        self.timer.request = data
        if isinstance(result, Wait):
            self.exchange.parser.append(data)
            self._start_wait(result)
            return True
        self._attach_routed(result)
        if not self.fast_path.try_send_routed(result.server, data):
            self.process_client_data(data)
        return True

    def _attach_routed(self, work: RoutedWork) -> None:
        self._attach(work.server, work)
        self.endpoint.throttle.routed_sessions[self] = None
        self.usage.transaction_began_ms = time.monotonic() * 1000  # the work may end before its first statement
        if work.text:  # a single read does not pass through the stages
            self._admission_control.count_statement(work.text)

    @_outside_event
    def process_client_data(self, data: bytes) -> None:
        """Process the buffered input and ``data``, or only buffer ``data`` if the session is waiting.

        A protocol violation ends the session with SQLSTATE 08P01.
        """
        if self.is_closed:
            return
        self.fast_path.is_unused = False
        try:
            self._accept_input(data)
        except ProtocolViolationError as violation:
            log.info("client.malformed", port=self.endpoint.kind, reason=str(violation))
            self.terminate(m.fatal("08P01", str(violation)))
        self._update_reading()
        if data and self.links.is_client_backlogged and self._is_reading and self.exchange.queue.head is None:
            self.client.pause_reading(True)  # the proxy has answered itself, so no server slows the client down
        self._free_long_requests()
        if self.exchange.state.channels and self.server is None and self.exchange.queue.is_idle and self.is_unblocked():
            self._start_wait(Wait(self.links.acquire))  # an idle listener may never send a statement

    def _accept_input(self, data: bytes) -> None:
        parser = self.exchange.parser
        if data and (long_requests := self.exchange.state.long_requests) is not None:
            data = long_requests.feed(data)
            if not data:
                return
        if data and (replay := self._replay) is not None:
            replay.hold_input(data)
        elif not self._is_reading:
            parser.append(data)
        else:
            if self.exchange.queue.head is None:
                self.exchange.sent_s = time.monotonic()
            self._process_messages(data)
            if parser.incomplete_size_bytes > LONG_MESSAGE_BYTES and parser.next_kind != m.COPY_DATA:
                self.exchange.state.receive_long_request(parser, secrets.token_bytes(TOKEN_BYTES))

    def _update_reading(self) -> None:
        """Stop reading while input or output would pile up in the proxy."""
        if (replay := self._replay) is not None:
            held_bytes = len(replay.held_input)
        else:
            held_bytes = 0 if self._is_reading else self.exchange.parser.buffered_bytes
        is_server_full = self.server is not None and self.server.is_write_buffer_full
        must_pause = held_bytes > HELD_BYTES_MAX or is_server_full
        if must_pause or not self.links.is_client_backlogged:  # a pause lasts until the client reads its output
            self.client.pause_reading(must_pause)

    def _free_long_requests(self) -> None:
        exchange = self.exchange
        if exchange.state.long_requests is not None and self._is_reading and not self.is_recovering:
            pending = (response.body for response in exchange.queue.pending())
            exchange.state.free_long_requests((exchange.parser.get_buffered(), *pending))

    def _resume(self) -> None:
        self.process_client_data(b"")

    @_outside_event
    def end_input(self) -> bool:
        """Handle a client that has shut down its sending side, as if it had sent Terminate.

        Return True if earlier work must still be answered, for which the connection stays open.
        """
        parser = self.exchange.parser
        if self.is_closed or self.is_recovering or parser.inside_frame:
            return False
        if self._is_reading and self.exchange.queue.head is None:
            return False
        parser.drop_incomplete()
        parser.append(m.TERMINATE_MESSAGE)
        self._resume()
        return not self.is_closed

    def probe_client(self) -> None:
        """Send a message that changes nothing, which the client's host rejects if the client has closed its socket."""
        encoding = self.reported_parameters.get("server_encoding")
        may_be_in_row = self.exchange.replies.inside_frame or self.delivery.reason is Withholding.STATE_CHECK
        if encoding is not None and not may_be_in_row:
            self.client.write(m.parameter_status("server_encoding", encoding))

    def _process_messages(self, data: bytes) -> None:
        """Pass each message through the stages, until one must wait. Those that continue are sent in one write."""
        began_s = time.monotonic()
        buffer, frames = rewrite_messages(*self.exchange.parser.feed(data))
        outgoing: list[bytes] = []
        decoded_s = time.monotonic()
        until_s = decoded_s + max(TURN_S, decoded_s - began_s)  # the next turn decodes the rest again
        try:
            index = 0
            while index < len(frames):
                kind, start, end = frames[index]
                index += 1
                request = Request(kind, buffer, start, end, self.exchange.requests)
                decision = self._process_message(request, outgoing)
                if decision is not None:
                    self._flush(outgoing)
                if isinstance(decision, Reject):
                    decision = self._reject(request, decision.report)
                if decision is not None:
                    self.exchange.parser.push_back(buffer[end : frames[-1][2]])
                    self._carry_out(decision, request.message)
                    return
                if TURN_MESSAGES_MIN <= index < len(frames) and time.monotonic() > until_s:
                    self._end_turn()
                if kind != m.COPY_DATA and end < frames[-1][2] and not self._is_reading:
                    self.exchange.parser.push_back(buffer[end : frames[-1][2]])
                    return
                if kind == m.EXECUTE and index < len(frames) and frames[index][0] == m.BIND and outgoing:
                    index += self._send_repeats(buffer, frames, index, outgoing)
        finally:
            self._flush(outgoing)  # messages before a malformed one run, as on a direct connection

    def _end_turn(self) -> None:
        """Let the other sessions run first. A short message can be costly, for example if it executes a long text."""
        if self._is_reading and not self.is_recovering and self.fast_path.socket is not None:
            self._awaits_turn = True
            asyncio.get_running_loop().call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        self._awaits_turn = False
        self._resume()

    def _send_repeats(self, buffer: bytes, frames: list[Frame], index: int, outgoing: list[bytes]) -> int:
        """Add the result of `forward_repeats` to ``outgoing``, and return its number of frames."""
        exchange = self.exchange
        is_followed = self.link.routed or self._placement or exchange.state.stale or self.endpoint.quarantine.is_enabled
        if is_followed or not self.is_fast_path_allowed:
            return 0
        count, data = forward_repeats(buffer, frames, index, exchange.queue)
        if count:
            outgoing.append(data)
            received = buffer[frames[index][1] : frames[index + count - 1][2]]
            exchange.attempt.record_request(received)
            exchange.record_for_replay(received)
            self._admission_control.count_repeats(
                sum(kind == m.EXECUTE for kind, _, _ in frames[index : index + count])
            )
        return count

    def _flush(self, outgoing: list[bytes]) -> None:
        server = self.server
        long_requests = self.exchange.state.long_requests
        if server is not None and long_requests is not None and any(map(long_requests.has_stand_in, outgoing)):
            server.write_pieces([piece for data in outgoing for piece in long_requests.restore(data) or (data,)])
        elif server is not None and outgoing:
            server.write(b"".join(outgoing))
        outgoing.clear()

    def _process_message(self, request: Request, outgoing: list[bytes]) -> Decision:
        """Answer the message, or add it to ``outgoing``, or else return the decision that prevents both."""
        kind = request.kind
        queue = self.exchange.queue
        if kind == CONTINUED:
            if self.exchange.is_forwarding:
                outgoing.append(request.message)
            return None
        self.exchange.is_forwarding = False
        if queue.pending_count > PENDING_RESPONSES_MAX and kind != m.COPY_DATA and self.phase is Phase.TRACKING:
            return Stall()
        if kind == m.TERMINATE:
            if queue.head is not None and not queue.is_copying_in and self.phase is Phase.TRACKING:
                return Stall()  # PostgreSQL executes and answers everything that precedes it
            self._flush(outgoing)
            self.terminate(None)
        elif isinstance(self._phase_data, m.ErrorReport):
            self._send_final_error()
        elif isinstance(self._phase_data, RejectedBatch):
            self._discard(self._phase_data, request)
        elif kind == m.SYNC and queue.is_between_statements:
            self._deliver(m.ready_for_query(queue.status))
        elif kind in WORK_STARTING_MESSAGES:
            return self._run_stages(request, outgoing)
        elif self.server is not None:
            outgoing.append(self._send_message(request, self.server))
        elif kind not in IGNORED_WHEN_IDLE:
            raise ProtocolViolationError(f"invalid frontend message type {format_message_type(kind)}")
        return None

    def _run_stages(self, request: Request, outgoing: list[bytes]) -> Decision:
        queue = self.exchange.queue
        if not (self.timer.request or self.is_recovering or queue.head):
            self.timer.request = request.with_following
        if self.rejection is not None:
            return Reject(self.rejection)
        if self.server is None and self._try_roll_back(request):
            return None
        if self._routed_read is None:  # a single read has its server, and does not load the primary
            decision = self._hold(request) or self._place(request) or self._admit(request)
            if decision is not None:
                return decision
        server = self.server
        assert server is not None
        if self.exchange.queue.is_settled:
            self.exchange.attempt.begin()
        if (decision := self._prepare(request, server, outgoing)) is not None:
            return decision
        outgoing.append(self._send_message(request, server))
        return None

    def _carry_out(self, decision: Wait | Stall | Restart, message: bytes = b"") -> None:
        """Act on a decision, after which ``message`` passes through the stages again."""
        match decision:
            case Wait():
                self.exchange.parser.push_back(message)
                self._start_wait(decision)
            case Stall():
                stall, injected = self._preflight.begin_stall(decision.messages, message)
                self._move_to(Phase.STALLED, stall)
                self._flush([injected])
            case Restart():
                self.exchange.parser.push_back(message)
                self.detach(DetachReason.RELEASED)
                self.resend(decision)

    # Hold

    def _hold(self, request: Request) -> Decision:
        """Stop a statement whose transaction has been lost, or that must wait for a command's hold or for the agent."""
        if self._recovery is not None and (reason := self._recovery.unreported_reason) is not None:
            if self.server is None and self.is_held and not self.endpoint.databases.holds.is_draining:
                return Wait(self._wait_released)  # the command has not waited for it, and its batch may go on to write
            return self._recovery.report_lost_transaction(request, reason)
        if self._replay is not None:
            return None
        if not self.is_held:
            return self._state_check.await_agent_exit(request)
        queue = self.exchange.queue
        if queue.head is not None and not queue.in_batch:
            return Stall()  # in a pipeline, only the pending responses tell whether a transaction is open
        if self.move.awaits_replay:
            return Wait(self._wait_released)
        if not queue.is_idle or self.move.passes_hold(request):
            return None
        return Wait(self._wait_released, releases_server=True)  # the command's own session may need the connection

    async def _wait_released(self) -> None:
        self.links.on_hold_started()
        await self.endpoint.databases.holds.wait_released(self.login)

    def _try_roll_back(self, request: Request) -> bool:
        """Answer the usual end of a failed block that no server has, instead of waiting for a connection."""
        if self.exchange.queue.status != m.IN_FAILED_TRANSACTION or request.kind != m.QUERY:
            return False
        command = request.message[HEADER_BYTES:-1].strip(b"; \n").lower()
        if command != b"rollback" and (command != b"commit" or self._unreported_loss):
            return False
        if self._recovery is not None:
            self._recovery.mark_reported()
        self.exchange.state.remove_prepared(b"")  # as by any simple Query
        self.abort_transaction(m.IDLE)
        self._deliver(_ROLLBACK_RESPONSE)
        return True

    # Place

    def _place(self, request: Request) -> Decision:
        """Give the statement the right server. A throttled one waits first, so that it occupies no connection."""
        router = self.read_router
        if router is not None and router.transaction.is_open and (decision := router.transaction.decide(request)):
            return decision
        if not self.permit.is_admitted:  # the traffic class selects the pool
            requested_class = self._admission_control.find_requested_class(request)
            if requested_class or self.permits.version != self.endpoint.admission.version:
                self.links.renew_permit(requested_class)
        is_shed = self.permit.traffic_class in self.endpoint.admission.shedding.classes and self._replay is None
        if is_shed and (decision := self._admission_control.decide_shedding(request, router)):
            return decision
        if self.provisional_login is not None and self.link.routed is None:
            self.permits.release(WorkEnd.DEFERRED)
            return Wait(partial(self._verify_login, self.provisional_login))
        may_be_throttled = self.endpoint.throttle.may_delay_any or self.permits.throttling is not None
        if may_be_throttled and (decision := self.get_throttling().decide(request)):
            return decision
        if self.server is None and (server := self.links.take_ready(request)) is not None:
            server.on_hold = self.endpoint.must_hold(server)
            self._attach(server)
        if self.server is None or self._must_reacquire(self.server):
            if self.link.pool_handle is None or not self.endpoint.can_serve():
                self.permits.release(WorkEnd.DEFERRED)  # a permit is of no use without a server
            return Wait(self.links.acquire)
        return None if self._placement is None else self._placement.decide(request, self.server)

    async def _verify_login(self, login: ProvisionalLogin) -> Reject | None:
        try:
            await login.verify(self.endpoint, self.links)
        except HoldFailedError as error:
            return Reject(error.report)
        self.links.accept_role(login.role)
        self.provisional_login = None
        return None

    def _must_reacquire(self, server: ServerConnection) -> bool:
        """Return whether a new transaction must wait, or move to another server, instead of using ``server``."""
        if self.link.routed is not None or not self.exchange.queue.is_idle:
            return False
        if server.on_hold or self.endpoint.must_withhold(server):
            return True
        is_bound = self.exchange.state.pins or (self._placement is not None and self._placement.is_bound)
        return not is_bound and self.endpoint.has_better_target(server)

    def _continue_on(self, server: ServerConnection) -> None:
        """Attach a connection for which the session has waited, during which time the routing may have changed."""
        if self.server is not None and self.exchange.state.pins:
            server.close()
            loss = classify_connection_loss(self.exchange.queue)
            reason = "the session has to move to another server"
            self.terminate(build_pinned_session_error(loss, reason, sorted(self.exchange.state.pins)))
            return
        self._attach(server)
        self.sequences.on_attached(server)
        self.reroute()
        if self.exchange.state.channels and server is self.server:
            self.client.write(RESTORED_NOTICE)
            if notifications := server.take_unread():
                self.process_server_data(notifications)

    def _reset_placement(self) -> None:
        if self._placement is not None and self.exchange.queue.is_idle and not (self._stall or self._wait_task):
            self._placement.reset()

    # Admit, prepare and send

    def _admit(self, request: Request) -> Decision:
        """Take the permit before any catalog check, of which a cold primary would otherwise get one per connection."""
        decision = self._admission_control.decide(request)
        if decision is None and not self.is_recovering:
            decision = self._state_check.await_catalog(request)
        if decision is not None:
            return decision
        self._admission_control.count_execution(request)
        if self.exchange.queue.status != m.IDLE and self.exchange.queue.is_between_statements:
            self.exchange.statement_started_ms = time.monotonic() * 1000
            self.permit.mark_active(self.exchange.statement_started_ms)
        return None

    def _prepare(self, request: Request, server: ServerConnection, outgoing: list[bytes]) -> Decision:
        """Make sure that the statement meets no other client's sequence values, and has the shape that it had."""
        is_promoted = self._routed_read is None and self.endpoint.is_promoted(server)
        if is_promoted and (decision := check_request(self.exchange, self.links, server, request)) is not None:
            return decision
        if self.sequences.may_hide_loss(request):
            return Reject(VALUE_LOST_ERROR)
        discard = choose_discard(self.exchange, self.links, request)
        if isinstance(discard, Reject):
            return discard
        if discard:
            if self.exchange.queue.head is not None:  # earlier messages may fail
                return Stall()
            outgoing.append(discard_sequences(self.exchange, self.links, discard))
        if self.link.pool_handle is None and request.kind == m.BIND and request.sql is None:
            outgoing.append(self._preflight.close_forgotten(request.message))
        if request.kind == m.EXECUTE or (self.link.pool_handle is None and not self.exchange.state.stale):
            return None
        probes = self._preflight.verify_shape(request.message, server.backend_state, request.buffer, request.end)
        return None if probes is None else Stall(probes)

    def _send_message(self, request: Request, server: ServerConnection) -> bytes:
        """Track a message, and return it as ``server`` must receive it, with the proxy's own messages around it."""
        kind = request.kind
        queue = self.exchange.queue
        before = b""
        after = b""
        if self.exchange.attempt.is_read_only and (self._preflight.is_proxy_batch or not queue.in_batch):
            before = register_injected(queue, build_read_only_messages())
        self._record_request(request)
        response = self.exchange.requests.track(kind, request.buffer, request.start, request.end)
        self._state_check.record_activity(kind, response, request.buffer, request.start)
        if kind == m.QUERY and self.exchange.attempt.is_read_only:  # a Query cannot join the hidden SET's transaction
            self.links.forget_unnamed()
            messages = build_extended_query(request.message[HEADER_BYTES:-1])
            return before + register_injected(queue, [*messages, (m.SYNC_MESSAGE, None)])
        if self.endpoint.commit_tracker.is_enabled:
            before += self.get_commit_tracking().track(kind, response, request.buffer, request.start)
        message = request.message
        if self.link.pool_handle is not None:
            if response is not None and (database := find_exclusive_database(response.sql or b"")) is not None:
                self.endpoint.pools.close_idle_in_database(database)
                self.endpoint.admission.group.notify_siblings("close_idle", database)
            names = self.link.pool_handle.names
            message = names.translate(
                kind, response, message, server.backend_state, queue, self.exchange.state.settings_key
            )
        else:
            message = self.sequences.translate(request)
        if response is not None and response.is_converted_query:
            message = m.SYNC_MESSAGE
        queue.on_sent(kind, response)
        if response is not None and kind in (m.PARSE, m.DESCRIBE):
            after = self._preflight.record_shape(response, request.buffer, request.end)
        return before + (message or request.message) + after

    def _record_request(self, request: Request) -> None:
        self._preflight.on_client_message()
        self.exchange.is_forwarding = True
        if self.timer.phase or self.timer.server is None:
            self.timer.on_sent(self.server, time.monotonic())
        self.exchange.attempt.record_request(request.message)
        if request.kind in BATCH_ENDING_MESSAGES and (self.exchange.attempt.earlier_loss or self._routed_read):
            self._move_to(Phase.RUNNING_ALONE)
        self.exchange.record_for_replay(request.message)
        if self.exchange.queue.is_idle:
            self.exchange.result_recorder = None
            if self.endpoint.stale_cache.is_enabled and self.link.routed is None:
                self.exchange.result_recorder = StaleResults(
                    self.exchange, self.links, self.permits
                ).start_recording_messages(request.with_following)

    # Waits

    def _time_wait(self, timer_phase: int) -> None:
        if self.exchange.queue.head is None:  # otherwise the timer belongs to a running request
            self.timer.enter(timer_phase, time.monotonic())

    def _start_wait(self, wait: Wait) -> None:
        if wait.releases_server:
            self.release_pooled_server()
        if not self.is_closed:  # leaving a standby can end the session
            self._start_task(Phase.WAITING, self._await_result(wait), QUEUED)

    def _start_task(self, phase: Phase, coroutine: Coroutine[None, None, None], timer_phase: int) -> None:
        self._wait_started_s = time.monotonic()
        self._time_wait(timer_phase)
        task = asyncio.get_running_loop().create_task(coroutine)
        task.add_done_callback(self._on_wait_done)
        try:
            self._move_to(phase, task)
        except IllegalMoveError:
            task.cancel()  # it could acquire a connection that nothing would release
            raise

    def _end_wait(self) -> None:
        if self._wait_task is not None:
            self._move_to(Phase.TRACKING)

    async def _await_result(self, wait: Wait) -> None:
        try:
            result = await wait.until()
        except ServerRefusedError as error:
            self._end_wait()
            self.terminate(make_fatal(self.exchange.attempt.adjust_error(error.report)))
        else:
            self._resume_after_wait(result)

    def _resume_after_wait(self, result: WaitResult) -> None:
        self._end_wait()
        if self.inspection is not None:
            result = self._decline_move(result)
        match result:
            case Restart():
                self._carry_out(result)
                return
            case Reject():
                self.rejection = result.report
            case RoutedWork():
                self._attach_routed(result)
            case ServerConnection() if result is not self.server:
                self._continue_on(result)
        self._resume()

    def _decline_move(self, result: WaitResult) -> Reject | None:
        """Stay on the server, on which a check is running. The statement passes through the stages again after it."""
        match result:
            case Reject():
                return result
            case RoutedWork():
                self._router.decline(result)
            case ServerConnection() if result is not self.server:
                result.close()
        return None

    def _on_wait_done(self, task: asyncio.Task[None]) -> None:
        stats = self.endpoint.databases.get(self.login.database).stats
        stats.wait_ms += (time.monotonic() - self._wait_started_s) * 1000
        if not task.cancelled() and task.exception() is not None:
            self.terminate(None)  # otherwise the client would wait forever
            task.result()  # re-raise, so that the event loop logs it

    def _cancel_wait(self) -> None:
        if (task := self._wait_task) is not None:
            self._end_wait()
            self._cancel_task(task)

    def _cancel_task(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        is_pipelined = self.exchange.queue.head is not None
        self.permits.release(WorkEnd.WITHDRAWN_FROM_PIPELINE if is_pipelined else WorkEnd.WITHDRAWN)

    def wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        """Take over the batch ``data`` from the fast path, with its place in the pool's wait queue."""
        self.exchange.parser.append(data)
        self._start_wait(Wait(partial(self.links.acquire, waiter)))
        self._time_wait(HELD if waiter.is_held else QUEUED)
        pool = self.pool
        if pool is not None and self._wait_task is not None:
            self._wait_task.add_done_callback(lambda task: self._abandon_waiter(waiter, pool))

    def _abandon_waiter(self, waiter: PoolWaiter, pool: Pool) -> None:
        release_hold(self.endpoint, waiter, self.permit.traffic_class)
        waiter.abandon(pool)

    def wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None:
        """Take over the batch ``data`` from the fast path, with its place in the admission queue."""
        self.exchange.parser.append(data)
        self._start_wait(Wait(partial(self._admission_control.wait_for, future)))

    # Rejections

    def reject_input(self, data: bytes, report: m.ErrorReport) -> None:
        """Answer a batch whose wait on the fast path has failed."""
        self.rejection = report
        self.process_client_data(data)

    def _reject(self, request: Request, report: m.ErrorReport) -> Stall | None:
        """Answer a message that is not sent with ``report``, or with a stale result."""
        queue = self.exchange.queue
        self.rejection = None
        self._state_check.forget_preparation()
        if self._replay is not None:
            self._replay.interrupt(is_rejection=True)
            return None
        if queue.head is not None:  # the client would attribute the error to an earlier statement, which may commit
            self.rejection = report
            return Stall()
        is_in_block = self.server is not None and queue.status == m.IN_TRANSACTION and queue.is_between_statements
        if report is _CANCEL_ERROR and is_in_block:  # only an error on the server keeps the savepoints
            self.rejection = report
            if self.exchange.record is not None:
                self.exchange.record.discard(IneligibleReason.CANCELED)
            return Stall(build_hidden_failure(report))
        is_awaited_error = self._unreported_loss is not None
        if self._recovery is not None:
            self._recovery.mark_reported()  # any error tells the client that its transaction has failed
        response = self._find_fallback(report, request)
        report = self.exchange.attempt.adjust_error(report)
        is_survivable = (
            report is _CANCEL_ERROR or report is DEADLOCK_ERROR or has_survivable_errors(self.exchange, self.links)
        )
        is_survivable |= self.exchange.attempt.is_server_error(report)
        is_survivable = is_survivable and report is not VALUE_LOST_ERROR
        self.exchange.attempt.end()
        batch = RejectedBatch(report, queue.status, self.exchange.requests.texts, self.exchange.requests.portals)
        batch.add(request)
        can_end_batch = queue.is_between_statements or is_awaited_error
        if response is None and not (is_survivable and can_end_batch and self.links.can_follow(batch)):
            self.terminate(make_fatal(report))
            return None
        self.permits.release(WorkEnd.ABANDONED if queue.is_idle else WorkEnd.REJECTED)
        if queue.is_idle:
            self.release_pooled_server()
        elif queue.status == m.IN_TRANSACTION or is_awaited_error or self.server is None:
            self.abort_transaction(m.IN_FAILED_TRANSACTION)  # it must not commit without the statement
        if response is None:
            self.links.forget_replaced_statement(request)
        self._deliver(report.encode() if response is None else response)
        if request.kind in SELF_CONTAINED_MESSAGES:
            self._end_rejected_batch(batch)
        elif not self.is_closed:  # leaving a standby can end the session
            self.discard_batch(batch)
        return None

    def discard_batch(self, batch: RejectedBatch) -> None:
        """Discard the client's messages up to the Sync of a batch that has failed."""
        self._move_to(Phase.DISCARDING, batch)

    def _discard(self, batch: RejectedBatch, request: Request) -> None:
        if request.kind != m.SYNC:
            batch.add(request)
            self.links.forget_replaced_statement(request)
        elif self.links.can_follow(batch):
            self._move_to(Phase.TRACKING)
            self._end_rejected_batch(batch)
        else:
            self.terminate(make_fatal(batch.report))

    def _end_rejected_batch(self, batch: RejectedBatch) -> None:
        if batch.status != self.exchange.queue.status:
            self.abort_transaction(batch.status)
        self._reset_placement()
        self._deliver(m.ready_for_query(batch.status))

    def abort_transaction(self, status: int) -> None:
        """Roll back whatever the server has open. The next connection is put into the transaction ``status``."""
        self.detach(DetachReason.RELEASED, status)
        self.permits.release(WorkEnd.UNUSED)
        self.links.reconcile_names()
        self.exchange.state.on_connection_lost()
        self.link.activity.clear()
        self.exchange.clear_record()

    def try_serve_stale(self, data: bytes) -> bool:
        """Answer the batch from the stale result cache if no server is reachable. Return whether it was answered."""
        stale_results = StaleResults(self.exchange, self.links, self.permits)
        is_needed = self.is_unblocked() and stale_results.is_needed() and not self.provisional_login
        response = stale_results.serve(data) if is_needed else None
        if response is None:
            return False
        self.timer.request = data
        self._deliver(response)
        return True

    def _find_fallback(self, report: m.ErrorReport, request: Request) -> bytes | None:
        """Return a stale result, without ReadyForQuery, to send instead of ``report``."""
        if self.provisional_login or not (self.endpoint.stale_cache.is_enabled and StaleResults.may_replace(report)):
            return None
        response = StaleResults(self.exchange, self.links, self.permits).serve(request.with_following)
        return None if response is None else response[:-READY_BYTES]

    # Confirm

    @_outside_event
    def process_server_data(self, data: bytes, is_verified: bool = False) -> None:
        """Track server data, or withhold it until the server's role and the commit's durability are confirmed."""
        server = self.server
        if server is None:
            return
        if self.inspection is not None:
            self._continue_state_check(self.inspection, data)
            return
        if isinstance(cancellation := self._phase_data, ThrottleCancellation):
            self.delivery.withhold(Withholding.CANCELLATION, data)
            cancellation.feed(data)
            self._continue_cancellation(cancellation, server)
            return
        try:
            if try_withhold(
                self.exchange,
                self.links,
                self.delivery,
                server,
                data,
                self._finish_verification,
                is_verified=is_verified,
            ):
                server.pause_reading(True)
            else:
                self._track_response(data)
        except ProtocolViolationError as violation:
            log.error("server.malformed", port=self.endpoint.kind, reason=str(violation))
            if self.server is not None:
                self.server.abort(f"protocol violation: {violation}")

    def _release_withheld(self, server: ServerConnection, *, is_verified: bool) -> None:
        server.pause_reading(self.links.is_client_backlogged)
        self.process_server_data(self.delivery.take(Withholding.UNCONFIRMED), is_verified)

    def _finish_verification(self, server: ServerConnection, verified_bytes: int, is_durable: bool) -> None:
        if server is not self.server:
            return
        self.delivery.is_verifying = False
        if is_durable:
            self._release_withheld(
                server, is_verified=len(self.delivery.peek(Withholding.UNCONFIRMED)) == verified_bytes
            )
        else:
            self._handle_server_loss(UNCONFIRMED_REASON, commit_unconfirmed=True)

    def verify_if_idle(self) -> bool:
        """Begin to verify the session's state against its server, and return whether queries are now running.

        A busy session is verified at the end of its transaction instead.
        """
        if self.fast_path.has_batch or not (self.is_unblocked() and self.exchange.queue.is_idle):
            self.link.activity.require_review()
            return False
        return self._begin_state_check(b"")

    @_outside_event
    def _begin_state_check(self, response: bytes) -> bool:
        """Verify the state if necessary; return whether ``response`` is deferred until that is done."""
        self._state_check.begin(self.terminate, is_discarding=self.phase is Phase.DISCARDING)
        if self.inspection is not None:
            self.delivery.withhold(Withholding.STATE_CHECK, response)
        return self.inspection is not None

    def _continue_state_check(self, inspection: Inspection, data: bytes) -> None:
        try:
            inspection.feed(data)
        except ProtocolViolationError as violation:
            self._handle_server_loss(f"protocol violation: {violation}")
            return
        if inspection.fatal is not None:
            self._handle_server_loss(f"{inspection.fatal.severity}: {inspection.fatal.text}")
        elif (
            inspection.is_done
            and self.inspection is inspection
            and not self._state_check.verify_deferred_commit(inspection, self._complete_state_check)
        ):
            self._complete_state_check(inspection)

    def _complete_state_check(self, inspection: Inspection) -> None:
        if self.delivery.peek(Withholding.STATE_CHECK):
            self._admission_control.record_statement_end(self.exchange.replies)
        record_acknowledgment(self.exchange, self.links, self.delivery)
        self._end_state_check()
        if inspection.client_data:
            self.process_server_data(bytes(inspection.client_data))
        elif not self.is_closed:
            self._track_response(b"")
        if self.move.is_close_pending():
            self.move.release_idle_server()  # after the next statement, the values would have to be saved again
        if not self.exchange.parser.is_empty:
            self._resume()
        if self._move is not None and self._move.closes_after_save:
            self.close_unused_server()

    def _end_state_check(self) -> None:
        """Deliver the deferred response, with an unknown-outcome error if its commit could not be verified."""
        response = self.delivery.take(Withholding.STATE_CHECK)
        is_commit_unverified = self._state_check.end()
        if is_commit_unverified:  # PostgreSQL also reports a failed commit just before ReadyForQuery
            before, ready, after = response.rpartition(m.ready_for_query(m.IDLE))
            response = self._insert_error(before, build_outcome_unknown_error(UNCONFIRMED_REASON), ready + after)
        self._deliver(response)

    def _insert_error(self, before: bytes, report: m.ErrorReport, after: bytes) -> bytes:
        """Return a response with an error of the proxy in it, or end the session at that point and return nothing."""
        if has_survivable_errors(self.exchange, self.links):
            return before + report.encode() + after
        self._deliver(before)
        self.terminate(make_fatal(report))
        return b""

    def _confirm_routed_read(self, read: RoutedWork, output: bytes) -> bytes | Restart:
        """Withhold a standby's response until it is complete or large. If it has failed by then, use the primary."""
        replies = self.exchange.replies
        read.sqlstate = read.sqlstate or replies.sqlstate
        if not read.is_withheld:
            return output
        self.delivery.withhold(Withholding.ROUTED_READ, output)
        if not replies.completed_count and len(self.delivery.peek(Withholding.ROUTED_READ)) <= WITHHELD_BYTES_MAX:
            return b""
        has_error = read.sqlstate not in ("", _CANCEL_ERROR.sqlstate)
        has_failed = has_error or read.has_changed_parameters(replies.reported_parameters)
        if has_failed and (restart := plan_fallback(self.exchange, self.links, self.delivery)) is not None:
            return restart
        read.is_withheld = False
        output = self.delivery.take(Withholding.ROUTED_READ)
        if has_error and replies.completed_count and self.timer.is_cancelled:  # the primary might have succeeded
            for kind, start, end in iter_messages(output):
                if kind == m.ERROR:
                    return output[:start] + _CANCEL_ERROR.encode() + output[end:]
        return output

    def _confirm_retried_read(self, output: bytes) -> bytes:
        """Replace any error with an unknown-outcome error: the first attempt may have written."""
        earlier = self.exchange.attempt.earlier_loss
        if earlier is None or not self.exchange.replies.error:
            return output
        before, _, after = output.rpartition(self.exchange.replies.error)
        return self._insert_error(before, build_outcome_unknown_error(earlier.reason), after)

    # Deliver

    def _track_response(self, data: bytes) -> None:
        replies = self.exchange.replies
        is_pending = replies.queue.head is not None
        self._admission_control.detect_deadlock(data)
        if is_pending and not self.timer.request and self.timer.is_observed(time.monotonic()):
            self._identify_pipelined_request()
        unread = self._unread_response if self.server and self.server.socket else None
        output = replies.feed(data, unread, time.monotonic)
        if self.link.routed is None and (offset := self.sequences.find_lost_value(output)) is not None:
            self._deliver(output[:offset])
            self.terminate(VALUE_LOST_ERROR)
            return
        if (read := self._routed_read) is not None:
            confirmed = self._confirm_routed_read(read, output)
            if isinstance(confirmed, Restart):
                self._router.on_failed(read)
                self.detach(DetachReason.RELEASED)
                self.resend(confirmed)
                return
            output = confirmed
        elif self.exchange.attempt.is_read_only:
            output = self._confirm_retried_read(output)
        stall = self._stall
        was_alone = self.phase is Phase.RUNNING_ALONE
        if was_alone and replies.completed_count:
            self._move_to(Phase.TRACKING)
        self._record_response(output, is_pending=is_pending)
        may_have_state = replies.became_idle and replies.abandon_reason is None and read is None
        is_deferred = may_have_state and self._begin_state_check(output)
        if not is_deferred:
            record_acknowledgment(self.exchange, self.links, self.delivery)
            self._deliver(output)
        if self.is_closed:
            return
        if replies.abandon_reason is not None:
            self._handle_server_loss(
                replies.abandon_reason, replies.fatal, commit_unconfirmed=replies.is_commit_unconfirmed
            )
            return
        if (replies.became_idle or replies.completed_count) and not is_deferred and read is None:
            self._admission_control.record_statement_end(replies)
        self._release_after_response()
        self._continue_after_response(stall, was_alone=was_alone)
        if replies.completed_count:
            self._free_long_requests()
        if self.read_router is not None:
            self.read_router.on_response()
        if self.server is not None and self.server.on_hold and self.endpoint.routing.is_switchover_pending():
            self.move.prepare()

    def _unread_response(self, data: bytes) -> None:
        assert self.server is not None
        assert self.server.socket is not None
        self.endpoint.databases.get(self.login.database).stats.sent_bytes -= len(data)  # it will be counted again
        self.server.socket.unread(data)

    def _continue_after_response(self, stall: StalledMessage | None, *, was_alone: bool) -> None:
        """Process the input that has waited for the response, or else describe new prepared statements."""
        if stall is not None:
            may_end_copy = bool(stall.message) and stall.message[0] not in WORK_STARTING_MESSAGES
            if self.exchange.queue.head is None or (self.exchange.queue.is_copying_in and may_end_copy):
                self._end_stall(stall)
            return
        self._reset_placement()
        if was_alone and self.phase is not Phase.RUNNING_ALONE:
            self._resume()
            return
        may_describe = self.exchange.state.prepared_by_sql and self.exchange.queue.is_idle and self.is_unblocked()
        if may_describe and self._preflight.record_sql_shapes():
            self.stall_input()

    def stall_input(self) -> None:
        """Buffer the client's input until the server has answered the proxy's own messages."""
        self._move_to(Phase.STALLED, StalledMessage(b"", was_in_batch=False))

    def _end_stall(self, stall: StalledMessage) -> None:
        if self.phase is Phase.STALLED:
            self._move_to(Phase.TRACKING)
        self._preflight.end_stall(stall)
        self._resume()

    def _deliver(self, output: bytes) -> None:
        if output and (replay := self._replay) is not None:
            output = replay.compare(output)
        if output:
            self.client.write(output, self.exchange.replies.take_original(output))

    def _identify_pipelined_request(self) -> None:
        if self.is_client_waiting() and (running := self.get_running_statement()) is not None:
            self.timer.request = m.query(running[0])
            self.timer.server = self.server

    def _record_response(self, output: bytes, *, is_pending: bool) -> None:
        """Record output that the client is about to receive."""
        self.exchange.record_response(output, is_pending=is_pending)
        if self.exchange.requests.commit_flags:
            self.report_opt_out()
        if self.exchange.replies.became_idle:  # the transaction's locks no longer keep the result types from changing
            self._mark_outdated()
        record_commit(self.exchange, self.links, self.delivery)

    # Release of the connection

    def _release_after_response(self) -> None:
        if self.exchange.queue.is_between_statements:
            if self._wait_task is None and not self._state_check.has_checked_catalog:  # else its statement is to come
                self.permits.release_probation(has_failed=self.exchange.replies.has_failed)
            if self.link.pool_handle is not None:
                self.link.pool_handle.names.reconcile(self.exchange.state.prepared)
                self.release_pooled_server()
        if self.exchange.state.proxy_settings:
            self.apply_route_setting()

    def is_server_idle(self, server: ServerConnection) -> bool:
        """Return whether ``server`` has no transaction, no undelivered response and no cancel request in flight."""
        is_busy = self.fast_path.has_batch or self.delivery.is_unconfirmed or self.inspection
        return not is_busy and self.exchange.queue.is_idle and server.is_settled

    def release_pooled_server(self) -> None:
        """Return a shared connection to its pool, if it is idle and the session has no state that pins it."""
        if self.link.routed is not None:
            self._release_standby(self.link.routed)
        elif (
            self.server is not None
            and self.link.pool_handle is not None
            and self.is_server_idle(self.server)
            and self.exchange.replies.is_between_messages
            and self.link.pool_handle.may_release(self.exchange.state)
        ):
            self.detach(DetachReason.RELEASED)

    def _release_standby(self, routed: RoutedWork) -> None:
        """Leave the standby if its work has ended, and terminate the session if it has left state there."""
        if self.exchange.queue.status == m.IN_FAILED_TRANSACTION:
            self._router.on_failed(routed)
        if self.fast_path.has_batch or self.inspection or not self.exchange.queue.is_idle:
            return
        if routed.text:
            self._router.on_read_answered(routed)
        self._admission_control.record_routed_end()
        self.detach(DetachReason.RELEASED)
        if self.exchange.state.pins:
            self.terminate(build_standby_state_error(sorted(self.exchange.state.pins)))

    def mark_unused(self) -> None:
        """Start observing whether the client uses its server connection."""
        self.fast_path.is_unused = self.server is not None

    def close_unused_server(self) -> None:
        """Close the server connection if the client has sent nothing since `mark_unused`. See `PlannedMove`."""
        move = self.move
        move.close_unused_server()
        self._move = move if move.closes_after_save or self.is_held else None

    def forget_exchange(self) -> None:
        """Discard the commit tracking and the unconfirmed output that belong to the present server connection."""
        self._commit_tracking = None
        self.delivery.forget_connection()

    # Restart

    def resend(self, restart: Restart) -> None:
        """Repeat work on the next connection, through all stages. The session has left the previous one."""
        self.exchange.attempt.restart(restart.preamble, restart.earlier_loss, restart.check)
        if restart.preamble:
            self.link.activity.clear()
            for sql in restart.preamble:
                self.link.activity.add(sql)
        if restart.batch:
            self.timer.server = None
            self.exchange.parser.push_back(restart.batch)
        if restart.batch and self.exchange.record is not None:
            self.exchange.record.clear()
        if restart.check is not None:
            # In a task, so that other connections to the same server are known to be lost by then.
            self._start_wait(
                Wait(
                    partial(
                        acquire_for_retry, self.exchange, self.links, self.permits, restart.batch, self.links.acquire
                    )
                )
            )
        self._resume()

    def begin_cancellation(self, cancellation: ThrottleCancellation) -> Callable[[bool], None]:
        """Withhold the response to a statement that the throttle cancels. See `RunningExecution.interrupt`."""
        self._move_to(Phase.CANCELING, cancellation)
        return partial(self._on_cancel_signalled, cancellation)

    def _on_cancel_signalled(self, cancellation: ThrottleCancellation, is_certain: bool) -> None:
        if cancellation is not self._phase_data or self.server is None:
            return
        cancellation.on_signalled()
        if is_certain:
            self._continue_cancellation(cancellation, self.server)
        else:
            self.server.abort("the server did not confirm the cancellation of a throttled statement")

    def _continue_cancellation(self, cancellation: ThrottleCancellation, server: ServerConnection) -> None:
        """Once the statement has ended, queue it again, fail it, or deliver the server's response."""
        server.pause_reading(not cancellation.is_signalled)
        if not cancellation.is_signalled or cancellation.is_confirmed is None:
            return
        self._move_to(Phase.TRACKING)
        action, restart = plan_requeue(self.exchange, self.links, is_canceled=cancellation.is_confirmed)
        must_fail = cancellation.is_deadlock and cancellation.is_confirmed and bool(restart.batch)
        if must_fail or action is Action.RESEND:
            self.detach(DetachReason.ABANDONED)
            self.link.activity.clear()
            self.rejection = DEADLOCK_ERROR if must_fail else None
            self.resend(restart)
            return
        server.pause_reading(self.links.is_client_backlogged)
        self.process_server_data(self.delivery.take(Withholding.CANCELLATION))
        self._resume()

    # Loss of the server

    @_outside_event
    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        """Recover from the loss of ``server``, if the session still uses it. Errors to the client quote ``reason``."""
        if server is self.server:
            if self._routed_read is None:  # the proxy also abandons the reads of a standby that only lags
                self.endpoint.report_outcome(server.target, ProxyContactResult.RESET)
            self._handle_server_loss(reason)

    def _handle_server_loss(
        self, reason: str, server_error: m.ErrorReport | None = None, *, commit_unconfirmed: bool = False
    ) -> None:
        server = self.server
        if server is None:
            return
        if server_error is not None and is_meant_for_session(self.exchange, self.links, server_error):
            self.detach(DetachReason.ABANDONED)
            self.terminate(server_error)
            return
        if self.has_only_prepared and self.exchange.queue.head is None and not self.exchange.queue.is_skipping:
            self.exchange.replies.reset(m.IDLE)  # the statements are prepared again, like those of any idle session
            self.exchange.attempt.end()
            self.links.reconcile_names()
        if self._stall is not None:
            self._preflight.abandon_stall(self._stall)
            self._move_to(Phase.TRACKING)
        self.timer.enter(HELD, time.monotonic())
        self._state_check.on_server_lost(server)
        self._end_state_check()
        self.endpoint.record_lost_statement(server, self.permit)
        self.endpoint.counters.servers_lost += 1
        if self.link.routed is not None:
            self._router.on_failed(self.link.routed)
        interruption = describe_loss(
            self.exchange,
            self.links,
            self.delivery,
            server,
            reason,
            server_error,
            commit_unconfirmed=commit_unconfirmed,
        )
        self.link.activity.clear()
        if interruption.has_lost_work:  # the waiting message passes through the stages again
            # The cancellation may already have failed the block, which the client learns only from this error.
            has_failed = self.exchange.queue.status == m.IN_FAILED_TRANSACTION and not interruption.loss.responses
            if not (has_failed and self.rejection is _CANCEL_ERROR):
                self.rejection = None
            self._cancel_wait()
        # The permits of a session that has lost nothing belong to its waiting statement.
        self.detach(DetachReason.LOST if self._wait_task is None else DetachReason.REPLACED, interruption.loss.status)
        if self.is_closed or (self._replay is not None and self._replay.interrupt()):
            return
        self.exchange.clear_record()
        if self.phase is Phase.DISCARDING:
            interruption.cancel()
        self._recovery = LossRecovery(
            self, self.exchange, self.links, self.permits, interruption, self._unreported_loss
        )
        self._recovery.advance()

    def wait_for_facts(self, recovery: LossRecovery) -> None:
        """Buffer the client's input while ``recovery`` establishes facts, and then let it advance."""
        self._start_task(Phase.RESOLVING, self._await_facts(recovery), HELD)

    async def _await_facts(self, recovery: LossRecovery) -> None:
        await recovery.establish_facts()
        self._end_wait()
        recovery.advance()

    def forget_recovery(self) -> None:
        self._recovery = None

    def end_at_next_message(self, error: m.ErrorReport) -> None:
        """End the session with ``error``, but first give the client time to send a statement that it answers."""
        self._move_to(Phase.ENDING, error)
        asyncio.get_running_loop().call_later(FINAL_ERROR_DELAY_S, self._send_final_error)

    def _send_final_error(self) -> None:
        if isinstance(self._phase_data, m.ErrorReport):
            self.terminate(self._phase_data)

    def resume_input(self, server: ServerConnection | None = None, data: bytes = b"") -> asyncio.Task[None] | None:
        """Attach ``server``, and process the buffered input and ``data``; return the task for which they then wait."""
        self.exchange.parser.append(data)
        if server is not None:
            self._continue_on(server)
        self._resume()
        return self._wait_task

    def rewind(self, status: int, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None:
        """Drop the server connection, if any, and forget its transaction and whatever was waiting for it.

        The session continues in the transaction ``status``, with the given `SessionState.prepared` and
        `SessionState.shapes`.
        """
        self._cancel_wait()
        self.detach(DetachReason.ABANDONED, status)
        self.abort_transaction(status)
        if self.phase is Phase.STALLED:
            self._move_to(Phase.TRACKING)
        self.delivery.take(Withholding.STATE_CHECK)
        self._preflight = Preflight(self.exchange, self.links)
        self._state_check.end()
        self.rejection = None
        self.exchange.attempt.end()
        self.links.replace_prepared(prepared, shapes)
