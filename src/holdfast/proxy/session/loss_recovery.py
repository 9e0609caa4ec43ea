"""Recovery of a session from the loss of its server connection."""

from __future__ import annotations

import time
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

import structlog

from holdfast.model.outcome import TransactionOutcome
from holdfast.pgwire import messages as m
from holdfast.proxy.errors import (
    build_loss_error,
    build_loss_response,
    build_pinned_session_error,
    make_fatal,
)
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import build_committed_response
from holdfast.proxy.protocol.connection_loss import ConnectionLoss, classify_connection_loss, is_session_error
from holdfast.proxy.protocol.request_timer import HELD
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue
from holdfast.proxy.session.admission import SessionAdmission
from holdfast.proxy.session.commit_tracking import (
    apply_synthesized,
    build_lost_state_error,
    may_have_untracked_effects,
    send_outcome,
)
from holdfast.proxy.session.fast_path import FastPath, SessionPhase
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.read_only_transaction import ReadOnlyTransaction
from holdfast.proxy.session.read_retry import ReadRetry, is_retryable
from holdfast.proxy.session.survivable_errors import has_survivable_errors
from holdfast.proxy.session.transaction_replay import ReplayHost, prepare_replay

log = structlog.get_logger(__name__)

_IDLE_SESSION_TIMEOUT: Final = "57P05"
_RECOVERY_CONFLICT: Final = "40001"


class RecoveryHost(ReplayHost, Protocol):
    """The parts of a session's general path that a recovery drives."""

    is_discarding: bool

    @property
    def is_waiting(self) -> bool: ...

    @property
    def standby_transaction(self) -> ReadOnlyTransaction | None: ...

    def detach_lost_server(self) -> ServerConnection | None: ...

    def abandon_state_check(self, lost_server: ServerConnection) -> None: ...

    def forget_sent_messages(self) -> None: ...

    def wait_for_server(self) -> None: ...

    def start_wait_task(self, wait: Coroutine[None, None, None], phase: SessionPhase) -> None: ...

    def end_wait(self) -> None: ...

    def terminate(self, report: m.ErrorReport | None) -> None: ...


class LossRecovery:
    """The response of one session to a lost server, and the state that remains from it."""

    __slots__ = ("_admission_control", "_host", "_session", "retry", "unreported_loss")

    def __init__(self, session: FastPath, host: RecoveryHost, admission_control: SessionAdmission) -> None:
        self._session = session
        self._host = host
        self._admission_control = admission_control
        self.retry: ReadRetry | None = None
        self.unreported_loss: str | None = None
        """The reason why an idle transaction was lost, until the client has been told."""

    def forward_fatal_error(self, report: m.ErrorReport | None) -> bool:
        """End the session with the server's own error if that was meant for it; return whether it was."""
        session, host = self._session, self._host
        server = session.server
        if report is None or server is None or not is_session_error(report):
            return False
        if report.sqlstate == _IDLE_SESSION_TIMEOUT and session.pool_handle is not None and not session.state.pins:
            return False  # the connection had been idle in the pool
        if report.sqlstate == _RECOVERY_CONFLICT and (self._may_retry(server) or host.standby_transaction):
            return False
        session.server = None
        server.drop()
        host.terminate(report)
        return True

    def recover(self, reason: str, *, commit_unconfirmed: bool) -> None:
        """Drop the server, then retry the read, resolve the commit, replay the transaction or report the loss."""
        session, host = self._session, self._host
        server = host.detach_lost_server()
        if server is None:
            return
        session.timer.enter(HELD, time.monotonic())
        is_abort_final = not may_have_untracked_effects(session)
        host.abandon_state_check(server)
        if (transaction := host.standby_transaction) is not None:
            transaction.on_server_lost()
        session.endpoint.record_lost_statement(server, session.permit)
        may_retry = self._may_retry(server) and not commit_unconfirmed
        if not host.is_waiting:  # otherwise the permits belong to the waiting statement
            self._admission_control.release_query_permits()
            session.endpoint.admission.release_lost(session.permit)
        session.endpoint.counters.servers_lost += 1
        if host.replay is not None and host.replay.interrupt():
            return
        if session.replies.inside_frame:
            log.warning("client.aborted", reason="the server was lost in the middle of a partly forwarded message")
            session.client.abort()
            return
        response_queue = session.response_queue
        idle_in_transaction = response_queue.is_between_statements and response_queue.status == m.IN_TRANSACTION
        loss = classify_connection_loss(response_queue, commit_unconfirmed=commit_unconfirmed)
        session.requests.clear_portals()
        if transaction is not None:
            loss = replace(loss, is_outcome_unknown=False)
        host.forget_sent_messages()
        replay = prepare_replay(session, host, server, loss)
        if may_retry:
            self._retry_read(server, reason)
            return
        self.retry, host.replay = None, None if host.is_discarding else replay
        if loss.token is not None and not host.is_waiting and not session.state.pins:
            session.replies.queue = ResponseQueue(loss.status)
            resolution = self._resolve_outcome(server, reason, loss, tuple(response_queue.pending()), is_abort_final)
            host.start_wait_task(resolution, SessionPhase.RESOLVING_OUTCOME)
            return
        session.replies.queue = ResponseQueue(loss.status)
        announce = partial(self._announce_loss, server, reason, loss, idle_in_transaction)
        if host.replay is None or not host.replay.try_start(announce):
            announce()

    def _announce_loss(
        self, server: ServerConnection, reason: str, loss: ConnectionLoss, idle_in_transaction: bool
    ) -> None:
        session, host = self._session, self._host
        session.state.on_connection_lost()
        session.endpoint.record_server_loss(
            session.client.build_identity(session.login),
            host.traffic_class,
            server.target,
            loss,
            idle_in_transaction=idle_in_transaction,
        )
        if pins := list_fatal_pins(session):
            host.terminate(build_pinned_session_error(loss, reason, pins))
            return
        has_lost_work = bool(loss.responses) or loss.status != m.IDLE
        if has_lost_work and not has_survivable_errors(session):
            host.terminate(make_fatal(build_loss_error(loss, reason), session.replies.fatal))
            return
        if idle_in_transaction or loss.responses:  # otherwise an earlier loss may still be unreported
            self.unreported_loss = reason if idle_in_transaction else None
        host.is_discarding = loss.awaits_sync
        session.client.write(build_loss_response(loss, reason))
        session.client.pause_reading(False)

    def _may_retry(self, lost_server: ServerConnection) -> bool:
        session, host = self._session, self._host
        if session.read_router is not None and session.retryable_batch is session.read_router.lost_batch:
            return False
        return not host.is_waiting and is_retryable(session, lost_server, self.retry)

    def _retry_read(self, lost_server: ServerConnection, reason: str) -> None:
        """Retry in a task, so that other connections to the same server are known to be lost by then."""
        session, host = self._session, self._host
        self.retry = ReadRetry(session, lost_server, reason, self.retry)
        session.replies.queue = ResponseQueue(m.IDLE)
        session.state.on_connection_lost()
        session.endpoint.counters.reads_retried += 1
        session.client_parser.append(self.retry.data)
        host.wait_for_server()

    async def _resolve_outcome(
        self,
        server: ServerConnection,
        reason: str,
        loss: ConnectionLoss,
        pending: tuple[PendingResponse, ...],
        is_abort_final: bool,
    ) -> None:
        session, host = self._session, self._host
        assert loss.token is not None
        success_response = build_committed_response(pending)
        timeout_ms = session.endpoint.settings.timeouts.hold_timeout_ms
        outcome = await session.endpoint.commit_tracker.resolve_outcome(loss.token, timeout_ms)
        if outcome is TransactionOutcome.ABORTED and not is_abort_final:
            outcome = TransactionOutcome.UNKNOWN
        elif outcome is TransactionOutcome.COMMITTED and success_response is not None:
            apply_synthesized(session, pending)
        session.replies.has_written = False

        def announce() -> None:
            host.is_discarding = send_outcome(session, server, reason, loss, outcome, success_response, host.terminate)
            if (error := build_lost_state_error(session, reason, loss)) is not None:
                host.terminate(error)

        host.end_wait()
        if host.replay is None or not host.replay.try_start(announce, outcome):
            announce()
            host.resume_input()
