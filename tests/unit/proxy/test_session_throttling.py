"""What a session does about throttled queries, bursts and restricted writes (docs/admin/overload.md)."""

import pytest

from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.server_activity import ServerActivity
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admission.sampling import PRIMARY
from holdfast.proxy.protocol.effects import CodeSummary
from holdfast.proxy.protocol.replay_rules import summarize_batch
from holdfast.proxy.session.throttling import ThrottleCancellation
from tests.support.proxy.simulated_proxy import (
    AUTO,
    POOLED,
    SURVIVABLE,
    SYNC,
    SimulatedClient,
    SimulatedProxy,
    about_ms,
    both_pool_modes,
    extended,
    parse,
    sim,
)

__all__ = ["sim"]

READ = "select 1"
WRITE = "insert into t values (1)"
EXPENSIVE = "select * from big"
DEADLOCKING = "update pairs set c = 1"
LOCK = "select pg_advisory_lock(1)"
CRITICAL = "-c holdfast.class=critical"

Requests = tuple[str | bytes, ...]


def get_load(sim: SimulatedProxy) -> tuple[int, int]:
    """Return the running and the waiting executions of the throttled query."""
    (limit,) = sim.endpoint.throttle.status()["limits"]
    return limit["running"], limit["waiting"]


def start(sim: SimulatedProxy, sql: str, count: int = 1, *, database: str = "app") -> list[SimulatedClient]:
    clients = [sim.connect(database=database) for _ in range(count)]
    for client in clients:
        client.send(sql)
    sim.advance(0.02)
    return clients


def report_saturation(sim: SimulatedProxy, clients: list[SimulatedClient]) -> None:
    """Let the agent of a server with one CPU report twice that the clients' statements are runnable."""
    for _ in range(2):
        sim.advance(0.1)
        sim.endpoint.throttle.update(ServerActivity(1, {c.backend.connection.process_id: 1.0 for c in clients}))


def throttle_expensive(sim: SimulatedProxy, database: str = "app", duration_s: float = 3) -> list[SimulatedClient]:
    """Return three sessions whose running executions have had their query throttled."""
    sim.n1.delays_s[EXPENSIVE] = duration_s
    clients = start(sim, EXPENSIVE, 3, database=database)
    report_saturation(sim, clients)
    assert get_load(sim) == (3, 0)
    sim.n1.delays_s[EXPENSIVE] = 0.1
    start(sim, EXPENSIVE, database=database)[0].receive()  # uses up the one trial for new sessions
    return clients


def serialize_deadlocking(sim: SimulatedProxy, database: str = "app") -> None:
    sim.n1.errors[DEADLOCKING] = "40P01"
    sim.connect(database=database).ask_each(*[DEADLOCKING] * 3)
    del sim.n1.errors[DEADLOCKING]
    sim.n1.delays_s[DEADLOCKING] = 0.1
    assert get_load(sim) == (0, 0)


@pytest.mark.parametrize(
    ("requests", "sqlstate", "is_read_port", "is_throttled"),
    [
        ((DEADLOCKING,), "40P01", False, True),
        ((DEADLOCKING,), "40001", False, False),
        (("begin", DEADLOCKING, "rollback"), "40P01", False, False),
        ((DEADLOCKING,), "40P01", True, False),
    ],
)
def test_only_deadlocks_outside_a_block_on_the_read_write_port_serialize_a_query(
    sim: SimulatedProxy, requests: Requests, sqlstate: str, is_read_port: bool, is_throttled: bool
) -> None:
    sim.n1.errors[DEADLOCKING] = sim.n2.errors[DEADLOCKING] = sqlstate
    client = sim.connect(is_read_port=is_read_port)
    client.ask_each(*requests * 3)
    assert client.session.endpoint.throttle.has_limits is is_throttled


@pytest.mark.parametrize(
    ("database", "earlier", "request_", "waits"),
    [
        ("app", (), DEADLOCKING, True),
        ("app", (), m.query("begin") + m.query(DEADLOCKING), True),
        ("app", ("begin",), extended(DEADLOCKING) + SYNC, True),
        ("app", ("begin", READ), DEADLOCKING, True),
        ("app", ("begin", WRITE), DEADLOCKING, False),
        ("app", (LOCK,), DEADLOCKING, False),
        ("app", (), f"{DEADLOCKING} where other", False),
        (POOLED, ("begin",), DEADLOCKING, True),
        (POOLED, ("begin", READ), DEADLOCKING, False),
    ],
)
def test_serialized_query_waits_unless_its_session_may_block_others(
    sim: SimulatedProxy, database: str, earlier: Requests, request_: str | bytes, waits: bool
) -> None:
    serialize_deadlocking(sim, database)
    client = sim.connect(database=database)
    client.ask_each(*earlier)
    start(sim, DEADLOCKING, database=database)
    client.send(request_)
    sim.advance(0.01)
    assert get_load(sim) == (1, waits)
    assert client.session.permit.is_throttled is waits
    assert client.receive() == ""
    assert client.elapsed_ms == about_ms(180 if waits else 100)
    assert (get_load(sim), client.session.permit.is_throttled) == ((0, 0), False)


@pytest.mark.parametrize(
    ("database", "earlier", "gives_up_s"),
    [(POOLED, (), 0), (POOLED, ("begin",), 0), ("app", ("begin",), 1), ("app", ("begin", READ), None)],
)
def test_waiting_transaction_that_has_only_begun_gives_up_its_connection_and_begins_again(
    sim: SimulatedProxy, database: str, earlier: Requests, gives_up_s: int | None
) -> None:
    serialize_deadlocking(sim, database)
    sim.n1.delays_s[DEADLOCKING] = 2
    start(sim, DEADLOCKING, database=database)
    client = sim.connect(database=database)
    client.ask_each(*earlier)
    backend = client.backend if earlier else None
    client.send(DEADLOCKING)
    for elapsed_s in (0, 1):
        sim.advance(0.6)
        assert (client.session.server is None) is (gives_up_s is not None and gives_up_s <= elapsed_s)
        assert client.session.permit.is_admitted is (gives_up_s is None)
    assert backend is None or backend.flush_count == 1  # it stops idle_in_transaction_session_timeout
    assert (client.receive(), client.status) == ("", m.IN_TRANSACTION if earlier else m.IDLE)
    assert sim.n1.log.count("begin") == (bool(earlier) + (bool(earlier) and gives_up_s is not None))


def test_transaction_keeps_its_connection_if_the_wait_is_short(sim: SimulatedProxy) -> None:
    serialize_deadlocking(sim)
    start(sim, DEADLOCKING)
    sim.connect().ask_each("begin", DEADLOCKING)
    assert sim.n1.log.count("begin") == 1


def test_statement_is_rejected_and_counted_if_the_queue_is_full_or_its_wait_too_long(sim: SimulatedProxy) -> None:
    sim.change_policy(classes={"normal": {"max_queue_length": 1}})
    sim.change_timeouts(throttle_wait_timeout_ms=1000)
    serialize_deadlocking(sim)
    sim.n1.delays_s[DEADLOCKING] = 9
    start(sim, DEADLOCKING)
    waiting, excess = sim.connect(SURVIVABLE), sim.connect(SURVIVABLE)
    waiting.send(DEADLOCKING)
    assert excess.ask_each(DEADLOCKING, READ) == "53300 n1"
    sim.advance(1)
    sim.endpoint.throttle.update(None)
    assert waiting.receive() == "53400"
    assert (get_load(sim), sim.endpoint.counters.statements_shed) == ((1, 0), 2)
    assert not waiting.session.permit.is_throttled


@pytest.mark.parametrize("how", ["cancel", "close"])
def test_waiting_statement_leaves_the_queue_with_its_client(sim: SimulatedProxy, how: str) -> None:
    serialize_deadlocking(sim)
    _, waiting = start(sim, DEADLOCKING, 2)
    if how == "cancel":
        waiting.session.cancel()
    else:
        waiting.close()
    sim.advance(0.01)
    assert waiting.receive() == ("57014" if how == "cancel" else "closed")
    assert (get_load(sim), waiting.session.permit.is_throttled) == ((1, 0), False)


@pytest.mark.parametrize(
    ("request_", "at_s", "running"),
    [
        (m.query(DEADLOCKING) + m.query(DEADLOCKING), 0.15, 1),
        (m.query("begin") + m.query(DEADLOCKING), 0.05, 1),
        (m.query("begin") + m.query(DEADLOCKING), 0.15, 0),
    ],
)
def test_permit_lasts_until_the_last_batch_with_the_query_has_ended(
    sim: SimulatedProxy, request_: bytes, at_s: float, running: int
) -> None:
    serialize_deadlocking(sim)
    sim.connect().send(request_)
    sim.advance(at_s)
    assert get_load(sim) == (running, 0)


@both_pool_modes
def test_expensive_query_waits_for_running_executions_while_other_queries_do_not(
    sim: SimulatedProxy, database: str
) -> None:
    running = throttle_expensive(sim, database, 1)
    assert all(client.session.permit.is_throttled for client in running)
    (waiting,) = start(sim, EXPENSIVE, database=database)
    assert get_load(sim) == (3, 1)
    assert (sim.connect(database=database).ask(READ), waiting.receive(0.1)) == ("n1", "waiting")
    assert waiting.receive() == "n1"
    assert get_load(sim) == (0, 0)


def test_running_execution_that_becomes_throttled_counts_until_it_ends_and_not_its_transaction(
    sim: SimulatedProxy,
) -> None:
    sim.n1.delays_s[EXPENSIVE] = 0.3
    clients = start(sim, "begin", 3)
    for client in clients:
        client.send(EXPENSIVE)
    report_saturation(sim, clients)
    assert get_load(sim) == (3, 0)
    sim.advance(0.2)
    assert get_load(sim) == (0, 0)


def test_duration_of_an_execution_is_its_cost(sim: SimulatedProxy) -> None:
    for client in throttle_expensive(sim, duration_s=0.4):
        client.receive()
    sim.endpoint.throttle.forget_server(PRIMARY)
    sim.n1.delays_s[EXPENSIVE] = 0.9
    client = sim.connect()
    (before,) = sim.endpoint.throttle.status()["limits"]
    client.ask(parse(EXPENSIVE) + SYNC)
    assert sim.endpoint.throttle.status()["limits"] == [before]
    client.ask(EXPENSIVE)
    (after,) = sim.endpoint.throttle.status()["limits"]
    assert before["cost_ms"] is not None
    assert after["cost_ms"] == pytest.approx(0.75 * before["cost_ms"] + 0.25 * 900, abs=2)


def test_later_transactions_wait_at_their_first_statement_and_keep_the_permit_until_the_query(
    sim: SimulatedProxy,
) -> None:
    running = throttle_expensive(sim, duration_s=0.5)
    sim.connect().ask_each("begin", WRITE, EXPENSIVE, "commit")
    for client in running:
        client.receive()
    sim.advance(10)
    client = sim.connect()
    for last in (EXPENSIVE, "commit"):
        client.ask_each("begin", WRITE, READ)
        assert get_load(sim) == (1, 0)
        client.ask(last)
        assert get_load(sim) == (0, 0)
        client.ask("commit")


def test_read_for_a_standby_waits_for_its_throttled_query(sim: SimulatedProxy) -> None:
    client = sim.connect_reader(AUTO, SURVIVABLE)
    sim.change_policy(classes={"normal": {"max_queue_length": 1}})
    throttle_expensive(sim, duration_s=1)
    assert client.ask(READ) == "n2"
    (waiting,) = start(sim, EXPENSIVE)
    assert client.ask(EXPENSIVE) == "53300"
    waiting.close()
    sim.advance(0.01)
    assert client.ask(EXPENSIVE, timeout_s=0.1) == "waiting"
    assert (get_load(sim), client.receive(), get_load(sim)) == ((3, 1), "n2", (0, 0))


@pytest.mark.parametrize(
    ("query", "earlier", "request_", "is_interruptible"),
    [
        (EXPENSIVE, (), EXPENSIVE, True),
        (EXPENSIVE, ("begin",), EXPENSIVE, True),
        (EXPENSIVE, ("begin", READ), EXPENSIVE, False),
        (EXPENSIVE, (), READ, False),
        (DEADLOCKING, (), DEADLOCKING, True),
        (DEADLOCKING, (), extended(DEADLOCKING) + extended(WRITE) + SYNC, False),
        (DEADLOCKING, (), m.query(DEADLOCKING) + m.query(WRITE), False),
        (DEADLOCKING, ("begin",), DEADLOCKING, False),
        (DEADLOCKING, ("listen jobs",), DEADLOCKING, False),
    ],
)
def test_only_first_statement_that_reads_or_deadlocks_can_be_interrupted(
    sim: SimulatedProxy, query: str, earlier: Requests, request_: str | bytes, is_interruptible: bool
) -> None:
    if query == DEADLOCKING:
        serialize_deadlocking(sim)
    else:
        for running in throttle_expensive(sim, duration_s=0.3):
            running.receive()
        sim.advance(10)
    sim.n1.delays_s[READ] = 0.1
    client = sim.connect()
    client.ask_each(*earlier)
    throttling = client.session.get_throttling()
    client.send(request_)
    sim.advance(0.02)
    client.session.track_messages()
    assert throttling.find_interruptible() is (client.session.server if is_interruptible else None)
    if is_interruptible:
        repeated = CodeSummary() if query == DEADLOCKING else summarize_batch(m.query(EXPENSIVE), {})
        assert throttling.summarize_repeated() == repeated
    client.receive()
    assert throttling.find_interruptible() is None


@pytest.mark.parametrize(
    ("query", "is_canceled", "result", "executions"),
    [(EXPENSIVE, True, "n1", 1), (EXPENSIVE, False, "n1", 0), (DEADLOCKING, True, "40P01", 0)],
)
def test_interrupted_read_is_queued_again_and_deadlocking_write_fails(
    sim: SimulatedProxy, query: str, is_canceled: bool, result: str, executions: int
) -> None:
    if query == DEADLOCKING:
        serialize_deadlocking(sim)
    (client, *_) = start(sim, query) if query == DEADLOCKING else throttle_expensive(sim, duration_s=0.5)
    throttling = client.session.get_throttling()
    sim.n1.take_log()
    assert not throttling.is_interrupted
    on_signalled = throttling.interrupt()
    assert (throttling.is_interrupted, throttling.find_interruptible()) == (True, None)
    if is_canceled:
        client.backend.cancel()
    assert client.receive(0.01) == "waiting"
    on_signalled(True)
    assert (client.receive(), sim.n1.log.count(query)) == (result, executions)


ROW = m.message(m.DATA_ROW, bytes(2))
CANCELED = m.error("57014", "canceled").encode()
COMPLETE = m.message(m.COMMAND_COMPLETE, b"SELECT 1\0")


@pytest.mark.parametrize(
    ("response", "is_confirmed"),
    [
        ([ROW], None),
        ([ROW, CANCELED[:9], CANCELED[9:] + m.ready_for_query(m.IDLE)], True),
        ([m.message(m.COMMAND_COMPLETE, b"BEGIN\0") + CANCELED], True),
        ([COMPLETE + CANCELED], False),
        ([m.error("22012", "failed").encode()], False),
        ([b"D\0\0\0\0"], False),
    ],
)
def test_cancellation_is_confirmed_only_by_its_own_error(response: list[bytes], is_confirmed: bool | None) -> None:
    cancellation = ThrottleCancellation(is_deadlock=False)
    for data in response:
        cancellation.feed(data)
    assert cancellation.is_confirmed is is_confirmed


@pytest.mark.parametrize(("end", "is_confirmed"), [(ROW, False), (CANCELED, True)])
def test_statement_that_sends_more_than_the_buffers_hold_was_not_canceled(end: bytes, is_confirmed: bool) -> None:
    cancellation = ThrottleCancellation(is_deadlock=False)
    mebibyte = m.message(m.DATA_ROW, bytes((1 << 20) - 5))
    for _ in range(32):
        cancellation.feed(mebibyte)
    assert cancellation.is_confirmed is None
    cancellation.feed(end)
    assert cancellation.is_confirmed == is_confirmed


def fill_burst_window(sim: SimulatedProxy, database: str = "app") -> None:
    """Start as many executions as a server with one CPU gets of an unknown query. They end 80 ms from now."""
    sim.endpoint.throttle.update(ServerActivity(1, {}))
    sim.n1.delays_s[EXPENSIVE] = 0.1
    start(sim, EXPENSIVE, 3, database=database)


@pytest.mark.parametrize(
    ("options", "earlier", "request_", "waits"),
    [
        ("", (), EXPENSIVE, True),
        ("", (), m.query("begin") + m.query(EXPENSIVE), True),
        ("", ("begin",), EXPENSIVE, True),
        (CRITICAL, (), EXPENSIVE, False),
    ],
)
def test_execution_beyond_the_burst_window_waits_on_its_connection(
    sim: SimulatedProxy, options: str, earlier: Requests, request_: str | bytes, waits: bool
) -> None:
    client = sim.connect(options, database=POOLED)
    client.ask_each(*earlier)
    for _ in range(2):
        fill_burst_window(sim, POOLED)
        assert client.ask(request_) == "n1"
        assert client.elapsed_ms == about_ms(180 if waits else 100, tolerance_ms=20)
        sim.endpoint.throttle.counter.windows[-1] = 0
    assert sim.endpoint.throttle.bursts.wait_count == 2 * waits
    assert sim.n1.log.count("begin") == len(earlier) + 2 * isinstance(request_, bytes)


@pytest.mark.parametrize("is_canceled", [False, True])
def test_wait_after_a_burst_gives_up_the_connection_again(sim: SimulatedProxy, is_canceled: bool) -> None:
    client = sim.connect(database=POOLED)
    fill_burst_window(sim, POOLED)
    if is_canceled:
        sim.after(0.01, client.session.cancel)
    client.ask(EXPENSIVE)
    sim.advance(0.1)
    restrict_writes(sim, 100)
    client.ask_each("begin", WRITE)
    assert sim.n1.log.count("begin") == 2


def test_canceled_wait_for_a_burst_window_passes_on_its_turn(sim: SimulatedProxy) -> None:
    fill_burst_window(sim)
    canceled, *others = start(sim, EXPENSIVE, 4)
    canceled.session.cancel()
    assert [client.receive() for client in (canceled, *others)] == ["57014", "n1", "n1", "n1"]
    assert others[-1].elapsed_ms == about_ms(170, tolerance_ms=20)


def restrict_writes(sim: SimulatedProxy, slowdown: float | None) -> None:
    sim.endpoint.throttle.restrict_writes(WriteRestriction("the disk is full", slowdown), 1)
    sim.endpoint.throttle.update(None)


@pytest.mark.parametrize(
    ("requests", "results"),
    [
        ((READ, "delete from t"), "n1"),
        ((WRITE, READ), "53100 n1"),
        ((extended(READ) + extended(WRITE) + SYNC,), "53100"),
        (("begin", "select 1 / 0", WRITE), "22012 25P02"),
    ],
)
def test_only_batches_that_add_data_are_rejected(sim: SimulatedProxy, requests: Requests, results: str) -> None:
    sim.n1.errors["1 / 0"] = "22012"
    client = sim.connect(SURVIVABLE)
    restrict_writes(sim, None)
    assert client.ask_each(*requests) == results
    assert WRITE not in sim.n1.log


@pytest.mark.parametrize(
    ("options", "slowdown", "requests", "delays_ms"),
    [
        ("", 50, (WRITE,), [50]),
        ("", 2, (WRITE, READ, WRITE, WRITE), [2, 0, 200, 200]),
        ("", 2, ("begin", WRITE, WRITE, "commit", WRITE), [0, 2, 0, 0, 400]),
        ("", 100, (WRITE, WRITE), [100, 5000]),
        ("", 50, (LOCK, WRITE), [0, 0]),
        ("", 50, ("begin", "delete from t", WRITE), [0, 0, 0]),
        (CRITICAL, 50, (WRITE,), [0]),
    ],
)
def test_transaction_is_delayed_once_in_proportion_to_the_earlier_writes_of_its_session(
    sim: SimulatedProxy, options: str, slowdown: int, requests: tuple[str, ...], delays_ms: list[int]
) -> None:
    sim.n1.delays_s |= {WRITE: 0.1, READ: 0.1}
    client = sim.connect(options)
    restrict_writes(sim, slowdown)
    measured_ms = []
    for sql in requests:
        client.ask(sql)
        measured_ms.append(client.elapsed_ms - 100 * (sql in (WRITE, READ)))
    assert measured_ms == [about_ms(delay_ms, tolerance_ms=20) for delay_ms in delays_ms]


@pytest.mark.parametrize(("query", "slowdown"), [(EXPENSIVE, None), (DEADLOCKING, 1)])
def test_restriction_does_not_exempt_a_query_from_its_limit(
    sim: SimulatedProxy, query: str, slowdown: int | None
) -> None:
    if query == DEADLOCKING:
        serialize_deadlocking(sim)
        start(sim, query)
    else:
        throttle_expensive(sim)
    restrict_writes(sim, slowdown)
    start(sim, query)
    assert get_load(sim)[1] == 1


def test_write_time_is_forgotten_when_the_restriction_ends(sim: SimulatedProxy) -> None:
    sim.n1.delays_s[WRITE] = 0.1
    client = sim.connect()
    restrict_writes(sim, 5)
    client.ask(WRITE)
    sim.endpoint.throttle.restrict_writes(None, 1)
    client.ask(READ)
    restrict_writes(sim, 5)
    client.ask(WRITE)
    assert client.elapsed_ms == about_ms(105)


def test_delayed_write_can_be_canceled(sim: SimulatedProxy) -> None:
    client = sim.connect()
    restrict_writes(sim, 100)
    sim.after(0.05, client.session.cancel)
    assert client.ask(WRITE) == "57014"
    sim.advance(0.1)
    assert WRITE not in sim.n1.log
