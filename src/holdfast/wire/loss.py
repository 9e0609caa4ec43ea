"""What a client is told when its server connection is lost: never more than is known.

An outcome is *unknown* if anything that was sent and not acknowledged could have committed: a COMMIT, or any statement
outside of a transaction (a SELECT may call a function that writes). Otherwise it surely did not commit.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.wire import messages as m
from holdfast.wire.guard import Token, token_of
from holdfast.wire.owed import Ledger, Owed, Reply
from holdfast.wire.script import controls_of
from holdfast.wire.sql import Control

OUTCOME_UNKNOWN = "08007"
"""transaction_resolution_unknown"""
SERVER_GONE = "57P01"
"""admin_shutdown, which client libraries know as a lost connection that may be retried"""
CANNOT_SERVE = "57P03"
"""cannot_connect_now"""

_OF_SERVER = ("53", "57P01", "57P02", "57P03", "58", "XX")
"""Prefixes of the SQLSTATEs of a server that shuts down or fails. pg_terminate_backend() also uses 57P01."""

_ANY_STATUS = (m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION)
_OPENS = ((m.IDLE, Control.BEGIN), (m.IN_FAILED_TRANSACTION, Control.ROLLBACK_TO))
_COMMITS = ((m.IDLE, Control.OTHER), (m.IN_TRANSACTION, Control.COMMIT))


@dataclass(frozen=True, slots=True)
class Answer:
    """What one batch of the client (up to its ReadyForQuery) still gets: an error unless it had one, and the end."""

    needs_error: bool
    status: int | None
    """Of the ReadyForQuery; None if the client has not sent its Sync yet."""


@dataclass(frozen=True, slots=True)
class Loss:
    """The verdict on a lost server connection."""

    unknown: bool
    answers: tuple[Answer, ...]
    status: int
    """The session's transaction status afterwards: idle, or a failed transaction."""
    awaits_sync: bool
    """The client must still send a Sync; all before it is ignored."""
    token: Token | None = None
    """If the outcome is unknown: the token that the transaction has in the log if it was committed."""

    @property
    def sqlstate(self) -> str:
        """`OUTCOME_UNKNOWN` or `SERVER_GONE`."""
        return OUTCOME_UNKNOWN if self.unknown else SERVER_GONE


def concerns_session(report: m.Report) -> bool:
    """Return whether a fatal error is meant for this session, such as a timeout, and is no failure of the server."""
    return report.severity == "FATAL" and not report.sqlstate.startswith(_OF_SERVER)


def _controls(owed: Owed) -> list[Control]:
    """Of the statements that the server may have run for it."""
    if owed.reply is Reply.QUERY_FAILED:
        return controls_of(owed.sql or b"")[: owed.completed]
    if owed.is_simple or owed.reply in (Reply.EXECUTE, Reply.EXECUTE_COPY_IN, Reply.EXECUTE_COPY_OUT, Reply.CALL):
        return [Control.OTHER] if owed.sql is None else controls_of(owed.sql)
    return []


def _after(status: int, control: Control) -> int:
    """The status of the transaction after a statement that went well."""
    if control in (Control.COMMIT, Control.ROLLBACK):
        return m.IDLE
    return m.IN_TRANSACTION if (status, control) in _OPENS else status


def _after_error(status: int) -> int:
    return m.IDLE if status == m.IDLE else m.IN_FAILED_TRANSACTION


class _Walk:
    """All ways that the server may have gone: any statement may have failed, and the rest of its batch been skipped."""

    def __init__(self, ledger: Ledger) -> None:
        self.status = ledger.status
        """If nothing has failed: what the client expects."""
        self.unknown = ledger.executed and (ledger.status == m.IDLE or ledger.is_status_outdated)
        self._possible = set(_ANY_STATUS) if self.unknown else {ledger.status}
        # What failed is not owed any more, and may have been a COMMIT.
        self._if_failed = set(_ANY_STATUS) if ledger.batch_failed else set(map(_after_error, self._possible))

    def statement(self, control: Control) -> None:
        self.status = _after(self.status, control)
        self.unknown = self.unknown or any((status, control) in _COMMITS for status in self._possible)
        self._possible = {_after(status, control) for status in self._possible}
        self._if_failed.update(map(_after_error, self._possible))

    def batch_ended(self) -> None:
        self._possible |= self._if_failed


def judge_loss(ledger: Ledger, *, commit_unconfirmed: bool = False) -> Loss:
    """Decide what is known. ``commit_unconfirmed``: the server itself said that it gave up waiting for its standbys."""
    walk = _Walk(ledger)
    answers: list[Answer] = []
    failed = ledger.batch_failed
    in_batch = ledger.in_batch or ledger.skipping
    if failed and ledger.head is None:
        walk.unknown = False
    for owed in ledger.pending():
        if owed.is_hidden:
            continue
        already_failed = failed and not answers
        if already_failed and owed.reply in (Reply.SYNC, Reply.CALL):
            walk.unknown = False  # of this batch the server itself has told the client
        for control in _controls(owed):
            walk.statement(control)
        if owed.is_simple or owed.reply in (Reply.SYNC, Reply.CALL):
            walk.batch_ended()
            answers.append(Answer(not already_failed, _after_error(walk.status)))
    if in_batch:
        answers.append(Answer(not (failed and not answers), None))
    unknown = walk.unknown or commit_unconfirmed
    token = token_of(ledger.pending()) if unknown and len(answers) == 1 else None
    return Loss(unknown, tuple(answers), _after_error(walk.status), in_batch, token)
