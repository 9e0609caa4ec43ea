"""Analysis of a recorded transaction: whether it may be replayed, and in which steps (docs/client/replay.md).

To *replay* a transaction is to send its requests to the new primary, and to compare the responses with those that the
client has received. `session.transaction_replay` carries out the plan that `plan_replay` makes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.lexer import CONTROLS_BY_TAG, TransactionControl, is_chained
from holdfast.core.sql.script import analyze, classify_controls
from holdfast.proxy.protocol.effects import CodeSummary, Effect, summarize_texts
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.requests import RequestTracker, get_statement_texts
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES, EXTENDED_MESSAGES


class IneligibleReason(StrEnum):
    """The reason why an interrupted transaction is not replayed."""

    OUTCOME_UNKNOWN = "outcome_unknown"
    """It may have committed, in whole or in part."""
    NO_FAILOVER = "no_failover"
    """The primary has not changed, so an operator may have ended the session."""
    DURABILITY = "durability"
    """Commits did not wait for a synchronous standby."""
    CANCELED = "canceled"
    SESSION_STATE = "session_state"
    """The session has state that cannot be restored, or the start of the transaction was not recorded."""
    STATEMENT = "statement"
    """It contains a statement that is never replayed, such as COPY or DDL."""
    LOCK = "lock"
    """It took a lock that may protect work outside the database."""
    CATALOG = "catalog"
    """The catalog does not show that it acts only inside the database, and uses nothing unlogged."""
    SUSPECTED = "suspected"
    """Its running statement may have crashed the server."""
    PARTIAL_RESULT = "partial_result"
    """The client has received only some rows of a result."""
    ALREADY_REPLAYED = "already_replayed"
    SIZE = "size"
    DURATION = "duration"
    MEMORY = "memory"
    """The records of all sessions together had reached their limit."""


_ALLOWED_COMMAND: Final = re.compile(
    r"[ (]*(?:select|with|values|table|insert|update|delete|merge|notify|declare|fetch|move|close"
    r"|begin|start|commit|end|rollback|abort|savepoint|release|set|reset|show|deallocate)\b"
)
_FORBIDDEN_CODE: Final = re.compile(
    r"""
    ^(?:commit|rollback)\ prepared\b | ^set\b.*\bsnapshot\b | ^declare\b.*\bwith\ hold\b
  | (?<!\binsert\ )(?<!\bmerge\ )\binto\b  # SELECT INTO creates a table
  | \b(?:dblink\w*|setval|setseed|lo_import|lo_export)\ ?\(  # effects that a rollback keeps
  | \b(?:query_to_xml\w*|ts_stat|ts_rewrite)\ ?\(  # these execute a string
  | \bpg_(?!(?:  # of the administrative functions, only these are known to be harmless
        notify|sleep\w*|typeof|backend_pid|client_encoding|collation_for|has_role|trigger_depth|is_in_recovery
      | (?:get|current|input|size)_\w+|\w+_(?:size|is_visible)
    )\b)\w+\ ?\(
    """,
    re.VERBOSE,
)
_EXPLICIT_LOCK: Final = re.compile(r"^lock\b|\bpg_(?:try_)?advisory_|\bskip locked\b")

_ENDS_BATCH: Final = frozenset((m.QUERY, m.SYNC))
_ALLOWED_MESSAGES: Final = _ENDS_BATCH | EXTENDED_MESSAGES | {m.FLUSH}
_PREPARING_MESSAGES: Final = frozenset((m.PARSE, m.DESCRIBE, m.CLOSE, m.FLUSH, m.SYNC))
_ENDS_TRANSACTION: Final = frozenset((TransactionControl.COMMIT, TransactionControl.ROLLBACK))
_KEEPS_STATUS: Final = frozenset(TransactionControl).difference(*CONTROLS_BY_TAG.values())
_FLUSH: Final = m.message(m.FLUSH)
_IDLE_READY: Final = m.ready_for_query(m.IDLE)
_ALLOWED_TAG: Final = re.compile(
    rb"SELECT|INSERT|UPDATE|DELETE|MERGE|NOTIFY|DECLARE|FETCH|MOVE|CLOSE"
    rb"|BEGIN|START|ROLLBACK\0|SAVEPOINT|RELEASE|SET|RESET|SHOW|DEALLOCATE"
)
"""The command tags of `_ALLOWED_COMMAND`, except that of a commit."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """Messages that commit nothing, and the responses that the client has received, as given by `normalize`."""

    request: bytes
    responses: Sequence[bytes]


@dataclass(frozen=True, slots=True)
class ReplayPlan:
    """The steps of a replay. Each exchange must match before the next request is sent."""

    exchanges: Sequence[Exchange]
    unanswered: bytes
    """The requests that follow, up to and including the first message that can end the transaction."""
    remainder: bytes
    """The requests that the client had pipelined after those."""
    code: CodeSummary
    """The summary of all statements that the lost server has received, for the check against the catalog."""
    has_partial_batch: bool
    """True if the client has received part of the response to the last exchange's batch."""
    notices: Sequence[bytes]
    """The notices before the last of the exchanges' responses. Like a row, a notice can show a generated value."""


def normalize(response: bytes) -> bytes:
    """Reduce a server message to what must match. The source line of an error differs between minor versions."""
    if response[0] not in (m.ERROR, m.NOTICE):
        return response
    report = m.read_error_report(response[HEADER_BYTES:])
    return m.error(report.sqlstate, report.text, detail=report.detail).encode()


def check_sql(sql: bytes) -> IneligibleReason | None:
    """Return the reason why a transaction with this text must not be replayed, or None."""
    facts = analyze(sql)
    if not facts.is_known:
        return IneligibleReason.STATEMENT
    for statement in facts.statements:
        code = statement.compact_code.decode("latin-1")
        if _EXPLICIT_LOCK.search(code):
            return IneligibleReason.LOCK
        if not _ALLOWED_COMMAND.match(code) or _FORBIDDEN_CODE.search(code):
            return IneligibleReason.STATEMENT
    return None


def plan_replay(
    requests: bytes, responses: bytes, prepared: Mapping[bytes, bytes], *, is_committing: bool
) -> ReplayPlan | IneligibleReason:
    """Plan the replay of the last transaction in a record. The caller must establish that it has not committed.

    ``prepared`` is `SessionState.prepared` at its start. ``is_committing`` tells whether a tracked commit is pending.
    """
    batches = _split_batches(requests, _ENDS_BATCH)
    received = _split_batches(responses, frozenset((m.READY_FOR_QUERY,)))
    answers = [[normalize(message) for message in answer if message[0] not in ASYNC_MESSAGES] for answer in received]
    if len(answers) > len(batches) or not all(map(_is_aligned, batches, answers + [[]] * len(batches))):
        return IneligibleReason.STATEMENT
    first = max((index + 1 for index, answer in enumerate(answers) if _IDLE_READY in answer), default=0)
    # A pipeline may begin with complete transactions.
    batches = batches[first:]
    answers = answers[first:]
    messages = list(chain.from_iterable(batches))
    end = _find_transaction_end(messages, prepared)
    if isinstance(end, IneligibleReason):
        return end
    *complete, partial = answers
    position = sum(map(len, batches[: len(complete)]))
    if end < position or not _is_confirmed(batches, answers, prepared):
        return IneligibleReason.OUTCOME_UNKNOWN  # for example COMMIT AND CHAIN
    exchanges = [Exchange(b"".join(batch), answer) for batch, answer in zip(batches, complete, strict=False)]
    if partial:
        stop = min(end, position + len(batches[len(complete)]))
        if stop == position or (partial[-1][0] == m.DATA_ROW and not is_committing):
            return IneligibleReason.PARTIAL_RESULT
        flush = b"" if messages[stop - 1][0] in _ENDS_BATCH else _FLUSH
        exchanges.append(Exchange(b"".join(messages[position:stop]) + flush, partial))
        position = stop
    unanswered = b"".join(messages[position : end + 1])
    remainder = b"".join(messages[end + 1 :])
    code = summarize_messages(messages, prepared)
    return ReplayPlan(exchanges, unanswered, remainder, code, bool(partial), _list_notices(received[first:]))


def _list_notices(answers: Iterable[Sequence[bytes]]) -> list[bytes]:
    messages = list(chain.from_iterable(answers))
    while messages and messages[-1][0] in ASYNC_MESSAGES:  # those of the interrupted statement, or of the shutdown
        messages.pop()
    return [normalize(message) for message in messages if message[0] == m.NOTICE]


def summarize_batch(batch: bytes, prepared: Mapping[bytes, bytes]) -> CodeSummary:
    """Call `summarize_messages` for the messages that ``batch`` contains."""
    if all(kind in _PREPARING_MESSAGES for kind, _, _ in iter_messages(batch)):
        return summarize_texts([b"select"])  # parsing runs only unnamed code, such as the check of a domain
    return summarize_messages((batch[start:end] for _, start, end in iter_messages(batch)), prepared)


def summarize_messages(messages: Iterable[bytes], prepared: Mapping[bytes, bytes]) -> CodeSummary:
    """Summarize the texts that the messages parse, bind or execute. Planning alone can call a function."""
    tracker = RequestTracker()
    tracker.texts = get_statement_texts(prepared)
    texts: set[bytes | None] = set()
    for message in messages:
        if message[0] in (m.QUERY, m.PARSE, m.BIND):
            texts.add(tracker.get_sql(message[0], message, 0, len(message)))
        tracker.track(message[0], message, 0, len(message))
    return CodeSummary(Effect.UNKNOWN) if None in texts else summarize_texts(filter(None, texts))


def ends_lost_transaction(sql: bytes, *, may_commit: bool) -> bool:
    """Return whether a text begins with ROLLBACK, or with COMMIT if ``may_commit``.

    AND CHAIN does not count, because the next transaction would lack the characteristics of the lost one.
    """
    facts = analyze(sql)
    ends = _ENDS_TRANSACTION if may_commit else {TransactionControl.ROLLBACK}
    if not facts.statements or facts.controls[0] not in ends:
        return False
    return facts.statements[0].head[0] != b"prepare" and not is_chained(facts.statements[0])


def _split_batches(data: bytes, ends: frozenset[int]) -> list[list[bytes]]:
    """Group messages into batches. The last batch is incomplete, and may be empty."""
    batches: list[list[bytes]] = [[]]
    for kind, start, end in iter_messages(data):
        batches[-1].append(data[start:end])
        if kind in ends:
            batches.append([])
    return batches


def _is_aligned(batch: Sequence[bytes], answer: Sequence[bytes]) -> bool:
    """Return whether a batch has exactly one ReadyForQuery. After an error, the server skips a Query before Sync."""
    kinds = {message[0] for message in batch}
    answer_kinds = {message[0] for message in answer}
    may_be_skipped = m.QUERY in kinds and not EXTENDED_MESSAGES.isdisjoint(kinds) and m.ERROR in answer_kinds
    return kinds <= _ALLOWED_MESSAGES and m.COPY_IN not in answer_kinds and not may_be_skipped


def _is_confirmed(
    batches: Sequence[Sequence[bytes]], answers: Sequence[Sequence[bytes]], prepared: Mapping[bytes, bytes]
) -> bool:
    """Return whether the server's command tags show no commit, and agree with the statements found in the texts."""
    tracker = RequestTracker()
    tracker.texts = get_statement_texts(prepared)
    for batch, answer in zip(batches, answers, strict=False):
        controls: list[TransactionControl] = []
        for message in batch:
            response = tracker.track(message[0], message, 0, len(message))
            if response is not None and message[0] in (m.QUERY, m.EXECUTE):
                controls += classify_controls(response.sql or b"")
        completions = [message for message in answer if message[0] in (m.COMMAND_COMPLETE, m.PORTAL_SUSPENDED)]
        if len(completions) > len(controls):
            return False
        for message, control in zip(completions, controls, strict=False):
            if message[0] == m.COMMAND_COMPLETE and not _ALLOWED_TAG.match(message, HEADER_BYTES):
                return False
            if control not in CONTROLS_BY_TAG.get(message[HEADER_BYTES:-1], _KEEPS_STATUS):
                return False
    return True


def _find_transaction_end(messages: Sequence[bytes], prepared: Mapping[bytes, bytes]) -> int | IneligibleReason:
    """Check each statement. Return the index of the first message that can end the transaction, or their number."""
    tracker = RequestTracker()
    is_block = False
    end = len(messages)
    tracker.texts = get_statement_texts(prepared)
    for index, message in enumerate(messages):
        kind = message[0]
        controls = []
        response = tracker.track(kind, message, 0, len(message))
        if response is not None and kind in (m.QUERY, m.EXECUTE):
            if response.sql is None:
                return IneligibleReason.STATEMENT
            if (reason := check_sql(response.sql)) is not None:
                return reason
            controls = classify_controls(response.sql)
        is_block |= TransactionControl.BEGIN in controls
        if not _ENDS_TRANSACTION.isdisjoint(controls) or (kind in _ENDS_BATCH and not is_block):
            end = min(end, index)
    return end
