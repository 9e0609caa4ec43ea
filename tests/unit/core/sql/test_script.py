"""Analysis of long SQL texts."""

import time

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import LONG_SQL_BYTES, TransactionControl
from holdfast.core.sql.script import QUOTE_DEPTH_MAX, analyze, classify_controls, extract_code, strip_comments
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.session_state import SessionState

PADDING = "," * LONG_SQL_BYTES
ROW = "(12345, 'some text about the temp and the database', 3.14, null, 'execute'), "


def test_extract_code_omits_strings_and_comments() -> None:
    long = f"insert into t values ('set_config', e'\\'temp') -- advisory\n, ($$execute$$){PADDING}".encode()
    assert b"execute" in extract_code(long + b"; do $$execute$$")
    assert not any(word in extract_code(long) for word in (b"set_config", b"temp", b"advisory", b"execute"))


def test_session_effects_in_long_script_are_tracked() -> None:
    state = SessionState()
    sql = f"set work_mem = '9MB'; insert into t values {PADDING}; create temp table x (a int)".encode()
    for index, tag in enumerate((b"SET", b"INSERT 0 1", b"CREATE TABLE")):
        state.on_command_complete(sql, index, tag)
    state.on_ready(m.IDLE, failed=False)
    assert state.settings == {"work_mem": "set work_mem = '9MB'"}
    assert state.pins == {PinReason.TEMPORARY}
    assert classify_controls(sql + b"; commit") == [
        TransactionControl.NON_WRITING,
        TransactionControl.OTHER,
        TransactionControl.OTHER,
        TransactionControl.COMMIT,
    ]


def test_long_text_is_scanned_quickly() -> None:
    """Scanning blocks the event loop, so it must not be quadratic in the number of statements."""
    rows = f"insert into t values {ROW * 15_000}(1)".encode()
    many = f"insert into t values {ROW}(1);".encode() * 10_000
    began_s = time.process_time()
    state, queue = SessionState(), ResponseQueue()
    state.on_command_complete(rows, 0, b"INSERT 0 1")
    state.on_error(rows)
    for index in range(10_000):
        state.on_command_complete(many, index, b"INSERT 0 1")
    queue.on_sent(m.QUERY, PendingResponse(ResponseState.QUERY, many))
    assert classify_connection_loss(queue).is_outcome_unknown
    assert classify_controls(rows + b"; commit") == [*classify_controls(rows), TransactionControl.COMMIT]
    assert not state.pins
    assert time.process_time() - began_s < 10


@pytest.mark.parametrize("depth", [0, 1, QUOTE_DEPTH_MAX, QUOTE_DEPTH_MAX + 1])
def test_comments_are_stripped_from_nested_code_up_to_a_limit(depth: int) -> None:
    body = b"a/* c */b '-- d'"
    for number in range(depth):
        body = b"e $q%d$%b$q%d$ f" % (number, body, number)
    assert strip_comments(body) == (body if depth > QUOTE_DEPTH_MAX else body.replace(b"/* c */", b" "))


def test_only_a_single_statement_has_a_command() -> None:
    assert [analyze(sql).command for sql in (b"FETCH all c", b"fetch c; fetch c", b"")] == [b"fetch", b"", b""]
