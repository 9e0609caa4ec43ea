"""Transaction outcome and client responses after the loss of a server connection."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.connection_loss import BatchResponse, classify_connection_loss
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState, ResponseStep

IDLE, T, E = m.IDLE, m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION
ERROR_AND_IDLE = BatchResponse(True, IDLE)
ERROR_AND_FAILED = BatchResponse(True, E)


def make_queue(status: int, *sent: str) -> ResponseQueue:
    """Build a queue from steps: `Q:sql` sends Query, `X:sql` Execute, other letters those types; `<` receives."""
    queue = ResponseQueue(status)
    for step in sent:
        kind, _, sql = step.partition(":")
        if kind == "Q":
            queue.on_sent(m.QUERY, PendingResponse(ResponseState.QUERY, sql.encode()))
        elif kind == "X":
            queue.on_sent(m.EXECUTE, PendingResponse(ResponseState.EXECUTE, sql.encode()))
        elif kind.startswith("<"):
            for letter in kind[1:]:
                if queue.on_received(ord(letter)) is ResponseStep.READY:
                    queue.on_ready(status)
        else:
            for letter in kind:
                queue.on_sent(ord(letter))
    return queue


@pytest.mark.parametrize(
    ("status", "sent", "unknown", "responses", "after"),
    [
        (IDLE, [], False, (), IDLE),
        (T, [], False, (), E),
        (E, [], False, (), E),
        (IDLE, ["Q:insert into t"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:select f()"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:begin"], False, (ERROR_AND_FAILED,), E),
        (IDLE, ["Q:show all"], False, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:begin; insert into t; commit"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:begin; insert into t"], False, (ERROR_AND_FAILED,), E),
        (IDLE, ["Q:insert into t", "<C"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:insert into t", "<E"], False, (BatchResponse(False, IDLE),), IDLE),
        (T, ["Q:insert into t"], False, (ERROR_AND_FAILED,), E),
        (T, ["Q:insert into t", "<E"], False, (BatchResponse(False, E),), E),
        (T, ["Q:commit"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:end"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:prepare transaction 'x'"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:commit", "<C"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:rollback"], False, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:rollback; insert into t"], True, (ERROR_AND_IDLE,), IDLE),
        (E, ["Q:commit"], False, (ERROR_AND_IDLE,), IDLE),
        (E, ["Q:rollback to s; insert into t; commit"], True, (ERROR_AND_IDLE,), IDLE),
        (E, ["Q:rollback to s; insert into t"], False, (ERROR_AND_FAILED,), E),
        (E, ["X:rollback to s", "<C", "X:commit", "S"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["X:commit", "<C", "X:insert into t", "S"], True, (ERROR_AND_FAILED,), E),
        (T, ["X:rollback", "<C", "X:insert into t", "S", "<C"], True, (ERROR_AND_FAILED,), E),
        (T, ["X:rollback", "X:begin", "S", "<CCZ", "X:insert into t", "S"], False, (ERROR_AND_FAILED,), E),
        (T, ["X:insert into t", "<C", "X:insert into t", "S"], False, (ERROR_AND_FAILED,), E),
        (E, ["Q:select 1"], False, (ERROR_AND_FAILED,), E),
        (IDLE, ["PB", "X:insert into t", "S"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["PB", "X:insert into t", "S", "<12C"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["PDS"], False, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["PDS", "<1tn"], False, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["PB", "X:insert into t", "S", "<1E"], False, (BatchResponse(False, IDLE),), IDLE),
        (
            IDLE,
            ["PB", "X:insert into t", "S", "<1E", "Q:insert into t"],
            True,
            (BatchResponse(False, IDLE), ERROR_AND_IDLE),
            IDLE,
        ),
        (T, ["PB", "X:insert into t", "S"], False, (ERROR_AND_FAILED,), E),
        (T, ["PB", "X:commit", "S"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["PB", "X:insert into t", "H"], True, (BatchResponse(True, None),), IDLE),
        (IDLE, ["PB", "X:insert into t", "H", "<12C"], True, (BatchResponse(True, None),), IDLE),
        (IDLE, ["PB", "X:insert into t", "H", "<1E"], False, (BatchResponse(False, None),), IDLE),
        (IDLE, ["Q:begin", "Q:insert into t"], True, (ERROR_AND_FAILED, ERROR_AND_FAILED), E),  # BEGIN may fail
        (IDLE, ["X:begin", "X:insert into t", "S"], False, (ERROR_AND_FAILED,), E),
        (T, ["Q:insert into t", "Q:insert into t"], False, (ERROR_AND_FAILED, ERROR_AND_FAILED), E),
        (IDLE, ["X:insert into t returning 1", "S", "<Ds"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["X:commit", "S", "X:insert into t", "S", "<E"], True, (BatchResponse(False, E), ERROR_AND_FAILED), E),
        (
            IDLE,
            ["Q:begin", "Q:insert into t", "Q:commit"],
            True,
            (ERROR_AND_FAILED, ERROR_AND_FAILED, ERROR_AND_IDLE),
            IDLE,
        ),
        (IDLE, ["F"], True, (ERROR_AND_IDLE,), IDLE),
        (IDLE, ["Q:copy t from stdin", "<G"], True, (ERROR_AND_IDLE,), IDLE),
        (T, ["Q:copy t from stdin", "<G", "dd"], False, (ERROR_AND_FAILED,), E),
    ],
)
def test_classifies_connection_loss(
    status: int, sent: list[str], unknown: bool, responses: tuple[BatchResponse, ...], after: int
) -> None:
    loss = classify_connection_loss(make_queue(status, *sent))
    assert (loss.is_outcome_unknown, loss.responses, loss.status) == (unknown, responses, after)
    assert loss.awaits_sync == (bool(responses) and responses[-1].status is None)


def test_unconfirmed_commit_has_unknown_outcome() -> None:
    loss = classify_connection_loss(make_queue(T, "Q:insert into t"), commit_unconfirmed=True)
    assert loss.sqlstate == "08007"
    assert classify_connection_loss(make_queue(T, "Q:insert into t")).sqlstate == "57P01"
