"""How a statement of a session gets into the database: by the quarantine first, then by the gate, then to a server."""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING

from holdfast.admission.deadlines import SessionWait
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.holds import HoldFailedError, release_hold
from holdfast.proxy.pool.pool import Pool, PoolWaiter
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.errors import build_idle_timeout_error, build_statement_timeout_error
from holdfast.proxy.protocol.message_actions import MessageAction
from holdfast.proxy.protocol.response_queue import ResponseState
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.protocol.state_base import EMPTY_SET
from holdfast.proxy.session.state_check import StateCheckingPath
from holdfast.proxy.throttle.admission import AdmissionFuture
from holdfast.sql.class_comment import parse_traffic_class
from holdfast.sql.effects import PinReason

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient

_EXECUTING_MESSAGES = frozenset((m.QUERY, m.EXECUTE))


class AdmissionPath(StateCheckingPath):
    """The waiting of a session, for whatever it may be."""

    __slots__ = ("_fatal_error", "_rejection", "_wait_started_s", "_wait_task")

    _wait_task: asyncio.Task[None] | None
    _rejection: m.ErrorReport | None
    _fatal_error: m.ErrorReport | None
    _withheld_data: bytes
    _is_forwarding: bool
    _wait_started_s: float

    @abstractmethod
    def _fail_statement(self, kind: int, report: m.ErrorReport, batch: bytes = b"") -> MessageAction:
        """Answer a statement with an error of our own; the session goes on.

        ``batch`` is all that was sent, the statement first, where an older answer may be given in its place.
        """

    @abstractmethod
    def _resume_after_wait(self, server: ServerConnection | None) -> None:
        """The wait is over."""

    # what it wants (`holds.Wanted`)

    @property
    def server_parameters(self) -> dict[str, str]:
        """The client's own start-up parameters."""
        return self._login.parameters

    @property
    def pool(self) -> Pool | None:
        """Where its servers come from, if it shares them."""
        return self._pool_handle.pool if self._pool_handle is not None else None

    @property
    def traffic_class(self) -> str:
        """The class that the policy gave it when it last asked to be let in."""
        return self._permit.traffic_class

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """What a server must be told."""
        return self._build_replay_steps(server, self._response_queue.status)

    def _build_replay_steps(self, server: ServerConnection, status: int) -> list[ReplayStep]:
        if self._pool_handle is not None:
            return self._pool_handle.get_replay_steps(self._state, server, status)
        return self._state.build_replay(status)

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""
        self._state.stale = self._state.substituted = frozenset(names) or EMPTY_SET

    # for a server

    def _wait_for_server_in_task(self, data: bytes, waiter: PoolWaiter) -> None:
        self._record_request(data)
        self._client_parser.append(data)
        self._start_wait_task(self._acquire_server(waiter))
        pool = self.pool
        if self._wait_task is not None and pool is not None:
            self._wait_task.add_done_callback(lambda task: self._abandon_waiter(waiter, pool))

    def _abandon_waiter(self, waiter: PoolWaiter, pool: Pool) -> None:
        release_hold(self.endpoint, waiter, self.traffic_class)
        waiter.abandon(pool)

    def _queue_for_admission(self) -> bool:
        admission = self.endpoint.admission
        if self._permit.is_admitted or self._permit_version != admission.version or admission.try_admit(self._permit):
            return False
        decision = admission.enqueue(self._permit)
        if isinstance(decision, m.ErrorReport):
            self._on_admission_rejected(decision)
        else:
            self._admission_future = decision
            decision.add_done_callback(self._on_admission_result)
        return True

    def _on_admission_result(self, future: AdmissionFuture) -> None:
        if self._admission_future is not future:  # a task waits for it
            return
        self._admission_future, refusal = None, future.result()
        if refusal is not None:
            self._on_admission_rejected(refusal)
        elif not self.resume_after_admission():
            self._resume_on_general_path()

    def _on_admission_rejected(self, refusal: m.ErrorReport) -> None:
        self.endpoint.counters.record_shed(self._permit.traffic_class)
        self._rejection = refusal
        self._resume_on_general_path()

    def _resume_on_general_path(self) -> None:
        data = self._fast_batch.data
        self._fast_batch.reset()
        self._is_fast_path_ready = False
        self._process_client_data(data)

    def _wait_for_admission_in_task(self, data: bytes, future: AdmissionFuture) -> None:
        self._record_request(data)
        self._client_parser.append(data)
        self._start_wait_task(self._await_admission(future))

    def _reject_after_pool_timeout(self, data: bytes) -> None:
        self._rejection = self.endpoint.record_wait_timeout(self.pool, self.traffic_class)
        self._process_client_data(data)

    async def _acquire_server(self, waiter: PoolWaiter | None = None) -> None:
        server: ServerConnection | None = None
        requested_s = time.time()
        try:
            server = await self.endpoint.acquire(self, waiter=waiter)
        except HoldFailedError as ended:
            self._rejection = ended.report
        except ServerRefusedError as refused:
            self._wait_task = None
            self.terminate(replace(refused.report, severity="FATAL"))
            return
        if server is not None and self._permit.is_admitted:
            is_admitted = self._permit.restart_timer(time.monotonic() * 1000)
            # After a slow login it asks again. Not after a wait for others' connections: that could go on for ever.
            if not is_admitted and server.connected_at_s >= requested_s:
                self.endpoint.admission.defer(self._permit)
        self._resume_after_wait(server)

    def on_hold_started(self) -> None:
        """Its place is of no use without a server, and clients of other databases may wait for it."""
        self.endpoint.admission.defer(self._permit)

    # for the console

    @property
    def login(self) -> StartupMessage:
        """What the client logged in with."""
        return self._login

    @property
    def client(self) -> ProxyClient:
        """Its connection."""
        return self._client

    @property
    def reported_parameters(self) -> Mapping[str, str]:
        """The parameters that the client was told."""
        return self._replies.reported_parameters

    @property
    def last_statement_at_s(self) -> float:
        """When its last statement began, in seconds since 1970; before its login if none did."""
        return time.time() - time.monotonic() + max(self._permit.since_ms, self._statement_started_ms) / 1000

    # for `deadlines`

    def get_server_wait(self) -> SessionWait | None:
        """What it waits for at its server; None: nothing, or it is the proxy or a slow reader that keeps it waiting."""
        if self.server is None or self._withheld_data or self._is_client_backlogged:
            return None
        response_queue, start_times = self._response_queue, (self._permit.since_ms, self._statement_started_ms)
        if self._fast_batch.data or response_queue.head is not None or self._deferred_response:
            batch = takewhile(lambda response: response.state is not ResponseState.SYNC, response_queue.pending())
            statements = max(1, sum(response.state is ResponseState.EXECUTE for response in batch))
            text, _ = self.get_running_statement() or (b"", 0.0)
            return SessionWait((start_times, response_queue.head), statements, text)
        is_idle = response_queue.is_between_statements and self._wait_task is None
        return SessionWait(start_times, 0) if is_idle and response_queue.status != m.IDLE else None

    def may_change_application_name(self) -> bool:
        """Whether what is under way may change its application_name, of which the server tells only afterwards."""
        self.fall_back()
        texts = (
            text for response in self._response_queue.pending() for text in (response.sql, *response.values) if text
        )
        return any(b"application_name" in text.lower() for text in texts)

    def terminate_on_timeout(self, limit: str, *, is_idle: bool) -> bool:
        """End the session for a ``limit``, which is in words; False: it commits, and that has no limit."""
        self.fall_back()
        if self._is_committing:
            return False
        may_commit = (
            self.server is not None
            and self.server.target.is_primary
            and classify_connection_loss(self._response_queue).is_outcome_unknown
        )
        report = (
            build_idle_timeout_error(limit) if is_idle else build_statement_timeout_error(limit, may_commit=may_commit)
        )
        self.terminate(None if self._replies.inside_frame else report)
        return True

    # waiting

    def _start_wait_task(self, wait_coro: Coroutine[None, None, None]) -> None:
        self._wait_started_s = time.monotonic()
        self._wait_task = asyncio.get_running_loop().create_task(wait_coro)
        self._wait_task.add_done_callback(self._on_wait_done)

    def _on_wait_done(self, task: asyncio.Task[None]) -> None:
        self._stats.wait_ms += (time.monotonic() - self._wait_started_s) * 1000
        if not task.cancelled() and task.exception() is not None:
            self.terminate(None)  # what nobody foresaw: a client that is told nothing waits for ever
            task.result()  # so the event loop tells of it

    @property
    def waiting_since_s(self) -> float | None:
        """Since when its statement has waited to be sent, on the monotonic clock; None: none waits."""
        if self._waiter is not None:
            return self._waiter.since_s
        if self._admission_future is not None:
            return self._permit.since_ms / 1000
        return self._wait_started_s if self._wait_task is not None else None

    def _cancel_wait(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        if self._response_queue.head is None:  # else it is the place of what runs before
            self.endpoint.admission.withdraw(self._permit)
        self._release_quarantine_permit()

    @property
    def _has_locks(self) -> bool:
        """Whether others may wait for what the session has open."""
        response_queue = self._response_queue
        if response_queue.status != m.IDLE or PinReason.ADVISORY_LOCK in self._state.pins:
            return True
        return response_queue.in_batch and (
            response_queue.has_executed
            or any(response.state is ResponseState.EXECUTE for response in response_queue.pending())
        )

    def _release_quarantine_permit(self) -> None:
        """Of what the session has let in, or waits for, nothing is to be learnt."""
        self.endpoint.quarantine.release(self._quarantine_permit)

    def _reject_statement(self, kind: int, report: m.ErrorReport, batch: bytes = b"") -> MessageAction:
        """Refuse a statement.

        In a transaction the session ends: else the rest of it could be committed without the statement. So it does in
        the middle of a batch, of which the server has the beginning.
        """
        if self._response_queue.is_between_statements and self._response_queue.status != m.IN_TRANSACTION:
            return self._fail_statement(kind, report, batch)
        self._fatal_error = m.fatal(report.sqlstate, report.text, detail=report.detail, hint=report.hint)
        return MessageAction.END

    def _check_quarantine(self, kind: int, buffer: bytes, start: int, end: int) -> MessageAction:
        """A suspect waits for its turn; whoever has something open that others may wait for does not wait himself."""
        if self._response_queue.status == m.IN_FAILED_TRANSACTION:
            return MessageAction.FORWARD  # nothing runs there
        sql = self._requests.get_sql(kind, buffer, start, end)
        may_wait, is_executed, is_first = (
            not self._has_locks,
            kind in _EXECUTING_MESSAGES,
            self._response_queue.is_between_statements,
        )
        decision = self.endpoint.quarantine.request_admission(
            self._quarantine_permit, sql, self._permit, may_wait=may_wait, is_executed=is_executed, is_first=is_first
        )
        if decision is None:
            return MessageAction.FORWARD
        if isinstance(decision, m.ErrorReport):
            self.endpoint.counters.record_shed(self._permit.traffic_class)
            return self._reject_statement(kind, decision, buffer[start:])
        self.release_pooled_server()
        self._start_wait_task(self._await_admission(decision))
        return MessageAction.QUEUE

    def _classify(self, kind: int, buffer: bytes, start: int, end: int) -> None:
        """Before a statement asks for a server and a place: whose they are to be."""
        admission = self.endpoint.admission
        text = self._requests.get_sql(kind, buffer, start, end) if admission.allows_class_comments else None
        requested_class = parse_traffic_class(text) if text else ""
        if requested_class or self._permit_version != admission.version:
            self._renew_permit(requested_class)

    def _request_admission(self, kind: int, buffer: bytes, start: int) -> MessageAction:
        """Ask for a place; whoever has something open that others may wait for is let in without."""
        admission = self.endpoint.admission
        if admission.try_admit(self._permit, force=self._has_locks):
            return MessageAction.FORWARD
        self.release_pooled_server()  # nobody keeps a shared server while he waits to be let in
        future = admission.enqueue(self._permit)
        if isinstance(future, m.ErrorReport):
            self.endpoint.counters.record_shed(self._permit.traffic_class)
            return self._fail_statement(kind, future, buffer[start:])
        self._start_wait_task(self._await_admission(future))
        return MessageAction.QUEUE

    async def _await_admission(self, future: AdmissionFuture) -> None:
        self._rejection = await future
        if self._rejection is not None:
            self.endpoint.counters.record_shed(self._permit.traffic_class)
        if self.server is None and self._pool_handle is None:
            self.endpoint.admission.defer(self._permit)
        self._resume_after_wait(None)

    def _record_statement_start(self) -> None:
        """A statement begins inside of an open transaction."""
        if self._response_queue.status != m.IDLE and self._response_queue.is_between_statements:
            self._statement_started_ms = time.monotonic() * 1000
            self._permit.mark_active(self._statement_started_ms)

    def _record_statement_end(self, replies: ResponseTracker) -> None:
        """Statements have ended, maybe with their transaction."""
        if replies.completed_count > replies.became_idle:
            self._permit.mark_idle(time.monotonic() * 1000, replies.completed_count - replies.became_idle)
        if replies.became_idle:
            self.endpoint.admission.release(self._permit)

    def release_idle_server(self) -> bool:
        """Give up the server if nothing is under way on it, also while a statement waits for leave to begin there.

        Returns whether nothing is under way. A session with something that cannot be moved keeps its server.
        """
        server = self.server
        if server is None:
            return True
        if (
            self._fast_batch.data
            or not self._response_queue.is_idle
            or self._withheld_data
            or self._inspection
            or not server.is_settled
        ):
            return False
        self.fall_back()
        if self._state.pins or self._replies.inside_frame:
            return True
        self.server, self._is_forwarding = None, False
        self._requests.clear_portals()
        server.close()
        return True
