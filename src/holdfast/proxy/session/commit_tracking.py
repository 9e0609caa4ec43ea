"""A session whose commits are guarded: what the proxy puts into its transactions, and how their outcome is told."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.model.commit_token import TokenMessage
from holdfast.model.errors import ProtocolViolationError
from holdfast.model.lsn import Lsn
from holdfast.model.outcome import TransactionOutcome
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import (
    OutgoingMessages,
    StatementKind,
    build_committed_response,
    build_extended_query,
    build_token_messages,
    classify_statement,
    has_parameters,
)
from holdfast.proxy.protocol.connection_loss import ConnectionLoss
from holdfast.proxy.protocol.errors import build_loss_response
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.session.stale_results import StaleCachePath
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.script import classify_controls

if TYPE_CHECKING:
    from holdfast.proxy.client import ProxyClient


class InjectedMessages(NamedTuple):
    """What goes to the server in front of the client's message, or in place of it; and how that will be answered."""

    data: bytes
    response: PendingResponse | None
    replaces_message: bool = False
    """The client's message does not go there itself."""


@dataclass(slots=True)
class _ExecutedBatch:
    """What was executed by the extended protocol since the last Sync."""

    executed: list[PendingResponse] = field(default_factory=list)
    kinds: list[StatementKind] = field(default_factory=list)
    commit: PendingResponse | None = None
    """The COMMIT among it that has a token."""

    def has_earlier_transaction_end(self) -> bool:
        """Whether a transaction ended before the last statement: a token would say nothing of that one."""
        controls = (control for response in self.executed[:-1] for control in classify_controls(response.sql or b""))
        return StatementKind.OTHER in self.kinds and not {
            TransactionControl.COMMIT,
            TransactionControl.ROLLBACK,
        }.isdisjoint(controls)

    def clear(self) -> None:
        self.executed.clear()
        self.kinds.clear()
        self.commit = None


class CommitTrackingPath(StaleCachePath):
    """The part of a session's full way that has to do with tokens (`wire.guard`)."""

    __slots__ = ("_executed_batch", "_is_discarding", "_is_resolving_outcome")

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._executed_batch = _ExecutedBatch()
        self._is_discarding = False  # an error was sent: everything up to the client's Sync is ignored
        self._is_resolving_outcome = False  # what became of a transaction; the client waits for that

    @abstractmethod
    def _resume_after_wait(self, server: ServerConnection | None) -> None:
        """What the session waited for has come: a server, or None."""

    # on the way to the server

    def _track_commit(self, kind: int, response: PendingResponse | None) -> InjectedMessages | None:
        """What the client's message needs, if it commits something."""
        server, response_queue, batch = self.server, self._response_queue, self._executed_batch
        if kind == m.QUERY:
            batch.clear()
            if server is None or response is None or response.sql is None or not response_queue.is_between_statements:
                return None
            return self._track_query(server, response, response.sql)
        if kind == m.EXECUTE and response is not None:
            return self._track_execute(server, response)
        if kind == m.SYNC:
            injected = self._track_sync(server)
            batch.clear()
            return injected
        return None

    def _track_query(self, server: ServerConnection, response: PendingResponse, sql: bytes) -> InjectedMessages | None:
        status, statement_kind = self._response_queue.status, classify_statement(sql)
        if statement_kind is StatementKind.COMMIT and status == m.IN_TRANSACTION:
            messages = [
                *self._build_token_messages(server, response),
                (m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)),
            ]
            return InjectedMessages(self._register_injected(messages), response)
        if (
            statement_kind is StatementKind.WRITE
            and status == m.IDLE
            and not self._response_queue.has_ignored_syncs
            and not has_parameters(sql)
        ):
            sync_response = PendingResponse(ResponseState.SYNC, is_converted_query=True)
            messages = [
                *build_extended_query(sql),
                (_FLUSH, None),
                *self._build_token_messages(server, sync_response),
                (m.SYNC_MESSAGE, sync_response),
            ]
            self._state.remove_prepared(b"")  # a simple Query takes the unnamed statement away
            return InjectedMessages(self._register_injected(messages), None, replaces_message=True)
        return None

    def _track_execute(self, server: ServerConnection | None, response: PendingResponse) -> InjectedMessages | None:
        batch, response_queue = self._executed_batch, self._response_queue
        statement_kind = classify_statement(response.sql) if response.sql is not None else StatementKind.OTHER
        batch.executed.append(response)
        batch.kinds.append(statement_kind)
        if batch.commit is not None:  # two transactions in one batch: one token does not tell of both
            batch.commit.token = None
        elif (
            statement_kind is StatementKind.COMMIT
            and response_queue.status == m.IN_TRANSACTION
            and server is not None
            and self._is_first_batch()
            and not batch.has_earlier_transaction_end()
        ):
            batch.commit = response
            return InjectedMessages(self._register_injected(self._build_token_messages(server, response)), response)
        return None

    def _track_sync(self, server: ServerConnection | None) -> InjectedMessages | None:
        batch = self._executed_batch
        is_transaction = StatementKind.WRITE in batch.kinds and set(batch.kinds) <= {
            StatementKind.WRITE,
            StatementKind.READ,
        }
        if not is_transaction or server is None or self._response_queue.status != m.IDLE or not self._is_first_batch():
            return None
        for executed in batch.executed:
            executed.is_withheld = True
        sync_response = PendingResponse(ResponseState.SYNC)
        return InjectedMessages(
            self._register_injected([(_FLUSH, None), *self._build_token_messages(server, sync_response)]), sync_response
        )

    def _is_first_batch(self) -> bool:
        """Whether the end of no other batch is owed, nor has anything failed in this one."""
        response_queue = self._response_queue
        if (
            response_queue.is_skipping
            or response_queue.batch_failed
            or response_queue.is_copying_in
            or response_queue.has_ignored_syncs
        ):
            return False
        return not any(
            response.is_simple or response.state in (ResponseState.SYNC, ResponseState.CALL)
            for response in response_queue.pending()
        )

    def _build_token_messages(self, server: ServerConnection, response: PendingResponse) -> OutgoingMessages:
        """The messages that write a token, which ``owed`` has from now on."""
        response.token = self.endpoint.commit_tracker.create_token(server)
        mark = TokenMessage(response.token.text, self._client.build_identity(self._login))
        return build_token_messages(mark.to_text())

    def _register_injected(self, messages: OutgoingMessages) -> bytes:
        for message, response in messages:
            self._response_queue.on_sent(message[0], response)
        return b"".join(message for message, _ in messages)

    # on the way back

    def _record_token_row(self, row: bytes) -> None:
        """The guard's statement has answered."""
        self._replies.token_row = None
        columns = m.read_data_row(row)
        if self.server is None or not columns or columns[0] is None:
            return
        try:
            lsn = Lsn.parse(columns[0].decode(errors="replace"))
        except ValueError as error:
            raise ProtocolViolationError(f"a server answered the guard of a commit: {error}") from error
        self.endpoint.commit_tracker.record_token_lsn(self.server.target.epoch, lsn)

    @property
    def _is_committing(self) -> bool:
        """Whether the server has nothing to do before a commit, which must not be cancelled."""
        for response in self._response_queue.pending():
            if response.is_simple or response.state in _EXECUTING_REPLIES:
                return response.token is not None or response.is_token_statement or _is_commit(response.sql)
        return False

    # the server is gone

    async def _resolve_outcome(
        self, server: ServerConnection, reason: str, loss: ConnectionLoss, success_response: bytes | None
    ) -> None:
        """Let the client wait until it is known what became of its commit, and tell it that.

        ``normal``: what it gets if it was committed, if that is known.
        """
        self._is_resolving_outcome = True
        try:
            assert loss.token is not None
            outcome = await self.endpoint.commit_tracker.resolve_outcome(
                loss.token, self.endpoint.settings.timeouts.hold_timeout_ms
            )
        finally:
            self._is_resolving_outcome = False
        self._send_outcome(server, reason, loss, outcome, success_response)
        self._resume_after_wait(None)

    def _send_outcome(
        self,
        server: ServerConnection,
        reason: str,
        loss: ConnectionLoss,
        outcome: TransactionOutcome,
        success_response: bytes | None = None,
    ) -> None:
        """What the client is told of a server that is gone; ``outcome`` is that of a guarded commit, else UNKNOWN."""
        if outcome is TransactionOutcome.COMMITTED:
            self._state.on_ready(m.IDLE, failed=False)
        self._state.on_connection_lost()
        if outcome is TransactionOutcome.COMMITTED and success_response is not None:
            self._client.write(success_response)
            return
        if outcome is not TransactionOutcome.COMMITTED:
            reported_loss = replace(loss, is_outcome_unknown=False) if outcome is TransactionOutcome.ABORTED else loss
            client, traffic_class = self._client.build_identity(self._login), self._permit.traffic_class
            self.endpoint.record_server_loss(
                client, traffic_class, server.target, reported_loss, idle_in_transaction=False
            )
        self._is_discarding = loss.awaits_sync
        self._client.write(build_loss_response(loss, reason, outcome))

    def _begin_outcome_resolution(
        self, server: ServerConnection, reason: str, loss: ConnectionLoss
    ) -> Coroutine[None, None, None]:
        """The wait for that; nothing is owed any more."""
        success_response = build_committed_response(tuple(self._response_queue.pending()), self._replies.withheld)
        self._replies.queue = ResponseQueue(loss.status)
        return self._resolve_outcome(server, reason, loss, success_response)


def _is_commit(sql: bytes | None) -> bool:
    return sql is not None and classify_controls(sql) == [TransactionControl.COMMIT]


_FLUSH: Final = m.message(m.FLUSH)
_EXECUTING_REPLIES: Final = frozenset(
    (
        ResponseState.EXECUTE,
        ResponseState.EXECUTE_COPY_IN,
        ResponseState.EXECUTE_COPY_OUT,
        ResponseState.SYNC,
        ResponseState.CALL,
    )
)
"""What the server may be busy with; the other messages of the extended protocol only prepare it."""
