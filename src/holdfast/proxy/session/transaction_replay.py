"""Replay of a transaction whose primary was lost (docs/client/replay.md).

The recorded requests pass through the session's general path again, and so through admission, name translation and
commit tracking. Meanwhile the client's input is held, and the session's output is compared with the record instead of
being sent. No message that can commit is passed to the session until all of the record has matched.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

import structlog

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.client_identity import ClientIdentity
from holdfast.model.outcome import TransactionOutcome
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.holds import HoldFailedError, ServerRequester
from holdfast.proxy.endpoint.replay_tracker import ReplayResult
from holdfast.proxy.net.limits import HELD_BYTES_MAX
from holdfast.proxy.net.streams import ByteSink
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, send_cancel
from holdfast.proxy.protocol.connection_loss import ConnectionLoss
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ReplayPlan, normalize, plan_replay
from holdfast.proxy.protocol.request_timer import HELD
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES, ResponseQueue
from holdfast.proxy.protocol.transaction_record import TransactionRecord
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.fast_path import FastPath, SessionPhase
from holdfast.sql.commit_settings import SKIPS_WAIT

log = structlog.get_logger(__name__)


class ReplayHost(ServerRequester, Protocol):
    """The parts of a session's general path that a replay drives."""

    replay: TransactionReplay | None

    def resume_input(self, server: ServerConnection | None = None) -> asyncio.Task[None] | None:
        """Attach ``server`` and process the buffered input; return the task for which a statement then waits."""

    def abandon_exchange(self) -> None:
        """End any wait, and forget the exchange in progress."""


def apply_replay_policy(session: FastPath) -> None:
    """Start or stop recording the session's transactions. One that is in progress is not recorded."""
    endpoint, login = session.endpoint, session.login
    if endpoint.kind is EndpointKind.WRITE and endpoint.routing.policy.allows_replay(login.user, login.database):
        if session.record is None:
            session.record, session.state.previous_prepared = TransactionRecord(endpoint.replays.memory), {}
            if session.fast_batch.data or not session.response_queue.is_idle:
                session.record.discard(IneligibleReason.SESSION_STATE)
    elif session.record is not None:
        session.record.clear()
        session.record = session.state.previous_prepared = None


def prepare_replay(
    session: FastPath, host: ReplayHost, server: ServerConnection, loss: ConnectionLoss
) -> TransactionReplay | None:
    """Consume the session's record; return None if it has none, or the loss of ``server`` interrupted nothing."""
    record, queue = session.record, session.response_queue
    if record is None:
        return None
    if not queue.is_between_statements:
        record.add_response(b"", session.sent_s, time.monotonic())
    is_interrupted = any(response.needs_error for response in loss.responses) or (
        loss.status != m.IDLE  # a failed transaction can continue only from a savepoint
        and (queue.status == m.IN_TRANSACTION or any(b"SAVEPOINT\0" in part for part in record.responses))
    )
    replay = None
    if is_interrupted and server.target.is_primary:
        replay = TransactionReplay(session, host, server, loss, _plan(session, record, server, loss))
    record.clear()
    return replay


def _plan(
    session: FastPath, record: TransactionRecord, server: ServerConnection, loss: ConnectionLoss
) -> ReplayPlan | IneligibleReason:
    routing, target = session.endpoint.routing, server.target
    committed = routing.primary_state.committed if routing.primary_state is not None else None
    may_be_async = routing.policy.allows_async_commit or target.is_remote
    if (
        committed is None
        or committed.quorum.num_sync == 0
        or (committed.epoch != target.epoch and may_be_async)  # its quorum is not known
        or (session.requests.commit_flags | server.commit_flags) & SKIPS_WAIT
    ):
        return IneligibleReason.DURABILITY
    if record.discard_reason is not None:
        return record.discard_reason
    if session.state.pins or not record.requests:
        return IneligibleReason.SESSION_STATE
    if record.execution_s * 1000 > ProxyTimeouts().max_replay_execution_ms:
        return IneligibleReason.DURATION
    prepared, _ = session.state.get_previous_prepared()
    return plan_replay(
        b"".join(record.requests), b"".join(record.responses), prepared, is_committing=loss.token is not None
    )


class _DivertedClient:
    """A `ClientConnection` that passes the session's output to a function."""

    def __init__(self, client: ClientConnection, receive: Callable[[bytes], None]) -> None:
        self._client, self._receive = client, receive
        self.output: ByteSink = self

    @property
    def transport(self) -> asyncio.Transport | None:
        return self._client.transport

    def build_identity(self, login: StartupMessage) -> ClientIdentity:
        return self._client.build_identity(login)

    def write(self, data: bytes) -> None:
        self._receive(data)

    def pause_reading(self, pause: bool) -> None:
        self._client.pause_reading(pause)

    def close(self, report: m.ErrorReport | None = None) -> None:
        self._client.close(report)

    def abort(self) -> None:
        self._client.abort()


class TransactionReplay:
    """One interrupted transaction, from the loss of its server until it continues or its client is told."""

    def __init__(
        self,
        session: FastPath,
        host: ReplayHost,
        server: ServerConnection,
        loss: ConnectionLoss,
        plan: ReplayPlan | IneligibleReason,
    ) -> None:
        self._session, self._host, self._client = session, host, session.client
        self._lost_target, self._loss, self._plan = server.target, loss, plan
        self._lost_at_s = time.time()
        timeout_s = session.endpoint.settings.timeouts.hold_timeout_ms / 1000
        self._deadline_s = asyncio.get_running_loop().time() + timeout_s
        self._prepared_at_loss = dict(session.state.prepared), dict(session.state.shapes)
        self._report_loss: Callable[[], None] = lambda: None
        self._task: asyncio.Task[None] | None = None
        self._expected: deque[bytes] = deque()
        self._has_output = asyncio.Event()
        self._unsent = self._held_input = b""
        self._may_commit = False  # the session has been given the unanswered requests
        self._failure: ReplayResult | IneligibleReason | None = None

    def try_start(self, report_loss: Callable[[], None], outcome: TransactionOutcome | None = None) -> bool:
        """Start the replay, which calls ``report_loss`` if it fails. Return False if the caller must report the loss.

        ``outcome`` is the result of resolving an in-doubt commit.
        """
        session, plan = self._session, self._plan
        if self._loss.is_outcome_unknown and outcome is not TransactionOutcome.ABORTED:
            plan = IneligibleReason.OUTCOME_UNKNOWN
        if isinstance(plan, IneligibleReason):
            self._host.replay = None
            if outcome is not TransactionOutcome.COMMITTED:
                self._count(plan)
            return False
        self._report_loss, self._held_input = report_loss, session.client_parser.take()
        self._reset_session(m.IDLE, *session.state.get_previous_prepared())
        self._expected.extend(response for exchange in plan.exchanges for response in exchange.responses)
        self._unsent = plan.unanswered + plan.remainder
        session.client = _DivertedClient(self._client, self._compare)
        if session.record is not None:
            session.record.discard(IneligibleReason.ALREADY_REPLAYED)
        self._task = asyncio.get_running_loop().create_task(self._run(plan))
        self._task.add_done_callback(self._on_task_done)
        return True

    def intercept(self, data: bytes) -> bool:
        """Hold the client's ``data``. Return whether the session must refrain from processing input."""
        if self._task is None:
            return False
        self._held_input += data
        if len(self._held_input) > HELD_BYTES_MAX:
            self._client.pause_reading(True)
        return bool(data) or self._failure is not None

    def interrupt(self, *, is_rejection: bool = False) -> bool:
        """End the replay early. Return True if it will report the original loss, and False if the session continues.

        The original error says that nothing was committed. That is certain until the unanswered requests are passed
        on, and if one of them is rejected, because only the last can commit.
        """
        if self._task is None:
            return False
        if self._failure is None and self._may_commit and not is_rejection:
            self._succeed()
            return False
        self._fail(ReplayResult.ABANDONED)
        return True

    def cancel(self) -> bool:
        """Handle a cancel request; return whether a statement of the replay has to be canceled."""
        if self._task is None:
            self._plan = IneligibleReason.CANCELED
        is_client_waiting = bool(self._loss.responses or self._held_input)
        return is_client_waiting and self.interrupt()

    async def _run(self, plan: ReplayPlan) -> None:
        session = self._session
        try:
            async with asyncio.timeout_at(self._deadline_s):
                server = await self._acquire_new_primary()
                if server is None:
                    self._fail(IneligibleReason.NO_FAILOVER)
                    return
                if session.endpoint.routing.may_have_lost_commits(self._lost_target, server.target):
                    server.close()
                    self._fail(IneligibleReason.DURABILITY)
                    return
                self._host.resume_input(server)
                await self._repeat_exchanges(plan)
                if self._failure is None and self._host.replay is self:
                    self._may_commit, self._unsent = True, plan.remainder
                    await self._send(plan.unanswered)
        except (TimeoutError, HoldFailedError, ServerRefusedError):
            server = session.server
            if self._failure is None and self._may_commit:
                self._succeed()
                return
            self._give_up()
            if server is not None:  # a backend that waits for a lock does not notice a closed connection
                timeout_ms = session.endpoint.settings.timeouts.server_connect_timeout_ms
                await send_cancel(server, timeout_ms, lambda: session.endpoint.get_drop_reason(server) is None)
        else:
            self._succeed()

    async def _acquire_new_primary(self) -> ServerConnection | None:
        """Return a connection to the primary of another epoch, or None if the former one accepts a login.

        The error with which the connection ended does not tell: a shutdown and pg_terminate_backend() both send 57P01.
        """
        endpoint = self._session.endpoint
        if (probe := await endpoint.connect(self._lost_target, self._host)) is not None:
            probe.close()
            return None
        while (server := await endpoint.acquire(self._host)).target.epoch == self._lost_target.epoch:
            server.close()
            if server.connected_at_s > self._lost_at_s:  # an older, pooled connection may be about to fail as well
                return None
        return server

    async def _repeat_exchanges(self, plan: ReplayPlan) -> None:
        """Send one batch at a time, because the statements after a failed BEGIN would commit on their own."""
        loop, remaining_s = asyncio.get_running_loop(), ProxyTimeouts().max_replay_execution_ms / 1000
        for exchange in plan.exchanges:
            later_count = len(self._expected) - len(exchange.responses)
            await self._send(exchange.request)
            deadline_s = loop.time() + remaining_s
            async with asyncio.timeout_at(deadline_s):
                while len(self._expected) > later_count:
                    self._has_output.clear()
                    await self._has_output.wait()
            remaining_s = deadline_s - loop.time()

    async def _send(self, data: bytes) -> None:
        """Pass ``data`` to the session, and wait while it is queued for admission or a pooled connection."""
        self._session.client_parser.append(data)
        while self._host.replay is self and (wait_task := self._host.resume_input()) is not None:
            await asyncio.wait((wait_task,))

    def _compare(self, data: bytes) -> None:
        """Match the session's output against the record, and send the client whatever follows it."""
        if self._failure is not None:
            return
        self._has_output.set()
        for kind, start, end in iter_messages(data):
            if kind in ASYNC_MESSAGES:
                if kind != m.NOTICE or not self._expected:  # the client has received the notices before
                    self._client.write(data[start:end])
            elif not self._expected:
                self._client.write(data[start:])
                self._succeed()
                return
            elif normalize(data[start:end]) == self._expected[0]:
                self._expected.popleft()
            else:
                self._fail(ReplayResult.MISMATCHED)
                return

    def _succeed(self) -> None:
        if self._failure is None and self._detach(ReplayResult.REPLAYED):
            self._session.client_parser.append(self._unsent + self._held_input)
            asyncio.get_running_loop().call_soon(self._host.resume_input)
            if self._task is not None:
                self._task.cancel()

    def _fail(self, failure: ReplayResult | IneligibleReason) -> None:
        """Stop the replay. `_give_up` follows in a callback, because the session may be processing a message."""
        self._failure = self._failure or failure
        if self._task is not None:
            self._task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._give_up()
        if not task.cancelled():
            task.result()  # re-raise, so that the event loop logs it

    def _give_up(self) -> None:
        """Roll back, and put the session into the state that it would have without a replay."""
        session = self._session
        if not self._detach(self._failure or ReplayResult.ABANDONED) or session.phase is SessionPhase.CLOSED:
            return
        self._reset_session(self._loss.status, *self._prepared_at_loss)
        session.client_parser.take()
        session.client_parser.append(self._held_input)
        session.timer.enter(HELD, time.monotonic())  # the error is the service's, whatever its SQLSTATE
        self._report_loss()
        self._host.resume_input()

    def _reset_session(self, status: int, prepared: dict[bytes, bytes], shapes: dict[bytes, bytes]) -> None:
        """Drop the server connection, if any, which rolls back its transaction, and forget that transaction."""
        session = self._session
        if session.server is not None:
            session.server.drop()
        session.server, session.rejection, session.retryable_batch = None, None, b""
        session.replies.queue = ResponseQueue(status)
        self._host.abandon_exchange()
        session.endpoint.admission.release_unused(session.permit)
        session.requests.clear_portals()
        session.activity.clear()
        session.state.on_connection_lost()
        session.replace_prepared(prepared, shapes)
        if session.record is not None:
            session.record.clear()

    def _detach(self, result: ReplayResult | IneligibleReason) -> bool:
        """Give the session back to its client; return False if that has happened before."""
        if self._host.replay is not self:
            return False
        self._host.replay, self._session.client = None, self._client
        self._count(result)
        return True

    def _count(self, result: ReplayResult | IneligibleReason) -> None:
        login = self._session.login
        self._session.endpoint.replays.results[result] += 1
        if result is not ReplayResult.REPLAYED:
            log.info("transaction.not_replayed", reason=result.value, user=login.user, database=login.database)
