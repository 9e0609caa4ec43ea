"""Read-only transactions of the read-write port on a standby (docs/client/read-routing.md)."""

import pytest

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from tests.support.proxy.simulated_proxy import (
    AUTO,
    DESCRIBE_PORTAL,
    EXECUTE,
    FLUSH,
    SURVIVABLE,
    SYNC,
    SimulatedProxy,
    about_ms,
    bind,
    call_function,
    extended,
    parse,
    run_prepared,
    sim,
)

__all__ = ["sim"]

BEGIN = "begin read only"
REPEATABLE = "begin read only isolation level repeatable read"
READ = "select 1"
WRITE = "insert into t values (1)"
NEEDS_PRIMARY = "select * from pg_stat_activity"
PREFERS_PRIMARY = "select txid_current()"

Requests = tuple[str | bytes, ...]


@pytest.mark.parametrize(
    ("requests", "results"),
    [
        ((BEGIN, READ, "commit", "begin", READ), "n2 n1"),
        ((extended(BEGIN) + extended(READ) + SYNC, extended("commit") + SYNC, WRITE), "n2"),
        (("prepare s as select 1", BEGIN, READ), "n1"),
        (("listen jobs", BEGIN, READ), "n1"),
        # The first statement moves the transaction.
        ((BEGIN, "set work_mem = 8", NEEDS_PRIMARY, READ, "show work_mem"), "n1 n1 8"),
        ((BEGIN, PREFERS_PRIMARY), "n1"),
        ((BEGIN, "set holdfast.wait_for = '1:0/1'", READ), "n1"),
        ((extended(BEGIN) + extended(NEEDS_PRIMARY) + SYNC,), "n1"),
        ((BEGIN, parse(READ, "s") + SYNC, PREFERS_PRIMARY), "n1"),
        # A later one cannot.
        ((BEGIN, READ, PREFERS_PRIMARY), "n2 n2"),
        ((BEGIN, READ, NEEDS_PRIMARY, "rollback", BEGIN, READ, "commit", BEGIN, READ), "n2 0A000 n1 n2"),
        ((BEGIN, extended(READ) + extended(NEEDS_PRIMARY) + SYNC), "n2 0A000"),
        ((BEGIN, extended(READ) + extended(PREFERS_PRIMARY) + SYNC), "n2 n2"),
        ((BEGIN, READ, "set holdfast.wait_for = '1:0/1'"), "n2 0A000"),
        ((BEGIN, READ, extended("select 2") + parse("set holdfast.wait_for = '1:0/1'") + SYNC), "n2 n2 0A000"),
        ((BEGIN, READ, f"select 2; commit; {WRITE}"), "n2 0A000"),
        ((BEGIN, READ, "commit and chain; select 2"), "n2 0A000"),
        # What follows its end runs on the primary.
        ((BEGIN, READ, f"commit; {WRITE}; select 2"), "n2 n1"),
        ((BEGIN, m.query("commit") + m.query(WRITE) + m.query(READ)), "n1"),
        ((BEGIN, READ, extended("commit") + extended(WRITE) + extended(READ) + SYNC), "n2 n1"),
        ((BEGIN, READ, "commit and chain", READ, extended(READ) + extended(READ) + SYNC), "n2 n2 n2 n2"),
        ((BEGIN, parse("commit", "c") + extended(READ) + extended(READ) + SYNC), "n2 n2"),
        ((BEGIN, READ, "select 2; commit", WRITE), "n2 n2"),
    ],
)
def test_statements_run_on_standby_until_one_needs_the_primary(
    sim: SimulatedProxy, requests: Requests, results: str
) -> None:
    client = sim.connect_reader(AUTO)
    assert client.ask_each(*requests) == results


def test_chained_transaction_keeps_the_batches_of_its_client(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    client.ask_each(BEGIN, "commit and chain", extended(READ) + extended(READ) + SYNC)
    assert client.backend.flush_count == 0


@pytest.mark.parametrize(
    ("source", "first", "later"),
    [
        ("select 1", "n2", "n2"),
        ("holdfast_preferred", "n1", "n2"),
        ("holdfast_required", "n1", "0A000"),
        ("select set_config('my.a', '1', false)", "n1", "n2"),
        ("select setseed(0)", "n1", "0A000"),
    ],
)
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_function_in_either_catalog_moves_or_fails_the_transaction(
    sim: SimulatedProxy, node: str, source: str, first: str, later: str
) -> None:
    sim.servers[node].functions = {"f": source}
    client = sim.connect_reader(AUTO)
    client.ask("select 1 for update")  # the proxy reads the primary's catalog
    assert client.ask_each(BEGIN, READ, "select f()", "rollback") == f"n2 {later}"
    assert sim.connect_reader(AUTO).ask_each(BEGIN, "select f()") == first


def test_quarantined_query_moves_a_transaction_that_has_not_read(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.quarantine("select * from t", QuarantineState.PROBATION)
    assert client.ask_each(BEGIN, READ, "commit", BEGIN, "select * from t") == "n2 n1"


def test_messages_after_an_error_are_skipped_on_the_standby(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO)
    sim.n2.errors[READ] = "22012"
    client.ask(BEGIN)
    client.send(extended(READ) + FLUSH)
    sim.advance(0.01)
    assert client.ask(extended(NEEDS_PRIMARY) + SYNC) == "22012"
    assert (client.status, sim.n1.log) == (m.IN_FAILED_TRANSACTION, [])


def test_transaction_after_the_loss_of_its_standby_runs_once_on_primary(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO, SURVIVABLE)
    client.ask_each(BEGIN, READ)
    sim.n2.terminate_backends()
    sim.advance(0.01)
    assert client.ask_each(READ, "rollback", BEGIN, READ, "commit", BEGIN, READ) == "57P01 n1 n2"


@pytest.mark.parametrize(
    ("requests", "node"),
    [
        ((BEGIN, READ, "commit"), "n2"),
        ((BEGIN, m.query("commit") + m.query(WRITE)), "n1"),
        ((m.query(BEGIN) + m.query(PREFERS_PRIMARY), "commit"), "n1"),
    ],
)
def test_read_only_transaction_on_primary_counts_as_write_only_if_it_may_be_one(
    sim: SimulatedProxy, requests: Requests, node: str
) -> None:
    client = sim.connect_reader(AUTO)
    assert client.ask_each(BEGIN, READ, NEEDS_PRIMARY, "rollback") == "n2 0A000"
    sim.n2.pause_replay()
    sim.n1.write_wal()
    client.ask_each(*requests)
    assert client.ask_each(BEGIN, READ) == node


@pytest.mark.parametrize(
    ("login_s", "node", "elapsed_ms", "counts"),
    [(0.03, "n2", 30, {"on_standbys": 1}), (0.07, "n1", 50, {"on_primary_busy": 1})],
)
def test_transaction_waits_briefly_for_a_new_standby_connection(
    sim: SimulatedProxy, login_s: float, node: str, elapsed_ms: int, counts: dict[str, int]
) -> None:
    sim.n2.login_s = login_s
    client = sim.connect(AUTO)
    assert client.ask(BEGIN, READ) == node
    assert client.elapsed_ms == about_ms(elapsed_ms, tolerance_ms=19)
    assert node == "n2" or client.has_waited(sim.n1, BEGIN, elapsed_ms)
    assert sim.take_read_counts() == counts


def test_transaction_does_not_wait_for_a_connection_that_another_session_uses(sim: SimulatedProxy) -> None:
    first, second = sim.connect_reader(AUTO), sim.connect_reader(AUTO)
    assert (first.ask(BEGIN, READ), second.ask(BEGIN, READ)) == ("n2", "n1")
    assert second.elapsed_ms == about_ms(0)


@pytest.mark.parametrize(
    ("earlier", "request_", "waits"),
    [
        ((BEGIN,), READ, True),
        ((BEGIN, READ), READ, True),
        ((BEGIN, READ), extended(READ) + SYNC, True),
        ((BEGIN, READ), call_function(1), True),
        ((BEGIN, READ), m.query("set work_mem = 8") + m.query(READ), True),
        ((BEGIN, READ), "set work_mem = 8", False),
        ((BEGIN, READ), "fetch 1 from c", False),
        ((BEGIN, parse(READ) + bind() + SYNC), DESCRIBE_PORTAL + EXECUTE + SYNC, False),
        ((REPEATABLE,), READ, True),
        ((REPEATABLE, "set work_mem = 8"), READ, True),
        ((REPEATABLE, READ), READ, False),
        ((REPEATABLE, READ, "set my.isolation = 1"), READ, False),
        ((REPEATABLE, READ, "commit and chain"), READ, True),
        ((REPEATABLE, READ, "commit", BEGIN, READ), READ, True),
        ((REPEATABLE, READ, "commit", REPEATABLE), READ, True),
        ((REPEATABLE, "set transaction isolation level read committed", READ), READ, True),
        ((f"{REPEATABLE}; set transaction_isolation to default", READ), READ, True),
        ((f"{REPEATABLE}, isolation level read committed", READ), READ, True),
        ((f"{BEGIN} /* isolation */", READ), READ, True),
        ((BEGIN, "set my.isolation = repeatable", READ), READ, True),
    ],
)
def test_preferred_transaction_waits_for_earlier_commits_before_each_snapshot(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, waits: bool
) -> None:
    client = sim.connect_report()
    client.ask_each(*earlier)
    sim.n2.pause_replay()
    sim.n1.write_wal()
    sim.after(0.03, sim.n2.resume_replay)
    assert client.ask(request_) in ("", "n2")
    assert client.elapsed_ms == about_ms(30 if waits else 0)


@pytest.mark.parametrize(
    ("earlier", "request_", "result"),
    [
        ((BEGIN,), READ, "n1"),
        ((BEGIN, READ), READ, "40001"),
        ((BEGIN, READ), extended("set work_mem = 8") + extended(READ) + SYNC, "40001"),
    ],
)
def test_preferred_transaction_moves_or_fails_if_its_standby_stays_behind(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, result: str
) -> None:
    client = sim.connect_report()
    client.ask_each(*earlier)
    sim.n1.sample_s = sim.n2.sample_s = 0.9
    sim.n2.pause_replay()
    sim.n1.write_wal()
    assert client.ask(request_) == result
    assert client.elapsed_ms == about_ms(30_000)


def test_preferred_transaction_continues_after_a_savepoint_once_its_standby_has_caught_up(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    client.ask_each(BEGIN, READ, "savepoint a")
    sim.n1.sample_s = sim.n2.sample_s = 0.9
    sim.set_lease_valid(False)  # the sample could be that of a deposed primary
    assert client.ask(READ) == "40001"
    sim.set_lease_valid(True)
    assert client.ask_each("rollback to a", READ) == "n2"


@pytest.mark.parametrize(("flush_s", "elapsed_ms"), [(0.1, 100), (0.4, 250)])
def test_statement_waits_only_briefly_for_wal_that_the_primary_does_not_flush(
    sim: SimulatedProxy, flush_s: float, elapsed_ms: int
) -> None:
    client = sim.connect_report()
    client.ask_each(BEGIN, READ)
    sim.n1.inserted_lsn += 100
    sim.after(flush_s, sim.n1.flush_wal)
    assert client.ask(READ) == "n2"
    assert client.elapsed_ms == about_ms(elapsed_ms)


def test_preferred_transaction_continues_on_its_promoted_standby(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    client.ask_each(BEGIN, READ, parse(READ, "s") + SYNC)
    sim.promote(sim.n2)
    assert client.ask_each(run_prepared("s"), extended("commit") + SYNC, WRITE) == "n2"
