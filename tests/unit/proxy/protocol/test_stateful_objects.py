"""Rating of routine bodies, and the schedule of catalog checks."""

import pytest

from holdfast.proxy.protocol.activity import CHECKS_BURST, CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.stateful_objects import (
    LOCKED_MARK,
    STEP_SIZE,
    TOO_LARGE_MARK,
    Definition,
    Hazards,
    HazardsBuilder,
    ObjectUsage,
    StateChangeRisk,
)
from tests.support.proxy.hazards import build_hazards

NONE, POSSIBLE, LIKELY, OPAQUE = StateChangeRisk
PADDING = b" " * 5000


@pytest.mark.parametrize(
    ("body", "risk"),
    [
        ("begin update t\nset a = 1; raise 'Set % first', a; end", StateChangeRisk.NONE),
        ("begin set local role x; set constraints all deferred; end -- ; set role x", StateChangeRisk.NONE),
        ("select set_config(k, f(a, ')'), true), pg_advisory_xact_lock(1)", StateChangeRisk.NONE),
        ("begin execute 'update ' || t || ' set ' || c || ' = 1'; end", StateChangeRisk.POSSIBLE),
        ("begin grant execute on function f to x; raise 'cannot execute this'; end", StateChangeRisk.POSSIBLE),
        ("begin if a then /* c */ RESET ROLE; end if; end", StateChangeRisk.LIKELY),
        ("begin execute 'set role ' || r; end", StateChangeRisk.LIKELY),
        ("select set_config('a.b', v, is_local)", StateChangeRisk.LIKELY),
        ("update pg_catalog.pg_settings set setting = '1'", StateChangeRisk.LIKELY),
        ("begin execute format('set my.%I = 1', k); end", StateChangeRisk.OPAQUE),
        ("begin execute 'set session ' || k; end", StateChangeRisk.OPAQUE),
        ("begin execute command; end", StateChangeRisk.OPAQUE),
        ("begin c := 'select 1'; execute c; end", StateChangeRisk.POSSIBLE),
        ("begin c := 'select 1'; execute $1; end", StateChangeRisk.OPAQUE),
        ("begin create temp table t () on commit drop; end", StateChangeRisk.POSSIBLE),
        ("begin create temp table t (); end", StateChangeRisk.LIKELY),
        ("begin execute 'select 1;' || 'set role x'; end", StateChangeRisk.LIKELY),
        ("begin execute 'alter role x ' || 'set a = 1'; end", StateChangeRisk.POSSIBLE),
        ("begin set seed = 0; end", StateChangeRisk.OPAQUE),
        ("begin set my.größe = 0; end", StateChangeRisk.OPAQUE),
        ("select set_config(k, array[1, 2]::text, true), set_config('a.b', '1', false)", StateChangeRisk.LIKELY),
        ("select set_config(k, v, false), f(a, true)", StateChangeRisk.OPAQUE),
        ("select set_config(name, 'x', false) from pg_settings where a", StateChangeRisk.LIKELY),
        ("begin set local client_min_messages = error; end", StateChangeRisk.POSSIBLE),
    ],
)
def test_risk_of_body_reaches_its_callers(body: str, risk: StateChangeRisk) -> None:
    builder = HazardsBuilder()
    builder.add(b"outer", [Definition(b"outer", b"outer(", b"", b"select outer(), Inner ()")])
    builder.add(b"inner", [Definition(b"inner", b"inner(", b"", body.encode())])
    assert build_hazards(builder).rate(b"select outer()", b"") is risk


def count_checks(schedule: CatalogCheckSchedule, texts: list[bytes], now_s: float) -> int:
    activity, checks = UnverifiedStatements(schedule), 0
    for text in texts:
        activity.add(text)
        if not activity.try_discard(now_s):
            schedule.charge(now_s)
            activity.clear()
            checks += 1
    return checks


def test_frequent_statement_is_checked_once_per_interval_and_leaves_budget() -> None:
    schedule, load = CatalogCheckSchedule(0.25), [b"select %d" % number for number in range(5000)]
    assert count_checks(schedule, load, 1.0) < CHECKS_BURST
    assert count_checks(schedule, load, 1.3) == 1
    assert count_checks(schedule, [b"select f()", b"select g()", b"table v"], 1.3) >= 2  # hashes may collide


def test_infrequent_statements_are_checked_within_budget() -> None:
    texts = [b"select " + b"x" * length for length in range(1000)]
    assert CHECKS_BURST <= count_checks(CatalogCheckSchedule(0.25), texts, 1.0) <= CHECKS_BURST + 1


def define(**sources: bytes) -> HazardsBuilder:
    builder = HazardsBuilder()
    for text, source in sources.items():
        name = text.encode()
        builder.add(name, [Definition(name, name + b"(", b"", source)])
    return builder


@pytest.mark.parametrize(
    ("sql", "risk", "settings"),
    [
        (b"select risky, audited from t", NONE, []),
        (b"select 'risky()'", NONE, []),
        (b"select t.risky from t", LIKELY, []),
        (b"select risky()" + PADDING, LIKELY, []),
        (b"select risky('; set a.b = 1')", LIKELY, [b"a.b"]),
        (b"select 1 <=> 2", POSSIBLE, []),
        (b"insert into audited values (1)", LIKELY, []),
        (b"insert into t values (1) on conflict do nothing; do 'set a.b = 1'", LIKELY, [b"a.b"]),
        (b"insert into t values (1) on conflict do nothing", NONE, []),
        (b'select u&"a"()', POSSIBLE, []),
        (b"select u&\"a\" uescape '!' ()", OPAQUE, []),
        (b"select set_config('a.b', '1', false)", NONE, []),
        (b"select set_config('a.b', v, false) from t" + PADDING, POSSIBLE, [b"a.b"]),
        (b"select set_config(k, v, false) from t", OPAQUE, []),
        (b"do 'begin end'", POSSIBLE, []),
        (b"do 'begin perform risky(); end'" + PADDING, LIKELY, []),
        (b"select query_to_xml('select risky()', true, true, '')", LIKELY, []),
        (b"select ts_stat('select risky()')", LIKELY, []),
        (b"create function f() as 'select 1'", NONE, []),
        (b"create function f() as 'select setseed(0)'", POSSIBLE, []),
        (b"create function pg_temp.f() as 'select setseed(0)'", OPAQUE, []),
        (b"create view v as select risky()", POSSIBLE, []),
        (b"create temp view v as select risky()", LIKELY, []),
        (b"create table t (a int default risky())", POSSIBLE, []),
        (b"create table t as select risky()", LIKELY, []),
        (b"create global unlogged table t as select risky()", LIKELY, []),
        (b"grant select on function risky() to x", POSSIBLE, []),
    ],
    ids=lambda value: value.strip() if isinstance(value, bytes) else "",
)
def test_risk_of_a_clients_statement(sql: bytes, risk: StateChangeRisk, settings: list[bytes]) -> None:
    usage, hazards = ObjectUsage(), Hazards({b"risky(": LIKELY, b"audited=": LIKELY, b" <=>": POSSIBLE})
    usage.add(sql, hazards)
    assert (usage.rate(hazards), sorted(usage.settings)) == (risk, settings)


def test_statement_is_rated_by_a_catalog_that_was_read_later() -> None:
    usage = ObjectUsage()
    usage.add(b"select f()", Hazards({}))
    assert [usage.rate(Hazards({key: LIKELY})) for key in (b"f(", b"f", b"f=", b"g(")] == [LIKELY, LIKELY, NONE, NONE]


SUBSETS = "warning_suppressors primary_only untracked sequence_readers sequence_error_handlers token_sensitive"


@pytest.mark.parametrize(
    ("source", "subsets"),
    [
        (b"select 1", ""),
        (b"set client_min_messages = error", "warning_suppressors"),
        (b"holdfast_required", "primary_only"),
        (b"notify channel", "untracked"),
        (b"holdfast_remote", "untracked token_sensitive"),
        (b"table pg_stat_activity", "primary_only token_sensitive"),
        (b"execute 'select 1'", "token_sensitive"),
        (b"select lastval()", "primary_only sequence_readers"),
        (b"lastval(); exception when others", "primary_only sequence_readers sequence_error_handlers"),
        (b"exception when others", ""),
        (TOO_LARGE_MARK, SUBSETS),
        (LOCKED_MARK, SUBSETS),
    ],
)
def test_effects_reach_the_callers_until_the_routine_is_replaced(source: bytes, subsets: str) -> None:
    builder = define(f=source, caller=b"select f()")
    for expected in (subsets.split(), []):
        hazards = build_hazards(builder)
        found = {name: subset for name in SUBSETS.split() if (subset := getattr(hazards, name))}
        assert {name: subset.words for name, subset in found.items()} == {name: {b"f", b"caller"} for name in expected}
        builder.add(b"f", [])


@pytest.mark.parametrize(
    ("sql", "without_objects", "with_objects"),
    [
        (b"do 'lastval(); exception when others'", True, True),
        (b"do 'currval(1); exception when others'", True, True),
        (b"do 'lastval()'", False, False),
        (b"do 'reader(); exception when others'", False, True),
        (b"do 'exception when others'", False, False),
        (b"select lastval(), 'when others'", False, False),
        (b"select handler()", False, True),
        (b"select reader(), 'handler()'", False, False),
    ],
)
def test_sequence_error_may_be_caught(sql: bytes, without_objects: bool, with_objects: bool) -> None:
    hazards = build_hazards(define(reader=b"lastval()", handler=b"reader(); exception when others"))
    assert [each.may_catch_sequence_error(sql) for each in (Hazards({}), hazards)] == [without_objects, with_objects]


@pytest.mark.parametrize(
    ("ddl", "may_grow"),
    [
        (b"create table t ()", False),
        (b"create unlogged table t ()", True),
        (b"create table t () inherits (audited)", True),
        (b"create view v as select notifier()", True),
        (b"create function f() as 'select 1'", False),
        (b"create function f() as 'SET a = 1'", True),
        (b"create function f() as 'select setseed(0)'", True),
    ],
)
def test_ddl_may_add_a_hazard(ddl: bytes, may_grow: bool) -> None:
    assert Hazards({b"audited=": LIKELY}, untracked=Hazards({b"notifier(": POSSIBLE})).may_grow_with(ddl) == may_grow


def test_names_are_reached_through_definitions_and_triggers_only_by_a_write() -> None:
    builder = define(f=b"g(f())", g=b"h()", fired=b"log()")
    builder.add(b"My Table", [Definition(b"My Table", b"My Table=", b"", b"")])
    builder.add(b"T", [Definition(b"T", b"T=", b"fired(", b"")])
    assert builder.find_reachable([b"f(1, t)"]) == {b"", b"f", b"g", b"h", b"t", b"T"}
    assert builder.find_reachable([b"update t" + PADDING]) == {b"", b"update", b"t", b"T", b"fired", b"log"}
    assert builder.find_reachable([b"table"]) == {b"", b"table", b"My Table"}
    assert (builder.find_referring(b"fired"), builder.find_referring(b"g")) == ({b"T"}, set())
    for name in list(builder.by_name):
        builder.remove(name)
    assert (builder.find_reachable([b"update t"]), list(builder.used_keys)) == ({b"", b"update", b"t"}, [])


@pytest.mark.parametrize(("count", "pauses"), [(STEP_SIZE - 1, 0), (STEP_SIZE, 1), (STEP_SIZE + 1, 2)])
def test_large_catalog_is_rated_in_steps(count: int, pauses: int) -> None:
    builder = define(**{f"f{number}": b"holdfast_required" for number in range(count)})
    assert len(list(builder.build())) == pauses
