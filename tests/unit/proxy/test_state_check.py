"""The catalog checks and state queries around a transaction (docs/internals/proxy.md, "Catalog checks")."""

from dataclasses import replace

import pytest

from holdfast.core.model.catalog_version import CatalogVersion
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.protocol.inspection import SET_CONFIG_OID
from tests.support.proxy.simulated_proxy import (
    POOLED,
    SURVIVABLE,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    about_ms,
    both_pool_modes,
    call_function,
    extended,
    sim,
)
from tests.support.proxy.simulated_server import CATALOG_QUERY, STATE_QUERY

__all__ = ["sim"]

READ = "select 1"
WRITE = "insert into t values (1)"
TEMPORARY = "create temp table t (c int)"
QUIET = "set local client_min_messages = error"
SET_CONFIG = "select set_config($1, $2, $3)"
LONG = "select 1 /* " + "x" * 17_000 + " */"
"""A statement after which the proxy keeps only a summary of the transaction."""

Requests = tuple[str | bytes, ...]


def connect(sim: SimulatedProxy, database: str = "app") -> SimulatedClient:
    """Connect to a database whose catalog the proxy has read."""
    client = sim.connect(SURVIVABLE, database=database)
    client.ask_each(READ, READ)
    sim.n1.take_log()
    return client


def count_queries(sim: SimulatedProxy, client: SimulatedClient, request: str | bytes, entry: str) -> int:
    sim.n1.take_log()
    client.ask(request)
    return sim.n1.log.count(entry)


def exhaust_budget(sim: SimulatedProxy, client: SimulatedClient) -> None:
    client.session.link.catalog.budget_available_s = sim.loop.time() + 60


@pytest.mark.parametrize(
    ("earlier", "request_", "is_queried", "pin"),
    [
        ((), READ, False, None),
        ((), "set work_mem = 8", False, None),
        ((), "reset work_mem", False, None),
        ((), "select sets()", True, None),
        ((), "select locks()", True, PinReason.ADVISORY_LOCK),
        ((), "select seeds()", True, PinReason.UNNAMED_SETTING),
        ((), "select * from pg_temp.t", True, None),
        ((), call_function(SET_CONFIG_OID), True, PinReason.UNNAMED_SETTING),
        ((), call_function(1), True, None),
        (("begin", "select sets()"), "commit", True, None),
        (("begin", LONG, READ), "commit", True, None),
        (("prepare s as select sets()",), "execute s", True, None),
        (("prepare s as select 1",), "execute s", False, None),
        (("set search_path = pg_temp",), READ, False, None),
        (("set search_path = pg_temp",), "create table t (c int)", True, None),
        ((), "create table t (c int)", False, None),
        ((), "set datestyle = ymd", False, None),
        ((), "listen jobs", True, PinReason.LISTEN),
        (("listen jobs",), READ, False, PinReason.LISTEN),
        (("listen jobs",), "listen jobs", True, PinReason.LISTEN),
        (("listen jobs",), "unlisten jobs", True, None),
        ((), TEMPORARY, True, PinReason.TEMPORARY),
        ((TEMPORARY,), READ, False, PinReason.TEMPORARY),
        ((TEMPORARY,), "drop table t", True, None),
        ((), extended(SET_CONFIG, b"my a", b"1", b"t") + SYNC, True, None),
        ((), extended(SET_CONFIG, b"my a", None, b"\1") + SYNC, True, None),
        ((), extended(SET_CONFIG, b"my.a", b"1", b"f") + SYNC, True, None),
        ((), extended(SET_CONFIG, b"my a", b"1", b"f") + SYNC, True, PinReason.UNNAMED_SETTING),
        ((), extended("select set_config(c, $1, $2)", b"t") + SYNC, True, PinReason.UNNAMED_SETTING),
        ((), extended("select set_config(c, $1, $0)", b"t") + SYNC, True, PinReason.UNNAMED_SETTING),
        ((), extended("select set_config(c, '', $1)", b"t") + SYNC, True, None),
    ],
)
def test_server_is_asked_only_after_a_transaction_that_may_have_changed_state(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, is_queried: bool, pin: PinReason | None
) -> None:
    sim.functions |= {"sets": "set work_mem = 8", "locks": "select pg_advisory_lock(1)", "seeds": "select setseed(0)"}
    client = connect(sim)
    client.ask_each(*earlier)
    assert count_queries(sim, client, request_, STATE_QUERY) == is_queried
    assert client.session.exchange.state.pins == ({pin} if pin else set())


def test_long_transaction_needs_no_state_query_without_stateful_code(sim: SimulatedProxy) -> None:
    client = connect(sim)
    client.ask_each("begin", LONG, READ)
    assert count_queries(sim, client, "commit", STATE_QUERY) == 0


@both_pool_modes
def test_settings_of_a_function_survive_the_loss_of_the_server(sim: SimulatedProxy, database: str) -> None:
    sim.functions["f"] = "set work_mem = 8; set my.tenant = 7; set synchronous_commit = off"
    client = connect(sim, database)
    client.ask("select f()")
    sim.n1.terminate_backends()
    sim.advance(0.01)
    assert client.ask_each("show work_mem", "show my.tenant") == "8 7"
    assert sim.endpoint.opt_outs.list_recent()


@pytest.mark.parametrize(
    ("database", "earlier", "checksum", "is_queried"),
    [
        (POOLED, TEMPORARY, "", True),
        (POOLED, TEMPORARY, "same", False),
        (POOLED, TEMPORARY, "other", True),
        (POOLED, "select pg_advisory_lock(1)", "other", False),
        ("app", TEMPORARY, "", False),
    ],
)
def test_state_is_queried_if_any_function_may_have_dropped_a_temporary_table(
    sim: SimulatedProxy, database: str, earlier: str, checksum: str, is_queried: bool
) -> None:
    sim.agents.catalog = CatalogVersion(checksum=checksum and "same")
    client = connect(sim, database)
    client.ask(earlier)
    sim.agents.catalog = CatalogVersion(checksum=checksum)
    assert count_queries(sim, client, READ, STATE_QUERY) == is_queried


def test_every_transaction_is_verified_while_the_catalog_is_unreadable(sim: SimulatedProxy) -> None:
    client = connect(sim)
    sim.n1.errors[CATALOG_QUERY] = "42501"
    assert [count_queries(sim, client, READ, STATE_QUERY) for _ in range(2)] == [1, 1]


def test_session_is_pinned_until_a_state_query_succeeds(sim: SimulatedProxy) -> None:
    client = connect(sim, POOLED)
    sim.n1.errors[STATE_QUERY] = "53200"
    assert client.ask("select * from pg_temp.t") == "n1"
    assert client.session.server is not None
    sim.n1.errors.clear()
    assert count_queries(sim, client, READ, STATE_QUERY) == 1
    assert client.session.server is None


@pytest.mark.parametrize(
    ("earlier", "request_", "has_budget", "is_checked"),
    [
        ((), READ, True, True),
        ((), READ, False, False),
        ((), "create table t (c int)", True, False),
        ((), "create table t as select 1", True, True),
        ((), "create table p partition of t default", True, True),
        ((), "create index on t (c)", True, True),
        ((), "create index on t (c)", False, False),
        ((), "create view v as select currval('s')", False, True),
        (("begin", LONG, "create index on t (c)"), "commit", False, True),
        (("begin", LONG, READ), "commit", False, False),
        ((TEMPORARY,), READ, True, False),
        ((TEMPORARY,), "drop table t", True, True),
        ((TEMPORARY, "begin", LONG, READ), "commit", True, True),
    ],
)
def test_catalog_is_checked_after_infrequent_statements_and_ddl_within_the_budget(
    sim: SimulatedProxy, earlier: Requests, request_: str, has_budget: bool, is_checked: bool
) -> None:
    client = connect(sim)
    client.ask_each(*earlier)
    if not has_budget:
        exhaust_budget(sim, client)
    assert count_queries(sim, client, request_, CATALOG_QUERY) == is_checked


def test_frequent_ddl_is_checked_like_an_infrequent_statement(sim: SimulatedProxy) -> None:
    client = connect(sim)
    client.session.link.catalog.counts[:] = b"\xff" * len(client.session.link.catalog.counts)
    assert [count_queries(sim, client, sql, CATALOG_QUERY) for sql in (READ, "alter table t add c int")] == [0, 1]


def test_session_with_a_temporary_table_takes_part_in_the_periodic_check(sim: SimulatedProxy) -> None:
    client = connect(sim)
    client.ask(TEMPORARY)
    sim.advance(0.5)
    assert count_queries(sim, client, READ, CATALOG_QUERY) == 1


def test_state_from_an_unchecked_statement_is_found_when_the_database_becomes_idle(sim: SimulatedProxy) -> None:
    client = connect(sim)
    sim.functions["f"] = "select pg_advisory_lock(1)"
    exhaust_budget(sim, client)
    client.ask("select f()", READ)
    assert not client.session.exchange.state.pins
    sim.advance(1.1)
    assert client.session.exchange.state.pins == {PinReason.ADVISORY_LOCK}


def test_agent_answers_the_catalog_check_in_place_of_the_server(sim: SimulatedProxy) -> None:
    sim.agents.catalog = CatalogVersion(checksum="a", has_stateful_code=False)
    sim.agents.delay_s = 0.1
    client = sim.connect()
    assert client.ask(READ) == "n1"
    assert (client.elapsed_ms, sim.n1.log) == (about_ms(100), [READ])


def test_connection_is_dropped_if_the_server_speaks_while_the_agent_is_asked(sim: SimulatedProxy) -> None:
    sim.agents.delay_s = 0.1
    client = sim.connect()
    backend = client.backend
    sim.after(0.05, lambda: backend.send(m.ready_for_query(m.IDLE)))
    assert client.ask(READ) == "n1"
    assert backend.is_closing()


def test_late_answer_of_the_agent_does_not_disturb_the_next_connection(sim: SimulatedProxy) -> None:
    sim.agents.delay_s = 0.1
    client = sim.connect()
    sim.after(0.05, sim.n1.terminate_backends)
    assert client.ask_each(READ, "begin") == "n1"
    sim.advance(0.1)
    assert (client.ask(READ), client.kinds, len(sim.n1.backends)) == ("n1", "TDCZ", 2)


@pytest.mark.parametrize(
    ("request_", "is_overdue", "is_tracked", "is_preceded"),
    [
        (WRITE, False, True, True),
        (extended(WRITE) + SYNC, False, True, False),
        (extended(WRITE) + SYNC, True, True, True),
        (WRITE, True, False, False),
        (READ, True, True, False),
        (m.query("begin") + m.query(WRITE), True, True, False),
    ],
)
def test_write_outside_a_block_waits_for_the_check_on_which_its_token_depends(
    sim: SimulatedProxy, request_: str | bytes, is_overdue: bool, is_tracked: bool, is_preceded: bool
) -> None:
    sim.change_policy(commit_tracking=is_tracked)
    client = connect(sim)
    for _ in range(2):
        sim.advance(1.1 * is_overdue)
        sim.n1.take_log()
        client.ask(request_)
        assert (sim.n1.log[0] == CATALOG_QUERY) is is_preceded
        assert sim.n1.log[:2] != [CATALOG_QUERY] * 2


@both_pool_modes
@pytest.mark.parametrize(
    ("request_", "releases"),
    [
        ("drop database old", ["n1/old"]),
        (extended("drop database old") + SYNC, ["n1/old"]),
        (m.query(READ) + m.query("drop database old"), ["n1/old"]),
        ("select pg_terminate_backend(pid) from pg_stat_activity", ["n1/"]),
        ("select 'database'", []),
    ],
)
def test_agent_leaves_a_database_before_each_statement_that_it_would_disturb(
    sim: SimulatedProxy, database: str, request_: str | bytes, releases: list[str]
) -> None:
    client = connect(sim, database)
    client.ask_each(request_, request_)
    assert sim.agents.releases == 2 * releases


@pytest.mark.parametrize(
    ("source", "is_checking", "result"),
    [
        ("select 1", True, "n1"),
        ("select query_to_xml('select 1')", True, "57P01 closed"),
        ("select query_to_xml('select 1')", False, "57P01"),
        ("set work_mem = 8", False, "57P01 closed"),
    ],
)
def test_session_ends_with_its_server_if_it_may_have_state_that_was_not_read(
    sim: SimulatedProxy, source: str, is_checking: bool, result: str
) -> None:
    sim.functions["f"] = source
    client = connect(sim)
    sim.n1.delays_s[CATALOG_QUERY] = 0.1
    sim.after(0.05, sim.n1.terminate_backends)
    first = client.ask_each(*(() if is_checking else ("begin",)), "select f()")
    sim.advance(0.06)
    assert f"{first} {client.ask_each(READ)}".strip() == f"n1 {result}"


@pytest.mark.parametrize(
    ("source", "is_pinned"), [("select query_to_xml('select 1')", False), ("set work_mem = 8", True)]
)
def test_likely_change_pins_the_session_if_no_query_can_be_inserted(
    sim: SimulatedProxy, source: str, is_pinned: bool
) -> None:
    sim.functions["f"] = source
    client = connect(sim)
    client.ask(m.query("select f()") + m.message(m.COPY_DATA, bytes(300_000))[:280_000])
    assert STATE_QUERY not in sim.n1.log
    assert client.session.exchange.state.pins == ({PinReason.UNVERIFIED} if is_pinned else set())


@pytest.mark.parametrize(
    ("database", "earlier", "foreign", "result"),
    [
        ("app", (), "set jit_x = 1", "n1"),
        (POOLED, (), "", "n1"),
        (POOLED, ("set work_mem = 8",), "", "n1"),
        (POOLED, (), "set jit_x = 1", "n1 57P01 closed"),
        (POOLED, (), "select pg_advisory_lock(1)", "n1 57P01 closed"),
        (POOLED, ("set work_mem = 8",), "set work_mem = 9", "n1 57P01 closed"),
        (POOLED, ("listen jobs",), "set jit_x = 1", "n1"),
    ],
)
def test_session_ends_if_a_distrusted_shared_connection_has_state_of_unknown_origin(
    sim: SimulatedProxy, database: str, earlier: Requests, foreign: str, result: str
) -> None:
    client = connect(sim, database)
    client.ask_each(*earlier, "begin")
    client.backend.run(foreign or READ)
    client.backend.connection.mark_state_unverified()
    assert client.ask("select * from pg_temp.t; commit") == result


@pytest.mark.parametrize(("database", "is_queried"), [("app", True), (POOLED, False)])
def test_distrusted_connection_is_verified_if_it_is_dedicated_and_otherwise_closed(
    sim: SimulatedProxy, database: str, is_queried: bool
) -> None:
    client = connect(sim, database)
    client.ask("begin")
    backend = client.backend
    backend.connection.mark_state_unverified()
    assert count_queries(sim, client, "commit", STATE_QUERY) == is_queried
    assert backend.is_closing() is not is_queried
    assert count_queries(sim, client, READ, STATE_QUERY) == 0


@pytest.mark.parametrize(("database", "result"), [("app", "57P01 closed"), (POOLED, "57P01")])
def test_loss_of_a_distrusted_connection_ends_only_a_session_that_owns_it(
    sim: SimulatedProxy, database: str, result: str
) -> None:
    client = connect(sim, database)
    client.ask("begin")
    client.backend.connection.mark_state_unverified()
    sim.n1.terminate_backends()
    sim.advance(0.01)
    assert client.ask(READ) == result


def report_quorum(sim: SimulatedProxy, quorum_lsn: int, num_sync: int) -> None:
    """Let the agent report the position of the synchronous standbys. The primary has flushed up to 2."""
    quorum = Quorum(frozenset({Member("n2", "00000001")}), num_sync)
    sim.change_state(committed=replace(sim.state.committed, quorum=quorum))
    sim.change_timeouts(hold_timeout_ms=50)
    sim.agents.progress = ReplicationProgress(epoch=1, flush_lsn=2, quorum_lsn=quorum_lsn, interrupted_pids=None)


def test_commit_is_verified_if_a_known_routine_may_suppress_warnings(sim: SimulatedProxy) -> None:
    report_quorum(sim, 1, 1)
    sim.functions["quiet"] = QUIET
    assert "08007" in connect(sim).ask("select quiet()")


@pytest.mark.parametrize(
    ("requests", "quorum_lsn", "num_sync", "result"),
    [
        (("select quiet()",), 2, 1, "n1"),
        (("select quiet()",), 1, 1, "n1 08007"),
        (("select quiet()",), 1, 0, "n1"),
        (("select * from quiet",), 1, 1, "n1"),
        (("select other()",), 1, 1, "n1"),
        (("begin", "select quiet()", LONG, READ, "commit"), 1, 1, "n1 n1 n1 08007"),
    ],
)
def test_commit_is_verified_if_the_check_reveals_that_warnings_were_suppressed(
    sim: SimulatedProxy, requests: Requests, quorum_lsn: int, num_sync: int, result: str
) -> None:
    report_quorum(sim, quorum_lsn, num_sync)
    client = connect(sim)
    sim.functions["quiet"] = QUIET
    assert client.ask_each(*requests) == result
