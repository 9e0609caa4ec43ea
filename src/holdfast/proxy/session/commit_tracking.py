"""Commit tracking in a session: a token written to the WAL resolves an in-doubt commit after a server is lost.

See docs/client/outcomes.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.model.commit_token import TokenMessage
from holdfast.model.errors import ProtocolViolationError
from holdfast.model.lsn import Lsn
from holdfast.model.outcome import TransactionOutcome
from holdfast.pgwire import messages as m
from holdfast.proxy.errors import build_loss_response
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import (
    OutgoingMessages,
    StatementKind,
    build_extended_query,
    build_token_messages,
    classify_statement,
    has_parameters,
)
from holdfast.proxy.protocol.connection_loss import ConnectionLoss
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.injected_messages import InjectedMessages, register_injected
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.script import classify_controls


@dataclass(slots=True)
class _ExecutedBatch:
    """Statements executed with the extended query protocol since the last Sync."""

    executed: list[PendingResponse] = field(default_factory=list)
    kinds: list[StatementKind] = field(default_factory=list)
    commit: PendingResponse | None = None
    """The COMMIT that has a token, if any."""

    def has_earlier_transaction_end(self) -> bool:
        """Return whether a transaction ended before the last statement; a token would not cover it."""
        controls = (control for response in self.executed[:-1] for control in classify_controls(response.sql or b""))
        return StatementKind.OTHER in self.kinds and not {
            TransactionControl.COMMIT,
            TransactionControl.ROLLBACK,
        }.isdisjoint(controls)

    def clear(self) -> None:
        self.executed.clear()
        self.kinds.clear()
        self.commit = None


class CommitTracking:
    """Injection of commit tokens into a session's transactions. It is created once commit tracking is enabled."""

    __slots__ = ("_executed_batch", "_session")

    def __init__(self, session: FastPath) -> None:
        self._session = session
        self._executed_batch = _ExecutedBatch()

    def on_server_lost(self) -> None:
        self._executed_batch.clear()

    def track(self, kind: int, response: PendingResponse | None) -> InjectedMessages | None:
        """Return the messages to inject if the client's message commits a transaction."""
        server, response_queue, batch = self._session.server, self._session.response_queue, self._executed_batch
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
        session = self._session
        status, statement_kind = session.response_queue.status, classify_statement(sql)
        if statement_kind is StatementKind.COMMIT and status == m.IN_TRANSACTION:
            messages = [
                *self._build_token_messages(server, response),
                (m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)),
            ]
            return InjectedMessages(register_injected(session.response_queue, messages), response)
        if (
            statement_kind is StatementKind.WRITE
            and status == m.IDLE
            and not session.response_queue.has_ignored_syncs
            and not has_parameters(sql)
        ):
            sync_response = PendingResponse(ResponseState.SYNC, is_converted_query=True)
            messages = [
                *build_extended_query(sql),
                (_FLUSH, None),
                *self._build_token_messages(server, sync_response),
                (m.SYNC_MESSAGE, sync_response),
            ]
            session.state.remove_prepared(b"")  # a simple Query destroys the unnamed statement
            return InjectedMessages(register_injected(session.response_queue, messages), None, replaces_message=True)
        return None

    def _track_execute(self, server: ServerConnection | None, response: PendingResponse) -> InjectedMessages | None:
        batch, response_queue = self._executed_batch, self._session.response_queue
        statement_kind = classify_statement(response.sql) if response.sql is not None else StatementKind.OTHER
        batch.executed.append(response)
        batch.kinds.append(statement_kind)
        if batch.commit is not None:  # two transactions in one batch: one token cannot resolve both
            batch.commit.token = None
        elif (
            statement_kind is StatementKind.COMMIT
            and response_queue.status == m.IN_TRANSACTION
            and server is not None
            and self._is_first_batch()
            and not batch.has_earlier_transaction_end()
        ):
            batch.commit = response
            return InjectedMessages(
                register_injected(self._session.response_queue, self._build_token_messages(server, response)), response
            )
        return None

    def _track_sync(self, server: ServerConnection | None) -> InjectedMessages | None:
        batch = self._executed_batch
        is_transaction = StatementKind.WRITE in batch.kinds and set(batch.kinds) <= {
            StatementKind.WRITE,
            StatementKind.READ,
        }
        if (
            not is_transaction
            or server is None
            or self._session.response_queue.status != m.IDLE
            or not self._is_first_batch()
        ):
            return None
        for executed in batch.executed:
            executed.is_withheld = True
        sync_response = PendingResponse(ResponseState.SYNC)
        return InjectedMessages(
            register_injected(
                self._session.response_queue, [(_FLUSH, None), *self._build_token_messages(server, sync_response)]
            ),
            sync_response,
        )

    def _is_first_batch(self) -> bool:
        """Return whether no earlier batch is pending and nothing in the current batch has failed."""
        response_queue = self._session.response_queue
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
        """Attach a new token to ``response``, and return the messages that write it to the WAL."""
        session = self._session
        response.token = session.endpoint.commit_tracker.create_token(server)
        message = TokenMessage(response.token.text, session.client.build_identity(session.login))
        return build_token_messages(message.to_text())


def record_token_row(session: FastPath, row: bytes) -> None:
    """Record the LSN that the token statement has returned. Raises `ProtocolViolationError` if it is malformed."""
    session.replies.token_row = None
    columns = m.read_data_row(row)
    if session.server is None or not columns or columns[0] is None:
        return
    try:
        lsn = Lsn.parse(columns[0].decode(errors="replace"))
    except ValueError as error:
        raise ProtocolViolationError(f"invalid LSN in response to commit token statement: {error}") from error
    session.endpoint.commit_tracker.record_token_lsn(session.server.target.epoch, lsn)


def is_committing(session: FastPath) -> bool:
    """Return whether the next thing that the server executes is a commit, which must not be canceled."""
    for response in session.response_queue.pending():
        if response.is_simple or response.state in _EXECUTING_REPLIES:
            return response.token is not None or response.is_token_statement or _is_commit(response.sql)
    return False


def send_outcome(
    session: FastPath,
    server: ServerConnection,
    reason: str,
    loss: ConnectionLoss,
    outcome: TransactionOutcome,
    success_response: bytes | None,
) -> bool:
    """Report the outcome of an in-doubt commit; return whether client input must be discarded up to Sync.

    ``success_response`` is the normal response to the commit, if it is known.
    """
    if outcome is TransactionOutcome.COMMITTED:
        session.state.on_ready(m.IDLE, failed=False)
    session.state.on_connection_lost()
    if outcome is TransactionOutcome.COMMITTED and success_response is not None:
        session.client.write(success_response)
        return False
    if outcome is not TransactionOutcome.COMMITTED:
        reported_loss = replace(loss, is_outcome_unknown=False) if outcome is TransactionOutcome.ABORTED else loss
        client, traffic_class = session.client.build_identity(session.login), session.permit.traffic_class
        session.endpoint.record_server_loss(
            client, traffic_class, server.target, reported_loss, idle_in_transaction=False
        )
    session.client.write(build_loss_response(loss, reason, outcome))
    return loss.awaits_sync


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
"""Responses to messages that execute something. The other extended-query messages only prepare execution."""
