"""SET and SHOW commands for the `holdfast.*` parameters."""

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.proxy.protocol.proxy_commands import (
    LSN_SQL,
    ROUTE,
    WAIT_FOR,
    get_proxy_setting,
    get_startup_route,
    parse_lsn_token,
    rewrite_messages,
    rewrite_sql,
)
from holdfast.proxy.protocol.session_state import SessionState


@pytest.mark.parametrize("sql", ["show holdfast.lsn", "SHOW Holdfast.LSN;", "/* a */ show  holdfast.lsn"])
def test_show_lsn_is_rewritten_to_query(sql: str) -> None:
    assert rewrite_sql(sql.encode()) == LSN_SQL


@pytest.mark.parametrize(
    "sql",
    [
        "set holdfast.route = auto",
        "set session holdfast.route to 'primary'",
        "set holdfast.route to default",
        "set holdfast.wait_for = '7:0/3000148'",
        "set holdfast.wait_for = ''",
        "select 'show holdfast.lsn'",
        "show holdfast.lsn; select 1",
        "show holdfast.route",
        "select 1",
    ],
)
def test_valid_statement_is_not_rewritten(sql: str) -> None:
    assert rewrite_sql(sql.encode()) is None


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("set holdfast.route = 'fast'", 'invalid value for parameter "holdfast.route": "fast"'),
        ("set holdfast.wait_for = '0/3000148'", 'invalid value for parameter "holdfast.wait_for": "0/3000148"'),
        ("set local holdfast.route = auto", "holdfast.route cannot be set with SET LOCAL"),
        ("set holdfast.other = 1", 'unrecognized configuration parameter "holdfast.other"'),
        ("set holdfast.route = 'it''s $holdfast$'", 'parameter "holdfast.route": "it\'\'s holdfast"'),
    ],
)
def test_invalid_set_is_rewritten_to_raise_error(sql: str, message: str) -> None:
    rewritten = rewrite_sql(sql.encode())
    assert rewritten is not None
    assert message.encode() in rewritten
    assert rewritten.count(b"$holdfast$") == 2


def test_query_and_parse_are_rewritten_in_place() -> None:
    parse = m.message(m.PARSE, b"name\0show holdfast.lsn\0\0\1\0\0\0\x17")
    plain = m.query("select 1")
    buffer, frames = rewrite_messages(
        *FrameDecoder().feed(plain + m.query("SHOW holdfast.lsn") + parse + m.SYNC_MESSAGE)
    )
    parts = [buffer[start:end] for _, start, end in frames]
    expected = m.message(m.PARSE, b"name\0" + LSN_SQL + b"\0\0\1\0\0\0\x17")
    assert parts == [plain, m.query(LSN_SQL), expected, m.SYNC_MESSAGE]


def test_proxy_settings_take_effect_at_commit() -> None:
    state = SessionState()
    state.on_command_complete(b"set holdfast.route = auto", 0, b"SET")
    assert get_proxy_setting(state.proxy_settings, ROUTE) == ""
    state.on_ready(m.IDLE, failed=False)
    assert get_proxy_setting(state.proxy_settings, ROUTE) == "auto"
    assert state.settings == {}  # proxy settings are not replayed on other servers
    state.on_command_complete(b"set holdfast.wait_for = '7:0/10'", 0, b"SET")
    state.on_ready(m.IDLE, failed=True)
    assert get_proxy_setting(state.proxy_settings, WAIT_FOR) == ""
    state.on_command_complete(b"select set_config('holdfast.wait_for', '7:0/10', false)", 0, b"SELECT 1")
    state.on_ready(m.IDLE, failed=False)
    assert get_proxy_setting(state.proxy_settings, WAIT_FOR) == "7:0/10"
    state.on_command_complete(b"reset holdfast.route", 0, b"RESET")
    state.on_ready(m.IDLE, failed=False)
    assert get_proxy_setting(state.proxy_settings, ROUTE) == ""
    state.on_command_complete(b"discard all", 0, b"DISCARD ALL")
    state.on_ready(m.IDLE, failed=False)
    assert state.proxy_settings == {}


def test_parse_lsn_token_requires_epoch_and_lsn() -> None:
    assert parse_lsn_token(" 7:0/3000148 ") == (7, Lsn.parse("0/3000148"))
    assert [parse_lsn_token(text) for text in ("", "7", "0/1", "-1:0/1", "7:", "x:0/1")] == [None] * 6


@pytest.mark.parametrize(
    ("parameters", "route"),
    [
        ({}, ""),
        ({"options": "-c holdfast.route=auto"}, "auto"),
        ({"options": "-c statement_timeout=1000 -choldfast.route=auto"}, "auto"),
        ({"options": "--holdfast.route=auto -c x=a\\ b"}, "auto"),
        ({"options": "-c holdfast.route=auto -c holdfast.route=primary"}, "primary"),
        ({"options": "-c holdfast.route=sometimes"}, ""),
        ({"holdfast.route": "auto"}, "auto"),
    ],
)
def test_route_is_read_from_startup_message(parameters: dict[str, str], route: str) -> None:
    assert get_startup_route(parameters) == route
