"""Protection of the connections to a standby that has been promoted, which stay open for the work in progress.

The proxy does not verify their commits, so they must not write. PostgreSQL keeps a transaction read-only from its first
snapshot, which precedes any routine. A routine can turn ``default_transaction_read_only`` off, however, and the server
reports that only with ReadyForQuery. No further transaction may therefore begin before that message has arrived.
"""

from __future__ import annotations

from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import Statement, TransactionControl
from holdfast.core.sql.script import analyze, classify_controls
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.session.decisions import Decision, Reject, Stall
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks

_WRITE_ATTEMPT_ERROR: Final = m.error(
    "25006",
    "cannot run a statement that may leave read-only mode on a standby that has been promoted",
    hint="Connect again. To write, use the read-write port.",
)
_ENDS: Final = frozenset((TransactionControl.COMMIT, TransactionControl.ROLLBACK))
_MODE_COMMANDS: Final = frozenset(("begin", "start", "set", "reset"))
_SINGLE_TRANSACTION_COMMANDS: Final = frozenset(
    (
        *("", "select", "with", "values", "table", "copy", "explain", "show", "declare", "fetch", "move", "close"),
        *("prepare", "execute", "deallocate", "discard", "commit", "end", "rollback", "abort"),
    )
)
"""Commands that begin no further transaction, unlike CALL outside a block. The empty one stands for a parenthesis."""
_TEXTLESS_STATEMENT: Final = b"select"
"""The substitute for a function call, a cursor, or a statement that PREPARE has made. None can end a transaction."""


def find_drop_reason(exchange: Exchange, links: ServerLinks, server: ServerConnection) -> str | None:
    """Return `Endpoint.get_drop_reason`, with regard to the session's work in progress."""
    endpoint = links.endpoint
    if endpoint.is_promoted(server) and not _stays_read_only(exchange, None):
        return f"{server.target.node} is being promoted"
    return endpoint.get_drop_reason(server, is_read_only=links.current.routed is not None)


def check_request(exchange: Exchange, links: ServerLinks, server: ServerConnection, request: Request) -> Decision:
    """Let a message pass to a promoted standby only if it is known to run in a read-only transaction."""
    queue = exchange.queue
    is_routed = links.current.routed is not None
    if links.endpoint.get_drop_reason(server, is_read_only=is_routed) is not None:
        return Reject(_WRITE_ATTEMPT_ERROR)
    # The queue does not record the end of a transaction that has begun in the same batch.
    is_unrecorded = request.kind == m.EXECUTE and queue.status == m.IDLE and not is_routed
    if is_unrecorded and not _ENDS.isdisjoint(classify_controls(request.sql or b"")):
        return Reject(_WRITE_ATTEMPT_ERROR)
    is_textless = request.sql is None and request.kind in (m.BIND, m.EXECUTE, m.FUNCTION_CALL)
    uses_name = request.kind in (m.BIND, m.EXECUTE)
    if _stays_read_only(exchange, _TEXTLESS_STATEMENT if is_textless else request.sql, uses_name=uses_name):
        return None
    return Reject(_WRITE_ATTEMPT_ERROR) if queue.head is None else Stall()


def _stays_read_only(exchange: Exchange, next_sql: bytes | None, *, uses_name: bool = False) -> bool:
    """Return whether the pending statements and ``next_sql`` all run in one transaction, and keep its mode.

    ``uses_name`` says that ``next_sql`` is the text of a prepared statement or portal.
    """
    if not _are_texts_certain(exchange, uses_name=uses_name):
        return False
    queue = exchange.queue
    is_in_block = queue.status != m.IDLE
    has_ended = queue.is_status_outdated
    for response in (*queue.pending(), None):
        sql = next_sql if response is None else _get_text(response)
        ends = False
        if sql:
            facts = analyze(sql)
            if has_ended or not facts.is_known or not _ENDS.isdisjoint(facts.controls[:-1]):
                return False
            if not all(_keeps_mode(statement, is_in_block=is_in_block) for statement in facts.statements):
                return False
            ends = not _ENDS.isdisjoint(facts.controls)
        if response is not None:
            has_ended |= ends and (response.is_simple or response.state is ResponseState.EXECUTE)
            ends_batch = response.is_simple or response.state in (ResponseState.SYNC, ResponseState.CALL)
            has_ended |= ends_batch and not (is_in_block or response.is_hidden)
    return True


def _are_texts_certain(exchange: Exchange, *, uses_name: bool) -> bool:
    """Return False if a statement runs by a name whose Parse or Close, in an earlier batch, may be skipped."""
    is_uncertain = exchange.requests.may_have_skipped
    has_changed_name = False
    for response in exchange.queue.pending():
        if is_uncertain and response.state is ResponseState.EXECUTE:
            return False
        has_changed_name |= response.state in (ResponseState.PARSE, ResponseState.CLOSE) and not response.is_hidden
        is_uncertain |= has_changed_name and response.state is ResponseState.SYNC
    return not (is_uncertain and uses_name)


def _get_text(response: PendingResponse) -> bytes | None:
    is_textless = response.sql is None and response.state in (ResponseState.EXECUTE, ResponseState.CALL)
    return _TEXTLESS_STATEMENT if is_textless else response.sql


def _keeps_mode(statement: Statement, *, is_in_block: bool) -> bool:
    command = statement.word(0)
    if command in _MODE_COMMANDS:
        text = statement.sql.lower()
        return not (statement.has_word("write") or b"transaction_read_only" in text or b'u&"' in text)
    # A read-only transaction permits two-phase commit.
    if (command, statement.word(1)) in (("commit", "prepared"), ("rollback", "prepared"), ("prepare", "transaction")):
        return False
    return is_in_block or command in _SINGLE_TRANSACTION_COMMANDS
