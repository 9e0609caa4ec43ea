"""Messages that write a commit token to the WAL, so that an in-doubt commit can be resolved later.

A commit is *in doubt* if the connection was lost before its response. The token is a transactional logical message
(``pg_logical_emit_message``), so the next primary's WAL shows whether its transaction has committed.

In a transaction block, the token precedes the COMMIT. A block that is known to have written gets it from a
FunctionCall, which needs no parsing or planning. Otherwise a hidden statement emits it on the condition that the
transaction has an XID, so that a read-only commit does not wait for the standbys.

Outside a block, that statement and a Flush precede the Sync that commits, so the result leaves the server before the
commit record does. A simple query commits by itself, and is therefore converted to the extended protocol.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from enum import Enum, IntEnum, auto
from functools import lru_cache
from itertools import pairwise
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import Statement, TokenKind
from holdfast.core.sql.readonly import may_call_writing_function
from holdfast.core.sql.script import analyze, split_statements
from holdfast.core.sql.sqlcommenter import strip_tags
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseState
from holdfast.proxy.protocol.stateful_objects import PROTOCOL_OBSERVER, Hazards

_SLASH: Final = ord("/")
"""Text without this byte has no tags, which spares the compiled module a call of Python code."""

EMIT_TOKEN_SQL: Final = (
    b"SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL "
    b"THEN pg_catalog.pg_logical_emit_message(true, 'holdfast', $1) END"
)
"""Query that returns the LSN of the token, or NULL if the transaction has written nothing."""
_FORCE_TOKEN_SQL: Final = b"SELECT pg_catalog.pg_logical_emit_message(true, 'holdfast', $1)"
_EMIT_MESSAGE_OID: Final = 3577
_XID_IF_ASSIGNED_OID: Final = 5060
TOKEN_SUPPORT_SQL: Final = (
    f"pg_catalog.has_function_privilege('public', {_EMIT_MESSAGE_OID}, 'execute') "
    f"and pg_catalog.has_function_privilege('public', {_XID_IF_ASSIGNED_OID}, 'execute')"
)
"""Expression that is true if every role that a session may assume can write a token."""
TEXT_BYTES_MAX: Final = 16 * 1024
"""Longer statements are not analyzed."""

_TOKEN_STATEMENT: Final = b"holdfast_commit_token"
_HIDDEN_STATEMENT: Final = b"holdfast_plain"
_READ_ONLY_STATEMENT: Final = b"holdfast_read_only"
_TEXT_OID: Final = b"\0\0\0\x19"
_COMMIT_BYTES_MAX: Final = 256
_INTO: Final = re.compile(rb"\binto\b")
_WRITE_WORD: Final = re.compile(rb"\b(?:insert|update|delete|merge)\b")
_WRITE_IN_WITH: Final = re.compile(rb"[()]\s*+(?:insert|update|delete|merge)\b")
_FIRST_WORD: Final = re.compile(rb"(?>(?:\s++|--[^\n\r]*+|/\*(?>(?:[^*/]++|\*(?!/)|/(?!\*))*)\*/)*)(\w*+)")
_PARAMETER: Final = re.compile(rb"\$\d")
_WRITE_TAGS: Final = (b"INSERT", b"UPDATE", b"DELETE", b"MERGE")
_NEUTRAL_TAGS: Final = (b"SET\0", b"SHOW", b"SAVEPOINT", b"RELEASE")
_WRITES: Final = (b"insert", b"update", b"delete", b"merge")
_READS: Final = (b"select", b"with", b"values", b"table")
_COMMITS: Final = frozenset(
    tuple(f"{verb} {noise_word} {chain}".encode().split())
    for verb in ("commit", "end")
    for noise_word in ("", "work", "transaction")
    for chain in ("", "and no chain")
)
_COMMIT_COMPLETE: Final = m.message(m.COMMAND_COMPLETE, b"COMMIT\0")


class StatementKind(Enum):
    """The role of a statement in commit tracking."""

    COMMIT = auto()
    """A lone COMMIT."""
    WRITE = auto()
    """A single INSERT, UPDATE, DELETE or MERGE, which autocommits outside a transaction block."""
    READ = auto()
    """A single SELECT, which may share a batch with a WRITE."""
    OTHER = auto()


class Writes(IntEnum):
    """The evidence that a transaction block has written data. That of a block is the maximum over its statements."""

    UNKNOWN = 0
    """The value of a statement that shows no write. A block keeps it only if its BEGIN has not been seen."""
    NONE = 1
    """BEGIN, followed by statements that show no sign of a write. The commit gets no token."""
    POSSIBLE = 2
    CERTAIN = 3
    """A command tag has reported changed rows, or the transaction may get its XID during the commit."""


class TokenForm(IntEnum):
    """The commit token of a write outside a block."""

    NONE = 0
    CONDITIONAL = 1
    """The token is written only if the transaction has an XID by then."""
    FORCED = 2
    """The write may notify, which assigns an XID only during the commit."""


def choose_token_form(text: bytes, is_query: bool, hazards: Hazards) -> TokenForm:
    """Return the form of the token for a statement outside a block. ``is_query`` tells whether it is a simple query.

    Only a single write gets a token, and only if the added messages cannot change its result. Most texts are judged
    without the parser, whose cache would not help because their constants vary.
    """
    if len(text) > TEXT_BYTES_MAX:
        return TokenForm.NONE
    lowered = text.lower()
    match = _FIRST_WORD.match(lowered)
    command = b"" if match is None else match[1]
    if command not in _WRITES and not (command == b"with" and _WRITE_IN_WITH.search(lowered)):
        return TokenForm.NONE
    may_have_parameters = is_query and _contains(text, b"$") and _PARAMETER.search(text) is not None
    needs_analysis = command == b"with" or may_have_parameters or _has_inner_semicolon(text)
    if needs_analysis and classify_statement(text) is not StatementKind.WRITE:
        return TokenForm.NONE
    if (may_have_parameters and has_parameters(text)) or _contains(text, b"\0") or PROTOCOL_OBSERVER.search(lowered):
        return TokenForm.NONE
    if hazards.token_sensitive is not None and hazards.token_sensitive.is_named_in(text):
        return TokenForm.NONE
    may_notify = writes_at_commit(text) or (hazards.untracked is not None and hazards.untracked.is_named_in(text))
    return TokenForm.FORCED if may_notify else TokenForm.CONDITIONAL


def classify_statement(text: bytes) -> StatementKind:
    """Return the kind of a text. It is OTHER if the text has several statements or exceeds `TEXT_BYTES_MAX`."""
    if len(text) > TEXT_BYTES_MAX or not text:
        return StatementKind.OTHER
    return _classify_cached(strip_tags(text) if _SLASH in text else text)


@lru_cache(maxsize=512)
def _classify_cached(text: bytes) -> StatementKind:
    facts = analyze(text)
    command = facts.command
    if not command:
        return StatementKind.OTHER
    code = facts.statements[0].code
    if command in _WRITES or (command == b"with" and _WRITE_WORD.search(code)):
        return StatementKind.WRITE
    if command in _READS:
        return StatementKind.OTHER if _INTO.search(code) else StatementKind.READ
    is_bare_commit = len(text) <= _COMMIT_BYTES_MAX and tuple(code.split()) in _COMMITS
    return StatementKind.COMMIT if is_bare_commit else StatementKind.OTHER


def _may_write(text: bytes) -> bool:
    """Return whether a single statement that has completed with the tag SELECT shows any sign of a write."""
    lowered = text.lower()
    needs_analysis = not lowered.startswith(b"select") or b"into" in lowered
    if needs_analysis and classify_statement(text) is not StatementKind.READ:
        return True
    return may_call_writing_function(text)


def _has_inner_semicolon(text: bytes) -> bool:
    """Return False if the text certainly has only one statement."""
    return _contains(text.rstrip(b"; \t\r\n"), b";")


def _contains(text: bytes, part: bytes) -> bool:
    """Do the work of ``in``, which first tries to convert ``part`` to a number, and formats an error each time."""
    return text.find(part) >= 0


def classify_writes(text: bytes | None, tag: bytes) -> Writes:
    """Return the evidence of a write that a statement and its command tag, with the final zero byte, provide."""
    if text is None or len(text) > TEXT_BYTES_MAX:
        return Writes.CERTAIN if tag.startswith((b"NOTIFY", b"DECLARE")) else Writes.POSSIBLE
    if _SLASH in text:
        text = strip_tags(text)
    if tag.startswith(b"SELECT"):
        return _classify_writes_cached(text.translate(None, b"0123456789"), b"SELECT")  # more cache hits
    if tag.startswith(_WRITE_TAGS):
        is_uncertain = tag.endswith(b" 0\0") or _has_inner_semicolon(text)
        return Writes.POSSIBLE if is_uncertain and not writes_at_commit(text) else Writes.CERTAIN
    return _classify_writes_cached(text, tag)


@lru_cache(maxsize=512)
def _classify_writes_cached(text: bytes, tag: bytes) -> Writes:
    if writes_at_commit(text):
        return Writes.CERTAIN
    if _has_inner_semicolon(text):
        return Writes.POSSIBLE
    if tag.startswith((b"BEGIN", b"START")):
        return Writes.NONE
    is_neutral = not _may_write(text) if tag == b"SELECT" else tag.startswith(_NEUTRAL_TAGS)
    return Writes.UNKNOWN if is_neutral else Writes.POSSIBLE


def writes_at_commit(text: bytes) -> bool:
    """Return whether a text queues a notification or declares a holdable cursor, whose query runs at the commit.

    Such a transaction may get its XID only during the commit, which is too late for a conditional token.
    """
    lowered = text.lower() if len(text) <= TEXT_BYTES_MAX else b""
    if not (_contains(lowered, b"notify") or _contains(lowered, b"hold") or _contains(lowered, b'u&"')):
        return False
    return any(map(_is_deferred_write, analyze(text).possible_statements))


def _is_deferred_write(statement: Statement) -> bool:
    first = statement.word(0)
    if first == "do":
        return any("notify" in token.text.lower() for token in statement.tokens)
    if first == "declare" and ("with", "hold") in pairwise(token.text for token in statement.tokens):
        return True
    return first == "notify" or any(t.text == "pg_notify" and t.kind is not TokenKind.STRING for t in statement.tokens)


def has_parameters(text: bytes) -> bool:
    """Return whether a simple query contains `$n`, which would fail differently in the extended protocol."""
    return (
        b"$" in text
        and _PARAMETER.search(text) is not None
        and any(_has_parameter(statement) for statement in split_statements(text))
    )


def _has_parameter(statement: Statement) -> bool:
    return any(token.kind is TokenKind.PARAMETER for token in statement.tokens)


OutgoingMessages = list[tuple[bytes, PendingResponse | None]]
"""Messages to send, each with its expected response."""


def count_token_arguments(server_version: bytes) -> int:
    """Return the number of arguments of pg_logical_emit_message for a ``server_version_num``."""
    return 4 if int(server_version) >= 170000 else 3


def build_token_call(content: bytes, argument_count: int) -> OutgoingMessages:
    """Build the FunctionCall, in binary format, that writes the commit token. It assigns an XID if there is none."""
    arguments = (b"\1", b"holdfast", content, b"\0")[:argument_count]  # transactional, prefix, content, flush
    header = _EMIT_MESSAGE_OID.to_bytes(4, "big") + b"\0\1\0\1" + argument_count.to_bytes(2, "big")
    call = m.message(m.FUNCTION_CALL, header + b"".join(map(encode_value, arguments)) + b"\0\1")
    return [(call, _hidden(ResponseState.CALL, is_token_statement=True))]


def encode_value(value: bytes) -> bytes:
    """Return a parameter or argument as it appears in a Bind or FunctionCall."""
    return len(value).to_bytes(4, "big") + value


def build_hidden_sync() -> tuple[bytes, PendingResponse]:
    """Build a Sync whose ReadyForQuery the client does not receive."""
    return m.SYNC_MESSAGE, _hidden(ResponseState.SYNC)


def build_token_messages(content: bytes, *, is_forced: bool = False) -> OutgoingMessages:
    """Build the messages that write the commit token if the transaction has an XID, or if ``is_forced``.

    The statement is prepared each time, because an application function may have run DEALLOCATE ALL, and a missing
    statement would abort the transaction.
    """
    value = encode_value(content)
    bind = m.message(m.BIND, (_TOKEN_STATEMENT + b"\0") * 2 + b"\0\0" + b"\0\1" + value + b"\0\1\0\1")
    sql = _FORCE_TOKEN_SQL if is_forced else EMIT_TOKEN_SQL
    return [
        *_build_prepare(_TOKEN_STATEMENT, sql, b"\0\1" + _TEXT_OID, is_token_statement=True),
        (bind, _hidden(ResponseState.BIND, is_token_statement=True)),
        (
            m.message(m.EXECUTE, _TOKEN_STATEMENT + b"\0\0\0\0\0"),
            _hidden(ResponseState.EXECUTE, is_token_statement=True),
        ),
        (m.close_statement(_TOKEN_STATEMENT), _hidden(ResponseState.CLOSE)),  # keep it out of pg_prepared_statements
        (m.message(m.CLOSE, b"P" + _TOKEN_STATEMENT + b"\0"), _hidden(ResponseState.CLOSE)),  # and out of pg_cursors
    ]


def build_autocommit_token(content: bytes, *, is_forced: bool) -> OutgoingMessages:
    """Build the messages that precede the Sync of a write outside a block."""
    return [*build_token_messages(content, is_forced=is_forced), (m.message(m.FLUSH), None)]


def build_extended_query(text: bytes) -> OutgoingMessages:
    """Convert a simple query to extended-protocol messages, without the Sync, so that it can join a batch.

    Like the query, they leave no unnamed statement. The portal keeps its own reference to the plan.
    """
    describe = PendingResponse(ResponseState.DESCRIBE, is_converted_query=True)
    describe.successor = PendingResponse(ResponseState.EXECUTE, text, is_converted_query=True)
    return [
        (m.parse(b"", text + bytes(3)), _hidden(ResponseState.PARSE)),
        (m.message(m.BIND, bytes(8)), _hidden(ResponseState.BIND)),
        (m.close_statement(b""), _hidden(ResponseState.CLOSE)),
        (m.message(m.DESCRIBE, b"P\0"), describe),
        (m.message(m.EXECUTE, bytes(5)), describe.successor),
    ]


def build_read_only_messages() -> OutgoingMessages:
    """Build the messages that make the transaction of the following batch read-only.

    SET TRANSACTION is not used because it warns outside a transaction block.
    """
    return [
        *_build_prepare(_READ_ONLY_STATEMENT, b"SET transaction_read_only = on", b"\0\0"),
        (m.message(m.BIND, b"\0" + _READ_ONLY_STATEMENT + b"\0" + bytes(6)), _hidden(ResponseState.BIND)),
        (m.message(m.EXECUTE, b"\0" + bytes(4)), _hidden(ResponseState.EXECUTE)),
        (m.close_statement(_READ_ONLY_STATEMENT), _hidden(ResponseState.CLOSE)),
    ]


def build_hidden_command(sql: bytes) -> OutgoingMessages:
    """Build the messages, without a Sync, that run ``sql`` and keep the client's unnamed statement and portal."""
    return [
        *_build_prepare(_HIDDEN_STATEMENT, sql, b"\0\0"),
        (m.message(m.BIND, (_HIDDEN_STATEMENT + b"\0") * 2 + bytes(6)), _hidden(ResponseState.BIND)),
        (m.message(m.EXECUTE, _HIDDEN_STATEMENT + b"\0" + bytes(4)), _hidden(ResponseState.EXECUTE)),
        (m.message(m.CLOSE, b"P" + _HIDDEN_STATEMENT + b"\0"), _hidden(ResponseState.CLOSE)),
        (m.close_statement(_HIDDEN_STATEMENT), _hidden(ResponseState.CLOSE)),
    ]


def _build_prepare(name: bytes, sql: bytes, types: bytes, *, is_token_statement: bool = False) -> OutgoingMessages:
    return [
        (m.close_statement(name), _hidden(ResponseState.CLOSE)),
        (m.parse(name, sql + b"\0" + types), _hidden(ResponseState.PARSE, is_token_statement)),
    ]


def _hidden(state: ResponseState, is_token_statement: bool = False) -> PendingResponse:
    return PendingResponse(state, is_hidden=True, is_token_statement=is_token_statement)


def find_commit_token(pending: Iterable[PendingResponse]) -> CommitToken | None:
    """Return the token of the pending responses, or None unless there is exactly one."""
    tokens = [response.token for response in pending if response.token is not None]
    return tokens[0] if len(tokens) == 1 else None


def build_committed_response(pending: Sequence[PendingResponse]) -> bytes | None:
    """Synthesize the remaining responses of a transaction that is known to have committed.

    Return None if the responses would need rows or a row count.
    """
    out = []
    is_after_commit = False
    for response in pending:
        if response.is_hidden:
            continue
        is_commit = response.sql is not None and classify_statement(response.sql) is StatementKind.COMMIT
        state = response.state
        if is_after_commit and state is not ResponseState.SYNC:
            return None  # only the server could tell whether the next statement is valid, and what it returns
        is_after_commit |= is_commit and state is ResponseState.EXECUTE
        if state is ResponseState.PARSE:
            out.append(m.message(m.PARSE_COMPLETE))
        elif state is ResponseState.BIND:
            out.append(m.message(m.BIND_COMPLETE))
        elif state is ResponseState.DESCRIBE and response.body == b"P":
            out.append(m.message(m.NO_DATA))
        elif state is ResponseState.EXECUTE and is_commit:
            out.append(_COMMIT_COMPLETE)
        elif state is ResponseState.QUERY and is_commit:
            out += [*([] if response.completed_count else [_COMMIT_COMPLETE]), m.ready_for_query(m.IDLE)]
        elif state is ResponseState.SYNC:
            out += [response.deferred, m.ready_for_query(m.IDLE)]
        else:
            return None
    return b"".join(out)
