"""Which statements are guarded, and what a client gets of a commit whose answer was lost."""

from __future__ import annotations

import pytest

from holdfast.model.lsn import Lsn
from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import (
    TEXT_BYTES_MAX,
    StatementKind,
    build_committed_response,
    build_extended_query,
    build_token_messages,
    classify_statement,
    find_commit_token,
    has_parameters,
    may_need_commit_token,
)
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseQueue, ResponseState

TOKEN = CommitToken("t-1", 3, Lsn(5), 7)
COMMIT, READY = m.message(m.COMMAND_COMPLETE, b"COMMIT\0"), m.ready_for_query(m.IDLE)


@pytest.mark.parametrize(
    ("text", "sort"),
    [
        *(
            (text, StatementKind.COMMIT)
            for text in ("commit", "END;", "Commit Work", "end transaction", "commit and no chain")
        ),
        *(
            (text, StatementKind.COMMIT)
            for text in ("/* why */ commit", "-- why\ncommit", "commit transaction and no chain ;")
        ),
        *(
            (text, StatementKind.OTHER)
            for text in ("commit and chain", "commit prepared 'x'", "prepare transaction 'x'")
        ),
        *(
            (text, StatementKind.OTHER)
            for text in ("commit; select 1", "commit foo", "", ";", "rollback", "begin", "call p()")
        ),
        *((text, StatementKind.WRITE) for text in ("insert into t values (1)", "UPDATE t SET a = 1;", "delete from t")),
        *((text, StatementKind.WRITE) for text in ("merge into t using s on true when matched then delete",)),
        *(
            (text, StatementKind.WRITE)
            for text in ("with x as (insert into t values (1) returning 1) select * from x",)
        ),
        *(
            (text, StatementKind.OTHER)
            for text in ("insert into t values (1); select 1", "select 1 into t", "explain analyze delete from t")
        ),
        *(
            (text, StatementKind.READ)
            for text in ("select 1", "with x as (select 1) select * from x", "values (1)", "table t")
        ),
        ("insert into t values ('" + "x" * TEXT_BYTES_MAX + "')", StatementKind.OTHER),
    ],
)
def test_what_a_text_is_to_the_guard(text: str, sort: StatementKind) -> None:
    assert classify_statement(text.encode()) is sort
    if sort in (StatementKind.COMMIT, StatementKind.WRITE):
        assert may_need_commit_token(text.encode())


def test_the_quick_look_rules_out_what_is_common() -> None:
    for text in (b"select 1", b"begin", b"rollback", b"SELECT abalance FROM accounts", b"set x = 1", b""):
        assert not may_need_commit_token(text)


def test_parameters_of_a_simple_query() -> None:
    assert has_parameters(b"insert into t values ($1)")
    assert not has_parameters(b"insert into t values ('$1', $$2$$)")


def owing(*owed: PendingResponse) -> list[PendingResponse]:
    return list(owed)


def test_a_commit_is_answered_as_ever() -> None:
    assert build_committed_response(owing(PendingResponse(ResponseState.QUERY, b"commit")), b"") == COMMIT + READY
    done = PendingResponse(ResponseState.QUERY, b"commit")
    done.completed_count = 1
    assert build_committed_response(owing(done), b"") == READY
    described = PendingResponse(ResponseState.DESCRIBE, body=b"P")
    batch = owing(
        PendingResponse(ResponseState.PARSE, b"commit"),
        PendingResponse(ResponseState.BIND),
        described,
        PendingResponse(ResponseState.EXECUTE, b"commit"),
    )
    begun = m.message(m.PARSE_COMPLETE) + m.message(m.BIND_COMPLETE) + m.message(m.NO_DATA) + COMMIT
    assert build_committed_response([*batch, PendingResponse(ResponseState.SYNC)], b"") == begun + READY
    assert build_committed_response(batch, b"") == begun  # its Sync is still to come


def test_rows_and_counts_that_were_not_heard_are_not_made_up() -> None:
    tag = m.message(m.COMMAND_COMPLETE, b"INSERT 0 3\0")
    assert build_committed_response(owing(PendingResponse(ResponseState.SYNC)), tag) == tag + READY
    assert (
        build_committed_response(
            owing(
                PendingResponse(ResponseState.EXECUTE, b"insert into t values (1)"), PendingResponse(ResponseState.SYNC)
            ),
            b"",
        )
        is None
    )
    assert (
        build_committed_response(
            owing(PendingResponse(ResponseState.QUERY, b"select 1"), PendingResponse(ResponseState.QUERY, b"commit")),
            b"",
        )
        is None
    )
    statement = PendingResponse(ResponseState.DESCRIBE, body=b"S")
    assert (
        build_committed_response(
            owing(statement, PendingResponse(ResponseState.EXECUTE, b"commit"), PendingResponse(ResponseState.SYNC)),
            b"",
        )
        is None
    )


def test_what_the_proxy_asked_itself_is_not_answered() -> None:
    told = build_token_messages('["t-1"]')
    assert [message[:1] for message, _ in told] == [b"C", b"P", b"B", b"E"]
    assert all(owed is not None and owed.is_hidden for _, owed in told)
    hidden = [owed for _, owed in told if owed is not None]
    assert build_committed_response([*hidden, PendingResponse(ResponseState.QUERY, b"commit")], b"") == COMMIT + READY


def test_a_plain_statement_shows_only_its_rows_and_its_tag() -> None:
    told = build_extended_query(b"insert into t values (1)")
    assert [message[:1] for message, _ in told] == [b"C", b"C", b"P", b"B", b"D", b"E"]
    shown = [owed for _, owed in told if owed is not None and not owed.is_hidden]
    assert [owed.state for owed in shown] == [ResponseState.DESCRIBE, ResponseState.EXECUTE]
    assert shown[1].is_withheld


def lost(status: int, *pending: tuple[int, PendingResponse]) -> CommitToken | None:
    ledger = ResponseQueue(status)
    for kind, owed in pending:
        ledger.on_sent(kind, owed)
    return classify_connection_loss(ledger).token


def with_token(owed: PendingResponse) -> PendingResponse:
    owed.token = TOKEN
    return owed


def test_a_loss_has_the_token_of_its_only_doubt() -> None:
    commit = (m.QUERY, with_token(PendingResponse(ResponseState.QUERY, b"commit")))
    later = (m.QUERY, PendingResponse(ResponseState.QUERY, b"insert into t values (1)"))
    assert lost(m.IN_TRANSACTION, commit) == TOKEN
    assert lost(m.IN_TRANSACTION, commit, later) is None
    assert lost(m.IN_TRANSACTION, (m.QUERY, PendingResponse(ResponseState.QUERY, b"commit"))) is None
    assert lost(m.IN_FAILED_TRANSACTION, commit) is None  # it was to be rolled back
    execute, sync = (
        PendingResponse(ResponseState.EXECUTE, b"insert into t values (1)"),
        with_token(PendingResponse(ResponseState.SYNC)),
    )
    assert lost(m.IDLE, (m.EXECUTE, execute), (m.SYNC, sync)) == TOKEN
    assert (
        find_commit_token(
            [with_token(PendingResponse(ResponseState.SYNC)), with_token(PendingResponse(ResponseState.SYNC))]
        )
        is None
    )
