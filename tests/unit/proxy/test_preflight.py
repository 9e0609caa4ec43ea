"""The shapes of prepared statements on another connection and after a rewrite (docs/internals/proxy.md)."""

import pytest

from holdfast.core.pgwire import messages as m
from tests.support.proxy.simulated_proxy import (
    DESCRIBE_PORTAL,
    EXECUTE,
    FLUSH,
    POOLED,
    SURVIVABLE,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    bind,
    both_pool_modes,
    extended,
    parse,
    run_prepared,
    sim,
)
from tests.support.proxy.simulated_server import INT4, INT8, TEXT

__all__ = ["sim"]

READ = "select 1"
FAILING = "select 1 / 0"
PARSE = parse(READ, "s") + SYNC
PREPARE = "prepare s as select 1"
RUN = run_prepared("s")
RUN_BINARY = bind("s", is_binary=True) + EXECUTE + SYNC
RUN_DESCRIBED = bind("s", is_binary=True) + DESCRIBE_PORTAL + EXECUTE + SYNC
CHANGED = "0A000"

Requests = tuple[str | bytes, ...]


def replace_connection(sim: SimulatedProxy, result_type: int) -> None:
    sim.n1.result_type = result_type
    sim.n1.terminate_backends()
    sim.advance(0.01)


def rewrite_table(sim: SimulatedProxy, client: SimulatedClient, result_type: int) -> None:
    """Change the result type, and announce it as ``holdfast migrate`` does."""
    sim.n1.result_type = result_type
    client.session.exchange.state.mark_outdated()


@both_pool_modes
@pytest.mark.parametrize(
    ("definition", "use", "result"),
    [
        (PARSE, RUN, CHANGED),
        (PARSE, m.describe_statement(b"s") + SYNC, CHANGED),
        (parse(READ, "s") + m.describe_statement(b"s") + SYNC, RUN, CHANGED),
        (parse(READ, "s") + RUN, m.query(READ) + RUN, f"n1 {CHANGED}"),
        (parse(READ) + SYNC, run_prepared(""), CHANGED),
        (extended(READ) + SYNC, run_prepared(""), "n1"),
        (parse("fetch 1 from c", "s") + SYNC, RUN, "n1"),
        (PREPARE, "execute s", CHANGED),
    ],
)
def test_statement_fails_on_a_new_connection_only_while_its_shape_differs(
    sim: SimulatedProxy, database: str, definition: str | bytes, use: str | bytes, result: str
) -> None:
    client = sim.connect(database=database)
    client.ask(definition)
    sim.advance(0.01)
    replace_connection(sim, INT8)
    assert client.ask(use) == result
    assert (client.kinds[-1], client.status) == ("Z", m.IDLE)
    if result != "n1" and b"s" in client.session.exchange.state.prepared:
        sim.n1.result_type = INT4
        assert CHANGED not in client.ask(use)
        assert CHANGED not in client.ask(use)


@pytest.mark.parametrize(
    ("sql", "result"),
    [("explain execute s", ""), ("create table t as execute s", ""), ("select 1; execute s", f"n1 {CHANGED}")],
)
def test_only_the_first_statement_of_a_query_restores_a_stale_statement(
    sim: SimulatedProxy, sql: str, result: str
) -> None:
    client = sim.connect()
    client.ask(PREPARE)
    sim.advance(0.01)
    replace_connection(sim, INT8)
    client.ask(READ)
    sim.n1.result_type = INT4
    assert client.ask(sql) == result


@both_pool_modes
@pytest.mark.parametrize(
    ("definition", "result_type", "uses", "results"),
    [
        (PARSE, INT4, (RUN_BINARY,), "n1"),
        (PARSE, INT8, (RUN, RUN, RUN_BINARY), f"n1 n1 {CHANGED}"),
        (PARSE, TEXT, (RUN, RUN_DESCRIBED, RUN_BINARY), f"{CHANGED} n1 n1"),
        (PARSE, TEXT, (m.describe_statement(b"s") + SYNC, RUN_BINARY), "n1"),
        (PARSE, INT8, (m.query(READ) + RUN,), "n1 n1"),
        (PARSE, INT8, (m.close_statement(b"s") + RUN,), "26000"),
        (PARSE, INT8, ("begin", FAILING, RUN, extended("rollback") + RUN), "22012 25P02 n1"),
        (PREPARE, TEXT, ("execute s", "do ''", "execute s"), "n1 n1"),
    ],
)
def test_client_gets_rows_after_a_rewrite_unless_it_would_misread_them(
    sim: SimulatedProxy, database: str, definition: str | bytes, result_type: int, uses: Requests, results: str
) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=database)
    client.ask(definition)
    sim.advance(0.01)
    rewrite_table(sim, client, result_type)
    assert client.ask_each(*uses) == results


@pytest.mark.parametrize(("definition", "use"), [(PARSE, RUN), (PREPARE, "execute s")])
@both_pool_modes
def test_statement_keeps_its_name_if_it_cannot_be_prepared_again(
    sim: SimulatedProxy, database: str, definition: str | bytes, use: str | bytes
) -> None:
    client = sim.connect(database=database)
    client.ask(definition)
    sim.advance(0.01)
    rewrite_table(sim, client, INT8)
    sim.n1.errors[f"<parse> {READ}"] = "42703"
    assert (client.ask(use), client.kinds) == ("42703", "EZ")
    sim.n1.errors.clear()
    assert client.ask(use) == "n1"


@pytest.mark.parametrize(
    ("request_", "kinds"),
    [
        (PARSE, "1Z"),
        (parse(READ, "s") + m.describe_statement(b"s") + SYNC, "1tTZ"),
        (parse(READ, "s") + RUN, "12DCZ"),
        (extended(READ) + SYNC, "12DCZ"),
        (PREPARE, "CZ"),
    ],
)
def test_client_does_not_see_the_description_that_the_proxy_requests(
    sim: SimulatedProxy, request_: str | bytes, kinds: str
) -> None:
    client = sim.connect()
    client.send(request_)
    sim.advance(0.01)
    client.receive()
    assert client.kinds == kinds


@pytest.mark.parametrize(
    ("requests", "results"),
    [
        ((m.close_statement(b"s") + SYNC + parse("show TimeZone", "s") + RUN,), "UTC"),
        ((m.close_statement(b"s") + parse("delete from t", "s") + SYNC + RUN,), ""),
        ((extended(FAILING) + m.close_statement(b"s") + SYNC + RUN,), "22012 n1"),
        ((m.query(READ) + parse("show TimeZone", "s") + SYNC, RUN), "n1 42P05 n1"),
        ((extended(FAILING) + m.close_statement(b"s") + parse("show TimeZone", "s") + SYNC + RUN,), "22012 n1"),
    ],
)
def test_pooled_pipeline_uses_the_definition_that_the_server_has_accepted(
    sim: SimulatedProxy, requests: Requests, results: str
) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=POOLED)
    client.ask(PARSE)
    assert client.ask_each(*requests) == results


def test_pooled_statement_is_verified_once_on_each_connection(sim: SimulatedProxy) -> None:
    client = sim.connect(database=POOLED)
    client.ask_each(PARSE, parse("insert into t values (1)", "w") + SYNC)
    replace_connection(sim, INT4)
    client.ask("begin")
    assert client.ask_each(RUN + RUN, run_prepared("w"), RUN) == "n1 n1 n1"
    assert client.backend.flush_count == 1
    rewrite_table(sim, client, INT8)
    assert client.ask_each(RUN_DESCRIBED, RUN) == "n1 n1"
    assert client.backend.flush_count == 2


def test_messages_after_an_error_are_not_verified(sim: SimulatedProxy) -> None:
    sim.n1.errors[FAILING] = "22012"
    client = sim.connect(database=POOLED)
    client.ask(PARSE)
    replace_connection(sim, INT4)
    client.send(extended(FAILING) + FLUSH)
    sim.advance(0.01)
    assert client.ask_each(RUN, RUN) == "22012 n1"


def test_statement_that_waits_for_its_verification_survives_the_loss_of_the_server(sim: SimulatedProxy) -> None:
    client = sim.connect()
    client.ask(PARSE)
    rewrite_table(sim, client, INT8)
    client.send(RUN)
    sim.n1.terminate_backends()
    assert (client.receive(), client.kinds) == ("n1", "2DCZ")


@pytest.mark.parametrize(("is_rejected", "result"), [(True, "26000"), (False, "n1")])
def test_rejected_parse_drops_the_unnamed_statement(sim: SimulatedProxy, is_rejected: bool, result: str) -> None:
    client = sim.connect(SURVIVABLE)
    client.ask_each(PREPARE, parse(READ) + SYNC)
    if is_rejected:
        sim.quarantine("select * from t")
        assert client.ask(extended("select * from t") + SYNC) == "53400"
    assert client.ask_each(run_prepared(""), RUN, run_prepared("")) == f"{result} n1 {result}"
