"""Long texts are read in another way than short ones, and mean the same."""

from __future__ import annotations

import random
import time

import pytest

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.sql import script
from holdfast.sql.effects import PinReason
from holdfast.sql.lexer import LONG_SQL_BYTES, TransactionControl, split_statements
from holdfast.sql.script import classify_controls, extract_code, split_statement_texts

PIECES = (
    *("'a;b'", "'it''s', 'temp'", "e'\\';'", "date'2020'", '"a;""b"', "$$it's; $$", "$x$ $$;'$x$", "a$b$c", "$1"),
    *("(", ")", "[", "]", ",", ";", ";", "), (", "-- don't;\n", "/* a /* b */ don't; */", "select", "null", "1.5"),
    *("\xe9", "/", "-", "begin atomic", "case", "end"),
)
PADDING = "," * LONG_SQL_BYTES
ROW = "(12345, 'some text about the temp and the database', 3.14, null, 'execute'), "


def test_a_long_text_has_the_statements_that_a_short_one_has(monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(7)
    texts = [" ".join(chance.choices(PIECES, k=chance.randint(1, 12))).encode("latin-1") for _ in range(3000)]
    expected = [[statement.text.encode("latin-1") for statement in split_statements(text)] for text in texts]
    monkeypatch.setattr(script, "LONG_SQL_BYTES", -1)
    for text, statements in zip(texts, expected, strict=True):
        if b";" in text.rstrip(b"; \n"):  # else it is left as it is
            assert split_statement_texts(text) == statements


def test_words_count_in_code_only() -> None:
    long = f"insert into t values ('set_config', e'\\'temp') -- advisory\n, ($$execute$$){PADDING}".encode()
    assert b"execute" in extract_code(long)
    assert not any(word in extract_code(long) for word in (b"set_config", b"temp", b"advisory"))


def test_what_stands_in_a_long_script_counts() -> None:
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


def test_a_long_text_is_read_in_no_time() -> None:
    """Everybody waits for it. (It took a second for each of the first, and a minute for the second.)"""
    rows = f"insert into t values {ROW * 15_000}(1)".encode()
    many = f"insert into t values {ROW}(1);".encode() * 10_000
    began_s = time.process_time()
    state, ledger = SessionState(), ResponseQueue()
    state.on_command_complete(rows, 0, b"INSERT 0 1")
    state.on_error(rows)
    for index in range(10_000):
        state.on_command_complete(many, index, b"INSERT 0 1")
    ledger.on_sent(m.QUERY, PendingResponse(ResponseState.QUERY, many))
    assert classify_connection_loss(ledger).is_outcome_unknown
    assert not state.pins
    assert time.process_time() - began_s < 10
