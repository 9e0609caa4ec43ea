"""Texts whose reading depends on the session's syntax, and the precedence of the server's command tags."""

import random

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import scan_settings
from holdfast.core.sql.lexer import LONG_SQL_BYTES, Reading, TransactionControl
from holdfast.core.sql.read_only_transactions import rate_statements
from holdfast.core.sql.readonly import is_read_only, may_call_writing_function
from holdfast.core.sql.script import analyze, classify_controls
from holdfast.core.sql.session_effects import PinReason, may_have_effect
from holdfast.core.sql.syntax import Encoding, Syntax
from holdfast.proxy.protocol.commit_tracking import StatementKind, classify_statement, writes_at_commit
from holdfast.proxy.protocol.connection_loss import ConnectionLoss, classify_connection_loss
from holdfast.proxy.protocol.fast_batch import is_plain
from holdfast.proxy.protocol.prerequisites import is_lone_begin, is_preamble, runs_no_user_code
from holdfast.proxy.protocol.replay_rules import IneligibleReason, ReplayPlan, check_sql, plan_replay
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState

UNKNOWN = (
    rb"select 'a\'; commit; --'",
    rb"set a.b = 'a\'; commit; --'",
    b"select E'\x95\\'; commit; --'",
    b"select E'\x81\x5f' --'; commit",
    b"select a\x81\xb0$$--$$; commit",
    b"select \x83@lower(1)",
    rb'select U&"\0066"()',
)


def complete(*tags: bytes) -> bytes:
    return b"".join(m.message(m.COMMAND_COMPLETE, tag + b"\0") for tag in tags)


def lose_in_block(sql: bytes, *tags: bytes) -> ConnectionLoss:
    requests = RequestTracker()
    requests.texts[b"parsed"] = b"commit"
    responses = ResponseTracker(requests, SessionState(), None)
    responses.queue.status = m.IN_TRANSACTION
    query = m.query(sql)
    responses.queue.on_sent(m.QUERY, requests.track(m.QUERY, query, 0, len(query)))
    responses.feed(complete(*tags))
    return classify_connection_loss(responses.queue)


@pytest.mark.parametrize("padding", [0, LONG_SQL_BYTES])
@pytest.mark.parametrize("sql", UNKNOWN)
def test_unknown_text_is_not_tracked_routed_moved_or_replayed(sql: bytes, padding: int) -> None:
    sql = b" " * padding + sql
    assert classify_controls(sql) == [TransactionControl.UNKNOWN]
    assert classify_statement(sql) is StatementKind.OTHER
    assert not any(test(sql) for test in (is_read_only, is_preamble, runs_no_user_code))
    assert rate_statements(sql)[0]
    assert check_sql(sql) is IneligibleReason.STATEMENT
    assert lose_in_block(sql).is_outcome_unknown
    state = SessionState()
    state.on_command_complete(sql, 0, b"SET")
    assert state.pins == {PinReason.UNVERIFIED, PinReason.UNNAMED_SETTING}


@pytest.mark.parametrize(
    "sql",
    [
        rb"select 'O\'Neil', 'O\'Hara'",
        rb"select a like b escape '\' or a like c escape '\'",
        rb"select 'C:\\', E'it\'s'",
        "select E'表', 表, データ".encode("sjis"),
        "select 列[1], E'表\\n', '{\"é\\\"\": 1}', é::text".encode(),
    ],
)
def test_text_with_one_executable_reading_is_known(sql: bytes) -> None:
    assert is_read_only(sql)
    assert not lose_in_block(sql).is_outcome_unknown
    assert classify_controls(sql + b"; commit") == [TransactionControl.OTHER, TransactionControl.COMMIT]


def test_search_for_relevant_syntaxes_misses_no_reading() -> None:
    rng = random.Random(1)
    ascii_pieces = (*"''''\\\\\";[] \n", "e'", "$$", "--", "/*", "*/", "a")
    codecs = {"utf8": Encoding.ASCII_SAFE, "sjis": Encoding.SHIFT_JIS, "gb18030": Encoding.DOUBLE_BYTE}
    for _ in range(1000):
        text = "".join(rng.choices((*ascii_pieces, *"表ーｱあ乗"), k=rng.randint(1, 8)))
        text = rng.choice(("%s", "'%s'", "e'%s'")) % text
        for codec, encoding in codecs.items():
            sql = text.encode(codec)
            codes = {reading.code for reading in analyze(sql).readings}
            for is_on in (True, False):
                reading = Reading(sql, Syntax(encoding, is_on))
                assert reading.is_malformed or reading.code in codes, sql


@pytest.mark.parametrize("space", [b" ", b"/* ' /* ; */ */", b"--'\r", b"\f"])
@pytest.mark.parametrize("spelling", ["upper", "quoted", "unicode"])
def test_byte_searches_miss_no_spelling(space: bytes, spelling: str) -> None:
    def spell(template: bytes, name: bytes) -> bytes:
        escaped = b"".join(b"\\%04x" % byte for byte in name)
        names = {"upper": name.upper(), "quoted": b'"%b"' % name, "unicode": b'U&"%b"' % escaped}
        return space + template.replace(b" ", space) % names[spelling]

    for name in (b"set_config", b"pg_advisory_lock"):
        assert not is_plain(spell(b"select %b ( 1 )", name))
        assert may_have_effect(b"SELECT 1", spell(b"select %b ( 1 )", name))
    for name in (b"setval", b"pg_promote", b"query_to_xml", b"pg_advisory_xact_lock"):
        assert check_sql(spell(b"select %b ( 1 )", name)) is not None
    assert writes_at_commit(spell(b"select %b ( 1 )", b"pg_notify"))
    assert may_call_writing_function(spell(b"select %b ( 1 )", b"charge"))
    assert may_call_writing_function(spell(b"select billing . %b ( 1 )", b"round"))
    assert scan_settings(spell(b"set %b = off", b"synchronous_commit"))
    assert scan_settings(spell(b"set %b = error", b"client_min_messages"))
    assert is_lone_begin(space * 9 + b"BEGIN")


def test_template_keeps_names_and_omits_constants() -> None:
    assert analyze(b"select \"A'1\", t1, 2.5, $1, $$'$$, 'x'").template == b'select "A\'1", t1, ?, $1, ?, ?'


@pytest.mark.parametrize("tags", [(b"COMMIT",), (b"PREPARE TRANSACTION",), (b"ROLLBACK",), (b"SELECT 1", b"SELECT 1")])
def test_unexpected_command_tags_make_the_outcome_unknown(tags: tuple[bytes, ...]) -> None:
    def plan(*tags: bytes) -> ReplayPlan | IneligibleReason:
        ready = m.ready_for_query(m.IN_TRANSACTION)
        responses = complete(b"BEGIN") + ready + complete(*tags) + ready
        return plan_replay(m.query("begin") + m.query("select 1"), responses, {}, is_committing=False)

    assert not lose_in_block(b"select 1", b"SELECT 1").is_outcome_unknown
    assert isinstance(plan(b"SELECT 1"), ReplayPlan)
    assert lose_in_block(b"select 1", *tags).is_outcome_unknown
    assert plan(*tags) is IneligibleReason.OUTCOME_UNKNOWN


def test_execute_may_commit_if_its_statement_comes_from_a_parse_message() -> None:
    assert lose_in_block(b"execute parsed").is_outcome_unknown
    assert not lose_in_block(b"execute prepared").is_outcome_unknown


@pytest.mark.parametrize("end", [b"commit", b"rollback"])
def test_lost_chained_transaction_remains_a_block(end: bytes) -> None:
    assert lose_in_block(end + b" and chain; select 1").status == m.IN_FAILED_TRANSACTION
    assert lose_in_block(end + b" and no chain; select 1").status == m.IDLE
