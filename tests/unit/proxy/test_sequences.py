"""The values of ``currval()`` and ``lastval()`` in transaction pools and across a move (docs/client/connecting.md)."""

import re

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import SKIPS_WAIT
from holdfast.proxy.session.session import Session
from tests.support.proxy.simulated_proxy import (
    EXECUTE,
    FLUSH,
    POOLED,
    SURVIVABLE,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    bind,
    call_function,
    extended,
    parse,
    run_prepared,
    sim,
)
from tests.support.proxy.simulated_server import SEQUENCE_QUERY, TEXT

__all__ = ["sim"]

READ = "select 1"
NEXT = "select nextval('ids')"
LAST = "select lastval()"
CURRENT = "select currval('ids')"
FAILING = "select 1 / 0"
LASTVAL_OID, CURRVAL_OID = 2559, 1575
FIRST_VALUE = "101"
ENDED = "55000 closed"

Requests = tuple[str | bytes, ...]


def list_discards(log: list[str]) -> list[str]:
    """Return ``always`` for each unconditional discard, and the sequences in the condition of the others."""
    conditions = (re.search(r"ARRAY\[(.*?)\]", sql) for sql in log if "SEQUENCES" in sql)
    return ["always" if condition is None else f"[{condition[1]}]" for condition in conditions]


@pytest.mark.parametrize(
    ("earlier", "request_", "discards"),
    [
        ((), READ, []),
        ((), "begin", []),
        ((), "select 'lastval'", []),
        ((), LAST, ["always"]),
        ((), extended(CURRENT) + SYNC, ["always"]),
        ((), call_function(LASTVAL_OID), ["always"]),
        ((), call_function(CURRVAL_OID), ["always"]),
        ((), call_function(1), []),
        (("listen jobs",), READ, ["always"]),
        (("listen jobs", READ), LAST, []),
        # The database is known to use the functions.
        ((LAST,), READ, []),
        ((LAST,), "begin", ["always"]),
        ((LAST,), extended(READ) + extended(READ) + SYNC, ["always"]),
        ((LAST, "begin", NEXT), LAST, []),
        # The transaction reveals that.
        (("begin", "set work_mem = 8"), LAST, ["always"]),
        (("begin", NEXT), READ, []),
        (("begin", NEXT), parse(LAST, "s") + SYNC, []),
        (("begin", NEXT), LAST, ["[]"]),
        (("begin", NEXT), "select currval('a'), lastval(), currval('b')", ["['a','b']"]),
        (("begin", NEXT), extended(READ) + extended(CURRENT) + SYNC, ["['ids']"]),
        (("begin", NEXT), extended("select currval($1)", b"ids", None) + SYNC, ["['ids']"]),
        (("begin", NEXT), extended("select currval($1)", b"a'b") + SYNC, ["always"]),
        (("begin", NEXT), extended("select currval($1)", None) + SYNC, ["always"]),
        (("begin", NEXT), extended("select currval($1)") + SYNC, ["always"]),
        (("begin", NEXT), "select currval(name) from t", ["always"]),
        (("begin", "select setval('ids', 1)"), CURRENT, ["always"]),
        (("begin", NEXT, CURRENT), "select currval('other')", ["['other']"]),
        (("begin", FAILING), LAST, []),
        ((), m.query(READ) + m.query(LAST), ["always"]),
    ],
)
def test_values_of_other_clients_are_discarded_before_they_could_be_read(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, discards: list[str]
) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=POOLED)
    client.ask_each(*earlier)
    sim.n1.take_log()
    assert "closed" not in client.ask(request_)
    assert list_discards(sim.n1.log) == discards


@pytest.mark.parametrize("earlier", [(), ("begin", NEXT)])
def test_function_that_reads_values_is_treated_like_a_call(sim: SimulatedProxy, earlier: Requests) -> None:
    client = sim.connect(database=POOLED)
    client.ask_each(*earlier)
    sim.functions["f"] = "select lastval()"
    sim.connect(database=POOLED).ask(READ)  # the proxy reads the catalog
    client.ask("select f()")
    assert list_discards(sim.n1.log) == ["always"]


@pytest.mark.parametrize(("database", "is_read_port"), [("app", False), (POOLED, True)])
def test_nothing_is_discarded_on_a_dedicated_connection_or_a_standby(
    sim: SimulatedProxy, database: str, is_read_port: bool
) -> None:
    assert sim.connect(database=database, is_read_port=is_read_port).ask(LAST) == "55000"
    assert not list_discards(sim.n1.log + sim.n2.log)


@pytest.mark.parametrize(
    ("request_", "result"),
    [
        (LAST, "25P02"),
        (f"{LAST}; rollback", "25P02"),
        (f"rollback; {LAST}", "55000 closed"),
        (m.query("rollback") + m.query(LAST), "55000"),
        (extended("rollback") + extended(LAST) + SYNC, "55000"),
    ],
)
def test_query_that_ends_a_failed_transaction_cannot_read_the_value_of_another_client(
    sim: SimulatedProxy, request_: str | bytes, result: str
) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=POOLED)
    sim.connect(database=POOLED).ask(NEXT)
    client.ask_each("begin", FAILING)
    assert client.ask(request_) == result


def test_nothing_is_discarded_after_an_error(sim: SimulatedProxy) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=POOLED)
    assert client.ask(extended(NEXT) + extended(FAILING) + extended(LAST) + SYNC) == "n1 22012"
    assert not list_discards(sim.n1.log)


def test_discard_does_not_end_the_clients_batch(sim: SimulatedProxy) -> None:
    client = sim.connect(database=POOLED)
    client.send(extended(NEXT) + extended(LAST) + FLUSH)
    sim.advance(0.01)
    assert (client.receive(), client.backend.sync_count) == (f"n1 {FIRST_VALUE}", 0)


def move(sim: SimulatedProxy, client: SimulatedClient, *, is_planned: bool = True) -> None:
    backend = client.backend
    sim.advance(0.01)
    if is_planned:
        sim.proxy.reconnector.reconnect()
    else:
        backend.abort()
    sim.advance(0.01)
    assert backend.is_closing()


@pytest.mark.parametrize(
    ("requests", "results"),
    [
        ((LAST, CURRENT), f"{FIRST_VALUE} {FIRST_VALUE}"),
        ((extended(CURRENT) + SYNC,), FIRST_VALUE),
        ((parse(LAST, "s") + SYNC, run_prepared("s")), FIRST_VALUE),
        ((parse(LAST) + SYNC, READ, run_prepared("")), "n1 26000"),
        (("discard sequences", "do 'begin perform lastval(); exception when others then end'"), ""),
        ((extended(READ) + m.query(LAST),), f"n1 {ENDED}"),
        ((NEXT, LAST), "n1 102"),
        (("select lastval() + 1",), ENDED),
        (("select currval('ids') + 1",), ENDED),
        (("select currval('unused') + 1", READ), "55000 n1"),
        ((FAILING, LAST), f"22012 {FIRST_VALUE}"),
        (("discard sequences", LAST, READ), "55000 n1"),
        ((m.query("discard sequences") + m.query(LAST),), "55000"),
        ((parse("discard all") + SYNC, LAST), FIRST_VALUE),
        (("drop sequence other", LAST), ENDED),
        (("do 'begin perform lastval(); exception when others then end'",), ENDED),
        ((parse("do 'begin perform lastval(); exception when others then end'") + SYNC,), ""),
    ],
)
def test_session_that_has_moved_gets_its_saved_value_or_ends(
    sim: SimulatedProxy, requests: Requests, results: str
) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(SURVIVABLE)
    client.ask(NEXT)
    move(sim, client)
    assert client.ask_each(*requests) == results


def test_rewritten_statement_keeps_its_parameter_types_and_is_hidden_from_the_client(sim: SimulatedProxy) -> None:
    client = sim.connect()
    client.ask(NEXT)
    move(sim, client)
    types = b"\0\1" + TEXT.to_bytes(4)
    definitions = m.parse(b"s", b"select currval($1)\0" + types) + parse(READ, "other")
    assert (client.ask(definitions + bind("s", b"ids") + EXECUTE + SYNC), client.kinds) == (FIRST_VALUE, "112DCZ")
    assert client.backend.prepared[b"holdfast_sequence_values"].parameter_types == types


@pytest.mark.parametrize(
    ("steps", "result"),
    [
        (("crash",), "55000"),
        ((READ, "move"), "55000"),
        ((READ, "move", "drop table t", "move"), "55000"),
        ((READ, "crash"), ENDED),
        ((READ, "crash", "discard all"), "55000"),
        ((NEXT, "move", READ, "move"), FIRST_VALUE),
        ((NEXT, "move", READ, "crash"), ENDED),
        ((NEXT, "move", call_function(1), "crash"), ENDED),
        ((NEXT, "move", parse(READ) + SYNC, "crash"), FIRST_VALUE),
    ],
)
def test_values_are_unknown_after_a_backend_is_lost_with_an_unsaved_statement(
    sim: SimulatedProxy, steps: Requests, result: str
) -> None:
    client = sim.connect(SURVIVABLE)
    for step in steps:
        if step in ("move", "crash"):
            move(sim, client, is_planned=step == "move")
        else:
            client.ask(step)
    assert client.ask(LAST) == result


@pytest.mark.parametrize(("database", "result"), [("app", ENDED), (POOLED, "55000")])
def test_session_keeps_its_settings_but_not_its_values_in_another_cluster(
    sim: SimulatedProxy, database: str, result: str
) -> None:
    client = sim.connect(database=database)
    client.ask("set synchronous_commit = off")
    client.protocol.move_to(sim.proxy, "the cluster has moved", is_overdue=False)
    assert isinstance(moved := client.protocol.session, Session)
    assert moved.exchange.requests.commit_flags == SKIPS_WAIT
    assert client.ask_each("show synchronous_commit", LAST) == f"off {result}"


@pytest.mark.parametrize("is_read_port", [False, True])
def test_session_without_values_of_its_own_survives_the_error(sim: SimulatedProxy, is_read_port: bool) -> None:
    client = sim.connect(database="app" if is_read_port else POOLED, is_read_port=is_read_port)
    client.ask(READ)
    for server in (sim.n1, sim.n2):
        server.terminate_backends()
    sim.advance(0.01)
    assert client.ask(LAST) == "55000"


@pytest.mark.parametrize(
    ("earlier", "request_", "result"),
    [
        ((), "select catches()", ENDED),
        (("prepare s as select catches()",), "execute s", ENDED),
        (("prepare s as select 1",), "execute s", "n1"),
        ((), call_function(16384), ENDED),
        ((), call_function(16385), ""),
    ],
)
def test_session_with_lost_values_ends_before_a_routine_could_catch_the_error(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, result: str
) -> None:
    source = "select 1 where false and lastval /* */ () > 0 /* */ or exception when others"
    sim.functions |= {"catches": source, "holdfast_call_16384": source}
    client = sim.connect(SURVIVABLE)
    assert client.ask_each(NEXT, "select catches()", *earlier) == "n1 n1"
    move(sim, client)
    assert client.ask(request_) == result


@pytest.mark.parametrize(("request_", "limit"), [(READ, 50), (LAST, 1000)])
def test_more_values_are_saved_once_the_database_is_known_to_read_them(
    sim: SimulatedProxy, request_: str, limit: int
) -> None:
    client = sim.connect()
    client.ask_each(NEXT, request_)
    move(sim, client)
    assert sim.n1.log[-1] == f"{SEQUENCE_QUERY} {limit + 1}"  # one more shows whether the list is complete


@pytest.mark.parametrize(("requests", "is_kept"), [((NEXT, LAST), True), ((NEXT,), False), ((LAST,), False)])
def test_idle_connection_is_kept_before_a_switchover_only_if_its_values_may_be_read(
    sim: SimulatedProxy, requests: Requests, is_kept: bool
) -> None:
    client = sim.connect()
    client.ask_each(*requests)
    sim.change_state(switchover_target="n2")
    sim.advance(0.01)
    assert (client.session.server is not None) is is_kept
