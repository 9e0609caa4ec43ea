"""Commit tracking in a session: a token written to the WAL resolves an in-doubt commit after a server is lost.

The COMMIT of a block is tracked, and a batch of writes outside a block. See docs/client/outcomes.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import TransactionControl
from holdfast.core.sql.script import classify_controls
from holdfast.proxy.endpoint.token_source import IssuedToken
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.commit_tracking import (
    OutgoingMessages,
    StatementKind,
    TokenForm,
    Writes,
    build_autocommit_token,
    build_extended_query,
    build_hidden_sync,
    build_token_call,
    build_token_messages,
    classify_statement,
    find_commit_token,
    writes_at_commit,
)
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseState
from holdfast.proxy.protocol.stateful_objects import NOTIFIES, WRITES_REMOTELY
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.server_links import ServerLinks


@dataclass(slots=True)
class _ExecutedBatch:
    """Statements executed with the extended query protocol since the last Sync."""

    last: PendingResponse | None = None
    writes_at_commit: bool = False
    has_transaction_end: bool = False
    """True if a transaction has ended, so that a later token would not cover the whole batch."""
    token: CommitToken | None = None
    """A token that was written before the batch. It is valid only for the batch's first statement."""
    commit: PendingResponse | None = None
    """The COMMIT that has a token, if any."""
    forms: set[TokenForm] = field(default_factory=set)
    """The tokens that the statements need if they turn out to run outside a block."""


class CommitTracking:
    """Injection of commit tokens into a session's transactions. It is created when the session first needs it."""

    __slots__ = ("_batch", "_build_token_content", "_exchange", "_links", "_sent_token")

    def __init__(self, exchange: Exchange, links: ServerLinks, build_token_content: Callable[[bytes], bytes]) -> None:
        self._exchange = exchange
        self._links = links
        self._build_token_content = build_token_content
        self._batch = _ExecutedBatch()
        self._sent_token: IssuedToken | None = None

    def track(
        self, kind: int, response: PendingResponse | None, buffer: bytes, start: int, token: IssuedToken | None = None
    ) -> bytes:
        """Return the messages to send before the client's message at ``start``; empty unless that needs a token.

        ``response`` is the message's entry for the response queue, and may be changed. If it becomes a converted query,
        the caller must send a Sync instead of the message. ``token`` is the one that was already sent, if the batch
        comes from the fast path.
        """
        if self._exchange.queue.is_between_statements:  # the Sync of a rejected batch is discarded unseen
            self._batch = _ExecutedBatch()
        batch = self._batch
        if kind in (m.QUERY, m.SYNC):
            self._batch = _ExecutedBatch()
        server = self._links.server
        if server is None or not server.backend_state.token_argument_count or self._exchange.state.pins:
            batch.has_transaction_end = True
            batch.forms.add(TokenForm.NONE)
            return b""
        self._sent_token = token
        if response is not None and kind in (m.QUERY, m.SYNC) and self._exchange.queue.status == m.IDLE:
            is_malformed = kind == m.QUERY and not buffer.startswith(m.query(response.sql or b""), start)
            return b"" if is_malformed else self._track_autocommit(server, response, batch, is_query=kind == m.QUERY)
        if response is not None and kind == m.EXECUTE:
            return self._track_execute(server, response)
        if response is not None and kind in (m.QUERY, m.PARSE, m.BIND) and self._exchange.queue.is_between_statements:
            sql = self._exchange.requests.get_sql(kind, buffer, start, len(buffer)) if kind == m.BIND else response.sql
            return self._track_start(server, kind, response, sql or b"")
        return b""

    def _track_autocommit(
        self, server: ServerConnection, response: PendingResponse, batch: _ExecutedBatch, *, is_query: bool
    ) -> bytes:
        """Handle the Query or Sync that ends a batch outside a block. A Query is replaced by a Sync."""
        queue = self._exchange.queue
        text = response.sql or b""
        forms = batch.forms
        if is_query:
            long_requests = self._exchange.state.long_requests
            is_stand_in = long_requests is not None and long_requests.has_stand_in(m.query(text))
            if is_stand_in or not queue.is_between_statements:
                return b""
            forms = {self._choose_form(text, is_query=True)}
        if not (forms and all(forms) and self._is_first_batch()):
            return b""
        messages = b""
        if is_query:
            messages = self._inject(build_extended_query(text))
            response.state = ResponseState.SYNC
            response.is_converted_query = True
        is_forced = TokenForm.FORCED in forms
        queue.withhold_result(response, Writes.CERTAIN if is_forced else Writes.NONE)
        response.token, content = self._create_token(server)
        return messages + self._inject(build_autocommit_token(content, is_forced=is_forced))

    def _choose_form(self, text: bytes, *, is_query: bool) -> TokenForm:
        if self._sent_token is not None:  # the catalog may have changed since the fast path chose the form
            return TokenForm.CONDITIONAL
        return self._links.current.catalog.choose_token_form(text, is_query)

    def _track_start(self, server: ServerConnection, kind: int, response: PendingResponse, sql: bytes) -> bytes:
        """Handle the first message of a batch."""
        queue = self._exchange.queue
        statement_kind = classify_statement(sql)
        is_commit = statement_kind is StatementKind.COMMIT and queue.status == m.IN_TRANSACTION
        may_call = not response.name or self._sent_token is not None  # a named Parse may only prepare
        if is_commit and queue.writes == Writes.CERTAIN and may_call:
            # The call ends with a flush, so later in the batch it would split the client's response.
            token, content = self._create_token(server)
            if kind == m.QUERY:
                response.token = token
            else:
                self._batch.token = token
            return self._inject(build_token_call(content, server.backend_state.token_argument_count))
        if kind != m.QUERY:
            return b""
        if is_commit and queue.writes != Writes.NONE:
            return self._inject([*self._attach_token(server, response), build_hidden_sync()])
        return b""

    def _track_execute(self, server: ServerConnection, response: PendingResponse) -> bytes:
        batch = self._batch
        queue = self._exchange.queue
        statement_kind = classify_statement(response.sql or b"")
        is_first = batch.last is None
        batch.last = response
        batch.forms.add(self._choose_form(response.sql or b"", is_query=False))
        batch.writes_at_commit |= writes_at_commit(response.sql or b"")
        if batch.commit is not None:  # two transactions in one batch: one token cannot resolve both
            batch.commit.token = None
        if statement_kind in (StatementKind.WRITE, StatementKind.READ):
            return b""
        if queue.status != m.IN_TRANSACTION or batch.has_transaction_end:
            return b""
        batch.has_transaction_end = not _TRANSACTION_ENDS.isdisjoint(classify_controls(response.sql or b""))
        if statement_kind is not StatementKind.COMMIT or not self._is_first_batch():
            return b""
        batch.commit = response
        if is_first and (batch.token is not None or queue.writes == Writes.NONE):
            response.token = batch.token
            return b""
        is_forced = batch.writes_at_commit or queue.writes == Writes.CERTAIN
        return self._inject(self._attach_token(server, response, is_forced))

    def _is_first_batch(self) -> bool:
        """Return whether no earlier batch is pending and nothing in the current batch has failed."""
        queue = self._exchange.queue
        if queue.is_skipping or queue.batch_failed or queue.is_copying_in or queue.has_ignored_syncs:
            return False
        return not any(
            response.is_simple or response.state in (ResponseState.SYNC, ResponseState.CALL)
            for response in queue.pending()
            if not response.is_token_statement
        )

    def _inject(self, messages: OutgoingMessages) -> bytes:
        return register_injected(self._exchange.queue, messages)

    def _attach_token(
        self, server: ServerConnection, response: PendingResponse, is_forced: bool = False
    ) -> OutgoingMessages:
        """Attach a token to ``response``, and return its `build_token_messages`."""
        response.token, content = self._create_token(server)
        return build_token_messages(content, is_forced=is_forced)

    def _create_token(self, server: ServerConnection) -> tuple[CommitToken, bytes]:
        """Return a token and the content of its WAL message."""
        tracker = self._links.endpoint.commit_tracker
        pid = server.process_id
        prefix = server.token_prefix
        text, epoch, lsn = self._sent_token or tracker.issue_token(prefix, server.target.epoch, pid, server.checked_s)
        token = CommitToken(text.decode(), epoch, max(Lsn(lsn), server.checked_lsn), pid)
        return token, self._build_token_content(text)


def is_committing(exchange: Exchange) -> bool:
    """Return whether the next thing that the server executes is a commit, which must not be canceled."""
    for response in exchange.queue.pending():
        if response.is_simple or response.state in _EXECUTING_REPLIES:
            return response.token is not None or response.is_token_statement or _is_commit(response.sql)
    return False


def may_have_untracked_effects(exchange: Exchange, links: ServerLinks) -> bool:
    """Return whether the open transaction can take effect even though the WAL has no commit with its token.

    A remote server commits before the local one, and a routine that only notifies leaves the transaction without an XID
    until its commit.
    """
    queue = exchange.queue
    ratings = _rate_untracked(links)
    is_tracked = queue.status != m.IDLE or find_commit_token(queue.pending()) is not None
    may_lack_xid = is_tracked and queue.writes != Writes.CERTAIN
    return WRITES_REMOTELY in ratings or (may_lack_xid and NOTIFIES in ratings)


def may_write_remotely(links: ServerLinks) -> bool:
    """Return whether the open transaction may have used dblink or a foreign table."""
    return WRITES_REMOTELY in _rate_untracked(links)


def _rate_untracked(links: ServerLinks) -> list[int]:
    objects = links.current.catalog.hazards.untracked
    if objects is None:
        return []
    texts = links.current.activity.list_all_texts()
    return list(objects.risks.values()) if texts is None else [objects.rate(text.lower(), text) for text in texts]


def apply_synthesized(exchange: Exchange, pending: Iterable[PendingResponse]) -> None:
    """Update the prepared statements as if the server had sent the responses of `build_committed_response`."""
    for response in pending:
        if response.state is ResponseState.PARSE and not response.is_hidden:
            exchange.requests.on_complete(exchange.state, m.PARSE_COMPLETE, response, b"", 0, 0)
        elif response.is_simple or response.is_converted_query:
            exchange.state.remove_prepared(b"")


def _is_commit(sql: bytes | None) -> bool:
    return sql is not None and classify_controls(sql) == [TransactionControl.COMMIT]


_TRANSACTION_ENDS: Final = frozenset(
    (TransactionControl.COMMIT, TransactionControl.ROLLBACK, TransactionControl.UNKNOWN)
)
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
