import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.protocol.session_state import SessionState


def run(state: SessionState, *statements: str, status: int = m.IDLE, failed: bool = False) -> None:
    """Complete each statement as a separate Query, then report `status`."""
    for sql in statements:
        state.on_command_complete(sql.encode(), 0, sql.split()[0].upper().encode())
    state.on_ready(status, failed)


def test_settings_survive_only_a_commit() -> None:
    state = SessionState()
    run(state, "set a = 1")
    run(state, "set b = 1", "commit")
    run(state, "set c = 1", "rollback")
    run(state, "set d = 1", failed=True)
    run(state, "set e = 1", status=m.IN_TRANSACTION)
    assert list(state.settings) == ["a", "b"]
    state.on_connection_lost()
    run(state, "commit")
    assert list(state.settings) == ["a", "b"]


def test_commit_of_failed_transaction_discards_settings() -> None:
    state = SessionState()
    run(state, "set a = 1", status=m.IN_FAILED_TRANSACTION, failed=True)
    state.on_command_complete(b"commit", 0, b"ROLLBACK")
    state.on_ready(m.IDLE, False)
    assert state.settings == {}


def test_rollback_to_savepoint_discards_later_settings() -> None:
    state = SessionState()
    run(state, "set a = 1", "savepoint s", "set b = 1", "savepoint t", "set c = 1", status=m.IN_TRANSACTION)
    run(state, "rollback to s", status=m.IN_TRANSACTION)
    run(state, "set d = 1", "commit")
    assert list(state.settings) == ["a", "d"]


def test_last_assignment_wins_and_is_replayed_last() -> None:
    state = SessionState()
    run(state, "set a = 1")
    run(state, "set role x")
    run(state, "set a = 2")
    assert list(state.settings.values()) == ["set role x", "set a = 2"]
    run(state, "reset all")
    assert list(state.settings) == ["role"]
    run(state, "reset role")
    assert state.settings == {}


def test_completed_statement_is_selected_by_index() -> None:
    state = SessionState()
    sql = b"select 1; set a = 1; ; set b = 1"
    state.on_command_complete(sql, 1, b"SET")
    state.on_ready(m.IDLE, False)
    assert list(state.settings) == ["a"]


def test_pins_follow_rollback_and_discard() -> None:
    state = SessionState()
    run(state, "listen x", "create temp table t ()", status=m.IN_TRANSACTION)
    run(state, "rollback")
    assert state.pins == set()
    run(state, "select pg_advisory_lock(1)", failed=True)
    assert state.pins == {PinReason.ADVISORY_LOCK}  # a rollback does not release it
    run(state, "listen x")
    run(state, "discard all")
    assert state.pins == set()


def test_cursors_pin_until_the_last_one_is_closed() -> None:
    state = SessionState()
    run(state, "declare a cursor with hold for select 1", 'declare "B" cursor with hold for select 1')
    run(state, "declare c cursor for select 1", status=m.IN_TRANSACTION)
    run(state, "close c", "close a")
    assert state.pins == {PinReason.CURSOR}
    run(state, 'close "B"')
    assert state.pins == set()
    run(state, "declare a cursor with hold for select 1", "close all")
    assert state.pins == set()


def test_prepared_statements_are_tracked_and_replayed() -> None:
    state = SessionState()
    state.add_prepared(b"a", m.message(m.PARSE, b"a\0select 1\0\0\0"))
    state.add_prepared(b"b", m.message(m.PARSE, b"b\0select 2\0\0\0"))
    run(state, "prepare c as select 3")
    run(state, "deallocate a")
    state.remove_prepared(b"b")
    (step,) = state.build_replay(m.IDLE)
    assert step.name == b"c"
    assert step.message == m.query("prepare c as select 3")
    state.add_prepared(b"", m.message(m.PARSE, b"\0select 4\0\0\0"))
    run(state, "deallocate all")
    assert list(state.prepared) == [b""]


@pytest.mark.parametrize("status", [m.IN_TRANSACTION, m.IN_FAILED_TRANSACTION])
def test_interrupted_transaction_is_replayed_as_failed(status: int) -> None:
    begin, abort = SessionState().build_replay(status)
    assert begin.message == m.query("begin")
    assert abort.may_fail


def test_non_ascii_setting_is_replayed_unchanged() -> None:
    state = SessionState()
    sql = "set application_name = 'Zoë ☂'".encode()
    state.on_command_complete(sql, 0, b"SET")
    state.on_ready(m.IDLE, False)
    assert state.build_replay(m.IDLE)[0].message == m.query(sql)


def test_release_removes_innermost_savepoint_of_same_name() -> None:
    state = SessionState()
    run(state, "savepoint s", "set a = 1", "savepoint s", "set b = 1", status=m.IN_TRANSACTION)
    run(state, "release savepoint s", "rollback to s", "set c = 1", "commit")
    assert list(state.settings) == ["c"]
    run(state, "savepoint s", "set d = 1", "savepoint t", "set e = 1", "release s", "commit")
    assert list(state.settings) == ["c", "d", "e"]


@pytest.mark.parametrize(
    ("prepared", "pins"),
    [
        ("prepare p as select pg_advisory_lock(1)", {PinReason.ADVISORY_LOCK}),
        ("prepare p (int) as select pg_try_advisory_lock($1)", {PinReason.ADVISORY_LOCK}),
        ("prepare p (text) as select set_config('a.b', $1, false)", {PinReason.SETTING}),
        ("prepare p as select 1", set()),
        ("prepare p as select pg_advisory_xact_lock(1)", set()),
    ],
)
def test_prepared_statement_pins_on_execute(prepared: str, pins: set[PinReason]) -> None:
    state = SessionState()
    run(state, prepared)
    assert state.pins == set()
    state.on_command_complete(b"execute p (1)", 0, b"SELECT 1")
    state.on_ready(m.IDLE, False)
    run(state, "deallocate p")
    assert state.pins == pins


def test_sql_execute_of_protocol_level_statement_pins() -> None:
    state = SessionState()
    state.add_prepared(b"p", m.message(m.PARSE, b"p\0select pg_advisory_lock(1)\0\0\0"))
    state.on_command_complete(b"/* again */ EXECUTE p", 0, b"SELECT 1")
    assert state.pins == {PinReason.ADVISORY_LOCK}


def test_failed_execute_still_pins_for_advisory_lock() -> None:
    state = SessionState()
    run(state, "prepare p as select pg_advisory_lock(1), 1 / 0")
    state.on_error(b"execute p")
    assert state.pins == {PinReason.ADVISORY_LOCK}
    state.pins = frozenset()
    state.on_error(b"execute q")
    assert state.pins == set()


@pytest.mark.parametrize(
    ("sql", "pins"),
    [
        ("select 5 as balance into pg_temp.ledger", {PinReason.TEMPORARY}),
        ("select 5 as balance into local temporary table ledger", {PinReason.TEMPORARY}),
        ('create table "pg_temp".ledger as select 5', {PinReason.TEMPORARY}),
        ("do $$ begin create temp table ledger (a int); end $$", {PinReason.TEMPORARY}),
        ("do 'begin perform pg_advisory_lock(1); end'", {PinReason.ADVISORY_LOCK}),
        ("do $$ begin perform set_config('a.b', '1', false); end $$", {PinReason.SETTING}),
        ("do $$ begin set statement_timeout = 1; end $$", {PinReason.SETTING}),
        ("do $$ begin perform 1; execute 'SET search_path = ' || 'other'; end $$", {PinReason.SETTING}),
        ("do $$ begin set local statement_timeout = 1; update t set a = 1; end $$", set()),
        ("do $$ begin perform pg_advisory_xact_lock(1); update attempts set template = 1; end $$", set()),
        ("select attempts, template into tempting from t", set()),
        ("explain (analyze) create temp table ledger as select 5", {PinReason.TEMPORARY}),
        ("explain create temp table ledger as select 5", set()),
    ],
)
def test_temporary_objects_and_do_blocks_pin(sql: str, pins: set[PinReason]) -> None:
    state = SessionState()
    run(state, sql)
    assert state.pins == pins


def test_statement_after_comment_ending_in_carriage_return_is_not_replayed() -> None:
    state = SessionState()
    run(state, "set a.b = '1' -- x\r; insert into audit values (1)")
    assert list(state.settings.values()) == ["set a.b = '1' -- x\r"]


@pytest.mark.parametrize("sql", ["explain analyze execute p", "create table t as execute p (1)", "EXECUTE p"])
def test_execute_inside_another_statement_pins(sql: str) -> None:
    state = SessionState()
    run(state, "prepare p as select pg_advisory_lock(1)", sql)
    assert state.pins == {PinReason.ADVISORY_LOCK}


def test_column_named_execute_does_not_pin() -> None:
    state = SessionState()
    run(state, "prepare p as select pg_advisory_lock(1)", "select execute, executed_at from p")
    assert state.pins == set()
