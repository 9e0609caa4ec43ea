"""Removal of the values of ``currval()`` and ``lastval()`` that another client has left on a pooled connection.

``DISCARD SEQUENCES`` also removes the client's own values, so it must begin a transaction. It wastes cached
sequence values, and is therefore sent there only once the database is known to use these functions. The transaction
that reveals this keeps the values if its locks prove that they are its own.
"""

from __future__ import annotations

import re
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.lexer import TransactionControl
from holdfast.core.sql.script import classify_controls
from holdfast.proxy.protocol.commit_tracking import build_hidden_command
from holdfast.proxy.protocol.prerequisites import begins_transaction, runs_no_user_code
from holdfast.proxy.protocol.request import Request
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.session.decisions import Reject
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.server_links import ServerLinks

_DISCARD_SQL: Final = b"DISCARD /* holdfast */ SEQUENCES"
# nextval() locks its sequence until the end of the transaction, even in a savepoint that is rolled back.
_DISCARD_UNLESS_LOCKED_SQL: Final = b"""DO /* holdfast */ $holdfast$ BEGIN
  IF (SELECT pg_catalog.array_agg(relation) OPERATOR(pg_catalog.@>) ARRAY[%b]::pg_catalog.regclass[]::pg_catalog.oid[]
      FROM pg_catalog.pg_lock_status() JOIN pg_catalog.pg_sequence ON seqrelid OPERATOR(pg_catalog.=) relation
      WHERE pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND mode OPERATOR(pg_catalog.=) 'RowExclusiveLock'
  ) IS NOT TRUE THEN DISCARD SEQUENCES; END IF;
EXCEPTION WHEN OTHERS THEN DISCARD SEQUENCES; END $holdfast$"""
_CALL: Final = re.compile(rb'\b(?:curr|last)val"?\s*+[(/-]|\.\s*+"?currval\b', re.IGNORECASE)
_NAME: Final = rb"""\s*+'[\w."]++'\s*+"""
_PLAIN_CALL: Final = re.compile(
    rb"\blastval\s*+\(\s*+\)|\bcurrval\s*+\((%b|\s*+pg_get_serial_sequence\(%b,%b\))(?:::regclass)?\s*+\)"
    % (_NAME, _NAME, _NAME),
    re.IGNORECASE,
)
_LOCKS_WITHOUT_NEXTVAL: Final = re.compile(rb"setval|pg_sequence", re.IGNORECASE)
_FUNCTIONS: Final = {1575: b"currval()", 2559: b"lastval()"}
_UNKNOWN_OWNER_ERROR: Final = m.error(
    "55000",
    "cannot use currval() or lastval() in the query that ends a failed transaction",
    detail="With transaction pooling, the values may be those of another client.",
    hint="Send ROLLBACK as a query of its own.",
)


def choose_discard(exchange: Exchange, links: ServerLinks, request: Request) -> bytes | Reject:
    """Return the statement for `discard_sequences` that must precede ``request``; empty if none is needed.

    The result is a `Reject` if the request could read another client's values, and they cannot be discarded before it.
    """
    server = links.server
    kind = request.kind
    if links.current.pool_handle is None or server is None or kind == m.EXECUTE:
        return b""
    if server.backend_state.has_own_sequences or not server.target.is_primary:
        return b""
    catalog = links.current.catalog
    sql = request.sql or b""
    if kind == m.FUNCTION_CALL:
        oid = int.from_bytes(request.message[HEADER_BYTES : HEADER_BYTES + 4], "big")
        sql = _FUNCTIONS.get(oid, b"holdfast_call_%d()" % oid)
    is_reading = has_sequence_call(sql) or catalog.hazards.names_sequence_reader(sql)
    if is_reading:
        catalog.record_sequence_read()
    if exchange.queue.is_idle:
        may_read_later = catalog.reads_sequences and (kind != m.QUERY or begins_transaction(sql))
        is_pinned = not links.current.pool_handle.may_release(exchange.state)
        return _DISCARD_SQL if is_reading or may_read_later or is_pinned else b""
    if not is_reading or kind == m.PARSE:
        return b""
    if kind == m.BIND and b"($1)" in sql:  # as PDO's lastInsertId() does
        values = m.read_bind(request.message[HEADER_BYTES:]).values
        if values and values[0] is not None:
            sql = sql.replace(b"($1)", b"('%b')" % values[0].replace(b"'", b"''"))
    return _choose_in_transaction(exchange, links, sql)


def has_sequence_call(sql: bytes) -> bool:
    lowered = sql.lower()
    return (b"currval" in lowered or b"lastval" in lowered) and _CALL.search(sql) is not None


def _choose_in_transaction(exchange: Exchange, links: ServerLinks, sql: bytes) -> bytes | Reject:
    queue = exchange.queue
    has_failed = queue.status == m.IN_FAILED_TRANSACTION and not queue.is_status_outdated
    if queue.is_skipping:
        return b""
    if has_failed and queue.head is None:  # nothing can be discarded before the query itself ends the failed state
        return b"" if classify_controls(sql)[:1] == [TransactionControl.OTHER] else Reject(_UNKNOWN_OWNER_ERROR)
    texts = links.current.activity.list_all_texts()
    if texts is not None and all(map(runs_no_user_code, texts)):
        return _DISCARD_SQL
    if any(map(_LOCKS_WITHOUT_NEXTVAL.search, links.current.activity.texts)):
        return _DISCARD_SQL
    if has_sequence_call(_PLAIN_CALL.sub(b"", sql)) or links.current.catalog.hazards.names_sequence_reader(sql):
        return _DISCARD_SQL  # it is unknown which sequences are read
    return _DISCARD_UNLESS_LOCKED_SQL % b",".join(filter(None, _PLAIN_CALL.findall(sql)))


def discard_sequences(exchange: Exchange, links: ServerLinks, sql: bytes) -> bytes:
    """Register the result of `choose_discard` as a hidden statement, and return the bytes that the caller must send."""
    if links.server is not None:
        links.server.backend_state.record_sequence_discard(is_certain=sql == _DISCARD_SQL)
    messages = build_hidden_command(sql)
    if not exchange.queue.in_batch:  # otherwise the Sync would end the client's batch
        messages.append((m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)))
    return register_injected(exchange.queue, messages)
