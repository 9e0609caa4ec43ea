"""The general path of a session: tracking of every message in both directions.

Messages are processed one by one, so the pending responses are always known. While there is no server, or during a
switchover, the first message of a statement is held and later input is buffered behind it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from itertools import takewhile

import structlog

from holdfast.admission.deadlines import SessionWait
from holdfast.config.policy import ReadRoute
from holdfast.model.errors import ProtocolViolationError
from holdfast.model.node_report import ProxyContactResult
from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import CONTINUED
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.commit_verifier import UNCONFIRMED_REASON, CommitRequirement
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.holds import HoldFailedError, release_hold
from holdfast.proxy.errors import (
    build_pinned_session_error,
    build_transaction_lost_error,
    make_fatal,
)
from holdfast.proxy.net.limits import HELD_BYTES_MAX
from holdfast.proxy.pool.handle import PoolHandle
from holdfast.proxy.pool.pool import Pool, PoolWaiter
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.commit_tracking import OutgoingMessages
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.inspection import Inspection
from holdfast.proxy.protocol.message_actions import (
    IGNORED_WHEN_IDLE,
    SELF_CONTAINED_MESSAGES,
    WORK_STARTING_MESSAGES,
    MessageAction,
)
from holdfast.proxy.protocol.proxy_commands import AUTO, ROUTE, get_proxy_setting, rewrite_messages
from holdfast.proxy.protocol.replay_rules import IneligibleReason
from holdfast.proxy.protocol.request_timer import HELD, QUEUED
from holdfast.proxy.protocol.response_queue import ResponseQueue, ResponseState
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.session.admission import AdmissionDecision, SessionAdmission
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.commit_tracking import (
    CommitTracking,
)
from holdfast.proxy.session.fast_path import FastPath, SessionPhase
from holdfast.proxy.session.listen import RESTORED_NOTICE
from holdfast.proxy.session.loss_recovery import LossRecovery
from holdfast.proxy.session.placement import Placement
from holdfast.proxy.session.preflight import Preflight
from holdfast.proxy.session.read_only_transaction import ReadOnlyTransaction, Relocation
from holdfast.proxy.session.read_retry import record_request, record_response
from holdfast.proxy.session.read_routing import ReadRouter
from holdfast.proxy.session.sequences import discard_sequences, must_discard_sequences
from holdfast.proxy.session.stale_results import StaleResults
from holdfast.proxy.session.state_check import StateCheck
from holdfast.proxy.session.survivable_errors import has_survivable_errors
from holdfast.proxy.session.throttling import SessionThrottling
from holdfast.proxy.session.transaction_replay import TransactionReplay, apply_replay_policy
from holdfast.proxy.throttle.admission import AdmissionFuture
from holdfast.sql.commit_settings import HIDES_WARNINGS, SKIPS_WAIT, scan_settings
from holdfast.sql.exclusive_database_access import find_exclusive_database
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.readonly import is_read_only
from holdfast.sql.script import classify_controls

log = structlog.get_logger(__name__)


class Session(FastPath):
    """An authenticated client's session, which outlives its server connections.

    Member objects hold the state of each feature and return decisions; the session acts on them.
    """

    __slots__ = (
        *("_admission_control", "_commit_tracking", "_placement", "_preflight", "_recovery", "_stale_results"),
        *("_state_check", "_fatal_error", "_is_forwarding", "_withheld_s"),
        *("_replacement_bytes", "_verifying_server", "_wait_started_s", "_wait_task", "_withheld_data"),
        *("cancel_key", "is_discarding", "process_id", "replay"),
    )

    read_router: ReadRouter | None

    def __init__(
        self, client: ClientConnection, endpoint: Endpoint, login: StartupMessage, process_id: int, secret: bytes
    ) -> None:
        super().__init__(client, endpoint, login)
        self.process_id = self.replies.process_id = process_id
        self.cancel_key = secret
        self._admission_control = SessionAdmission(self)
        self._state_check = StateCheck(self)
        self._preflight = Preflight(self)
        self._placement = Placement(self, self) if endpoint.kind is EndpointKind.READ else None
        self._commit_tracking: CommitTracking | None = None
        self._stale_results: StaleResults | None = None
        self._recovery = LossRecovery(self, self, self._admission_control)
        self.replay: TransactionReplay | None = None
        self._wait_task: asyncio.Task[None] | None = None
        self._wait_started_s = 0.0
        self.is_discarding = False  # after an error, client messages are ignored up to Sync
        self._is_forwarding = False  # the rest of a partly received message goes to the server
        self._replacement_bytes = b""  # sent instead of the current client message
        self._withheld_data = b""  # from a server that may no longer be the primary
        self._withheld_s = 0.0  # monotonic time at which it arrived
        self._verifying_server: ServerConnection | None = None  # its response is withheld until its commit is verified
        self._fatal_error: m.ErrorReport | None = None  # sent on `MessageAction.END`

    def is_unblocked(self) -> bool:
        return (
            self.phase is SessionPhase.READY
            and self.rejection is None
            and self._state_check.inspection is None
            and self._recovery.unreported_loss is None
            and not (self.is_discarding or self._withheld_data or self.replay)
        )

    def _is_client_waiting(self) -> bool:
        queue = self.replies.queue
        if queue.is_copying_in:
            return False
        if not self.timer.request:  # only a pipelined request can be in progress
            return queue.head is not None and self.replay is None and not all(r.is_hidden for r in queue.pending())
        return bool(
            queue.head
            or self._wait_task
            or self.replay
            or self._state_check.inspection
            or (self.read_router is not None and self.read_router.is_active)
        )

    def _begin_wait(self, phase: int) -> None:
        if self.response_queue.head is None:  # otherwise the timer belongs to a running request
            self.timer.enter(phase, time.monotonic())

    @property
    def server_parameters(self) -> dict[str, str]:
        return self.login.parameters

    @property
    def pool(self) -> Pool | None:
        """The session's connection pool; None in session pooling."""
        return self.pool_handle.pool if self.pool_handle is not None else None

    @property
    def traffic_class(self) -> str:
        return self.permit.traffic_class

    @property
    def is_waiting(self) -> bool:
        """True while a task waits on behalf of a statement."""
        return self._wait_task is not None

    @property
    def standby_transaction(self) -> ReadOnlyTransaction | None:
        """The read-only transaction, while it runs on a standby for the read-write port."""
        router = self.read_router
        return router.transaction if router is not None and router.transaction.is_on_standby else None

    def get_throttling(self) -> SessionThrottling:
        control = self._admission_control
        control.throttling = control.throttling or SessionThrottling(self, self._resume)
        return control.throttling

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""
        self.state.mark_stale(names)

    @property
    def is_held(self) -> bool:
        """True if a command has asked the proxies to hold the session's new transactions."""
        holds = self.endpoint.databases.holds
        return bool(holds.requests) and self.endpoint.kind is EndpointKind.WRITE and holds.is_held(self.login)

    def apply_holds(self) -> None:
        """Follow a change in `ActiveHolds`. Only the general path can hold a statement."""
        if self.endpoint.kind is EndpointKind.WRITE:
            is_followed = self.read_router is not None and self.read_router.transaction.is_open
            self.is_fast_path_allowed = not (self.is_held or is_followed)
            if self.is_held:
                self.fall_back()
        self._mark_outdated()

    def _mark_outdated(self) -> None:
        holds = self.endpoint.databases.holds
        if holds.result_changes and holds.may_change_results(self.login.database):
            self.state.mark_outdated()

    def has_open_transaction(self) -> bool:
        """Return whether the session may hold locks on the primary, or may yet commit."""
        if self.phase is SessionPhase.CLOSED or self.standby_transaction or self._recovery.unreported_loss:
            return False
        is_recovering = self.replay is not None or self.phase is SessionPhase.RESOLVING_OUTCOME
        return is_recovering or not self.response_queue.is_idle or self._state_check.inspection is not None

    def _hold_transaction(self, message: bytes) -> MessageAction:
        """Hold ``message`` if it begins a transaction. In a pipeline, only the pending responses can tell."""
        queue = self.response_queue
        if queue.head is not None and not queue.in_batch:
            return self._stall_for([], message)
        if not queue.is_idle:
            return MessageAction.FORWARD
        self.release_pooled_server()  # the command's own session may need the connection and the permit
        action = self._relocate(self._wait_released)
        self.on_hold_started()
        return action

    async def _wait_released(self) -> ServerConnection | None:
        await self.endpoint.databases.holds.wait_released(self.login)
        return self.server

    def on_hold_started(self) -> None:
        """Give up the admission permit, which is useless without a server and which other clients may need."""
        self._begin_wait(HELD)
        self.endpoint.admission.defer(self.permit)

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """Return the steps that restore the session on ``server``, including the start of a transaction that moves."""
        preamble = self._placement.preamble if self._placement is not None else ()
        if self.read_router is not None and self.response_queue.status == m.IN_TRANSACTION:
            preamble = self.read_router.transaction.preamble
        if (throttling := self._admission_control.throttling) is not None and throttling.preamble:
            preamble = throttling.preamble
        status = m.IDLE if preamble else self.response_queue.status
        if self.pool_handle is not None:
            steps = self.pool_handle.get_replay_steps(self.state, server, status)
        elif server.parked_statements is not None:
            steps = self.state.build_resume(status, server.backend_state, server.parked_statements)
        else:
            steps = self.state.build_replay(status)
        return [*steps, *(ReplayStep(m.query(sql)) for sql in preamble)]

    @property
    def reported_parameters(self) -> Mapping[str, str]:
        """The server parameters as last reported to the client."""
        return self.replies.reported_parameters

    @property
    def last_statement_at_s(self) -> float:
        """Unix time at which the last statement began; earlier than the login if there was none."""
        return time.time() - time.monotonic() + max(self.permit.since_ms, self.statement_started_ms) / 1000

    @property
    def waiting_since_s(self) -> float | None:
        """Monotonic time since which a statement has waited to be sent, or None."""
        if self._waiter is not None:
            return self._waiter.since_s
        if self._admission_future is not None:
            return self.permit.since_ms / 1000
        return self._wait_started_s if self._wait_task is not None else None

    def get_server_wait(self) -> SessionWait | None:
        """Return the running statement or idle transaction; None if the proxy or a slow client causes the delay."""
        if self.is_client_backlogged:
            return None
        if self.read_router is not None and (wait := self.read_router.get_server_wait()) is not None:
            return wait
        if self.server is None or self._withheld_data:
            return None
        response_queue, start_times = self.response_queue, (self.permit.since_ms, self.statement_started_ms)
        if self.fast_batch.data or response_queue.head is not None or self._state_check.deferred_response:
            batch = takewhile(lambda response: response.state is not ResponseState.SYNC, response_queue.pending())
            statements = max(1, sum(response.state is ResponseState.EXECUTE for response in batch))
            text, _ = self.get_running_statement() or (b"", 0.0)
            return SessionWait((start_times, response_queue.head), statements, text)
        is_idle = response_queue.is_between_statements and self._wait_task is None
        return SessionWait(start_times, 0) if is_idle and response_queue.status != m.IDLE else None

    def enable_read_routing(self, route: ReadRoute) -> None:
        """Create the read router. ``route`` applies unless the session sets ``holdfast.route``."""
        self.read_router = ReadRouter(self, route, self._must_reacquire_server)
        self.endpoint.replicas.set_sampler_login(self.login.user, self.login.database)
        if self.socket is not None:
            self.attach_socket(self.socket)

    def apply_route_setting(self) -> None:
        """Enable read routing if the session has set ``holdfast.route`` to ``auto``."""
        is_eligible = self.read_router is None and self.endpoint.kind is EndpointKind.WRITE
        if is_eligible and get_proxy_setting(self.state.proxy_settings, ROUTE) == AUTO:
            self.enable_read_routing(ReadRoute.PRIMARY)

    def is_transferable(self) -> bool:
        """Return whether the session is idle and all of its state can be restored on another server."""
        if self.read_router is not None and self.read_router.is_active:
            return False
        replies = self.replies
        is_active = self.fast_batch.data or self.is_client_backlogged or not self.is_unblocked()
        is_between = replies.is_between_messages and self.client_parser.is_empty
        is_idle = replies.queue.is_settled and replies.queue.status == m.IDLE
        return is_idle and is_between and not (is_active or self.state.pins)

    def take_held_input(self) -> bytes | None:
        """Return the input that no server has received, and end the session; return None if it is not idle.

        Unlike `is_transferable`, this accepts a session whose next statement is waiting, and ignores pins.
        """
        self.fall_back()
        is_reading = self.read_router is not None and (self.read_router.is_active or self.standby_transaction)
        is_unfinished = (
            self.is_discarding or self._recovery.unreported_loss or self._recovery.retry or self._preflight.stall
        )
        is_partial = self.client_parser.inside_frame or not self.replies.is_between_messages
        if is_reading or is_unfinished or is_partial or self.replay or self.rejection or self.is_client_backlogged:
            return None
        if self.phase not in (SessionPhase.READY, SessionPhase.WAITING) or not self.response_queue.is_idle:
            return None
        if not self.release_idle_server():
            return None
        data, self.timer.request = self.client_parser.take(), b""  # the request has not failed
        self.on_client_lost()
        return data

    def start(self, server: ServerConnection | None, parameters: dict[str, str]) -> None:
        """Begin the session after the login response, in which the client received ``parameters``."""
        self.replies.set_reported_parameters(parameters)
        startup = ";".join(map("=".join, self.login.parameters.items())).replace("-", "_")
        self.requests.commit_flags |= scan_settings(startup.encode(errors="replace")) & SKIPS_WAIT
        self.report_opt_out()
        apply_replay_policy(self)
        self._reset_placement()
        if self.endpoint.databases.holds.requests or self.endpoint.databases.holds.result_changes:
            self.apply_holds()
        if server is not None:
            self._attach_server(server)
            self.release_pooled_server()

    def report_opt_out(self) -> None:
        """Tell the endpoint if this session has ever lowered synchronous_commit."""
        if self.requests.commit_flags & SKIPS_WAIT:
            self.endpoint.opt_outs.add(self.login, self.endpoint.routing.epoch)

    def on_client_lost(self) -> None:
        """End the session. A statement that was already sent keeps running as an orphan, as on a direct connection.

        Idempotent, because Terminate and the closing of the socket both lead here.
        """
        if not (self.fast_batch.data or self._is_client_waiting()):
            self.timer.restart(time.monotonic())
        if self.read_router is not None:
            self.read_router.abandon()
        if self.phase is SessionPhase.CLOSED:
            return
        self.fall_back()
        self.phase = SessionPhase.CLOSED
        if self.replay is not None:
            self.replay.interrupt()
        if self.record is not None:
            self.record.clear()
        self._state_check.end()
        self.timer.close(time.monotonic())
        if self._wait_task is not None:
            self._cancel_wait(self._wait_task)
            self._wait_task = None
        server, self.server = self.server, None
        if server is not None and self._has_sent_partial_message:
            server.drop()  # the server would wait for the rest of the message
        elif (
            server is not None
            and server is not self._verifying_server
            and self.permit.is_admitted
            and self.response_queue.head is not None
        ):
            if self.response_queue.in_batch:  # without a Flush, its silent end would look like a server crash
                server.write(m.message(m.FLUSH))
            is_between = self.replies.is_between_messages
            self.endpoint.orphans.adopt(
                server, self.permit, self._admission_control.release_query_permits, is_between_messages=is_between
            )
            return
        self.endpoint.admission.release_unused(self.permit)
        self._admission_control.release_query_permits()
        if server is not None:
            server.close()

    def terminate(self, report: m.ErrorReport | None) -> None:
        """Close both connections, sending ``report`` to the client first."""
        if report is not None:
            self.timer.fail(report.sqlstate)
        self.on_client_lost()
        self.client.close(report)

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        self.is_client_backlogged = is_backlogged
        if not is_backlogged and self.timer.request:
            self.timer.restart(time.monotonic())
        if self.server is not None:
            self.server.pause_reading(is_backlogged)
        if self.read_router is not None:
            self.read_router.on_client_backpressure(is_backlogged)

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        self.client.pause_reading(is_backlogged)
        if not is_backlogged:
            self.release_pooled_server()

    def _process_client_data(self, data: bytes) -> None:
        if self.phase is SessionPhase.CLOSED or (self.replay is not None and self.replay.intercept(data)):
            return
        self._is_unused = False
        if self.response_queue.head is None:
            self.sent_s = time.monotonic()
        if data:
            record_request(self, data)
        if self._wait_task is not None or self._state_check.inspection is not None or self._preflight.stall is not None:
            self.client_parser.append(data)
            if self.client_parser.buffered_bytes > HELD_BYTES_MAX:
                self.client.pause_reading(True)
            return
        try:
            self._forward_client_messages(data)
        except ProtocolViolationError as violation:
            log.info("client.malformed", port=self.endpoint.kind, reason=str(violation))
            self.terminate(m.fatal("08P01", str(violation)))
        self._restore_listen()

    def _restore_listen(self) -> None:
        """Acquire a server for an idle listener that has lost its own, because the client may send nothing."""
        if self.server is None and self.state.channels and self.response_queue.is_idle and self.is_unblocked():
            self.wait_for_server()

    def _forward_client_messages(self, data: bytes) -> None:
        buffer, frames = rewrite_messages(*self.client_parser.feed(data))
        begin = end = 0
        for kind, start, end in frames:
            try:
                action = self._decide_action(kind, buffer, start, end)
            except ProtocolViolationError:
                self._send_to_server(buffer[begin:start])  # earlier messages run, as on a direct connection
                raise
            if action is MessageAction.FORWARD:
                if self._replacement_bytes:
                    self._send_to_server(buffer[begin:start] + self._replacement_bytes)
                    self._replacement_bytes, begin = b"", end
                continue
            if begin < start:
                self._send_to_server(buffer[begin:start])
            begin = end
            if action is MessageAction.END:
                self.terminate(self._fatal_error)
                return
            if action is MessageAction.STALL:
                outgoing, self._replacement_bytes = self._replacement_bytes, b""
                self.client_parser.push_back(buffer[end : frames[-1][2]])
                self._send_to_server(outgoing)
                return
            if action is MessageAction.WAIT or action is MessageAction.QUEUE:
                self.client_parser.push_back(buffer[start : frames[-1][2]])
                if action is MessageAction.WAIT:
                    if self.pool_handle is None or not self.endpoint.can_serve():
                        self.endpoint.admission.defer(self.permit)  # a permit is of no use without a server
                    self.start_wait_task(self._acquire_server())
                return
        if begin < end:
            self._send_to_server(buffer[begin:end])

    def _send_to_server(self, data: bytes) -> None:
        if self.server is not None:
            self.server.write(data)

    def _decide_action(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        if kind == CONTINUED:
            return MessageAction.FORWARD if self._is_forwarding and self.server is not None else MessageAction.DROP
        self._is_forwarding = False
        if self.phase is SessionPhase.CLOSED:
            return MessageAction.DROP
        if kind == m.TERMINATE:
            return MessageAction.END
        if self.is_discarding:
            return self._discard(kind, buffer, start, end)
        if kind in WORK_STARTING_MESSAGES and not (self.timer.request or self.replay or self.response_queue.head):
            self.timer.request = buffer[start:]
        if self.rejection is not None and kind in WORK_STARTING_MESSAGES:
            refusal, self.rejection = self.rejection, None
            if self.response_queue.head is None:
                self.endpoint.admission.release_unused(self.permit)
            return self._reject_statement(kind, refusal, buffer[start:])
        if kind == m.SYNC and self.response_queue.is_between_statements:
            self.client.write(m.ready_for_query(self.response_queue.status))
            return MessageAction.DROP
        if kind in WORK_STARTING_MESSAGES:
            action = MessageAction.FORWARD
            if self._recovery.unreported_loss is not None:
                action = self._handle_lost_transaction(self._recovery.unreported_loss, kind, buffer, start, end)
            elif self.is_held and self.replay is None:
                action = self._hold_transaction(buffer[start:end])
            if action is not MessageAction.FORWARD:
                return action
        if self.read_router is not None and self.read_router.transaction.is_open and kind in WORK_STARTING_MESSAGES:
            step = self.read_router.transaction.plan(kind, buffer, start, end)
            if step is not None:
                return self._stall_for(step, buffer[start:end]) if isinstance(step, list) else self._relocate(step)
        server = self.server
        if kind in WORK_STARTING_MESSAGES and not self.permit.is_admitted:
            self._admission_control.classify(kind, buffer, start, end)
        if self.endpoint.throttle.is_enforcing and self.get_throttling().must_wait(kind, buffer, start):
            self.start_wait_task(self._await_throttling())
            return MessageAction.QUEUE
        if server is None and self.pool_handle is not None and kind in WORK_STARTING_MESSAGES:
            server = self._try_acquire_pooled(self.pool_handle)
        if server is None or self._must_reacquire_server(server):
            action = self._handle_without_server(kind)
            if action is not MessageAction.FORWARD:
                return action
        if kind in WORK_STARTING_MESSAGES:
            return self._start_work(server, kind, buffer, start, end)
        return self._forward(kind, buffer, start, end)

    def _start_work(
        self, server: ServerConnection | None, kind: int, buffer: bytes, start: int, end: int
    ) -> MessageAction:
        """Forward a message once it has the right server, is admitted, and its prepared statement is verified."""
        action = MessageAction.FORWARD if server is None else self._check_placement(server, buffer, start, end)
        if action is MessageAction.FORWARD:
            action = self._admit(kind, buffer, start, end)
        if action is not MessageAction.FORWARD:
            return action
        self._admission_control.record_statement_start(kind, buffer, start, end)
        if must_discard_sequences(self, kind, buffer, start, end):
            if self.response_queue.head is not None:  # earlier messages are not sent yet, and may fail
                return self._stall_for([], buffer[start:end])
            self._send_to_server(discard_sequences(self))
        if self.server is not None and (self.pool_handle is not None or self.state.stale) and kind != m.EXECUTE:
            probes = self._preflight.verify_shape(buffer[start:end], self.server.backend_state, buffer, end)
            if probes is not None:
                return self._stall_for(probes, buffer[start:end])
        return self._forward(kind, buffer, start, end)

    def _check_placement(self, server: ServerConnection, buffer: bytes, start: int, end: int) -> MessageAction:
        """Hold the message at ``start`` unless ``server`` has the WAL position or snapshot that it needs."""
        placement = self._placement
        if placement is None or (unmet := placement.find_unmet(server, buffer, start)) is None:
            return MessageAction.FORWARD
        if self.response_queue.head is not None:
            return self._stall_for([], buffer[start:end])
        return self._relocate(partial(placement.relocate, server, placement.claim_snapshot(unmet)))

    def _relocate(self, relocation: Relocation) -> MessageAction:
        self.start_wait_task(self._await_relocation(relocation))
        return MessageAction.QUEUE

    def _reset_placement(self) -> None:
        if (
            self._placement is not None
            and self.response_queue.is_idle
            and not (self._preflight.stall or self._wait_task)
        ):
            self._placement.reset()

    def _admit(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        """Pass a statement through query quarantine and admission control."""
        decision: AdmissionDecision = None
        if self.endpoint.quarantine.is_enabled:
            decision = self._admission_control.check_quarantine(kind, buffer, start, end)
        is_quarantined = decision is not None
        if decision is None and not self.permit.is_admitted and self.standby_transaction is None:
            decision = self._admission_control.request()
        if decision is None:
            return MessageAction.FORWARD
        if isinstance(decision, m.ErrorReport):
            self.endpoint.counters.record_shed(self.permit.traffic_class)
            reject = self._reject_statement if is_quarantined else self._fail_statement
            return reject(kind, decision, buffer[start:])
        if is_quarantined:
            self.release_pooled_server()
        self.start_wait_task(self._await_admission(decision))
        return MessageAction.QUEUE

    def _stall_for(self, injected: OutgoingMessages, message: bytes) -> MessageAction:
        self._replacement_bytes = self._preflight.begin_stall(injected, message)
        return MessageAction.STALL

    def _forward(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        self._preflight.is_proxy_batch = False
        if self.timer.phase or self.timer.server is None:
            self.timer.on_sent(self.server, time.monotonic())
        self.record_for_replay(buffer[start:end])
        if self.response_queue.is_idle:
            self._result_recorder = None
            if self.endpoint.stale_cache.is_enabled:
                self._result_recorder = self._get_stale_results().start_recording_messages(buffer[start:])
        injected = None
        if self._recovery.retry is not None:
            injected = self._recovery.retry.force_read_only(kind, buffer, start)
            if self._recovery.retry.is_finished:
                self._recovery.retry = None
        response = self.requests.track(kind, buffer, start, end)
        self._state_check.record_activity(kind, response, buffer, start)
        if response is not None and response.sql is not None and self.pool_handle is not None:
            database = find_exclusive_database(response.sql)
            if database is not None:
                self.endpoint.pools.close_idle_in_database(database)
        if injected is None and self.endpoint.commit_tracker.is_enabled:
            injected = self._get_commit_tracking().track(kind, response, buffer, start)
        if self.pool_handle is not None and self.server is not None:
            names, backend_state = self.pool_handle.names, self.server.backend_state
            self._replacement_bytes = names.translate(
                kind, response, buffer[start:end], backend_state, self.response_queue, self.state.settings_key
            )
        if injected is not None:
            outgoing = b"" if injected.replaces_message else self._replacement_bytes or buffer[start:end]
            self._replacement_bytes, response = injected.data + outgoing, injected.response
        if injected is None or not injected.replaces_message:
            self.response_queue.on_sent(kind, response)
        if response is not None and kind in (m.PARSE, m.DESCRIBE):
            describe = self._preflight.record_shape(response, buffer, end)
            if describe:
                self._replacement_bytes = (self._replacement_bytes or buffer[start:end]) + describe
        self._is_forwarding = True
        return MessageAction.FORWARD

    @property
    def _has_sent_partial_message(self) -> bool:
        """True if the server has received the start of a message that the client has not finished."""
        return self._is_forwarding and self.client_parser.inside_frame

    def _must_reacquire_server(self, server: ServerConnection) -> bool:
        """Return whether a new statement must wait, or move to another server, instead of using ``server``."""
        if not self.response_queue.is_idle:
            return False
        if server.on_hold or self.endpoint.must_withhold(server) or (self.is_held and self.replay is None):
            return True
        is_bound = self.state.pins or (self._placement is not None and self._placement.is_bound)
        return not is_bound and self.endpoint.has_better_target(server)

    def _handle_without_server(self, kind: int) -> MessageAction:
        """Decide on a message that has no usable server. No response is pending."""
        if self.server is None and kind in IGNORED_WHEN_IDLE:
            return MessageAction.DROP
        if kind == m.SYNC or kind in IGNORED_WHEN_IDLE:
            if self.server is not None:
                return MessageAction.FORWARD
            self.client.write(m.ready_for_query(self.response_queue.status))
            return MessageAction.DROP
        return MessageAction.WAIT

    def _get_commit_tracking(self) -> CommitTracking:
        self._commit_tracking = self._commit_tracking or CommitTracking(self)
        return self._commit_tracking

    def _get_stale_results(self) -> StaleResults:
        self._stale_results = self._stale_results or StaleResults(self)
        return self._stale_results

    def _start_recording_result(self) -> ResultRecorder | None:
        return self._get_stale_results().start_recording(self.fast_batch)

    def _record_result(self, recorder: ResultRecorder, out: bytes) -> None:
        if not recorder.add(out):
            self._result_recorder = None
        elif self.replies.became_idle:
            self._result_recorder = None
            if recorder.has_single_result():
                recorder.finish()

    def _try_serve_stale(self, data: bytes) -> bool:
        return self._get_stale_results().try_serve(data)

    def _reject_statement(self, kind: int, report: m.ErrorReport, batch: bytes = b"") -> MessageAction:
        """Reject a statement.

        Inside a transaction or batch the session is terminated, because the remainder could otherwise be committed
        without the statement.
        """
        if self.replay or (
            self.response_queue.is_between_statements and self.response_queue.status != m.IN_TRANSACTION
        ):
            return self._fail_statement(kind, report, batch)
        self._fatal_error = make_fatal(report)
        return MessageAction.END

    def _fail_statement(self, kind: int, report: m.ErrorReport, batch: bytes = b"") -> MessageAction:
        """Answer a statement with ``report``, or with a stale result for ``batch``."""
        if self.replay is not None and self.replay.interrupt(is_rejection=True):
            return MessageAction.QUEUE
        self._recovery.unreported_loss = None  # any error tells the client that its transaction has failed
        may_be_cached = batch and self.endpoint.stale_cache.is_enabled
        stale_result = self._get_stale_results().find_fallback(report, batch) if may_be_cached else None
        if self._recovery.retry is not None:
            report, self._recovery.retry = self._recovery.retry.adjust_error(report), None
        is_survivable = report.sqlstate in ("57014", "40P01") or has_survivable_errors(self)
        if stale_result is None and not is_survivable:
            self._fatal_error = make_fatal(report)
            return MessageAction.END
        if self.permit.is_admitted and self.response_queue.is_idle:
            self.endpoint.admission.release_unused(self.permit)
        self._admission_control.release_query_permits()  # the statement will not run
        if self._placement is not None and self._placement.has_requirement:  # it may have waited on a pooled connection
            self.release_pooled_server()
            self._reset_placement()
        self.client.write(report.encode() if stale_result is None else stale_result)
        if kind in SELF_CONTAINED_MESSAGES:
            self.client.write(m.ready_for_query(self.response_queue.status))
        else:
            self.is_discarding = True
        return MessageAction.DROP

    def _handle_lost_transaction(self, reason: str, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        """Report the loss of an idle transaction to the client, unless the message is part of a ROLLBACK.

        The next server gets a failed transaction to roll back. The loss stays unreported until the ROLLBACK runs,
        because the client may only prepare it, and a COMMIT would then roll back without an error.
        """
        sql = self.requests.get_sql(kind, buffer, start, end)
        if kind == m.DESCRIBE:
            sql = self.requests.get_described_sql(buffer, start)
        control = next(iter(classify_controls(sql or b"")), TransactionControl.OTHER)
        if control is TransactionControl.ROLLBACK or kind == m.CLOSE or self.response_queue.is_skipping:
            if kind in (m.QUERY, m.EXECUTE):
                self._recovery.unreported_loss = None
            return MessageAction.FORWARD
        if self.response_queue.head is not None:
            return self._stall_for([], buffer[start:end])
        if self.server is not None:  # the proxy answers the rest of the batch, which that server would not see
            server, self.server = self.server, None
            server.drop()
            self.requests.clear_portals()
            self.endpoint.admission.release_unused(self.permit)
        is_commit = kind == m.QUERY and control is TransactionControl.COMMIT
        self.replies.queue = ResponseQueue(m.IDLE if is_commit else m.IN_FAILED_TRANSACTION)
        action = self._fail_statement(kind, build_transaction_lost_error(reason))
        if self.is_discarding:
            self._discard(kind, buffer, start, end)
        return action

    def _discard(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        if kind == m.SYNC:
            self.is_discarding = False
            if self.response_queue.status == m.IDLE:
                self.requests.clear_portals()
            self.client.write(m.ready_for_query(self.response_queue.status))
            return MessageAction.DROP
        response = self.requests.track(kind, buffer, start, end)
        sql = response.sql if response is not None and kind in (m.PARSE, m.EXECUTE) else None
        if sql is not None and classify_controls(sql)[:1] in (
            [TransactionControl.COMMIT],
            [TransactionControl.ROLLBACK],
        ):
            self.response_queue.status = m.IDLE
        return MessageAction.DROP

    def start_wait_task(self, wait: Coroutine[None, None, None], phase: SessionPhase = SessionPhase.WAITING) -> None:
        if self.phase is not SessionPhase.CLOSED:
            self.phase = phase
        self._wait_started_s = time.monotonic()
        self._begin_wait(HELD if phase is SessionPhase.RESOLVING_OUTCOME else QUEUED)
        self._wait_task = asyncio.get_running_loop().create_task(wait)
        self._wait_task.add_done_callback(self._on_wait_done)

    def end_wait(self) -> None:
        self._wait_task = None
        if self.phase is not SessionPhase.CLOSED:
            self.phase = SessionPhase.READY

    def _on_wait_done(self, task: asyncio.Task[None]) -> None:
        self._stats.wait_ms += (time.monotonic() - self._wait_started_s) * 1000
        if not task.cancelled() and task.exception() is not None:
            self.terminate(None)  # otherwise the client would wait forever
            task.result()  # re-raise, so that the event loop logs it

    def _cancel_wait(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        if self.response_queue.head is None:  # otherwise the permit belongs to a running statement
            self.endpoint.admission.withdraw(self.permit)
        self._admission_control.release_query_permits()

    def _wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        record_request(self, data)
        self.client_parser.append(data)
        self.start_wait_task(self._acquire_server(waiter))
        self._begin_wait(HELD if waiter.is_held else QUEUED)
        pool = self.pool
        if self._wait_task is not None and pool is not None:
            self._wait_task.add_done_callback(lambda task: self._abandon_waiter(waiter, pool))

    def _abandon_waiter(self, waiter: PoolWaiter, pool: Pool) -> None:
        release_hold(self.endpoint, waiter, self.traffic_class)
        waiter.abandon(pool)

    def _wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None:
        record_request(self, data)
        self.client_parser.append(data)
        self.start_wait_task(self._await_admission(future))

    async def _await_throttling(self) -> None:
        await self._await_admission(self.get_throttling().wait())

    async def _await_admission(self, decision: Awaitable[m.ErrorReport | None]) -> None:
        self.rejection = await decision
        if self.rejection is not None:
            self.endpoint.counters.record_shed(self.permit.traffic_class)
        if self.server is None and self.pool_handle is None:
            self.endpoint.admission.defer(self.permit)
        self._resume_after_wait(None)

    async def _acquire_server(self, waiter: PoolWaiter | None = None) -> None:
        server: ServerConnection | None = None
        requested_s = time.time()
        try:
            if self.read_router is not None:
                server = await self.read_router.transaction.resume_primary(self)
            server = server or await self.endpoint.acquire(self, waiter=waiter)
        except HoldFailedError as error:
            if self.server is None and self.state.channels:  # a listener would not learn of the rejection
                self._terminate_refused(error)
                return
            self.rejection = error.report
            self._admission_control.release_query_permits()
        except ServerRefusedError as error:
            self._terminate_refused(error)
            return
        if server is not None and self.permit.is_admitted:
            is_admitted = self.permit.restart_timer(time.monotonic() * 1000)
            # Request admission again after a slow login, but not after a wait in the pool, which could repeat forever.
            if not is_admitted and server.connected_at_s >= requested_s:
                self.endpoint.admission.defer(self.permit)
        self._resume_after_wait(server)

    async def _await_relocation(self, relocation: Relocation) -> None:
        try:
            new_server = await relocation()
        except ServerRefusedError as error:
            self._terminate_refused(error)
            return
        self._resume_after_wait(new_server)

    def _terminate_refused(self, error: ServerRefusedError | HoldFailedError) -> None:
        self.end_wait()
        self.terminate(replace(error.report, severity="FATAL"))

    def _resume_after_wait(self, server: ServerConnection | None) -> None:
        if server is not None and self.read_router is not None:
            self.read_router.restore_unnamed_before_resume(server)
        self.end_wait()
        if server is not None and server is not self.server:
            if self.server is not None and self.state.pins:
                server.close()
                self.terminate(
                    build_pinned_session_error(
                        classify_connection_loss(self.response_queue),
                        "the session has to move to another server",
                        sorted(self.state.pins),
                    )
                )
                return
            if self.server is not None:
                self.server.close()
            self._attach_server(server)
        self._resume()

    def _resume(self) -> None:
        self.client.pause_reading(False)
        self._process_client_data(b"")

    def resume_input(self, server: ServerConnection | None = None) -> asyncio.Task[None] | None:
        """Attach ``server`` and process the buffered input; return the task for which a statement then waits."""
        if server is not None:
            self._attach_server(server)
        self._resume()
        return self._wait_task

    def abandon_exchange(self) -> None:
        """End any wait, and forget the exchange in progress. The server connection must have been dropped."""
        if self._wait_task is not None:
            self._cancel_wait(self._wait_task)
            self.end_wait()
        self._admission_control.release_query_permits()
        self._preflight, self._commit_tracking, self._state_check.inspection = Preflight(self), None, None
        self._withheld_data = self._state_check.deferred_response = b""

    def _attach_server(self, server: ServerConnection) -> None:
        changed = self.replies.attach(server.status, server.parameters, server.backend_state)
        if changed:
            self.client.write(b"".join(m.parameter_status(name, value) for name, value in changed.items()))
        self.server = server
        server.attach(self)
        if self._admission_control.throttling is not None:
            self._admission_control.throttling.preamble = ()
        if self.pool_handle is not None:
            self.pool_handle.on_attached(self.state, server)
        if self.is_client_backlogged:
            server.pause_reading(True)
        self.reroute()
        if self.state.channels and server is self.server:
            self.client.write(RESTORED_NOTICE)
            if notifications := server.take_unread():
                self._process_server_data(notifications)

    def _try_acquire_pooled(self, pool_handle: PoolHandle) -> ServerConnection | None:
        """Attach a pooled connection if one is usable without waiting."""
        server = pool_handle.try_acquire(self.state, self.response_queue.status)
        if server is not None:
            self._attach_server(server)
        return server

    def release_pooled_server(self) -> None:
        server, pool_handle = self.server, self.pool_handle
        if server is None or pool_handle is None or self.fast_batch.data or self._state_check.inspection is not None:
            return
        if (transaction := self.standby_transaction) is not None:
            transaction.release_if_ended(self.terminate)
            return
        if not self.response_queue.is_idle or self._withheld_data or not server.is_settled:
            return
        if not (self.replies.is_between_messages and pool_handle.may_release(self.state)):
            return
        # A COPY may fail in the middle of a message, or before it has read all that was sent.
        must_drop = (
            self._has_sent_partial_message or self.response_queue.has_ignored_syncs or server.has_unconfirmed_cancel
        )
        self.server, self._is_forwarding = None, False
        self.requests.clear_portals()
        if must_drop:
            server.drop()
        else:
            server.status = m.IDLE
            if self.is_client_backlogged:
                server.pause_reading(False)
            pool_handle.release(self.state, server, time.monotonic())
        self._switch_to_class_pool()

    def release_idle_server(self) -> bool:
        """Close the server connection if it is idle, and return whether it was idle.

        A statement that is still waiting to be sent does not count. A pinned session keeps its connection.
        """
        server = self.server
        if server is None:
            return True
        if (
            self.fast_batch.data
            or not self.response_queue.is_idle
            or self._withheld_data
            or self._state_check.inspection
            or not server.is_settled
        ):
            return False
        self.fall_back()
        if self.state.pins or self.replies.inside_frame:
            return True
        self.server, self._is_forwarding = None, False
        self.requests.clear_portals()
        server.close()
        return True

    def mark_unused(self) -> None:
        """Start observing whether the client uses its server connection."""
        self._is_unused = self.server is not None

    def close_unused_server(self) -> None:
        """Close the server connection if the client has sent nothing since `mark_unused`.

        The session must be outside a transaction and not pinned. Its next statement opens a new connection.
        """
        if self.server is None or self._state_check.inspection is not None:
            return
        self.fall_back()
        server = self.server
        is_busy = (
            self._wait_task is not None or not self.response_queue.is_idle or self.state.pins or self._withheld_data
        )
        if server is None or not self._is_unused or is_busy or self.replies.inside_frame or not server.is_settled:
            return
        self.server = None
        self.requests.clear_portals()
        self._is_forwarding = False
        self.endpoint.counters.idle_servers_closed += 1
        server.close()

    def reroute(self) -> None:
        """Apply a routing change: drop a server that must not be used, and hold or release statements and responses."""
        if self.server is None:  # the common case; a session in a wait queue keeps its position
            return
        self.fall_back()
        server = self.server
        if server is None:
            return
        reason = self.endpoint.get_drop_reason(server)
        if reason is not None:
            server.abort(reason)
            return
        server.on_hold = self.endpoint.must_hold(server)
        if self._withheld_data and not self.endpoint.must_withhold(server):
            withheld, self._withheld_data = self._withheld_data, b""
            server.pause_reading(self.is_client_backlogged)
            self._process_server_data(withheld)

    def set_cancel_key(self, process_id: int, secret: bytes) -> None:
        """Replace the values for BackendKeyData, before the session is registered."""
        self.process_id = process_id
        self.replies.process_id = process_id
        self.cancel_key = secret

    def cancel(self) -> ServerConnection | None:
        """Handle a cancel request: end a wait in the proxy, or return the server whose statement is running."""
        self.timer.is_cancelled = True
        if self.read_router is not None and self.read_router.is_active:
            return self.read_router.cancel()
        self.fall_back()
        self.retryable_batch = b""
        if self.replay is not None and self.replay.cancel():
            return self.server
        if self.replay is not None:  # the client has no statement to cancel, or its outcome is being resolved
            return None
        if self.record is not None and self.response_queue.head is not None:
            self.record.discard(IneligibleReason.CANCELED)
        if self.phase is SessionPhase.RESOLVING_OUTCOME:
            return None
        if self.response_queue.head is not None:  # a statement queued behind it keeps waiting
            return self.server
        if self._wait_task is not None and not (self.state.channels and self.client_parser.is_empty):
            self._cancel_wait(self._wait_task)
            self.rejection = m.error("57014", "canceling statement due to user request")
            self._resume_after_wait(None)
        return None

    def _process_server_data(self, data: bytes, is_verified: bool = False) -> None:
        """Forward server data, or withhold it until the server's role and the commit's durability are confirmed."""
        if self._state_check.inspection is not None:
            self._continue_state_check(self._state_check.inspection, data)
            return
        server = self.server
        try:
            if server is not None and (
                self.endpoint.must_withhold(server) or (not is_verified and self._verify_commit(server, data))
            ):
                self._withheld_data += data
                self._withheld_s = self._withheld_s or time.monotonic()
                server.pause_reading(True)
                return
            self._forward_response(data)
        except ProtocolViolationError as violation:
            log.error("server.malformed", port=self.endpoint.kind, reason=str(violation))
            if self.server is not None:
                self.server.abort(f"protocol violation: {violation}")

    def _choose_requirement(self) -> CommitRequirement | None:
        server = self.server
        if server is None:
            return None
        flags = self.requests.commit_flags | (HIDES_WARNINGS if self._state_check.hides_warnings(server) else 0)
        return self.endpoint.commit_verifier.choose_requirement(server, flags, self.sent_s, self._is_read_only_batch)

    def _is_read_only_batch(self) -> bool:
        if self.fast_batch.data:
            return is_read_only(self.fast_batch.text)
        pending = (response for response in self.response_queue.pending() if not response.is_hidden)
        texts = [
            response.sql
            for response in pending
            if response.sql is not None or response.state in (ResponseState.EXECUTE, ResponseState.CALL)
        ]
        return not self.response_queue.has_executed and all(is_read_only(text or b"") for text in texts)

    def _verify_commit(self, server: ServerConnection, data: bytes) -> bool:
        """Start verifying a commit that ``data`` may acknowledge, if necessary; return whether ``data`` must wait."""
        if self._verifying_server is server:
            return True
        requirement = self._choose_requirement()
        if requirement is None or not (
            self.replies.reports_success(data) and classify_connection_loss(self.response_queue).is_outcome_unknown
        ):
            return False
        on_result = partial(self._finish_verification, server, len(data))
        if self.endpoint.commit_verifier.verify(
            server, requirement, self.endpoint.settings.timeouts.hold_timeout_ms, on_result
        ):
            self._verifying_server = server
        return self._verifying_server is server

    def _finish_verification(self, server: ServerConnection, verified_bytes: int, is_durable: bool) -> None:
        if server is not self.server:
            return
        self._verifying_server = None
        if not is_durable:
            self._handle_server_loss(UNCONFIRMED_REASON, commit_unconfirmed=True)
            return
        withheld, self._withheld_data = self._withheld_data, b""
        server.pause_reading(self.is_client_backlogged)
        self._process_server_data(withheld, is_verified=len(withheld) == verified_bytes)

    def verify_if_idle(self) -> bool:
        """Begin a verification without a statement from the client; return whether one has begun."""
        if self.fast_batch.data or not (self.is_unblocked() and self.response_queue.is_idle):
            self.activity.needs_review = True
            return False
        self.fall_back()
        return self._state_check.begin(b"", self.terminate)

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
            and self._state_check.inspection is inspection
            and not self._state_check.verify_deferred_commit(inspection, self._complete_state_check)
        ):
            self._complete_state_check(inspection)

    def _complete_state_check(self, inspection: Inspection) -> None:
        if self._state_check.deferred_response:
            self._admission_control.record_statement_end(self.replies)
        self._state_check.end()
        if inspection.client_data:
            self._process_server_data(bytes(inspection.client_data))
        else:
            self._forward_response(b"")
        if not self.client_parser.is_empty:
            self.client.pause_reading(False)
            self._process_client_data(b"")

    def _forward_response(self, data: bytes) -> None:
        router = self.read_router
        self._admission_control.detect_deadlock(data)
        self._track_response(data)
        if router is not None:
            router.on_primary_response()

    def _record_commit(self, replies: ResponseTracker) -> None:
        """Record the commit token and the commit of a write, if the last response contained them."""
        tracker = self.endpoint.commit_tracker
        withheld_s, self._withheld_s = self._withheld_s, 0.0
        if replies.token_row is not None and self.server is not None:
            replies.has_written |= tracker.record_token_row(self.server.target.epoch, replies.token_row, self.sent_s)
        replies.token_row = None
        if replies.has_written and replies.completed_count and replies.queue.status == m.IDLE:
            replies.has_written = False
            if not replies.has_failed:
                # A response that was withheld during a failure does not show that the server was still working.
                now_s = time.monotonic()
                tracker.first_commit_s = tracker.first_commit_s or now_s
                tracker.record_commit(max(withheld_s or now_s, tracker.last_commit_s))

    def _track_response(self, data: bytes) -> None:
        replies, is_pending = self.replies, self.response_queue.head is not None
        if is_pending and not self.timer.request and self.timer.is_observed(time.monotonic()):
            self._identify_pipelined_request()
        out = replies.feed(data)
        if self._result_recorder is not None:
            self._record_result(self._result_recorder, out)
        if out:
            if self.retryable_batch:
                record_response(self, out)
            if self._recovery.retry is not None:
                out = self._recovery.retry.filter_response(out)
                if self._recovery.retry.is_finished:
                    self._recovery.retry = None
        if self.record is not None and replies.became_idle:
            self.record.clear()
        elif self.record is not None and out and is_pending:
            self.record.add_response(out, self.sent_s, time.monotonic())
        is_deferred = (
            replies.became_idle and replies.abandon_reason is None and self._state_check.begin(out, self.terminate)
        )
        if out and not is_deferred:
            self.client.write(out)
        if self.requests.commit_flags:
            self.report_opt_out()
        if replies.became_idle:  # the transaction's locks no longer keep the result types from changing
            self._mark_outdated()
        self._record_commit(replies)
        if replies.abandon_reason is not None:
            if not self._recovery.forward_fatal_error(replies.fatal):
                self._handle_server_loss(replies.abandon_reason, commit_unconfirmed=replies.is_commit_unconfirmed)
            return
        if (replies.became_idle or replies.completed_count) and not is_deferred:
            self._admission_control.record_statement_end(replies)
        if (
            self._admission_control.quarantine_permit.entry is not None
            and self.response_queue.is_between_statements
            and self._wait_task is None
        ):
            self.endpoint.quarantine.on_batch_end(self._admission_control.quarantine_permit, failed=replies.has_failed)
        if self.pool_handle is not None and self.response_queue.is_between_statements:
            self.pool_handle.names.reconcile(self.state.prepared)
            self.release_pooled_server()
        if self.state.proxy_settings:
            self.apply_route_setting()
        self._reset_placement()
        if self._preflight.stall is not None and self.response_queue.head is None:
            self._preflight.end_stall(self._preflight.stall)
            self._resume()
        elif self.state.prepared_by_sql and self.response_queue.is_idle and self.is_unblocked():
            self._preflight.record_sql_shapes()

    def _identify_pipelined_request(self) -> None:
        if self._is_client_waiting() and (running := self.get_running_statement()) is not None:
            self.timer.request, self.timer.server = m.query(running[0]), self.server

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        if server is self.server:
            self.fall_back()
            self.endpoint.report_outcome(server.target, ProxyContactResult.RESET)
            self._handle_server_loss(reason)

    def _handle_server_loss(self, reason: str, *, commit_unconfirmed: bool = False) -> None:
        stall, retry = self._preflight.stall, self._recovery.retry
        if stall is not None:
            self._preflight.abandon_stall(stall)
        self._recovery.recover(reason, commit_unconfirmed=commit_unconfirmed)
        if stall is not None:
            if retry is not None and not retry.is_sent:
                self._recovery.retry = retry  # the retry must still be read-only
            self._resume()
        self._restore_listen()

    def detach_lost_server(self) -> ServerConnection | None:
        """Drop the server connection and its withheld data, and return it; return None if there is none."""
        server, self.server = self.server, None
        self._withheld_data, self._withheld_s = b"", 0.0
        self._result_recorder = None
        if server is not None:
            server.drop()
        return server

    def abandon_state_check(self, lost_server: ServerConnection) -> None:
        if self._state_check.inspection is not None and not self.client_parser.is_empty:
            asyncio.get_running_loop().call_soon(self._process_client_data, b"")
        self._state_check.on_server_lost(lost_server)

    def forget_sent_messages(self) -> None:
        if self._commit_tracking is not None:
            self._commit_tracking.on_server_lost()
        self._is_forwarding = False

    def wait_for_server(self) -> None:
        self.start_wait_task(self._acquire_server())
