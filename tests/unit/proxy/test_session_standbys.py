"""A session whose work runs on a standby for the read-write port (docs/client/read-routing.md)."""

import time

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.net.limits import WITHHELD_BYTES_MAX
from holdfast.proxy.protocol.effects import Effect
from tests.support.proxy.scripted_proxy import (
    FAILURE,
    FLUSH,
    INSERT,
    NOTIFICATION,
    READ,
    SHUTDOWN,
    SYNC,
    TERMINATED,
    Requests,
    ScriptedProxy,
    bind,
    call,
    extended,
    in_both_pool_modes,
    in_modes,
    parse,
    proxy,
)

__all__ = ["proxy"]

BEGIN = "begin read only"
NEEDS_PRIMARY = "select pg_advisory_xact_lock(1)"
ON_BOTH = [f"n3: {READ}", f"n1: {READ}"]


@in_both_pool_modes
@pytest.mark.parametrize("read", [m.query(READ), extended(READ), call("s")], ids=["simple", "unnamed", "named"])
def test_read_on_a_standby_is_counted_but_needs_no_admission(proxy: ScriptedProxy, read: bytes) -> None:
    client = proxy.connect_routed()
    client.run(parse(READ, "s") + SYNC, read)
    proxy.close_admission()
    proxy.wait(1)
    stats, queue, counter = proxy.stats, proxy.limiter.queues["normal"], proxy.endpoint.throttle.counter
    before = stats.received_bytes, queue.completed, queue.completed_ms, client.fallback_count
    client.start(read)
    assert (counter.running_count, client.session.timer.request, client.session.move.prepare()) == (1, read, True)
    assert client.session.fast_path.has_batch
    proxy.wait(0.125)
    proxy.answer()
    after = stats.received_bytes, queue.completed, queue.completed_ms, client.fallback_count
    assert [new - old for new, old in zip(after, before, strict=True)] == [len(read), 1, 125, 0]
    assert (client.read(), proxy.executed, counter.running_count) == ("SELECT I", [f"n3: {READ}"] * 2, 0)
    assert (proxy.endpoint.replicas.counters.on_standbys, client.session.link.routed) == (2, None)


@in_modes("dedicated", "read-only")
def test_setting_enables_routing_only_on_the_read_write_port(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("set holdfast.route = 'primary'")
    assert client.session.read_router is None
    client.run("set holdfast.route = 'auto'")
    router = client.session.read_router
    assert (router is not None, client.session.links.routes_reads) == (proxy.endpoint.kind == "write",) * 2
    client.run(READ, FAILURE)
    assert client.session.read_router is router


@pytest.mark.parametrize(
    ("event", "expected", "executed"),
    [
        ("error", "SELECT I", ON_BOTH),
        ("error, and the primary would lock", "SELECT I", ON_BOTH),
        ("error, and the primary would not be safe", "ERROR:0A000 I", ON_BOTH[:1]),
        ("error after a cancel request", "ERROR:57014 I", ON_BOTH[:1]),
        ("timeout", "ERROR:57014 I", ON_BOTH[:1]),
        ("conflict", "SELECT I", ON_BOTH),
        ("crash", "SELECT I", ON_BOTH),
        ("crash, and the primary would not be safe", "FATAL:08007 closed", ON_BOTH[:1]),
        ("shutdown", "SELECT I", ON_BOTH),
        ("termination", "FATAL:57P01 closed", ON_BOTH[:1]),
        ("lag", "SELECT I", ON_BOTH),
    ],
)
def test_read_that_a_standby_does_not_answer_runs_on_the_primary(
    proxy: ScriptedProxy, event: str, expected: str, executed: list[str]
) -> None:
    client = proxy.connect_routed()
    cause = event.split()[0].rstrip(",")
    proxy.failures["n3", READ] = "57014" if cause == "timeout" else "0A000"
    proxy.effect = Effect.UNKNOWN if "safe" in event else Effect.LOCKS if "lock" in event else Effect.WRITES
    contacts: list[str] = []
    proxy.endpoint.report_outcome = lambda target, result: contacts.append(target.node)
    client.start(READ)
    if "cancel" in event:
        client.cancel()
    if cause in ("crash", "shutdown"):
        proxy.crash("n3", TERMINATED * (cause == "shutdown"))
    elif cause in ("conflict", "termination"):
        client.server.end(TERMINATED if cause == "termination" else m.fatal("40001", "conflict").encode())
    elif cause == "lag":
        assert proxy.standby is not None
        proxy.standby.abort_pending_reads("it lags")
    proxy.answer()
    if cause == "crash":
        assert client.read() == "", "it waits for a crash report"
        proxy.wait(0.5)
    assert client.read() == expected
    assert (proxy.executed, client.wire.is_closed, "n3" in contacts) == (executed, "closed" in expected, False)
    assert (proxy.endpoint.counters.outcomes_unknown, proxy.endpoint.counters.reads_retried) == ("08007" in expected, 0)


@pytest.mark.parametrize(("extra_bytes", "expected"), [(0, "SELECT I"), (1, "ERROR:40001 I")])
def test_response_of_a_standby_is_withheld_up_to_a_limit(proxy: ScriptedProxy, extra_bytes: int, expected: str) -> None:
    client = proxy.connect_routed()
    client.start(READ)
    received_bytes = len(client.wire.received)
    client.server.pending[:] = m.error("40001", "conflict").encode() + m.ready_for_query(m.IDLE)
    client.server.send(m.message(m.DATA_ROW, bytes(WITHHELD_BYTES_MAX - 5 + extra_bytes)))
    assert (len(client.wire.received) > received_bytes) == extra_bytes
    if extra_bytes:
        client.server.send(NOTIFICATION)
        assert client.read() == "notification"
    proxy.answer()
    assert client.read() == expected


@pytest.mark.parametrize(("event", "expected"), [("crash", "SELECT I"), ("shutdown", "FATAL:57P01 closed")])
def test_withheld_part_of_a_row_does_not_truncate_the_clients_input(
    proxy: ScriptedProxy, event: str, expected: str
) -> None:
    client = proxy.connect_routed()
    client.start(READ)
    client.server.send(m.message(m.DATA_ROW, bytes(300_000))[:1000])
    if event == "crash":
        proxy.crash("n3")
    else:
        client.session.terminate(SHUTDOWN)
    proxy.wait(1)
    assert client.read() == expected


def test_read_that_crashed_a_standby_and_then_loses_the_primary_is_not_retried_again(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.start(READ)
    proxy.block_at = READ
    proxy.crash("n3")
    proxy.wait(1)
    proxy.block_at = None
    proxy.fail_over()
    assert (client.read(), proxy.executed) == ("FATAL:08007 closed", [])


@in_both_pool_modes
@pytest.mark.parametrize(
    ("requests", "expected", "on_primary"),
    [
        ([READ, extended(READ), "commit"], "SELECT T SELECT T COMMIT I", []),
        (["set local a = 1", NEEDS_PRIMARY], "SET T SELECT T", [BEGIN, "set local a = 1", NEEDS_PRIMARY]),
        ([READ, NEEDS_PRIMARY, "rollback"], "SELECT T ERROR:0A000 E ROLLBACK I", []),
        ([parse(READ) + bind("", "p") + SYNC, NEEDS_PRIMARY], "T ERROR:0A000 E", []),
        ([READ, f"commit; {INSERT}"], "SELECT T COMMIT INSERT I", ["BEGIN READ ONLY", "commit", INSERT]),
        ([FAILURE, f"rollback; {INSERT}"], "ERROR:22012 E ROLLBACK INSERT I", None),
        ([READ, "set a = 1", f"commit; {INSERT}"], "SELECT T SET T ERROR:0A000 E", []),
        ([READ, m.query("commit") + m.query(INSERT)], "SELECT T COMMIT I INSERT I", [INSERT]),
    ],
)
def test_read_only_transaction_moves_to_the_primary_only_if_it_has_just_begun_or_ends(
    proxy: ScriptedProxy, requests: Requests, expected: str, on_primary: list[str] | None
) -> None:
    client = proxy.connect_routed()
    client.run(BEGIN)
    assert (client.session.has_open_transaction(), client.session.take_held_input()) == (False, None)
    assert client.run(*requests) == expected
    executed = [sql.removeprefix("n1: ") for sql in proxy.executed if sql.startswith("n1")]
    assert executed[-2:] == ["rollback", INSERT] if on_primary is None else executed == on_primary


def test_transaction_that_is_moving_to_the_primary_counts_as_open(
    proxy: ScriptedProxy,
) -> None:
    client = proxy.connect_routed()
    client.run(BEGIN)
    proxy.announce_switchover()
    assert (client.run(NEEDS_PRIMARY), client.session.has_open_transaction()) == ("", True)
    proxy.promote()
    assert (client.read(), proxy.executed[-2:]) == ("SELECT T", [f"n2: {BEGIN}", f"n2: {NEEDS_PRIMARY}"])


@in_both_pool_modes
@pytest.mark.parametrize(
    ("is_survivable", "last_output", "expected"),
    [
        (False, b"", "FATAL:57P01 closed"),
        (True, b"", "ERROR:57P01 I"),
        (False, m.fatal("40001", "conflict").encode(), "FATAL:40001 closed"),
        (True, m.fatal("40001", "conflict").encode(), "ERROR:57P01 I"),
    ],
)
def test_commit_on_a_lost_standby_is_not_in_doubt(
    proxy: ScriptedProxy, is_survivable: bool, last_output: bytes, expected: str
) -> None:
    client = proxy.connect_routed(is_survivable=is_survivable)
    client.start(BEGIN, "select f()", "commit")
    proxy.crash("n3", last_output)
    assert (client.read(), proxy.count()) == (expected, {"transactions_lost": 1})


def test_transaction_after_one_that_failed_on_a_standby_runs_on_the_primary(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.run(BEGIN, "commit", BEGIN, FAILURE, "rollback", BEGIN, "rollback", BEGIN)
    assert [sql[:2] for sql in proxy.executed if BEGIN in sql] == ["n3", "n3", "n1", "n3"]


def test_session_that_has_left_state_on_a_standby_ends(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.run(BEGIN, READ)
    client.session.exchange.state.pin(PinReason.UNVERIFIED)
    assert client.run("commit") == "COMMIT I FATAL:0A000 closed"


@pytest.mark.parametrize("change", ["none", "setting", "loss", "promotion"])
def test_parked_connection_is_used_again_with_the_current_state(proxy: ScriptedProxy, change: str) -> None:
    client = proxy.connect_routed()
    parked = client.server
    client.run(BEGIN, "set a = 1" if change == "setting" else READ, "commit")
    if change == "loss":
        parked.end()
    elif change == "promotion":
        proxy.promote()
    proxy.executed.clear()
    task_count = len(proxy.loop._tasks)
    assert client.run(INSERT) == "INSERT I"
    node = "n2" if change == "promotion" else "n1"
    assert proxy.executed[-2:] == ["n1: set a = 1"] * (change == "setting") + [f"{node}: {INSERT}"]
    assert (client.server is parked, len(proxy.loop._tasks) == task_count) == (
        change in ("none", "setting"),
        change == "none",
    )
    assert not proxy.endpoint.replicas.parked


def test_transaction_on_a_standby_is_timed_from_its_start(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    proxy.wait(1)
    client.run(parse(BEGIN) + bind() + FLUSH)
    assert client.session.usage.transaction_began_ms == time.monotonic() * 1000


def test_throttled_read_on_a_standby_takes_the_general_path(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.session.permits.set_throttled(True)
    client.start(READ)
    assert (proxy.executed, client.session.fast_path.has_batch) == ([f"n3: {READ}"], False)


def test_outdated_statement_stays_outdated_on_a_parked_connection(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.run(parse(READ, "s") + SYNC, BEGIN, "set a = 1", "commit")
    client.session.exchange.state.mark_outdated()
    client.run(INSERT)
    assert client.session.exchange.state.stale == {b"s"}


@in_both_pool_modes
def test_catalog_definitions_are_required_only_by_sessions_that_share_connections(proxy: ScriptedProxy) -> None:
    proxy.connect()
    assert proxy.catalog._needs_definitions == (proxy.clients[0].session.pool is not None)
    assert not proxy.clients[0].session.links.routes_reads


@in_both_pool_modes
def test_statement_is_prepared_once_after_a_read_on_a_standby(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    assert client.run(READ, extended("delete from t", "s"), call("s"), call("s")) == "SELECT I" + " DELETE I" * 3
    assert sum(server.wire.received.count(b"delete") for server in proxy.servers) == 1


def test_parameter_that_a_transaction_has_changed_on_a_standby_is_reported_once(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    assert client.run(BEGIN, "set x = 1", "commit") == "BEGIN T x=changed SET T COMMIT I"
    assert client.session.reported_parameters["x"] == "changed"
