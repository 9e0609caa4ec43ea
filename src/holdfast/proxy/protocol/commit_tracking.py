"""A token in each writing transaction, so that its outcome can be found when its answer is lost. Pure.

The proxy sends statements of its own in the session of the client, without a round trip: in front of a COMMIT, or
between a writing statement and the Sync that commits it. They write a logical message into the log of the same
transaction if, and only if, it has written something. The client sees nothing of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import Final

from holdfast.model.lsn import Lsn
from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.sql.lexer import Statement, TokenKind, TransactionControl, classify_control, split_statements

EMIT_TOKEN_SQL: Final = (
    b"SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL "
    b"THEN pg_catalog.pg_logical_emit_message(true, 'holdfast', $1) END"
)
"""One row: where the message is in the log, or NULL for a transaction that has written nothing."""
TEXT_BYTES_MAX: Final = 16 * 1024
"""Longer statements are not looked into: that costs time."""

_TOKEN_STATEMENT: Final = b"holdfast_guard"
_CONVERTED_STATEMENT: Final = b"holdfast_plain"
"""A statement of the simple protocol, sent by the extended one."""
_READ_ONLY_STATEMENT: Final = b"holdfast_read_only"
_TEXT_OID: Final = b"\0\0\0\x19"
_COMMIT_BYTES_MAX: Final = 256
_TRACKED_PREFIXES: Final = (b"commit", b"end", b"insert", b"update", b"delete", b"merge", b"with", b"--", b"/*")
_WRITES: Final = ("insert", "update", "delete", "merge")
_READS: Final = ("select", "with", "values", "table")
_COMMITS: Final = frozenset(
    tuple(f"{verb} {noise_word} {chain}".split())
    for verb in ("commit", "end")
    for noise_word in ("", "work", "transaction")
    for chain in ("", "and no chain")
)
_COMMIT_COMPLETE: Final = m.message(m.COMMAND_COMPLETE, b"COMMIT\0")


@dataclass(frozen=True, slots=True)
class CommitToken:
    """Of one transaction: sent when the primary of ``epoch`` had its log up to ``after``, to server process ``pid``."""

    text: str
    epoch: int
    after_lsn: Lsn
    pid: int


class StatementKind(Enum):
    """What a statement is to the guard."""

    COMMIT = auto()
    """A COMMIT, and nothing else."""
    WRITE = auto()
    """One INSERT, UPDATE, DELETE or MERGE: outside of a transaction block, a transaction of its own."""
    READ = auto()
    """One SELECT: it may stand beside a WRITE."""
    OTHER = auto()


def may_need_commit_token(text: bytes) -> bool:
    """A quick look that rules out most statements that need none."""
    return text[:_COMMIT_BYTES_MAX].lstrip()[:6].lower().startswith(_TRACKED_PREFIXES)


def classify_statement(text: bytes) -> StatementKind:
    """What a text is, whichever protocol it came by."""
    if len(text) > TEXT_BYTES_MAX or not text:
        return StatementKind.OTHER
    return _classify_cached(text)


@lru_cache(maxsize=512)
def _classify_cached(text: bytes) -> StatementKind:
    statements = split_statements(text)
    if len(statements) != 1:
        return StatementKind.OTHER
    statement = statements[0]
    if classify_control(statement) is TransactionControl.COMMIT:
        words = tuple(token.text for token in statement.tokens if token.kind is TokenKind.WORD)
        is_bare_commit = len(text) <= _COMMIT_BYTES_MAX and len(words) == len(statement.tokens) and words in _COMMITS
        return StatementKind.COMMIT if is_bare_commit else StatementKind.OTHER
    first = statement.word(0)
    if first in _WRITES or (first == "with" and statement.has_word(*_WRITES)):
        return StatementKind.WRITE
    return (
        StatementKind.READ
        if first in ("select", "with", "values", "table") and not statement.has_word("into")
        else StatementKind.OTHER
    )


def has_parameters(text: bytes) -> bool:
    """Whether a statement of the simple protocol names a parameter, which is an error there and here another one."""
    return b"$" in text and any(_has_parameter(statement) for statement in split_statements(text))


def _has_parameter(statement: Statement) -> bool:
    return any(token.kind is TokenKind.PARAMETER for token in statement.tokens)


OutgoingMessages = list[tuple[bytes, PendingResponse | None]]
"""Messages in order, each with what answers it."""


def build_token_messages(token_text: str) -> OutgoingMessages:
    """What writes the mark.

    Its statement is made anew each time: a function of the application may have taken away all that was prepared, and
    to find it gone would fail the transaction.
    """
    content = token_text.encode()
    value = len(content).to_bytes(4, "big") + content
    bind = m.message(m.BIND, _TOKEN_STATEMENT + b"\0" + _TOKEN_STATEMENT + b"\0" + b"\0\0" + b"\0\1" + value + b"\0\0")
    return [
        *_build_prepare(_TOKEN_STATEMENT, EMIT_TOKEN_SQL, b"\0\1" + _TEXT_OID, is_token_statement=True),
        (bind, PendingResponse(ResponseState.BIND, is_hidden=True, is_token_statement=True)),
        (
            m.message(m.EXECUTE, _TOKEN_STATEMENT + b"\0\0\0\0\0"),
            PendingResponse(ResponseState.EXECUTE, is_hidden=True, is_token_statement=True),
        ),
    ]


def build_extended_query(text: bytes) -> OutgoingMessages:
    """A statement of the simple protocol, up to where its guard follows: its answer is the same."""
    execute = PendingResponse(ResponseState.EXECUTE, text)
    execute.is_withheld = True
    return [
        (
            m.message(m.CLOSE, b"S\0"),
            PendingResponse(ResponseState.CLOSE, is_hidden=True),
        ),  # as the simple protocol does
        *_build_prepare(_CONVERTED_STATEMENT, text, b"\0\0"),
        (
            m.message(m.BIND, b"\0" + _CONVERTED_STATEMENT + b"\0" + bytes(6)),
            PendingResponse(ResponseState.BIND, is_hidden=True),
        ),
        (m.message(m.DESCRIBE, b"P\0"), PendingResponse(ResponseState.DESCRIBE, is_converted_query=True)),
        (m.message(m.EXECUTE, b"\0" + bytes(4)), execute),
    ]


def build_read_only_messages() -> OutgoingMessages:
    """What makes the transaction of the batch that they stand before READ ONLY.

    ``SET TRANSACTION`` would warn that it is not in a transaction block.
    """
    return [
        *_build_prepare(_READ_ONLY_STATEMENT, b"SET transaction_read_only = on", b"\0\0"),
        (
            m.message(m.BIND, b"\0" + _READ_ONLY_STATEMENT + b"\0" + bytes(6)),
            PendingResponse(ResponseState.BIND, is_hidden=True),
        ),
        (m.message(m.EXECUTE, b"\0" + bytes(4)), PendingResponse(ResponseState.EXECUTE, is_hidden=True)),
    ]


def build_discard_sequences() -> OutgoingMessages:
    """Return the messages that make ``currval()`` and ``lastval()`` undefined. The unnamed statement is kept."""
    return [
        *_build_prepare(_CONVERTED_STATEMENT, b"DISCARD SEQUENCES", b"\0\0"),
        (
            m.message(m.BIND, _CONVERTED_STATEMENT + b"\0" + _CONVERTED_STATEMENT + b"\0" + bytes(6)),
            PendingResponse(ResponseState.BIND, is_hidden=True),
        ),
        (
            m.message(m.EXECUTE, _CONVERTED_STATEMENT + b"\0" + bytes(4)),
            PendingResponse(ResponseState.EXECUTE, is_hidden=True),
        ),
        (m.message(m.CLOSE, b"P" + _CONVERTED_STATEMENT + b"\0"), PendingResponse(ResponseState.CLOSE, is_hidden=True)),
        (m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)),
    ]


def _build_prepare(name: bytes, sql: bytes, types: bytes, *, is_token_statement: bool = False) -> OutgoingMessages:
    return [
        (m.message(m.CLOSE, b"S" + name + b"\0"), PendingResponse(ResponseState.CLOSE, is_hidden=True)),
        (
            m.message(m.PARSE, name + b"\0" + sql + b"\0" + types),
            PendingResponse(ResponseState.PARSE, is_hidden=True, is_token_statement=is_token_statement),
        ),
    ]


def find_commit_token(pending: Iterable[PendingResponse]) -> CommitToken | None:
    """The one token of what is owed; None if there is none, or more than one."""
    tokens = [response.token for response in pending if response.token is not None]
    return tokens[0] if len(tokens) == 1 else None


def build_committed_response(pending: Sequence[PendingResponse], withheld: bytes) -> bytes | None:
    """What the client still gets of a transaction that was committed, up to ReadyForQuery (which it gets if it sent
    its Sync); None if nobody knows: rows, or how many there were.

    ``kept`` is what the server said already, and the client was not told.
    """
    out = [withheld]
    for response in pending:
        if response.is_hidden:
            continue
        is_commit = response.sql is not None and classify_statement(response.sql) is StatementKind.COMMIT
        match response.state:
            case ResponseState.PARSE:
                out.append(m.message(m.PARSE_COMPLETE))
            case ResponseState.BIND:
                out.append(m.message(m.BIND_COMPLETE))
            case ResponseState.DESCRIBE if response.is_converted_query is False and response.body == b"P":
                out.append(m.message(m.NO_DATA))
            case ResponseState.EXECUTE if is_commit:
                out.append(_COMMIT_COMPLETE)
            case ResponseState.QUERY if is_commit:
                out += [*([] if response.completed_count else [_COMMIT_COMPLETE]), m.ready_for_query(m.IDLE)]
            case ResponseState.SYNC:
                out.append(m.ready_for_query(m.IDLE))
            case _:
                return None
    return b"".join(out)
