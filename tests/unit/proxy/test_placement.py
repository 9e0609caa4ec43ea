"""The server of a session on the read-only port: for a token, for a snapshot, and after a promotion."""

import pytest

from holdfast.core.model.cluster_state import Region
from holdfast.core.pgwire import messages as m
from tests.support.proxy.simulated_proxy import (
    FLUSH,
    POOLED,
    SURVIVABLE,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    about_ms,
    both_pool_modes,
    call_function,
    extended,
    parse,
    run_prepared,
    sim,
)

__all__ = ["sim"]

READ = "select 1"
TOKEN = "set holdfast.wait_for = '1:0/44C'"
"""The position of the write that the fixture's standby has yet to replay."""
OLD_TOKEN = "set holdfast.wait_for = '1:0/1'"
BEGIN = "begin isolation level repeatable read"
IMPORT = "set transaction snapshot '3-1B-1'"

Requests = tuple[str | bytes, ...]


@pytest.fixture
def client(sim: SimulatedProxy, request: pytest.FixtureRequest) -> SimulatedClient:
    """Provide a session on n2, which has stopped its replay before the primary's last write."""
    database = request.getfixturevalue("database") if "database" in request.fixturenames else "app"
    made = sim.connect(SURVIVABLE, database=database, is_read_port=True)
    assert made.ask(READ) == "n2"
    sim.advance(0.01)
    sim.n2.pause_replay()
    sim.n1.write_wal()
    return made


@pytest.mark.parametrize(
    ("earlier", "request_", "result", "elapsed_ms"),
    [
        ((OLD_TOKEN,), READ, "n2", 0),
        ((TOKEN,), "show TimeZone", "UTC", 0),
        ((TOKEN, "reset holdfast.wait_for"), READ, "n2", 0),
        ((TOKEN,), READ, "n1", 500),
        ((), f"{TOKEN}; {READ}", "n1", 500),
        ((OLD_TOKEN,), extended(READ) + extended(TOKEN) + SYNC, "n1", 500),
        ((TOKEN,), f"{OLD_TOKEN}; {READ}", "n1", 500),
        ((), m.query(READ) + m.query(TOKEN) + m.query(READ), "n2 n1", 500),
        (("begin", TOKEN), READ, "n1", 500),
        (("begin", READ, TOKEN), READ, "57P03", 500),
        (("listen jobs", TOKEN), READ, "57P03", 500),
    ],
)
def test_read_waits_for_its_token_and_then_moves_to_primary_if_it_can(
    client: SimulatedClient, earlier: Requests, request_: str | bytes, result: str, elapsed_ms: int
) -> None:
    client.ask_each(*earlier)
    assert client.ask(request_) == result
    assert client.elapsed_ms == about_ms(elapsed_ms)


def test_read_stays_on_a_standby_that_catches_up_in_time(sim: SimulatedProxy, client: SimulatedClient) -> None:
    sim.after(0.1, sim.n2.resume_replay)
    assert client.ask(TOKEN, READ) == "n2"
    assert client.elapsed_ms == about_ms(100)
    assert len(sim.n2.backends) == 1


@both_pool_modes
def test_read_moves_to_another_standby_after_a_short_wait(
    sim: SimulatedProxy, client: SimulatedClient, database: str
) -> None:
    sim.publish(sim.n3)
    assert client.ask(TOKEN, READ) == "n3"
    assert client.elapsed_ms == about_ms(200)
    assert (len(sim.n2.open_backends), len(sim.n3.backends)) == (0, 1)
    if database == POOLED:
        assert client.session.pool is not None
        assert (client.session.pool.open_count, len(client.session.pool.idle)) == (1, 1)


def test_unavailable_standby_is_passed_over(sim: SimulatedProxy, client: SimulatedClient) -> None:
    sim.publish(sim.n3)
    sim.n3.accepts_logins = False
    assert client.ask(TOKEN, READ) == "n1"
    assert client.elapsed_ms == about_ms(500)


def test_session_returns_from_primary_between_transactions_once_a_standby_has_its_token(
    sim: SimulatedProxy, client: SimulatedClient
) -> None:
    assert client.ask_each(TOKEN, READ, READ, "begin", READ) == "n1 n1 n1"
    sim.n2.resume_replay()
    sim.advance(0.02)
    assert client.ask_each(READ, "commit", READ) == "n1 n2"
    assert client.elapsed_ms == about_ms(0)


def test_pinned_session_stays_on_primary(sim: SimulatedProxy, client: SimulatedClient) -> None:
    assert client.ask_each(TOKEN, READ, "listen jobs") == "n1"
    sim.n2.resume_replay()
    sim.advance(0.02)
    assert client.ask(READ) == "n1"


def test_session_stays_on_primary_if_the_standby_with_its_token_is_unavailable(
    sim: SimulatedProxy, client: SimulatedClient
) -> None:
    assert client.ask(TOKEN, READ) == "n1"
    sim.n2.accepts_logins = False
    sim.n2.resume_replay()
    sim.advance(0.02)
    assert client.ask(READ) == "n1"
    assert client.elapsed_ms == about_ms(0)


@pytest.mark.parametrize(
    ("epoch", "cause", "sqlstate", "elapsed_ms"),
    [(3, "", "55000", 500), (2, "", "57P03", 900), (3, "lease", "57P03", 900), (3, "switchover", "57P03", 900)],
)
def test_token_of_a_later_epoch_is_awaited_unless_it_is_certainly_of_a_deposed_region(
    sim: SimulatedProxy, client: SimulatedClient, epoch: int, cause: str, sqlstate: str, elapsed_ms: int
) -> None:
    sim.change_timeouts(hold_timeout_ms=900)
    sim.change_state(
        region=Region(0, 0, "west", "d" * 32, ()), switchover_target="n3" if cause == "switchover" else None
    )
    sim.set_lease_valid(cause != "lease")
    assert client.ask(f"set holdfast.wait_for = '{epoch}:0/1'", READ) == sqlstate
    assert client.elapsed_ms == about_ms(elapsed_ms)


def test_wait_ends_on_time_without_any_sample(sim: SimulatedProxy, client: SimulatedClient) -> None:
    sim.n1.sample_s = sim.n2.sample_s = 0.9
    assert client.ask(TOKEN, READ) == "n1"
    assert client.elapsed_ms == about_ms(600)  # the first multiple of the polling window


@both_pool_modes
def test_new_connection_is_closed_if_the_old_one_is_lost_during_the_move(
    sim: SimulatedProxy, client: SimulatedClient, database: str
) -> None:
    sim.n1.login_s = 0.1
    sim.after(0.55, sim.n2.terminate_backends)
    sim.after(0.56, sim.n2.resume_replay)
    assert client.ask(TOKEN, READ) == "n2"
    assert not sim.n1.open_backends


def test_messages_after_an_error_do_not_wait(sim: SimulatedProxy, client: SimulatedClient) -> None:
    sim.n2.errors[READ] = "22012"
    client.send(extended(READ) + FLUSH)
    sim.advance(0.01)
    assert client.ask(extended(TOKEN) + extended(READ) + SYNC) == "22012"
    assert client.elapsed_ms == about_ms(0)


@pytest.mark.parametrize(
    ("exporters", "requests", "results"),
    [
        ("n1", (BEGIN, IMPORT, READ, "commit", READ, BEGIN, IMPORT, READ), "n1 n2 n1"),
        ("n1", (f"{BEGIN}; {IMPORT}; {READ}",), "n1"),
        ("n1", (extended(BEGIN) + SYNC + extended(IMPORT) + extended(READ) + SYNC,), "n1"),
        ("n2", (BEGIN, IMPORT, READ), "n2"),
        ("", (BEGIN, IMPORT), "22023"),
        ("n1 n2", (BEGIN, IMPORT, "rollback", BEGIN, IMPORT), "22023 22023"),
        ("n1", (BEGIN, READ, IMPORT), "n2 22023"),
    ],
)
def test_import_moves_a_new_transaction_to_the_only_server_with_the_snapshot(
    sim: SimulatedProxy, client: SimulatedClient, exporters: str, requests: Requests, results: str
) -> None:
    for node in exporters.split():
        sim.servers[node].snapshots.add("3-1B-1")
    backend = client.backend
    assert client.ask_each(*requests) == results
    assert "n1" in exporters or client.backend is backend


REFUSED = "25006"


@pytest.mark.parametrize(
    ("request_", "result"),
    [
        ("select 1; call p(); set work_mem = 8; commit", "n2"),
        (extended(READ) + extended("commit") + SYNC, "n2"),
        (parse("commit", "c") + extended(READ) + SYNC, "n2"),
        (m.query(READ) + call_function(1) + m.query(READ), "n2 n2"),
        ("commit; select 1", REFUSED),
        ("set transaction read write", REFUSED),
        (run_prepared("w"), REFUSED),
        ("reset transaction_read_only", REFUSED),
        ('set U&"a" = 1', REFUSED),
        ("prepare transaction 'a'", REFUSED),
        ("commit prepared 'a'", REFUSED),
        (extended("commit") + extended(READ) + SYNC, REFUSED),
    ],
)
def test_open_transaction_on_promoted_standby_runs_only_what_stays_read_only(
    sim: SimulatedProxy, client: SimulatedClient, request_: str | bytes, result: str
) -> None:
    client.ask_each(parse("set transaction read write", "w") + SYNC, "begin", READ)
    sim.promote(sim.n2)
    assert client.ask(request_).removesuffix(" closed") == result


@pytest.mark.parametrize(
    ("running", "is_kept"),
    [
        (m.query(READ), True),
        (extended(READ) + extended(READ) + SYNC, True),
        (m.query(f"{READ}; call p()"), False),
        (m.query(READ) + m.query(READ), False),
        (extended(READ) + SYNC + extended(READ) + SYNC, False),
        (m.query(READ) + call_function(1), False),
        (m.query("prepare s as select 1") + run_prepared("s"), False),
    ],
)
def test_promotion_drops_a_connection_whose_pending_work_may_begin_another_transaction(
    sim: SimulatedProxy, client: SimulatedClient, running: bytes, is_kept: bool
) -> None:
    backend = client.backend
    client.send(running)
    sim.promote(sim.n2)
    assert backend.is_closing() is not is_kept


def test_promotion_keeps_a_pipeline_inside_a_block(sim: SimulatedProxy, client: SimulatedClient) -> None:
    client.ask("begin")
    client.send(READ, READ)
    sim.promote(sim.n2)
    assert (client.receive(), len(sim.n2.backends)) == ("n2 n2", 1)


@pytest.mark.parametrize(
    ("following", "result"),
    [(extended(READ) + SYNC, "n2 n2"), (extended("commit") + SYNC, f"n2 {REFUSED}"), (SYNC + m.query(READ), "n2 n2")],
)
def test_open_batch_on_promoted_standby_continues_without_a_commit(
    sim: SimulatedProxy, client: SimulatedClient, following: bytes, result: str
) -> None:
    client.send(extended(READ))
    sim.promote(sim.n2)
    assert client.ask(following).removesuffix(" closed") == result


def test_promoted_standby_gets_no_statement_after_a_function_has_left_read_only_mode(
    sim: SimulatedProxy, client: SimulatedClient
) -> None:
    sim.functions["f"] = "set default_transaction_read_only = off"
    client.ask("begin")
    sim.promote(sim.n2)
    assert client.ask_each("select f()", READ).removesuffix(" closed") == f"n2 {REFUSED}"


@pytest.mark.parametrize("write", [extended("insert into t values (1)") + SYNC, run_prepared("w"), call_function(1)])
def test_promoted_standby_gets_no_write_that_is_pipelined_behind_such_a_function(
    sim: SimulatedProxy, client: SimulatedClient, write: bytes
) -> None:
    sim.functions["f"] = "set default_transaction_read_only = off"
    client.ask("prepare w as insert into t values (1)")
    sim.advance(0.01)
    backend = client.backend
    client.send(extended("select f()"))
    sim.promote(sim.n2)
    client.ask(SYNC + write)
    assert not [sql for sql in backend.log if sql.startswith(("insert", "<call"))]


@pytest.mark.parametrize("change", [b"", m.message(m.CLOSE, b"Ss\0"), parse(READ, "s")])
def test_promotion_drops_a_connection_that_runs_a_name_whose_change_may_be_skipped(
    sim: SimulatedProxy, client: SimulatedClient, change: bytes
) -> None:
    """After an error, the server would skip the change, and the name could still stand for COMMIT."""
    client.ask_each("prepare s as select 1", "begin")
    sim.advance(0.01)
    backend = client.backend
    sim.n2.delays_s[READ] = 5
    client.send(m.query(READ) + change + SYNC + run_prepared("s"))
    sim.promote(sim.n2)
    sim.advance(0.1)
    assert backend.is_closing() is bool(change)
