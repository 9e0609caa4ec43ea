import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.sql.lexer import TransactionControl, classify_control, remove_literals
from holdfast.core.sql.script import split_statements
from holdfast.core.sql.session_effects import EffectKind, PinReason, SessionEffect, find_effects

UNKNOWN_SETTING = SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)


@pytest.mark.parametrize(
    ("sql", "texts"),
    [
        ("", []),
        (" ; ;; -- nothing\n", []),
        ("select 1", ["select 1"]),
        ("select ';', \";\"; select $$;$$ ; select $a$;$$;$a$", 3),
        ("select E'\\';' ; select U&'\\;'", 2),
        ("select E'a' -- it goes on\n '\\'; select 2;' ; select 3", 2),
        ("select E'a' '\\'; select 2", 2),
        ("select 1 /* ; /* ; */ ; */; select 2 -- ;", 2),
        ("select 1 -- ;\r; select 2", 2),
        ("create rule r as on insert to t do also (delete from a; delete from b); select 1", 2),
        ("create function f() returns int begin atomic select case when true then 1 end; select 2; end; select 3", 2),
        ("create procedure p() begin atomic select 1 as end, 2 case; select t.case; end; commit", 2),
        ("create procedure p() begin atomic end; commit", 2),
        ("create function f(begin atomic) returns int return 1; commit", 2),
        ("select begin atomic from t; commit", 2),
        ("begin; commit", 2),
        ("select 'open ; string", 1),
        ("select $1; select a$b$c; select 1.5e3", 3),
        ("select 1) ; select 2", 2),
    ],
)
def test_splits_at_top_level_semicolons(sql: str, texts: list[str] | int) -> None:
    statements = split_statements(sql.encode())
    if isinstance(texts, int):
        assert len(statements) == texts
    else:
        assert [statement.text for statement in statements] == texts


@given(st.binary(max_size=80))
def test_random_bytes_do_not_raise(sql: bytes) -> None:
    for statement in split_statements(sql):
        assert statement.text in sql.decode("latin-1")
        classify_control(statement)
        find_effects(statement)


@given(st.text(st.sampled_from("abE$1'\"; /*-\n()\\"), max_size=30))
def test_random_quotes_and_comments_do_not_raise(sql: str) -> None:
    for statement in split_statements(sql.encode()):
        find_effects(statement)


@pytest.mark.parametrize(
    ("sql", "control"),
    [
        ("BEGIN", TransactionControl.BEGIN),
        ("start transaction read only", TransactionControl.BEGIN),
        ("/* x */ Commit and chain", TransactionControl.COMMIT),
        ("end", TransactionControl.COMMIT),
        ("prepare transaction 'x'", TransactionControl.COMMIT),
        ("prepare x as select 1", TransactionControl.NON_WRITING),
        ("prepare transaction as select 1", TransactionControl.NON_WRITING),
        ("fetch c", TransactionControl.OTHER),
        ("commit prepared 'x'", TransactionControl.OTHER),
        ("rollback prepared 'x'", TransactionControl.OTHER),
        ("rollback", TransactionControl.ROLLBACK),
        ("abort work", TransactionControl.ROLLBACK),
        ("rollback to savepoint x", TransactionControl.ROLLBACK_TO),
        ("rollback transaction to x", TransactionControl.ROLLBACK_TO),
        ("savepoint x", TransactionControl.SAVEPOINT),
        ("show all", TransactionControl.NON_WRITING),
        ("select 1", TransactionControl.OTHER),
        ("insert into t values (1)", TransactionControl.OTHER),
        ('"begin"', TransactionControl.OTHER),
    ],
)
def test_classifies_transaction_control(sql: str, control: TransactionControl) -> None:
    (statement,) = split_statements(sql.encode())
    assert classify_control(statement) is control


@pytest.mark.parametrize(
    ("sql", "effects"),
    [
        ("set search_path to a, b", [SessionEffect(EffectKind.SET, "search_path", "set search_path to a, b")]),
        ("SET SESSION Work_Mem = '1MB'", [SessionEffect(EffectKind.SET, "work_mem", "SET SESSION Work_Mem = '1MB'")]),
        ("set my.setting = 1", [SessionEffect(EffectKind.SET, "my.setting", "set my.setting = 1")]),
        ("set x to default", [SessionEffect(EffectKind.RESET, "x")]),
        ("set local x = 1", []),
        ("set transaction read only", []),
        ("set constraints all deferred", []),
        ("set time zone 'UTC'", [SessionEffect(EffectKind.SET, "timezone", "set time zone 'UTC'")]),
        ("reset time zone", [SessionEffect(EffectKind.RESET, "timezone")]),
        ("reset all", [SessionEffect(EffectKind.RESET_ALL)]),
        ("set role r", [SessionEffect(EffectKind.SET, "role", "set role r")]),
        ("listen x", [SessionEffect(EffectKind.PIN, pin=PinReason.LISTEN)]),
        ("unlisten *", [SessionEffect(EffectKind.UNPIN, pin=PinReason.LISTEN)]),
        ("unlisten x", [SessionEffect(EffectKind.UNPIN, "x", pin=PinReason.LISTEN)]),
        ("create temp table t ()", [SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY)]),
        ("create table pg_temp.t ()", [SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY)]),
        ("create or replace temporary view v as select 1", [SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY)]),
        ("create temp table t () on commit drop", []),
        ("create table temporary_things ()", []),
        ("select 1 into temp t", [SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY)]),
        ("declare c cursor with hold for select 1", [SessionEffect(EffectKind.PIN, "c", pin=PinReason.CURSOR)]),
        ("declare c cursor for select 1", []),
        ("close all", [SessionEffect(EffectKind.UNPIN, pin=PinReason.CURSOR)]),
        ('close "C"', [SessionEffect(EffectKind.UNPIN, "C", pin=PinReason.CURSOR)]),
        ("select pg_catalog.pg_try_advisory_lock(1)", [SessionEffect(EffectKind.PIN, pin=PinReason.ADVISORY_LOCK)]),
        ("select pg_advisory_xact_lock(1)", []),
        ("select 'pg_advisory_lock(1)'", []),
        ("select pg_advisory_unlock_all()", [SessionEffect(EffectKind.UNPIN, pin=PinReason.ADVISORY_LOCK)]),
        ("prepare p as select 1", [SessionEffect(EffectKind.PREPARE, "p", "prepare p as select 1")]),
        ("deallocate prepare P", [SessionEffect(EffectKind.DEALLOCATE, "p")]),
        ('deallocate "P"', [SessionEffect(EffectKind.DEALLOCATE, "P")]),
        ("deallocate all", [SessionEffect(EffectKind.DEALLOCATE_ALL)]),
        ("set schema 'a'", [SessionEffect(EffectKind.SET, "search_path", "set schema 'a'")]),
        ("discard all", [SessionEffect(EffectKind.DISCARD_ALL)]),
        (
            "select set_config('a.b', 'x', false)",
            [SessionEffect(EffectKind.SET, "a.b", "select pg_catalog.set_config(E'a.b', E'x', false)")],
        ),
        (
            "select set_config('a.b', $2, 'f')",
            [SessionEffect(EffectKind.SET, "a.b", "select pg_catalog.set_config(E'a.b', E'v''2', false)")],
        ),
        (
            r"select set_config('a.b', E'X\\y\'s\x41\n', false)",
            [SessionEffect(EffectKind.SET, "a.b", "select pg_catalog.set_config(E'a.b', E'X\\\\y''sA\n', false)")],
        ),
        ("select set_config('a.b', 'x', true)", []),
        ("select set_config('a.b', lower('X'), false)", [SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)]),
        ("select set_config('a.b', $9, false)", [SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)]),
        ("select set_config('a.b', 'x')", [SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)]),
        ("select set_config from t", []),
        ("select set_config(f(a, b), c[1], true)", []),
        ("select set_config('a.b', 'x', true and c)", [UNKNOWN_SETTING]),
        ("select set_config(c, 'x', false)", [UNKNOWN_SETTING]),
        ("select set_config('a.b', $0, false), set_config('a.b', $3, false)", [UNKNOWN_SETTING] * 2),
        (r"select set_config('a.b', 'x\y', false)", [UNKNOWN_SETTING]),
        (
            "select set_config('Sort_Mem'::text, $1, false), f(1, 2)",
            [SessionEffect(EffectKind.SET, "work_mem", "select pg_catalog.set_config(E'Sort_Mem', E'v1', false)")],
        ),
        ("set seed = 0", [SessionEffect(EffectKind.PIN, pin=PinReason.UNNAMED_SETTING)]),
        ("set session.a . b to default", [SessionEffect(EffectKind.RESET, "session.a.b")]),
        ("set x from current", [SessionEffect(EffectKind.SET, "x", "set x from current"), UNKNOWN_SETTING]),
        (r"set x = 'a\b'", [SessionEffect(EffectKind.SET, "x", r"set x = 'a\b'"), UNKNOWN_SETTING]),
        (
            "set session session authorization default",
            [SessionEffect(EffectKind.SET, "session authorization", "set session session authorization default")],
        ),
        (
            "reset session authorization",
            [SessionEffect(EffectKind.RESET, "session authorization"), SessionEffect(EffectKind.RESET, "role")],
        ),
        ("discard temp", [SessionEffect(EffectKind.UNPIN, pin=PinReason.TEMPORARY)]),
        ("discard plans", []),
        ("create temp table t on commit drop as select 1", []),
        ("prepare transaction 'x'", []),
    ],
)
def test_finds_session_effects(sql: str, effects: list[SessionEffect]) -> None:
    (statement,) = split_statements(sql.encode())
    assert find_effects(statement, (b"v1", b"v'2")) == effects


@pytest.mark.parametrize(
    ("modes", "settings"),
    [
        ("read only, not deferrable", ["read_only = 'on'", "deferrable = 'off'"]),
        ("isolation level repeatable read deferrable", ["isolation = 'repeatable read'", "deferrable = 'on'"]),
    ],
)
def test_session_characteristics_are_settings(modes: str, settings: list[str]) -> None:
    (statement,) = split_statements(f"set session characteristics as transaction {modes}".encode())
    assert [effect.sql for effect in find_effects(statement)] == [f"SET default_transaction_{s}" for s in settings]


@pytest.mark.parametrize(
    ("constant", "value"),
    [
        (r"E'\x41\101\501\377\t\q'", b"AAA\xff\tq"),
        (r"E'\u00e9\U0010FFFF\UFFFFFFFF'", "é\U0010ffff\U0010ffff".encode()),
        (r"U&'\0041\+000042\\'", b"AB\\"),
        (r"'\0041'", rb"\0041"),
        ("'a''b'\n'c'", b"a'bc"),
        ("$q$a''$$$q$", b"a''$$"),
        ('"a""b"', b'a"b'),
    ],
)
def test_value_of_a_constant(constant: str, value: bytes) -> None:
    (statement,) = split_statements(f"select {constant}".encode())
    assert [token.text.encode("latin-1") for token in statement.tokens] == [b"select", value]


@pytest.mark.parametrize(
    ("sql", "text"),
    [
        ("SELECT 'secret', 1.5 /* secret */\n FROM \"Té\"", 'SELECT ?, ? FROM "Té"'),
        (r"select a, 'x\', secret, 'y\', secret", "select a, ?"),
    ],
)
def test_literals_and_comments_are_removed(sql: str, text: str) -> None:
    assert remove_literals(sql) == text
