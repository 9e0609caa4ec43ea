"""The concurrency limit, shedding, the quarantine and stale results as a client sees them (docs/admin/overload.md)."""

import pytest

from holdfast.core.model.quarantine import QuarantineState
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
    about_ms,
    bind,
    both_pool_modes,
    call_function,
    extended,
    parse,
    run_prepared,
    sim,
)
from tests.support.proxy.simulated_server import INT8

__all__ = ["sim"]

READ = "select 1"
SLOW = "select * from slow"
FAILING = "select 1 / 0"
LOCK = "select pg_advisory_lock(1)"
BACKGROUND = "-c holdfast.class=background"
SHED = "53300"

Requests = tuple[str | bytes, ...]


@pytest.fixture(autouse=True)
def _define_statements(sim: SimulatedProxy) -> None:
    sim.n1.delays_s[SLOW] = 0.1
    sim.n1.errors[FAILING] = "22012"


def send_each(sim: SimulatedProxy, client: SimulatedClient, requests: Requests) -> None:
    """Send requests that need not end their batch, and discard the responses."""
    for request in requests:
        client.send(request)
        sim.advance(0.01)
    client.receive(0)


@pytest.mark.parametrize(
    ("earlier", "request_", "result"),
    [
        ((), READ, SHED),
        ((), "set work_mem = 8; show work_mem", "8"),
        ((), f"set work_mem = 8; {READ}", SHED),
        ((), extended("show TimeZone") + SYNC, "UTC"),
        ((), extended(READ) + SYNC, SHED),
        ((), call_function(1), SHED),
        ((), m.close_statement(b"s") + SYNC, ""),
        ((), m.close_statement(b"s") + extended(READ) + SYNC, SHED),
        ((), m.query("show TimeZone") + m.query(READ), f"UTC {SHED}"),
        (("begin",), m.query(READ) + m.query("commit") + m.query(READ), f"n1 {SHED}"),
        ((LOCK,), READ, "n1"),
        ((extended(READ),), extended(READ) + SYNC, "n1 n1"),
        ((extended(READ) + FLUSH,), extended(READ) + SYNC, "n1"),
        ((parse(READ) + bind() + FLUSH,), EXECUTE + SYNC, "n1"),
        ((parse(READ),), bind() + EXECUTE + SYNC, f"{SHED} closed"),
        ((parse(READ) + FLUSH,), bind() + EXECUTE + SYNC, f"{SHED} closed"),
        ((extended(FAILING) + FLUSH,), extended(READ) + SYNC, ""),
    ],
)
def test_only_new_work_of_a_shed_class_is_rejected(
    sim: SimulatedProxy, earlier: Requests, request_: str | bytes, result: str
) -> None:
    client = sim.connect(BACKGROUND, SURVIVABLE)
    send_each(sim, client, earlier)
    sim.shed()
    assert client.ask(request_) == result
    assert sim.endpoint.counters.statements_shed == (SHED in result)


@pytest.mark.parametrize(
    ("requests", "results"),
    [
        ((parse(READ, "s") + SYNC, run_prepared("s")), "n2"),
        ((parse("begin read only", "b") + SYNC, run_prepared("b"), READ), "n2"),
        ((m.query("begin read only") + m.query("select txid_current()"),), "n1"),
        ((parse("insert into t values (1)", "s") + SYNC,), SHED),
        ((m.query("show TimeZone") + m.query("begin read only"),), f"UTC {SHED}"),
        (("set holdfast.route = primary", READ), SHED),
    ],
)
def test_shed_class_that_reads_on_standbys_may_use_the_primary_only_for_that(
    sim: SimulatedProxy, requests: Requests, results: str
) -> None:
    client = sim.connect_report(SURVIVABLE)
    sim.shed()
    assert client.ask_each(*requests) == results


def test_read_that_is_repeated_after_a_loss_is_not_shed(sim: SimulatedProxy) -> None:
    client = sim.connect(BACKGROUND)
    sim.after(0.02, sim.shed)
    sim.after(0.03, sim.n1.terminate_backends)
    assert client.ask(SLOW) == "n1"


@pytest.mark.parametrize(("is_allowed", "result"), [(True, SHED), (False, "n1")])
def test_comment_chooses_the_class_of_one_transaction_if_the_policy_allows_it(
    sim: SimulatedProxy, is_allowed: bool, result: str
) -> None:
    sim.change_policy(allow_client_class=is_allowed)
    client = sim.connect(SURVIVABLE)
    sim.shed()
    assert client.ask_each(f"/* holdfast: class=background */ {READ}", READ) == f"{result} n1"


@both_pool_modes
@pytest.mark.parametrize(("earlier", "waits"), [(READ, True), (LOCK, False)])
def test_statement_waits_for_the_limit_unless_its_session_may_hold_locks(
    sim: SimulatedProxy, database: str, earlier: str, waits: bool
) -> None:
    sim.change_policy(max_concurrent_statements=1)
    client = sim.connect(database=database)
    client.ask(earlier)
    sim.connect().send(SLOW)
    client.send(extended(READ) + extended(READ) + SYNC)
    sim.advance(0.02)
    sim.connect().send(SLOW)
    assert (client.session.server is None) is (waits and database == POOLED)
    assert client.receive() == "n1 n1"
    assert client.elapsed_ms == about_ms(100 if waits else 0)
    sim.advance(0.2)
    assert sim.endpoint.admission.limiter.in_flight == 0


def test_canceled_statement_leaves_the_queue(sim: SimulatedProxy) -> None:
    sim.change_policy(max_concurrent_statements=1)
    sim.connect().ask("begin")
    client = sim.connect()
    sim.after(0.01, client.session.cancel)
    assert (client.ask(READ), sim.endpoint.admission.limiter.waiting) == ("57014", 0)


def test_orphaned_statement_keeps_its_permit_when_the_next_one_stops_waiting(sim: SimulatedProxy) -> None:
    quarantined = f"{SLOW} where crashes"
    sim.quarantine(quarantined, QuarantineState.PROBATION)
    sim.connect().send(quarantined)
    client = sim.connect()
    client.send(SLOW, quarantined)
    sim.advance(0.01)
    client.close()
    sim.advance(0.01)
    assert sim.endpoint.admission.limiter.in_flight == 2
    sim.advance(0.1)
    assert client.session.usage.first_ms == about_ms(1000 * sim.loop.time() - 25)


def test_statement_is_rejected_and_counted_if_the_queue_is_full_or_its_wait_too_long(sim: SimulatedProxy) -> None:
    limits = {"max_queue_length": 1, "queue_timeout_ms": 200}
    sim.change_policy(max_concurrent_statements=1, classes={"normal": limits})
    sim.start(sim.endpoint.admission.run())
    sim.connect().ask("begin")
    waiting, excess = sim.connect(), sim.connect()
    waiting.send(READ)
    assert (excess.ask(READ), waiting.receive()) == ("53300 closed", "53400 closed")
    assert sim.endpoint.counters.statements_shed == 2


def test_session_that_has_lost_its_server_while_queued_keeps_no_permit_during_its_login(sim: SimulatedProxy) -> None:
    sim.change_policy(max_concurrent_statements=1)
    running, waiting, last = sim.connect(), sim.connect(), sim.connect()
    for client, sql in ((running, SLOW), (waiting, READ), (last, READ)):
        client.send(sql)
    sim.n1.login_s = 0.5
    waiting.backend.abort()
    assert (last.receive(), last.elapsed_ms, waiting.receive()) == ("n1", about_ms(100), "n1")


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize("is_queued", [False, True])
def test_session_that_ends_returns_its_permits_once_its_statement_has_ended(
    sim: SimulatedProxy, is_pipelined: bool, is_queued: bool
) -> None:
    sim.change_policy(max_concurrent_statements=1)
    sim.quarantine(SLOW, QuarantineState.PROBATION)
    if is_queued:
        sim.connect().send("select 2", SLOW)
    client, following = sim.connect(), sim.connect()
    client.send(SLOW, *["drop database old"] * is_pipelined)
    sim.advance(0.002)
    client.close()
    assert following.ask(SLOW) == "n1"
    assert following.elapsed_ms == about_ms(190, tolerance_ms=25)
    assert (sim.endpoint.admission.limiter.in_flight, sim.endpoint.throttle.counter.running_count) == (0, 0)
    assert sim.endpoint.admission.limiter.completed == 2


def test_statements_and_idle_time_of_a_transaction_are_counted(sim: SimulatedProxy) -> None:
    client = sim.connect()
    client.ask("listen jobs")  # a pinned session takes the general path
    stats = sim.proxy.databases.get("app").stats
    client.ask_each("begin", READ)
    sim.advance(0.2)
    client.ask(parse(READ) + 4 * (bind() + EXECUTE) + SYNC)
    assert (client.session.usage.position, sim.endpoint.throttle.counter.running_count) == (6, 0)
    client.ask("commit")
    assert (stats.transactions, stats.inner_statements, stats.idle_in_transaction_ms) == (2, 3, about_ms(200))
    client.backend.pause_reading()  # the responses then arrive together
    sim.after(0.01, client.backend.resume_reading)
    client.ask("begin", READ, "commit")
    assert (stats.transactions, stats.inner_statements) == (3, 5)


def test_statement_is_counted_alike_on_the_fast_and_the_general_path(sim: SimulatedProxy) -> None:
    usages = []
    for setup in (READ, LOCK):
        client = sim.connect()
        began_ms = 1000 * sim.loop.time()
        client.ask(setup)
        assert client.session.usage.first_ms == about_ms(began_ms)
        client.send(SLOW)
        assert client.session.usage.began_ms == 1000 * sim.loop.time()
        usages.append(client.session.usage)
    assert usages[0].running_hash == usages[1].running_hash


def test_read_on_a_standby_counts_towards_the_service_of_its_class(sim: SimulatedProxy) -> None:
    client = sim.connect_report()
    sim.n2.delays_s[SLOW] = 0.1
    queue = sim.endpoint.admission.limiter.queues["background"]
    queue.completed, queue.completed_ms = 0, 0.0
    assert client.ask(SLOW) == "n2"
    assert (queue.completed, queue.completed_ms, sim.endpoint.throttle.counter.running_count) == (1, about_ms(100), 0)


@pytest.mark.parametrize(
    ("state", "earlier", "result", "elapsed_ms"),
    [
        (QuarantineState.PROBATION, (), "n1", 190),
        (QuarantineState.PROBATION, ("begin",), "53400", 0),
        (QuarantineState.REFUSED, (), "53400", 0),
        (QuarantineState.REFUSED, ("begin", FAILING), "25P02", 0),
    ],
)
def test_quarantined_query_waits_for_its_turn_only_outside_a_transaction(
    sim: SimulatedProxy, state: QuarantineState, earlier: Requests, result: str, elapsed_ms: int
) -> None:
    sim.quarantine(SLOW, state)
    client = sim.connect(SURVIVABLE)
    client.ask_each(*earlier)
    sim.connect().send(SLOW)
    assert client.ask(SLOW) == result
    assert client.elapsed_ms == about_ms(elapsed_ms, tolerance_ms=25)


STALE = "/* holdfast: stale=60 */ select 1"
SERVED = "01000 n1"


@pytest.mark.parametrize(
    ("recorded", "then", "request_", "result"),
    [
        (STALE, (), STALE, SERVED),
        (READ, (), READ, SHED),
        (STALE, ("set work_mem = 8",), STALE, SHED),
        (STALE, ("listen jobs",), STALE, SHED),
        (STALE, ("set holdfast.wait_for = '1:0/1'",), STALE, SHED),
        (extended(STALE) + SYNC, (), extended(STALE) + SYNC, SHED),
        (run_prepared("s"), (), run_prepared("s"), SERVED),
        (run_prepared("s"), (), bind("s") + DESCRIBE_PORTAL + EXECUTE + SYNC, SHED),
    ],
)
def test_stale_result_replaces_a_rejection_only_for_the_same_request_and_state(
    sim: SimulatedProxy, recorded: str | bytes, then: Requests, request_: str | bytes, result: str
) -> None:
    sim.change_policy(stale_cache_mib=1)
    client = sim.connect(BACKGROUND, SURVIVABLE)
    client.ask_each(parse(STALE, "s") + SYNC, recorded, *then)
    sim.shed()
    assert client.ask(request_) == result


@pytest.mark.parametrize(("earlier", "result"), [((), SERVED), (("begin",), "53400")])
def test_stale_result_is_never_served_in_a_transaction(sim: SimulatedProxy, earlier: Requests, result: str) -> None:
    sim.change_policy(stale_cache_mib=1)
    client = sim.connect(SURVIVABLE)
    client.ask_each(STALE, *earlier)
    sim.quarantine(STALE)
    assert client.ask(STALE) == result


def test_result_of_a_pinned_session_or_with_another_shape_is_not_served(sim: SimulatedProxy) -> None:
    sim.change_policy(stale_cache_mib=1)
    pinned, older, newer = (sim.connect(BACKGROUND, SURVIVABLE) for _ in range(3))
    pinned.ask_each("listen jobs", STALE)
    older.ask(parse(STALE, "s") + SYNC)
    sim.n1.result_type = INT8
    newer.ask_each(parse(STALE, "s") + SYNC, run_prepared("s"))
    sim.shed()
    assert older.ask_each(STALE, run_prepared("s")) == f"{SHED} {SHED}"


@pytest.mark.parametrize(
    ("is_reachable", "result"),
    [(False, SERVED), (True, "n1")],
)
def test_stale_result_is_served_at_once_only_while_there_is_no_primary(
    sim: SimulatedProxy, is_reachable: bool, result: str
) -> None:
    sim.change_policy(stale_cache_mib=1)
    client = sim.connect(SURVIVABLE)
    client.ask_each(LOCK, "select pg_advisory_unlock(1)", extended(STALE) + SYNC, parse("show TimeZone") + SYNC)
    if not is_reachable:
        sim.state = sim.state.open_epoch()
        sim.change_state()
    sim.n1.terminate_backends()
    sim.advance(0.01)
    assert client.ask(extended(STALE) + SYNC) == result
    assert client.elapsed_ms == about_ms(0)
    if result == SERVED:  # the session has the unnamed statement that the cache has answered
        sim.promote(sim.n2)
        assert client.ask(run_prepared("")) == "n2"
