"""Requirements that a client request places on the server: a minimum replay position or an exported snapshot."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.lexer import LONG_SQL_BYTES, TokenKind, TransactionControl
from holdfast.core.sql.script import analyze, classify_controls, split_statements
from holdfast.proxy.protocol.proxy_commands import WAIT_FOR, parse_lsn_token

BEGIN_FOR_IMPORT: Final = b"BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY"
"""The only kind of transaction in which a standby imports a snapshot."""

_ENDS_BATCH: Final = frozenset((m.SYNC, m.QUERY, m.FUNCTION_CALL))
_TOKEN: Final = re.compile(rb"\b\d{1,10}:[0-9a-f]{1,8}/[0-9a-f]{1,8}\b", re.IGNORECASE)
_WAIT_FOR: Final = WAIT_FOR.encode()
_SNAPSHOT_ID: Final = re.compile(r"[0-9A-F-]{1,64}")
_PREAMBLE: Final = frozenset(("begin", "start", "set", "reset", "show"))
_NOT_READING: Final = frozenset(("set", "reset", "show", "discard", "commit", "end", "rollback", "abort"))
_NO_USER_CODE: Final = _PREAMBLE | _NOT_READING | {"savepoint", "release", "deallocate"}


class Prerequisites(NamedTuple):
    """The requirements of one request."""

    token: tuple[int, Lsn] | None
    """The highest epoch and LSN that the request may assign to ``holdfast.wait_for``."""
    snapshot: bytes
    """The identifier of the snapshot that it imports; empty if there is none."""
    may_read: bool
    """False if the request certainly reads no data, as with SET or COMMIT, and so need not wait for a position."""


def read_prerequisites(buffer: bytes, start: int, texts: Mapping[bytes, bytes], *, entire_batch: bool) -> Prerequisites:
    """Examine the message at ``start``, or the part of its batch that has arrived. Raises `ProtocolViolationError`.

    `texts` maps the session's prepared statement names to SQL.
    """
    parsed: dict[bytes, bytes] = {}
    tokens: list[tuple[int, Lsn] | None] = []
    snapshot = b""
    may_read = False
    for kind, body in _split_batch(buffer, start):
        sql = b""
        if kind == m.QUERY:
            sql = body[:-1]
        elif kind == m.PARSE:
            (name, sql), _ = m.read_strings(body, 2)
            parsed[name] = sql
        elif kind == m.BIND:
            (_, name), _ = m.read_strings(body, 2)
            sql = parsed.get(name) or texts.get(name, b"")
        lowered = sql.lower()
        if _WAIT_FOR in lowered or (b"set_config" in lowered and _WAIT_FOR in body):
            tokens += (parse_lsn_token(match.decode()) for match in _TOKEN.findall(sql + b"\0" + body))
        if b"snapshot" in lowered and not snapshot:
            snapshot = _find_import(sql)
        may_read = may_read or (not _all_begin_with(sql, _NOT_READING) if sql else kind in (m.BIND, m.FUNCTION_CALL))
        if not entire_batch:
            break
    return Prerequisites(max(filter(None, tokens), default=None), snapshot, may_read)


def list_executed(buffer: bytes, start: int, texts: Mapping[bytes, bytes]) -> Iterator[bytes]:
    """Yield the text of each Query or Bind in the batch at ``start``; empty if it is unknown or malformed."""
    parsed: dict[bytes, bytes] = {}
    for kind, body in _split_batch(buffer, start):
        first, second, *_ = *body.split(b"\0", 2), b""
        if kind == m.PARSE:
            parsed[first] = second
        elif kind in (m.QUERY, m.BIND):
            yield first if kind == m.QUERY else parsed.get(second, texts.get(second, b""))


def list_upcoming(buffer: bytes, start: int, texts: Mapping[bytes, bytes], *, one_batch: bool = False) -> list[bytes]:
    """Return the texts that the client has sent for execution, beginning with the batch at ``start``.

    These are the texts of `list_executed`, and those of the Parse messages if the end of the batch has not arrived.
    Unless ``one_batch`` is set, a batch that ends with a lone BEGIN is followed by the texts of the next one.
    """
    executed = list(list_executed(buffer, start, texts))
    messages = list(_split_batch(buffer, start))
    if messages and messages[-1][0] not in _ENDS_BATCH:
        return executed + [body.split(b"\0", 1)[-1].partition(b"\0")[0] for kind, body in messages if kind == m.PARSE]
    end = start + sum(HEADER_BYTES + len(body) for _, body in messages)
    continues = executed and not one_batch and is_lone_begin(executed[-1])
    return executed + list(list_executed(buffer, end, texts)) if continues else executed


def is_lone_begin(sql: bytes) -> bool:
    """Return whether a text consists of one BEGIN or START TRANSACTION."""
    lowered = sql.lower()
    if b"begin" not in lowered and b"start" not in lowered:
        return False
    return classify_controls(sql) == [TransactionControl.BEGIN]


def read_first_executed(buffer: bytes, start: int, texts: Mapping[bytes, bytes]) -> bytes:
    """Return the first text of `list_executed`, or an empty one."""
    return next(list_executed(buffer, start, texts), b"")


def _split_batch(buffer: bytes, start: int) -> Iterator[tuple[int, bytes]]:
    while start + HEADER_BYTES <= len(buffer):
        kind, length = headers.read_header(buffer, start)
        end = start + 1 + length
        if length < 4 or end > len(buffer):
            return
        yield kind, buffer[start + HEADER_BYTES : end]
        if kind in _ENDS_BATCH:
            return
        start = end


def _find_import(sql: bytes) -> bytes:
    for statement in analyze(sql).possible_statements:
        if statement.head[0] != b"set":
            continue
        last = statement.tokens[-1]
        is_import = statement.has_word("snapshot") and last.kind is TokenKind.STRING
        if is_import and _SNAPSHOT_ID.fullmatch(last.text):
            return last.text.encode()
    return b""


def _all_begin_with(sql: bytes, keywords: frozenset[str]) -> bool:
    """Return whether every statement of the text begins with one of the words."""
    if len(sql) > LONG_SQL_BYTES or sql[:6].lower() == b"select":
        return False
    return all(statement.word(0) in keywords for statement in split_statements(sql))


def is_preamble(sql: bytes) -> bool:
    """Return whether a text only begins or configures a transaction, so that it can be repeated on another server."""
    return _all_begin_with(sql, _PREAMBLE) and not _find_import(sql)


def runs_no_user_code(sql: bytes) -> bool:
    """Return whether a text only controls the transaction or the session, and evaluates no expression."""
    return _all_begin_with(sql, _NO_USER_CODE)


def begins_transaction(sql: bytes) -> bool:
    """Return whether the first statement of a text begins a transaction."""
    return classify_controls(sql)[:1] == [TransactionControl.BEGIN]


def build_import_probe(snapshot: bytes) -> str:
    """Return SQL that succeeds only on the server that has the snapshot of `read_prerequisites`."""
    return f"{BEGIN_FOR_IMPORT.decode()}; SET TRANSACTION SNAPSHOT '{snapshot.decode()}'; ROLLBACK"
