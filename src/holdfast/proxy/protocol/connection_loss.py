"""What a client is told when its server connection is lost: never more than is known.

An outcome is *unknown* if anything that was sent and not acknowledged could have committed: a COMMIT, or any statement
outside of a transaction (a SELECT may call a function that writes). Otherwise it surely did not commit.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import CommitToken, find_commit_token
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.sql.lexer import TransactionControl
from holdfast.sql.script import classify_controls

OUTCOME_UNKNOWN = "08007"
"""transaction_resolution_unknown"""
ADMIN_SHUTDOWN = "57P01"
"""admin_shutdown, which client libraries know as a lost connection that may be retried"""
CANNOT_CONNECT_NOW = "57P03"
"""cannot_connect_now"""

_SERVER_FAILURE_SQLSTATES = ("53", "57P01", "57P02", "57P03", "58", "XX")
"""Prefixes of the SQLSTATEs of a server that shuts down or fails. pg_terminate_backend() also uses 57P01."""

_ANY_STATUS = (m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION)
_OPENS = ((m.IDLE, TransactionControl.BEGIN), (m.IN_FAILED_TRANSACTION, TransactionControl.ROLLBACK_TO))
_COMMITS = ((m.IDLE, TransactionControl.OTHER), (m.IN_TRANSACTION, TransactionControl.COMMIT))


@dataclass(frozen=True, slots=True)
class BatchResponse:
    """What one batch of the client (up to its ReadyForQuery) still gets: an error unless it had one, and the end."""

    needs_error: bool
    status: int | None
    """Of the ReadyForQuery; None if the client has not sent its Sync yet."""


@dataclass(frozen=True, slots=True)
class ConnectionLoss:
    """The verdict on a lost server connection."""

    is_outcome_unknown: bool
    responses: tuple[BatchResponse, ...]
    status: int
    """The session's transaction status afterwards: idle, or a failed transaction."""
    awaits_sync: bool
    """The client must still send a Sync; all before it is ignored."""
    token: CommitToken | None = None
    """If the outcome is unknown: the token that the transaction has in the log if it was committed."""

    @property
    def sqlstate(self) -> str:
        """`OUTCOME_UNKNOWN` or `ADMIN_SHUTDOWN`."""
        return OUTCOME_UNKNOWN if self.is_outcome_unknown else ADMIN_SHUTDOWN


def is_session_error(report: m.ErrorReport) -> bool:
    """Return whether a fatal error is meant for this session, such as a timeout, and is no failure of the server."""
    return report.severity == "FATAL" and not report.sqlstate.startswith(_SERVER_FAILURE_SQLSTATES)


def _get_controls(response: PendingResponse) -> list[TransactionControl]:
    """Of the statements that the server may have run for it."""
    if response.state is ResponseState.QUERY_FAILED:
        return classify_controls(response.sql or b"")[: response.completed_count]
    if response.is_simple or response.state in (
        ResponseState.EXECUTE,
        ResponseState.EXECUTE_COPY_IN,
        ResponseState.EXECUTE_COPY_OUT,
        ResponseState.CALL,
    ):
        return [TransactionControl.OTHER] if response.sql is None else classify_controls(response.sql)
    return []


def _get_next_status(status: int, control: TransactionControl) -> int:
    """The status of the transaction after a statement that went well."""
    if control in (TransactionControl.COMMIT, TransactionControl.ROLLBACK):
        return m.IDLE
    return m.IN_TRANSACTION if (status, control) in _OPENS else status


def _get_status_after_error(status: int) -> int:
    return m.IDLE if status == m.IDLE else m.IN_FAILED_TRANSACTION


class _StatusTracker:
    """All ways that the server may have gone: any statement may have failed, and the rest of its batch been skipped."""

    def __init__(self, queue: ResponseQueue) -> None:
        self.status = queue.status
        """If nothing has failed: what the client expects."""
        self.is_outcome_unknown = queue.has_executed and (queue.status == m.IDLE or queue.is_status_outdated)
        self._possible_statuses = set(_ANY_STATUS) if self.is_outcome_unknown else {queue.status}
        # What failed is not owed any more, and may have been a COMMIT.
        self._statuses_on_error = (
            set(_ANY_STATUS) if queue.batch_failed else set(map(_get_status_after_error, self._possible_statuses))
        )

    def apply_statement(self, control: TransactionControl) -> None:
        self.status = _get_next_status(self.status, control)
        self.is_outcome_unknown = self.is_outcome_unknown or any(
            (status, control) in _COMMITS for status in self._possible_statuses
        )
        self._possible_statuses = {_get_next_status(status, control) for status in self._possible_statuses}
        self._statuses_on_error.update(map(_get_status_after_error, self._possible_statuses))

    def end_batch(self) -> None:
        self._possible_statuses |= self._statuses_on_error


def classify_connection_loss(queue: ResponseQueue, *, commit_unconfirmed: bool = False) -> ConnectionLoss:
    """Decide what is known. ``commit_unconfirmed``: the server itself said that it gave up waiting for its standbys."""
    tracker = _StatusTracker(queue)
    responses: list[BatchResponse] = []
    failed = queue.batch_failed
    in_batch = queue.in_batch or queue.is_skipping
    if failed and queue.head is None:
        tracker.is_outcome_unknown = False
    for response in queue.pending():
        if response.is_hidden:
            continue
        already_failed = failed and not responses
        if already_failed and response.state in (ResponseState.SYNC, ResponseState.CALL):
            tracker.is_outcome_unknown = False  # of this batch the server itself has told the client
        for control in _get_controls(response):
            tracker.apply_statement(control)
        if response.is_simple or response.state in (ResponseState.SYNC, ResponseState.CALL):
            tracker.end_batch()
            responses.append(BatchResponse(not already_failed, _get_status_after_error(tracker.status)))
    if in_batch:
        responses.append(BatchResponse(not (failed and not responses), None))
    unknown = tracker.is_outcome_unknown or commit_unconfirmed
    token = find_commit_token(queue.pending()) if unknown and len(responses) == 1 else None
    return ConnectionLoss(unknown, tuple(responses), _get_status_after_error(tracker.status), in_batch, token)
