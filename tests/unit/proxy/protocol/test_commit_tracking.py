"""Selection of statements for commit tracking, and responses for commits that were resolved."""

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import (
    TEXT_BYTES_MAX,
    StatementKind,
    Writes,
    build_committed_response,
    build_extended_query,
    build_token_messages,
    classify_statement,
    classify_writes,
    find_commit_token,
    has_parameters,
)
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseQueue, ResponseState

TOKEN = CommitToken("t-1", 3, Lsn(5), 7)
COMMIT, READY = m.message(m.COMMAND_COMPLETE, b"COMMIT\0"), m.ready_for_query(m.IDLE)


@pytest.mark.parametrize(
    ("text", "kind"),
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
        ("/* /* */ insert */ call p()", StatementKind.OTHER),
        ("insert into t values (';')", StatementKind.WRITE),
        ("insert into t values ('" + "x" * TEXT_BYTES_MAX + "')", StatementKind.OTHER),
    ],
)
def test_classifies_statement_for_commit_tracking(text: str, kind: StatementKind) -> None:
    assert classify_statement(text.encode()) is kind
    if kind is StatementKind.COMMIT:
        assert begin_batch(text.encode()).may_commit()


def test_prefilter_excludes_common_statements() -> None:
    for text in (b"select 1", b"begin", b"rollback", b"\n  SELECT abalance FROM accounts", b"set x = 1", b""):
        assert not begin_batch(text).may_commit()


def begin_batch(text: bytes) -> FastBatch:
    batch = FastBatch()
    assert batch.try_begin(m.query(text), {})
    return batch


@pytest.mark.parametrize(
    ("text", "tag", "writes"),
    [
        (b"begin read only;", b"BEGIN", Writes.NONE),
        (b"start transaction", b"START TRANSACTION", Writes.NONE),
        (b"set local x = 1", b"SET", Writes.UNKNOWN),
        (b"select updated_at, COUNT (*) from t where a in (1, 2) for update", b"SELECT 2", Writes.UNKNOWN),
        (b"select transfer(1)", b"SELECT 1", Writes.POSSIBLE),
        (b'select "Transfer" (1)', b"SELECT 1", Writes.POSSIBLE),
        (b"select 1 into t", b"SELECT 1", Writes.POSSIBLE),
        (b"create table t as select 1", b"SELECT 1", Writes.POSSIBLE),
        (b"with d as (delete from t) select 1", b"SELECT 1", Writes.POSSIBLE),
        (b"delete from t; begin", b"BEGIN", Writes.POSSIBLE),
        (b"call p()", b"CALL", Writes.POSSIBLE),
        (b"/* x */ NOTIFY jobs", b"NOTIFY", Writes.CERTAIN),
        (b"begin; select pg_catalog.PG_NOTIFY('jobs', '')", b"SELECT 1", Writes.CERTAIN),
        (b"do $$ begin notify jobs; end $$", b"DO", Writes.CERTAIN),
        (b"declare c cursor with hold for select f()", b"DECLARE CURSOR", Writes.CERTAIN),
        (b"declare c cursor without hold for select 1", b"DECLARE CURSOR", Writes.POSSIBLE),
        (b"select notify, 'pg_notify' from t", b"SELECT 1", Writes.UNKNOWN),
        (b"update t set a = 1", b"UPDATE 0", Writes.POSSIBLE),
        (b"update t set a = 1", b"UPDATE 10", Writes.CERTAIN),
        (b"insert into t values (1)", b"INSERT 0 1", Writes.CERTAIN),
    ],
)
def test_statement_and_tag_give_evidence_of_writes(text: bytes, tag: bytes, writes: Writes) -> None:
    assert classify_writes(text, tag + b"\0") is writes


def test_has_parameters_ignores_string_literals() -> None:
    assert has_parameters(b"insert into t values ($1)")
    assert not has_parameters(b"insert into t values ('$1', $$2$$)")


def pending_list(*response: PendingResponse) -> list[PendingResponse]:
    return list(response)


def test_resolved_commit_gets_normal_response() -> None:
    assert build_committed_response(pending_list(PendingResponse(ResponseState.QUERY, b"commit"))) == COMMIT + READY
    done = PendingResponse(ResponseState.QUERY, b"commit")
    done.completed_count = 1
    assert build_committed_response(pending_list(done)) == READY
    described = PendingResponse(ResponseState.DESCRIBE, body=b"P")
    batch = pending_list(
        PendingResponse(ResponseState.PARSE, b"commit"),
        PendingResponse(ResponseState.BIND),
        described,
        PendingResponse(ResponseState.EXECUTE, b"commit"),
    )
    prefix = m.message(m.PARSE_COMPLETE) + m.message(m.BIND_COMPLETE) + m.message(m.NO_DATA) + COMMIT
    assert build_committed_response([*batch, PendingResponse(ResponseState.SYNC)]) == prefix + READY
    assert build_committed_response(batch) == prefix  # the client has not sent Sync yet


def test_no_response_is_built_for_a_statement_after_the_commit() -> None:
    commit = PendingResponse(ResponseState.EXECUTE, b"commit")
    assert build_committed_response([commit, PendingResponse(ResponseState.PARSE, b"select 1")]) is None


def test_no_response_is_built_if_rows_or_counts_are_missing() -> None:
    assert (
        build_committed_response(
            pending_list(
                PendingResponse(ResponseState.EXECUTE, b"insert into t values (1)"), PendingResponse(ResponseState.SYNC)
            ),
        )
        is None
    )
    assert (
        build_committed_response(
            pending_list(
                PendingResponse(ResponseState.QUERY, b"select 1"), PendingResponse(ResponseState.QUERY, b"commit")
            ),
        )
        is None
    )
    statement = PendingResponse(ResponseState.DESCRIBE, body=b"S")
    assert (
        build_committed_response(
            pending_list(
                statement, PendingResponse(ResponseState.EXECUTE, b"commit"), PendingResponse(ResponseState.SYNC)
            ),
        )
        is None
    )


def test_token_messages_are_hidden_from_client() -> None:
    messages = build_token_messages(b'["t-1"]')
    assert [message[:1] for message, _ in messages] == [b"C", b"P", b"B", b"E", b"C", b"C"]
    assert all(response is not None and response.is_hidden for _, response in messages)
    hidden = [response for _, response in messages if response is not None]
    assert build_committed_response([*hidden, PendingResponse(ResponseState.QUERY, b"commit")]) == COMMIT + READY


def test_converted_simple_query_shows_only_rows_and_tag() -> None:
    messages = build_extended_query(b"insert into t values (1)")
    assert [message[:1] for message, _ in messages] == [b"P", b"B", b"C", b"D", b"E"]
    visible = [response for _, response in messages if response is not None and not response.is_hidden]
    assert [response.state for response in visible] == [ResponseState.DESCRIBE, ResponseState.EXECUTE]


def token_after_loss(status: int, *pending: tuple[int, PendingResponse]) -> CommitToken | None:
    queue = ResponseQueue(status)
    for kind, response in pending:
        queue.on_sent(kind, response)
    return classify_connection_loss(queue).token


def with_token(response: PendingResponse) -> PendingResponse:
    response.token = TOKEN
    return response


def test_connection_loss_has_token_only_for_single_in_doubt_commit() -> None:
    commit = (m.QUERY, with_token(PendingResponse(ResponseState.QUERY, b"commit")))
    later = (m.QUERY, PendingResponse(ResponseState.QUERY, b"insert into t values (1)"))
    assert token_after_loss(m.IN_TRANSACTION, commit) == TOKEN
    assert token_after_loss(m.IN_TRANSACTION, commit, later) is None
    assert token_after_loss(m.IN_TRANSACTION, (m.QUERY, PendingResponse(ResponseState.QUERY, b"commit"))) is None
    assert token_after_loss(m.IN_FAILED_TRANSACTION, commit) is None  # COMMIT would have rolled back
    execute, sync = (
        PendingResponse(ResponseState.EXECUTE, b"insert into t values (1)"),
        with_token(PendingResponse(ResponseState.SYNC)),
    )
    assert token_after_loss(m.IDLE, (m.EXECUTE, execute), (m.SYNC, sync)) == TOKEN
    assert (
        find_commit_token(
            [with_token(PendingResponse(ResponseState.SYNC)), with_token(PendingResponse(ResponseState.SYNC))]
        )
        is None
    )
