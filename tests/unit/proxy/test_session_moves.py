"""The steps before a session gives up its server on purpose, as for a switchover, a hold or a shutdown."""

from dataclasses import replace

import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk
from holdfast.proxy.session.attempt import EarlierLoss
from tests.support.proxy.cluster import member
from tests.support.proxy.scripted_proxy import (
    FAILURE,
    FLUSH,
    HOLD_TIMEOUT_S,
    INSERT,
    NOTIFICATION,
    PIN,
    POOL_SIZE,
    READ,
    SYNC,
    Client,
    Requests,
    ScriptedProxy,
    bind,
    call,
    execute,
    extended,
    in_all_modes,
    in_both_pool_modes,
    in_modes,
    on_both_paths,
    parse,
    pooled,
    proxy,
)

__all__ = ["proxy"]

LASTVAL = "select lastval()"
PREPARE = parse(READ, "s") + FLUSH
FAILED_PREPARE = parse(READ, "s") + PREPARE
GRACE_S = ProxyTimeouts.sequence_grace_ms / 1000


def count_saves(proxy: ScriptedProxy) -> int:
    return sum(server.wire.received.count(b"SELECT /* holdfast */ seqrelid::text") for server in proxy.servers)


def use_sequence(proxy: ScriptedProxy) -> Client:
    """Return a client whose backend has a value of lastval(), in a database that is known to ask for it."""
    proxy.own_results = {"relname FROM": [[b"1", b"s"]], "SHOW": [[b'{"0": {"1": 5, "last": 5, "checksum": 1}}']]}
    proxy.catalog.record_sequence_read()
    client = proxy.connect()
    client.run(INSERT)
    return client


@in_all_modes
@pytest.mark.parametrize(
    ("requests", "is_open"),
    [([READ, b""], False), ([READ], True), (["begin", b""], True), ([parse(READ) + bind() + FLUSH, b""], True)],
    ids=["idle", "running", "block", "batch"],
)
def test_only_a_session_between_transactions_is_ready_to_move(
    proxy: ScriptedProxy, requests: Requests, is_open: bool
) -> None:
    client = proxy.connect()
    client.start(*requests)
    session = client.session
    session.move.prepare()
    proxy.settle()
    assert (session.move.prepare(), session.move.release_idle_server()) == (not is_open, not is_open)
    assert (session.server is None, session.take_held_input()) == (not is_open, None if is_open else b"")
    assert (session.has_open_transaction(), session.is_closed) == (is_open, not is_open)


@in_both_pool_modes
@pytest.mark.parametrize("cause", ["hold", "admission", "switchover"])
def test_waiting_statement_is_handed_over_unsent_and_is_no_failure(proxy: ScriptedProxy, cause: str) -> None:
    client = proxy.connect()
    {"hold": proxy.hold, "admission": proxy.close_admission, "switchover": proxy.announce_switchover}[cause]()
    client.run(extended(INSERT))
    assert client.session.take_held_input() == extended(INSERT)
    assert (client.read(), proxy.executed, proxy.endpoint.latency["normal"].failed_service) == ("", [], 0)


@pytest.mark.parametrize("attempt", ["waits for admission", "waits for the primary"])
def test_read_that_is_being_repeated_is_not_handed_over(proxy: ScriptedProxy, attempt: str) -> None:
    if attempt == "waits for admission":
        client = proxy.connect()
        client.start(READ)
        proxy.close_admission()
        client.server.end()
    else:
        client = proxy.connect_routed()
        proxy.announce_switchover()
        client.run(FAILURE)
    assert (client.read(), client.session.take_held_input()) == ("", None)


@pytest.mark.parametrize("obstacle", ["discarding", "partial output", "backlog", "cancel request"])
def test_idle_session_is_not_handed_over_while_something_is_in_transit(proxy: ScriptedProxy, obstacle: str) -> None:
    client = proxy.connect(is_survivable=True)
    proxy.quarantine(READ)
    client.run(parse(READ) * (obstacle == "discarding"))
    client.server.send(NOTIFICATION[:-1] * (obstacle == "partial output"))
    client.session.on_client_backpressure(obstacle == "backlog")
    client.server.connection.pending_cancels = obstacle == "cancel request"
    assert (client.session.take_held_input(), client.session.is_closed) == (None, False)


def test_session_on_a_standby_is_ready_for_the_loss_of_the_primary(proxy: ScriptedProxy) -> None:
    client = proxy.connect_routed()
    client.run("begin read only")
    assert (client.session.move.prepare(), count_saves(proxy)) == (True, 0)


@pooled
def test_session_whose_batch_waits_on_the_fast_path_is_ready(proxy: ScriptedProxy) -> None:
    proxy.occupy(POOL_SIZE)
    client = proxy.connect()
    client.run(READ)
    assert client.session.move.prepare()


def test_pinned_session_keeps_its_connection_and_needs_no_saved_values(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(PIN)
    assert client.session.move.release_idle_server()
    assert (client.session.server is None, count_saves(proxy)) == (False, 0)


def test_pinned_session_ends_if_its_statement_needs_another_server(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(PIN)
    proxy.announce_switchover()
    client.run(READ)
    assert proxy.routing.cluster_state is not None
    leader = replace(proxy.routing.cluster_state.committed, leader=member("n2"))
    proxy.change_state(switchover_target=None, committed=leader)
    assert (client.read(), proxy.executed) == ("FATAL:57P01 closed", [f"n1: {PIN}"])


def test_statement_continues_on_the_same_connection_after_an_aborted_switchover(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(PIN)
    server = client.server.connection
    proxy.announce_switchover()
    assert (client.run(READ), client.session.is_route_current(server)) == ("", False)
    proxy.routing.cluster_state = replace(proxy.routing.cluster_state, switchover_target=None)  # type: ignore[type-var]
    assert not client.session.is_route_current(server)
    proxy.reroute()
    assert (client.read(), client.session.is_route_current(server), len(proxy.servers)) == ("SELECT I", True, 1)
    proxy.routing.cluster_state = replace(proxy.routing.cluster_state, epoch=2, phase=EpochPhase.ELECTING)  # type: ignore[type-var]
    assert not client.session.is_route_current(server)


# Batches that have only prepared


@in_both_pool_modes
@pytest.mark.parametrize("is_answered", [False, True])
def test_batch_that_has_only_prepared_is_ended_without_a_trace(proxy: ScriptedProxy, is_answered: bool) -> None:
    undisturbed, client = proxy.connect(), proxy.connect()
    batch = parse(READ, "s") + m.describe_statement(b"s") + m.close_statement(b"other")
    undisturbed.run(batch, call("s"))
    client.start(batch)
    server = client.server
    if not is_answered:
        assert not client.session.move.prepare()
        assert server.wire.received.endswith(FLUSH)
    proxy.answer()
    client.session.move.end_idle_batch()
    assert server.wire.received.endswith(SYNC)
    proxy.settle()
    assert (client.session.has_open_transaction(), proxy.limiter.in_flight) == (False, 0)
    proxy.fail_over()
    client.run(call("s"))
    assert client.wire.received == undisturbed.wire.received


@pytest.mark.parametrize("request_", [PREPARE, "prepare s as select 1"], ids=["sync", "description"])
def test_loss_of_the_response_to_the_proxys_own_message_is_hidden(proxy: ScriptedProxy, request_: str | bytes) -> None:
    client = proxy.connect()
    proxy.block_at = "\0\0\0\7Ss\0" if request_ != PREPARE else None
    client.run(request_)
    proxy.block_at = ""
    client.session.move.end_idle_batch()
    proxy.settle()
    assert client.server.is_blocked
    proxy.block_at = None
    proxy.set_policy(transaction_replay="off")
    proxy.fail_over()
    assert client.run(READ) == "SELECT I"


@pytest.mark.parametrize("state", ["retried", "withheld"])
def test_open_batch_does_not_count_as_only_prepared_while_more_depends_on_it(proxy: ScriptedProxy, state: str) -> None:
    client = proxy.connect()
    client.start(PREPARE)
    assert client.session.has_only_prepared
    if state == "retried":
        client.session.exchange.attempt.restart((), EarlierLoss("n1", 0, "lost", may_have_written=False), None)
    else:
        proxy.set_lease(is_valid=False)
        proxy.answer()
    assert not client.session.has_only_prepared


@in_both_pool_modes
def test_batch_whose_preparation_has_failed_is_ended_and_then_discarded_up_to_sync(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    assert client.run(FAILED_PREPARE) == "ERROR:22012"
    client.session.move.end_idle_batch()
    assert (client.session.server, client.session.has_open_transaction(), proxy.limiter.in_flight) == (None, False, 0)
    assert (client.run(call("s")), proxy.executed) == ("I", [])
    assert client.run(call("s")) == "SELECT I"


@pytest.mark.parametrize(
    "requests",
    [
        ["begin", PREPARE],
        [parse(READ) + bind() + FLUSH],
        [parse(INSERT) + bind() + execute() + m.message(m.CLOSE, b"P\0") + PREPARE],
        [PIN, FAILED_PREPARE],
        ["unverified", FAILED_PREPARE],
        [READ],
    ],
    ids=["block", "bound", "executed", "pinned", "unverified", "no batch"],
)
def test_other_batch_is_not_ended(proxy: ScriptedProxy, requests: Requests) -> None:
    client = proxy.connect()
    client.run(*requests)
    server = client.server
    server.connection.has_unverified_state = "unverified" in requests
    received = bytes(server.wire.received)
    client.session.move.end_idle_batch()
    assert (bytes(server.wire.received), client.session.server) == (received, server.connection)


# Sequence values and unused connections


@on_both_paths
def test_values_are_saved_once_before_the_connection_is_closed(proxy: ScriptedProxy) -> None:
    client = use_sequence(proxy)
    move = client.session.move
    assert (move.release_idle_server(), move.release_idle_server()) == (False, False)
    proxy.settle()
    assert (client.session.server is None, move.release_idle_server(), count_saves(proxy)) == (False, True, 1)
    assert (move.release_idle_server(), move.close_idle_server()) == (True, True)
    assert client.run(LASTVAL) == "SELECT I"
    assert b'"last": 5' in client.server.wire.received


def test_values_are_saved_when_a_transaction_ends_during_a_switchover(proxy: ScriptedProxy) -> None:
    client = use_sequence(proxy)
    client.run("begin", INSERT)
    proxy.announce_switchover()
    assert (client.run("commit"), count_saves(proxy)) == ("COMMIT I", 1)


@pytest.mark.parametrize(("end", "expected"), [("abort", "SELECT I"), ("timeout", "FATAL:57P03 closed")])
def test_wait_that_ends_while_the_values_are_saved_takes_effect_afterwards(
    proxy: ScriptedProxy, end: str, expected: str
) -> None:
    client = use_sequence(proxy)
    proxy.announce_switchover()
    client.run(READ)
    proxy.block_at = "seqrelid"
    assert not client.session.move.prepare()
    if end == "abort":
        proxy.change_state(switchover_target=None)
    else:
        proxy.wait(HOLD_TIMEOUT_S)
    assert client.read() == ""
    proxy.answer()
    assert (client.read(), len(proxy.servers)) == (expected, 1)


@pytest.mark.parametrize(
    ("obstacle", "is_ready"),
    [("partial output", True), ("backlog", True), ("discarding", True), ("cancel request", False)],
)
def test_values_are_not_saved_where_no_query_can_be_inserted(
    proxy: ScriptedProxy, obstacle: str, is_ready: bool
) -> None:
    proxy.set_policy(survivable_errors="app")
    client = use_sequence(proxy)
    proxy.quarantine(READ)
    client.run(parse(READ) * (obstacle == "discarding"))
    client.server.send(NOTIFICATION[:-1] * (obstacle == "partial output"))
    client.session.on_client_backpressure(obstacle == "backlog")
    client.server.connection.pending_cancels = obstacle == "cancel request"
    assert (client.session.move.prepare(), count_saves(proxy)) == (is_ready, 0)


@pytest.mark.parametrize("is_caught", [False, True])
def test_session_that_asks_for_a_lost_value_ends_although_it_has_opted_in(
    proxy: ScriptedProxy, is_caught: bool
) -> None:
    proxy.set_policy(survivable_errors="app")
    client = use_sequence(proxy)
    proxy.fail_over()
    client.run(READ)
    if is_caught:
        catching = Hazards({b"catching": StateChangeRisk.POSSIBLE})
        proxy.catalog.hazards = Hazards({}, sequence_readers=catching, sequence_error_handlers=catching)
        client.session.track_messages()
        assert client.run("select 1 from catching") == "FATAL:55000 closed"
    else:
        client.start(m.query("call p()") + m.query(LASTVAL))
        first = client.server.pending.index(m.ready_for_query(m.IDLE)) + 6
        client.server.pending[first:] = m.ErrorReport("ERROR", "55000", "undefined", routine="lastval").encode()
        client.server.pending += m.ready_for_query(m.IDLE)
        proxy.answer()
        assert client.read() == "CALL I FATAL:55000 closed"


@on_both_paths
@pytest.mark.parametrize(
    ("activity", "is_closed"),
    [
        ("none", True),
        ("none since an earlier statement", True),
        ("statement", False),
        ("statement during the save", False),
        ("held statement during the save", True),
        ("block", False),
        ("sequence", False),
        ("pin", False),
    ],
)
def test_connection_is_closed_before_a_switchover_only_if_it_is_unused(
    proxy: ScriptedProxy, activity: str, is_closed: bool
) -> None:
    client = use_sequence(proxy) if activity == "sequence" else proxy.connect()
    server = client.server
    if activity != "none":
        client.run({"block": "begin", "pin": PIN}.get(activity, READ))
    client.session.mark_unused()
    if activity == "statement":
        client.run(READ)
    if "held" in activity:
        proxy.announce_switchover()
    proxy.block_at = "seqrelid"
    client.session.close_unused_server()
    if "save" in activity:
        client.run(READ)
    proxy.answer()
    assert server.wire.is_closed == is_closed
    assert proxy.endpoint.counters.idle_servers_closed == (is_closed and "held" not in activity)
    assert client.session._move is None


def test_release_of_a_hold_does_not_cancel_the_closing_of_an_unused_connection(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(READ)
    proxy.hold()
    client.session.mark_unused()
    proxy.block_at = "seqrelid"
    client.session.close_unused_server()
    client.session.move.awaits_replay = True
    proxy.release_hold()
    assert not client.session.move.awaits_replay
    proxy.answer()
    assert client.session.server is None


@in_modes("general", "pooled general")
def test_outdated_connection_stays_open_after_another_check(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start("prepare p as select 1" if client.session.pool else READ)
    client.server.connection.is_outdated = True
    proxy.checks_state = True
    proxy.answer()
    assert (client.session.server is not None, count_saves(proxy)) == (True, 0)


def test_outdated_connection_is_closed_as_soon_as_its_values_are_saved(proxy: ScriptedProxy) -> None:
    client = use_sequence(proxy)
    server = client.server
    server.connection.is_outdated = True
    proxy.block_at = "seqrelid"
    assert not client.session.move.release_idle_server()
    client.run(READ)
    proxy.answer()
    assert (client.read(), server.wire.is_closed, server.executed) == ("SELECT I", True, [INSERT])


@pytest.mark.parametrize(
    ("requests", "waited_s", "expected"),
    [
        ([LASTVAL], GRACE_S - 0.0001, "SELECT I"),
        ([LASTVAL], GRACE_S + 0.0001, ""),
        (["DEALLOCATE p", m.close_statement(b"s") + SYNC, extended(LASTVAL)], 0, "DEALLOCATE I I SELECT I"),
        ([READ], 0, ""),
    ],
)
def test_held_session_may_still_ask_for_its_sequence_value(
    proxy: ScriptedProxy, requests: Requests, waited_s: float, expected: str
) -> None:
    client = use_sequence(proxy)
    proxy.hold()
    assert (client.session.has_open_transaction(), client.session.take_held_input()) == (True, None)
    proxy.wait(waited_s)
    assert client.run(*requests) == expected
    assert client.session.has_open_transaction() == bool(expected), "another statement ends the grace period"
    proxy.release_hold()
    proxy.wait(1)
    proxy.hold()
    assert client.session.has_open_transaction(), "each hold has a grace period"


@pytest.mark.parametrize("lack", ["statement", "reader", "server"])
def test_session_without_a_value_to_ask_for_has_no_grace_period(proxy: ScriptedProxy, lack: str) -> None:
    proxy.catalog.reads_sequences = lack != "reader"
    client = proxy.connect()
    client.run(b"" if lack == "statement" else INSERT)
    if lack == "server":
        client.server.end()
    proxy.hold()
    assert (client.session.has_open_transaction(), client.run(LASTVAL)) == (False, "")


# Idle transactions that are handed to a replay


@pytest.mark.parametrize(
    ("requests", "can_replay"),
    [
        (["begin", READ], True),
        (["begin isolation level read committed", extended(READ)], True),
        (["set default_transaction_isolation = 'read committed'", "begin", READ], True),
        ([READ], False),
        (["begin", INSERT], False),
        (["begin", FAILURE], False),
        (["begin", parse(READ) + FLUSH], False),
        (["begin isolation level repeatable read", READ], False),
        (["set default_transaction_isolation = serializable", "begin", READ], False),
        ([parse("begin isolation level serializable", "b") + SYNC, call("b"), READ], False),
        (["begin", parse(READ) + bind("", "p") + execute("p") + SYNC], False),
        (["begin", parse(READ) + bind() + execute("", 1) + SYNC], False),
        (["set synchronous_commit = off", "begin", READ], False),
        ([PIN, "begin", READ], False),
        (["begin", "select 1 for update"], False),
    ],
)
def test_idle_transaction_is_replayable_only_if_it_has_read_and_needs_no_snapshot(
    proxy: ScriptedProxy, requests: Requests, can_replay: bool
) -> None:
    client = proxy.connect()
    client.run(*requests)
    assert proxy.complete(client.session.move.can_replay()) == can_replay
    assert proxy.list_open_servers() == [client.server]


@pytest.mark.parametrize(
    "obstacle", ["default", "catalog", "refusal", "outage", "backlog", "partial output", "statement", "wait", "loss"]
)
def test_idle_transaction_is_not_replayable_in_doubt(proxy: ScriptedProxy, obstacle: str) -> None:
    client = proxy.connect()
    client.run("begin", READ)
    server = client.server
    proxy.login_s = 1
    task = proxy.loop.create_task(client.session.move.can_replay())
    proxy.settle()
    match obstacle:
        case "default":
            server.connection.default_isolation = b"repeatable read"
        case "catalog":
            proxy.effect = Effect.WRITES
        case "refusal" | "outage":
            refusal = ServerRefusedError(m.fatal("28000", "refused"))
            proxy.login_errors["n1"] = refusal if obstacle == "refusal" else ServerUnavailableError()
        case "backlog":
            client.session.on_client_backpressure(True)
        case "partial output":
            server.send(NOTIFICATION[:-1])
        case "statement":
            client.run("select 2 from other")
        case "wait":
            client.session.stall_input()
        case "loss":
            server.end()
    proxy.wait(3)
    assert task.result() is False


def test_known_effect_needs_no_other_connection(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin", READ)
    vars(proxy.endpoint.replays.effects).update(rate_known=lambda server, code: Effect.READS)
    assert (proxy.complete(client.session.move.can_replay()), len(proxy.servers)) == (True, 1)


@in_both_pool_modes
@pytest.mark.parametrize("end", ["promotion", "abort", "release"])
def test_replayable_transaction_is_stopped_by_the_hold_and_continues_after_the_switchover(
    proxy: ScriptedProxy, end: str
) -> None:
    client, awaited = proxy.connect(), proxy.connect()
    for each in (client, awaited):
        each.run("begin", READ)
    proxy.hold()
    client.session.move.awaits_replay = True
    assert (client.run("select 2"), awaited.run("select 2")) == ("", "SELECT T")
    proxy.executed.clear()
    if end != "release":
        proxy.announce_switchover()
        for each in (client, awaited):
            each.session.move.release_transaction()
        assert (client.session.server is None, awaited.session.server is None) == (True, False)
        assert not client.session.move.awaits_replay
        awaited.run("commit")
        proxy.executed.clear()
    proxy.release_hold()
    if end == "promotion":
        proxy.promote()
    else:
        proxy.change_state(switchover_target=None)
    assert client.read() == "SELECT T"
    node = "n2" if end == "promotion" else "n1"
    assert proxy.executed == [f"{node}: {sql}" for sql in ["begin", READ] * (end != "release") + ["select 2"]]


@in_both_pool_modes
def test_loss_is_not_taken_for_a_switchover_because_of_its_description(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin", READ)
    proxy.executed.clear()
    client.server.connection.abort("the primary is being switched over")
    assert "57P01" in client.run("select 2")
    assert proxy.executed == []
