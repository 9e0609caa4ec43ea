"""Selection of statements for commit tracking, and responses for commits that were resolved."""

import struct

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import (
    EMIT_TOKEN_SQL,
    TEXT_BYTES_MAX,
    OutgoingMessages,
    StatementKind,
    TokenForm,
    Writes,
    build_committed_response,
    build_extended_query,
    build_hidden_command,
    build_read_only_messages,
    build_token_call,
    build_token_messages,
    choose_token_form,
    classify_statement,
    classify_writes,
    count_token_arguments,
    find_commit_token,
    has_parameters,
    writes_at_commit,
)
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.response_queue import CommitToken, PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.stateful_objects import NOTIFIES, Hazards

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
        (None, b"SELECT 1", Writes.POSSIBLE),
        (None, b"NOTIFY", Writes.CERTAIN),
    ],
)
def test_statement_and_tag_give_evidence_of_writes(text: bytes | None, tag: bytes, writes: Writes) -> None:
    assert classify_writes(text, tag + b"\0") is writes


HAZARDS = Hazards({}, untracked=Hazards({b"jobs=": NOTIFIES}), token_sensitive=Hazards({b"ruled=": NOTIFIES}))


@pytest.mark.parametrize(
    ("text", "of_query", "of_execute"),
    [
        (b"INSERT INTO t VALUES (1);", "CONDITIONAL", "CONDITIONAL"),
        (b" -- why\n/* what */ delete from t", "CONDITIONAL", "CONDITIONAL"),
        (b"with d as (delete from t) select 1", "CONDITIONAL", "CONDITIONAL"),
        (b"with r as (select 1) update t set a = 1", "CONDITIONAL", "CONDITIONAL"),
        (b"update t set a = ';'", "CONDITIONAL", "CONDITIONAL"),
        (b"update t set a = '$1'", "CONDITIONAL", "CONDITIONAL"),
        (b"update t set a = $1", "NONE", "CONDITIONAL"),
        (b"insert into jobs values (1)", "FORCED", "FORCED"),
        (b"delete from t returning pg_notify('c', a)", "FORCED", "FORCED"),
        (b"with r as (select 1) select 2 for update", "NONE", "NONE"),
        (b"with r as (select '(delete') select 2", "NONE", "NONE"),
        (b"explain (analyze) delete from t", "NONE", "NONE"),
        (b"select f()", "NONE", "NONE"),
        (b"delete from t; delete from u", "NONE", "NONE"),
        (b"delete from t\0", "NONE", "NONE"),
        (b"update t set a = STATEMENT_TIMESTAMP()", "NONE", "NONE"),
        (b"insert into ruled values (1)", "NONE", "NONE"),
    ],
)
def test_write_outside_a_block_gets_a_token_unless_that_could_change_its_result(
    text: bytes, of_query: str, of_execute: str
) -> None:
    assert [choose_token_form(text, is_query, HAZARDS).name for is_query in (True, False)] == [of_query, of_execute]


@pytest.mark.parametrize(("size", "is_analyzed"), [(TEXT_BYTES_MAX, True), (TEXT_BYTES_MAX + 1, False)])
def test_text_is_analyzed_up_to_the_size_limit(size: int, is_analyzed: bool) -> None:
    write = b"delete from t".ljust(size)
    assert (choose_token_form(write, True, HAZARDS) is TokenForm.CONDITIONAL) is is_analyzed
    assert (classify_statement(write) is StatementKind.WRITE) is is_analyzed
    assert (classify_writes(write, b"DELETE 1\0") is Writes.CERTAIN) is is_analyzed
    assert writes_at_commit(b"notify jobs".ljust(size)) is is_analyzed


def test_tags_of_a_framework_do_not_change_the_classification() -> None:
    tags = b" /*route='%b;'*/" % (b"x" * 300)
    assert classify_statement(b"commit" + tags) is StatementKind.COMMIT
    assert classify_writes(b"begin" + tags, b"BEGIN\0") is Writes.NONE


@pytest.mark.parametrize(("size", "kind"), [(256, StatementKind.COMMIT), (257, StatementKind.OTHER)])
def test_long_commit_is_not_tracked(size: int, kind: StatementKind) -> None:
    assert classify_statement(b"commit".ljust(size)) is kind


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


def decode(messages: OutgoingMessages) -> list[tuple[object, ...]]:
    """Return the type and the fields of each message, according to PostgreSQL's "Message Formats"."""
    # s is a string, v a value with its length, and the others are codes of struct. A capital is a list.
    layouts = {"P": "ssI", "B": "ssHVH", "D": "cs", "E": "si", "C": "cs", "F": "iHVh"}
    rest = b""

    def read(field: str) -> object:
        nonlocal rest
        if field.isupper():
            return [read(field.lower()) for _ in range(int(str(read("h"))))]
        if field == "s":
            text, rest = rest.split(b"\0", 1)
            return text
        layout = struct.Struct(f"!{read('i')}s" if field == "v" else f"!{field}")
        (value,), rest = layout.unpack_from(rest), rest[layout.size :]
        return value

    decoded = []
    for message, _ in messages:
        kind, rest = chr(message[0]), message[5:]
        decoded.append((kind, *map(read, layouts[kind])))
        assert not rest
    return decoded


@pytest.mark.parametrize(("version", "flush"), [(b"169999", []), (b"170000", [b"\0"])])
def test_token_call_has_the_arguments_of_the_server_version(version: bytes, flush: list[bytes]) -> None:
    call = build_token_call(b"content", count_token_arguments(version))
    assert decode(call) == [("F", 3577, [1], [b"\1", b"holdfast", b"content", *flush], 1)]


def test_hidden_statements_leave_no_statement_or_named_portal() -> None:
    def expect(name: bytes, sql: bytes, portal: bytes, *values: bytes) -> list[tuple[object, ...]]:
        return [
            ("C", b"S", name),
            ("P", name, sql, [25] * len(values)),
            ("B", portal, name, [], list(values), [1] * len(values)),
            ("E", portal, 0),
        ]

    name = b"holdfast_commit_token"
    closing = [("C", b"S", name), ("C", b"P", name)]
    assert decode(build_token_messages(b"content")) == [*expect(name, EMIT_TOKEN_SQL, name, b"content"), *closing]
    name = b"holdfast_plain"
    assert decode(build_hidden_command(b"sql")) == [*expect(name, b"sql", name), ("C", b"P", name), ("C", b"S", name)]
    name = b"holdfast_read_only"
    assert decode(build_read_only_messages()) == [
        *expect(name, b"SET transaction_read_only = on", b""),
        ("C", b"S", name),
    ]


def test_token_messages_are_hidden_from_client() -> None:
    messages = build_token_messages(b'["t-1"]')
    assert all(response is not None and response.is_hidden for _, response in messages)
    hidden = [response for _, response in messages if response is not None]
    assert build_committed_response([*hidden, PendingResponse(ResponseState.QUERY, b"commit")]) == COMMIT + READY


def test_converted_simple_query_shows_only_rows_and_tag() -> None:
    messages = build_extended_query(b"insert into t values (1)")
    assert decode(messages) == [
        ("P", b"", b"insert into t values (1)", []),
        ("B", b"", b"", [], [], []),
        ("C", b"S", b""),
        ("D", b"P", b""),
        ("E", b"", 0),
    ]
    visible = [response for _, response in messages if response is not None and not response.is_hidden]
    assert [response.state for response in visible] == [ResponseState.DESCRIBE, ResponseState.EXECUTE]
    assert all(response.is_converted_query for response in visible)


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
