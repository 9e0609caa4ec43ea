"""Classification of a transaction's outcome after the server connection is lost.

The outcome is unknown if any unacknowledged statement could have committed: a COMMIT, or any statement outside a
transaction block (even a SELECT can call a function that writes). Otherwise, the transaction did not commit.

A text that cannot be classified, or whose classification the server's command tags contradict, could have committed.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import CONTROLS_BY_TAG, TransactionControl, is_chained
from holdfast.core.sql.script import analyze, classify_controls
from holdfast.proxy.protocol.commit_tracking import StatementKind, classify_statement, find_commit_token
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseQueue, ResponseState

OUTCOME_UNKNOWN = "08007"
"""transaction_resolution_unknown"""
ADMIN_SHUTDOWN = "57P01"
"""admin_shutdown, which client libraries treat as a retryable connection failure."""
CANNOT_CONNECT_NOW = "57P03"

_SERVER_FAILURE_SQLSTATES = ("53", "57P01", "57P02", "57P03", "58", "XX")
"""Prefixes of the SQLSTATEs of a server that shuts down or fails. pg_terminate_backend() also uses 57P01."""

_ANY_STATUS = (m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION)
_ENDS = (TransactionControl.COMMIT, TransactionControl.ROLLBACK)
_OPENS = ((m.IDLE, TransactionControl.BEGIN), (m.IN_FAILED_TRANSACTION, TransactionControl.ROLLBACK_TO))
_COMMITS = ((m.IDLE, TransactionControl.OTHER), (m.IN_TRANSACTION, TransactionControl.COMMIT))


@dataclass(frozen=True, slots=True)
class BatchResponse:
    """The messages that the proxy must still send to complete one client batch."""

    needs_error: bool
    """False if the client has already received an error for the batch."""
    status: int | None
    """Transaction status for ReadyForQuery, or None if the client has not sent Sync yet."""


@dataclass(frozen=True, slots=True)
class ConnectionLoss:
    """The effect of a lost server connection on the client's session."""

    is_outcome_unknown: bool
    """True if the work may have committed. Otherwise it certainly has not."""
    responses: tuple[BatchResponse, ...]
    status: int
    """The session's transaction status afterwards: idle, or a failed transaction."""
    awaits_sync: bool
    """True if client messages must be ignored until the next Sync."""
    token: CommitToken | None = None
    """The token with which an unknown outcome can be resolved."""

    @property
    def sqlstate(self) -> str:
        return OUTCOME_UNKNOWN if self.is_outcome_unknown else ADMIN_SHUTDOWN


def is_session_error(report: m.ErrorReport) -> bool:
    """Return whether a fatal error is meant for this session, such as a timeout, and is no failure of the server.

    Any other fatal error is treated like the loss of the connection.
    """
    return report.severity == "FATAL" and not report.sqlstate.startswith(_SERVER_FAILURE_SQLSTATES)


def is_rolled_back_by_termination(queue: ResponseQueue) -> bool:
    """Return whether the server's fatal error 57P01 proves that a statement outside a block has not committed.

    A backend checks for that interrupt neither during a commit nor between it and CommandComplete (postgres.c,
    exec_simple_query), and sends nothing more if it is terminated while it waits for standbys (syncrep.c). Only
    queries and data-modifying statements count, because others, such as CALL, can commit before they end.
    """
    if queue.status != m.IDLE or queue.has_executed or queue.batch_failed:
        return False
    executing = [response for response in queue.pending() if not response.is_hidden and _get_controls(response)]
    kinds = [classify_statement(response.sql or b"") for response in executing]
    return kinds in ([StatementKind.READ], [StatementKind.WRITE])


def _get_controls(response: PendingResponse) -> list[TransactionControl]:
    """Classify the statements that the server may have executed for a pending response."""
    if response.is_indirect:
        return [TransactionControl.UNKNOWN]
    if response.state is ResponseState.QUERY_FAILED:
        return _list_controls(response.sql, response.completed_count)
    if response.is_simple or response.state in (
        ResponseState.EXECUTE,
        ResponseState.EXECUTE_COPY_IN,
        ResponseState.EXECUTE_COPY_OUT,
    ):
        # Without a text, the portal is a cursor, or its statement was made by PREPARE. Neither can be a COMMIT.
        return [TransactionControl.OTHER] if response.sql is None else _list_controls(response.sql)
    return [TransactionControl.OTHER] if response.state is ResponseState.CALL else []


def _list_controls(sql: bytes | None, count: int | None = None) -> list[TransactionControl]:
    """Classify the first ``count`` statements of a text, or all. AND CHAIN counts as an additional BEGIN."""
    facts = analyze(sql or b"")
    controls: list[TransactionControl] = []
    for statement, control in zip(facts.statements[:count], facts.controls, strict=False):
        controls.append(control)
        if control in _ENDS and is_chained(statement):
            controls.append(TransactionControl.BEGIN)
    return controls


def _is_contradicted(queue: ResponseQueue) -> bool:
    """Return whether the server has completed other statements in this batch than their texts seem to contain."""
    get_controls = cache(classify_controls)
    for response, index, tag in queue.control_tags or ():
        controls = get_controls(response.sql or b"")
        if index >= len(controls) or controls[index] not in CONTROLS_BY_TAG[tag]:
            return True
    head = queue.head
    if head is None or head.sql is None:
        return False
    return head.completed_count > len(get_controls(head.sql))


def _get_next_status(status: int, control: TransactionControl) -> int:
    if control is TransactionControl.UNKNOWN:
        return m.IN_TRANSACTION  # the client's next statements must not commit on their own
    if control in _ENDS:
        return m.IDLE
    return m.IN_TRANSACTION if (status, control) in _OPENS else status


def _get_status_after_error(status: int) -> int:
    return m.IDLE if status == m.IDLE else m.IN_FAILED_TRANSACTION


class _StatusTracker:
    """Tracker of every transaction status that the server may have reached.

    Any statement may have failed, in which case the rest of its batch was skipped.
    """

    def __init__(self, queue: ResponseQueue) -> None:
        self.status = queue.status
        """The status if every statement succeeded."""
        self.is_outcome_unknown = queue.has_executed and (queue.status == m.IDLE or queue.is_status_outdated)
        for response, _, _ in queue.control_tags or ():
            if not response.is_simple:  # a completed Execute has left the queue
                for control in _get_controls(response):
                    self.status = _get_next_status(self.status, control)
        self._possible_statuses = set(_ANY_STATUS) if self.is_outcome_unknown else {queue.status}
        # The failed statement is no longer in the queue, and may have been a COMMIT.
        self._statuses_on_error = (
            set(_ANY_STATUS) if queue.batch_failed else set(map(_get_status_after_error, self._possible_statuses))
        )

    def apply_statement(self, control: TransactionControl) -> None:
        self.status = _get_next_status(self.status, control)
        if control is TransactionControl.UNKNOWN:
            self.is_outcome_unknown = True
            self._possible_statuses = set(_ANY_STATUS)
            self._statuses_on_error = set(_ANY_STATUS)
            return
        self.is_outcome_unknown = self.is_outcome_unknown or any(
            (status, control) in _COMMITS for status in self._possible_statuses
        )
        self._possible_statuses = {_get_next_status(status, control) for status in self._possible_statuses}
        self._statuses_on_error.update(map(_get_status_after_error, self._possible_statuses))

    def end_batch(self) -> None:
        self._possible_statuses |= self._statuses_on_error


def classify_connection_loss(queue: ResponseQueue, *, commit_unconfirmed: bool = False) -> ConnectionLoss:
    """Determine whether the work in ``queue`` may have committed, and which responses its client still awaits.

    ``commit_unconfirmed`` means that the server has committed, but its standbys are not known to have that commit. The
    outcome is then unknown, whatever the statements are.
    """
    tracker = _StatusTracker(queue)
    is_contradicted = _is_contradicted(queue)
    if is_contradicted:
        tracker.apply_statement(TransactionControl.UNKNOWN)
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
            tracker.is_outcome_unknown = False  # the server has already reported this batch's failure
        for control in _get_controls(response):
            tracker.apply_statement(control)
        if response.is_simple or response.state in (ResponseState.SYNC, ResponseState.CALL):
            tracker.end_batch()
            responses.append(BatchResponse(not already_failed, _get_status_after_error(tracker.status)))
    if in_batch:
        responses.append(BatchResponse(not (failed and not responses), None))
    unknown = tracker.is_outcome_unknown or commit_unconfirmed
    is_resolvable = len(responses) == 1 and not is_contradicted
    token = find_commit_token(queue.pending()) if unknown and is_resolvable else None
    return ConnectionLoss(unknown, tuple(responses), _get_status_after_error(tracker.status), in_batch, token)
