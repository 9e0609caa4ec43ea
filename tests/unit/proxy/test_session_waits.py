"""Statements that wait in the proxy, and the session after a wait has failed (docs/client/errors.md)."""

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.hold import HoldRequest
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.proxy.endpoint.holds import HoldFailedError
from holdfast.proxy.pool.server_connection import ServerRefusedError
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk
from holdfast.proxy.session.decisions import Wait
from tests.support.proxy.scripted_proxy import (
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
    on_general_path,
    parse,
    pooled,
    pooled_on_both_paths,
    proxy,
)

__all__ = ["proxy"]

REFUSED = "select 1 from refused"
STALE_READ = "select 1 /* holdfast: stale=300 */"
TIMEOUT_SQLSTATES = {
    "admission": "53400",
    "primary": "57P03",
    "switchover": "57P03",
    "lease": "57P03",
    "pool": "53300",
    "command": None,
}
each_wait = pytest.mark.parametrize(
    ("proxy", "cause"),
    [
        (mode, cause)
        for mode in ("dedicated", "pooled")
        for cause in TIMEOUT_SQLSTATES
        if cause != "pool" or mode == "pooled"
    ]
    + [("pooled general", "admission"), ("pooled general", "pool")],
    indirect=["proxy"],
)


def block(proxy: ScriptedProxy, cause: str) -> Callable[[], object]:
    """Make new transactions wait, and return the function that lets them continue."""
    match cause:
        case "admission":
            proxy.close_admission()
            return proxy.open_admission
        case "pool":
            others = proxy.occupy(POOL_SIZE)
            return lambda: [other.run("rollback") for other in others]
        case "primary":
            proxy.crash()
            proxy.change_state(epoch=2, phase=EpochPhase.ELECTING)
            return proxy.promote
        case "switchover":
            proxy.announce_switchover()
            return proxy.promote
        case "lease":
            proxy.endpoint.lease_deadline.expires_s = time.monotonic()
            return lambda: proxy.set_lease(is_valid=True)
    proxy.hold()
    return proxy.release_hold


def connect_and_use(proxy: ScriptedProxy) -> Client:
    client = proxy.connect()
    client.run(READ)
    proxy.executed.clear()
    return client


def list_statements(proxy: ScriptedProxy) -> list[str]:
    return [sql for entry in proxy.executed if (sql := entry.partition(": ")[2]).lower() != "rollback"]


@each_wait
@pytest.mark.parametrize("later", [[], [READ]], ids=["alone", "pipelined"])
def test_statement_runs_once_after_its_wait(proxy: ScriptedProxy, cause: str, later: list[str]) -> None:
    client = connect_and_use(proxy)
    resume = block(proxy, cause)
    proxy.wait(0.25)
    began_s = time.monotonic()
    assert client.run(extended(INSERT)) == ""
    proxy.wait(0.25)
    assert (client.session.waiting_since_s, client.run(*later)) == (began_s, "")
    assert (client.session.has_open_transaction(), client.session.permit.is_admitted) == (False, False)
    resume()
    assert client.read() == "INSERT I" + " SELECT I" * len(later)
    assert (list_statements(proxy), client.session.waiting_since_s) == ([INSERT, *later], None)
    assert (proxy.endpoint.held_count, proxy.limiter.in_flight) == (0, 0)


@each_wait
@pytest.mark.parametrize("event", ["cancel", "disconnect", "timeout"])
def test_statement_never_runs_after_its_wait_has_been_interrupted(proxy: ScriptedProxy, cause: str, event: str) -> None:
    proxy.set_policy(survivable_errors="app" if event == "timeout" else "")
    client = connect_and_use(proxy)
    resume = block(proxy, cause)
    client.run(extended(INSERT))
    expected = "closed"
    if event == "cancel":
        assert client.cancel() is None
        expected = "ERROR:57014 I"
    elif event == "disconnect":
        client.disconnect()
    else:
        proxy.wait(HOLD_TIMEOUT_S + 1)
        proxy.expire_admission_waits()
        if TIMEOUT_SQLSTATES[cause] is None:
            assert client.read() == ""
            return
        expected = f"ERROR:{TIMEOUT_SQLSTATES[cause]} I"
        assert proxy.endpoint.counters.classes["normal"].refused == 1
    assert (client.read(), proxy.endpoint.held_count, proxy.limiter.waiting) == (expected, 0, 0)
    resume()
    assert client.run(READ) == ("" if event == "disconnect" else "SELECT I")
    assert INSERT not in list_statements(proxy)


@in_both_pool_modes
@pytest.mark.parametrize("cause", ["admission", "switchover", "command"])
def test_open_transaction_does_not_wait(proxy: ScriptedProxy, cause: str) -> None:
    client = proxy.connect()
    client.run("begin")
    block(proxy, cause)
    assert client.run(INSERT, extended(READ), "commit") == "INSERT T SELECT T COMMIT I"


@in_both_pool_modes
def test_hold_stops_a_pipeline_between_its_transactions_and_frees_the_pooled_connection(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin")
    proxy.hold()
    assert client.run(m.query(INSERT) + extended("commit") + m.query(READ)) == "INSERT T COMMIT I"
    assert (client.session.has_open_transaction(), client.session.server is None) == (False, bool(client.session.pool))
    proxy.release_hold()
    assert client.read() == "SELECT I"


@pooled
def test_connection_that_arrives_during_a_hold_returns_to_its_pool(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    proxy.login_s = 1
    client.run("commit")
    proxy.hold()
    proxy.wait(1)
    assert (len(proxy.servers), client.session.server) == (1, None)
    proxy.release_hold()
    assert client.read() == "COMMIT I"


@in_modes("read-only")
def test_read_only_port_is_held_by_a_shutdown_but_not_by_a_command(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    proxy.hold()
    assert client.run(READ) == "SELECT I"
    proxy.endpoint.databases.holds.is_draining = True
    client.session.apply_holds()
    assert client.run(READ) == ""


def test_shutdown_lets_the_retry_of_a_read_and_the_end_of_a_lost_transaction_pass(proxy: ScriptedProxy) -> None:
    proxy.set_policy(transaction_replay="off")
    reader, writer = proxy.connect(), proxy.connect(is_survivable=True)
    reader.start(READ)
    writer.run("begin", INSERT)
    proxy.endpoint.databases.holds.is_draining = True
    proxy.fail_over()
    assert (reader.read(), writer.run("commit"), reader.run(READ)) == ("SELECT I", "ERROR:57P01 I", "")


def test_command_holds_the_end_of_a_lost_transaction_that_it_has_not_waited_for(proxy: ScriptedProxy) -> None:
    proxy.set_policy(transaction_replay="off")
    client = proxy.connect(is_survivable=True)
    client.run("begin", INSERT)
    proxy.fail_over()
    proxy.hold()
    assert client.run(f"rollback; {INSERT}") == ""
    proxy.release_hold()
    assert client.read() == "ROLLBACK INSERT I"


def test_command_does_not_hold_a_replay(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start("begin", INSERT, "commit")
    proxy.hold()
    proxy.fail_over()
    assert client.read() == "COMMIT I"


# The session after a rejection


@in_both_pool_modes
@pytest.mark.parametrize(
    ("requests", "expected", "executed"),
    [
        ([REFUSED, READ], "ERROR:53400 I SELECT I", [READ]),
        ([parse(REFUSED), bind() + execute() + m.query(INSERT), SYNC, READ], "ERROR:53400 I SELECT I", [READ]),
        (["begin", INSERT, REFUSED, "commit"], "BEGIN T INSERT T ERROR:53400 E ROLLBACK I", ["begin", INSERT]),
        (["begin", extended(REFUSED), "commit"], "BEGIN T ERROR:53400 E ROLLBACK I", ["begin"]),
        (["begin", parse(REFUSED) + extended("commit"), READ], "BEGIN T ERROR:53400 I SELECT I", ["begin", READ]),
        ([parse(REFUSED) + extended("begin"), "commit"], "ERROR:53400 E ROLLBACK I", []),
        ([m.query(INSERT) + m.query(REFUSED) + m.query(READ)], "INSERT I ERROR:53400 I SELECT I", [INSERT, READ]),
        ([parse(INSERT) + bind() + execute() + extended(REFUSED)], "INSERT FATAL:53400 closed", [INSERT]),
        ([PIN, REFUSED, READ], "CREATE I ERROR:53400 I SELECT I", [PIN, READ]),
        ([PIN, "begin", REFUSED], "CREATE I BEGIN T FATAL:53400 closed", [PIN, "begin"]),
        ([PIN, parse(REFUSED) + extended("begin")], "CREATE I ERROR:53400 FATAL:53400 closed", [PIN]),
        (["begin", "table dynamic", REFUSED], "BEGIN T TABLE T FATAL:53400 closed", ["begin", "table dynamic"]),
        ([parse(READ) + SYNC, extended(REFUSED), call()], "I ERROR:53400 I ERROR:22012 I", []),
        ([parse(READ) + SYNC, parse(REFUSED, "s") + extended(INSERT), call()], "I ERROR:53400 I ERROR:22012 I", []),
        ([parse(READ) + SYNC, extended(REFUSED, "s"), call()], "I ERROR:53400 I SELECT I", [READ]),
    ],
)
def test_rejected_batch_leaves_the_session_as_an_error_of_the_server_would(
    proxy: ScriptedProxy, requests: Requests, expected: str, executed: list[str]
) -> None:
    client = proxy.connect(is_survivable=True)
    proxy.quarantine(REFUSED)
    proxy.catalog.hazards = Hazards({b"dynamic": StateChangeRisk.POSSIBLE} if "table dynamic" in requests else {})
    assert client.run(*requests) == expected
    assert (list_statements(proxy), proxy.limiter.in_flight) == (executed, 0)
    assert all(server._status == m.IDLE for server in proxy.list_open_servers())


@pytest.mark.parametrize(
    ("startup", "setting", "policy", "survives"),
    [
        ("", "", "", False),
        ("", "", "app", True),
        ("", "", "other", False),
        ("on", "", "", True),
        ("off", "", "app", False),
        ("on", "off", "app", False),
        ("off", "on", "", True),
        ("pid:7", "", "", True),
        ("pid:8", "", "app", False),
        ("maybe", "", "app", False),
    ],
)
def test_session_survives_a_rejection_only_if_it_has_opted_in(
    proxy: ScriptedProxy, startup: str, setting: str, policy: str, survives: bool
) -> None:
    proxy.set_policy(survivable_errors=policy)
    client = proxy.connect(options=f"-c holdfast.survivable_errors={startup}" if startup else "")
    if setting:
        client.run(f"set holdfast.survivable_errors = {setting}")
    proxy.quarantine(REFUSED)
    assert client.run(REFUSED) == ("ERROR:53400 I" if survives else "FATAL:53400 closed")


@in_both_pool_modes
def test_canceled_wait_in_a_block_keeps_its_savepoints_and_rules_out_a_replay(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin", "savepoint a")
    client.session._start_wait(Wait(proxy.loop.create_future))  # as for a throttled query
    client.run(INSERT)
    client.cancel()
    assert client.run("rollback to a") == "ERROR:57014 E ROLLBACK T"
    proxy.fail_over()
    assert (client.run("commit"), proxy.endpoint.replays.results) == ("FATAL:57P01 closed", {"canceled": 1})


def test_rejection_that_waits_for_a_lost_response_is_decided_again(proxy: ScriptedProxy) -> None:
    proxy.set_policy(transaction_replay="off")
    client = proxy.connect(is_survivable=True)
    proxy.quarantine(REFUSED)
    client.start("begin", m.query("rollback") + m.query(REFUSED))
    proxy.endpoint.quarantine.replace_queries([])
    proxy.fail_over()
    assert client.read() == "ERROR:57P01 I SELECT I"


@pooled
def test_hold_in_a_full_pool_ends_at_its_timeout(proxy: ScriptedProxy) -> None:
    proxy.occupy(POOL_SIZE)
    proxy.announce_switchover()
    client = proxy.connect()
    assert (client.run(READ), proxy.endpoint.held_count) == ("", 1)
    proxy.wait(HOLD_TIMEOUT_S)
    assert (client.read(), proxy.endpoint.held_count) == ("FATAL:57P03 closed", 0)


@pooled
def test_rejected_statement_returns_its_connection_and_its_permit(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    proxy.login_s = HOLD_TIMEOUT_S + 1
    proxy.close_admission()
    client.run(READ)
    proxy.open_admission()
    proxy.wait(HOLD_TIMEOUT_S)
    assert (client.read(), proxy.limiter.in_flight) == ("ERROR:53300 I", 0)
    proxy.login_s = 0
    proxy.quarantine(REFUSED)
    proxy.wait(60)
    assert (client.run(REFUSED), client.session.server) == ("ERROR:53400 I", None)


@in_all_modes
def test_cancel_request_reaches_the_server_only_while_a_statement_runs(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    assert client.cancel() is None
    client.start(READ)
    assert client.cancel() is client.server.connection
    proxy.answer()
    assert (client.cancel(), client.run(READ)) == (None, "SELECT I SELECT I")


@in_modes("general")
@pytest.mark.parametrize(
    ("later", "is_response_withheld", "expected"),
    [([INSERT], False, "ERROR:57014 I"), ([SYNC], False, "I"), ([], False, ""), ([INSERT], True, "CALL I INSERT I")],
)
def test_cancel_request_during_a_state_check_hits_only_a_statement_that_waits_alone(
    proxy: ScriptedProxy, later: Requests, is_response_withheld: bool, expected: str
) -> None:
    client = proxy.connect()
    proxy.checks_state = True
    proxy.block_at = "show state"
    assert client.run("call p()") == "" if is_response_withheld else client.session.verify_if_idle()
    proxy.checks_state = False
    client.run(*later)
    assert client.cancel() is None
    proxy.answer()
    assert client.run(READ) == f"{expected} SELECT I".strip()


@in_both_pool_modes
def test_session_ends_if_the_next_server_refuses_its_login_or_its_settings(proxy: ScriptedProxy) -> None:
    refused, unrestorable = proxy.connect(is_survivable=True), proxy.connect(is_survivable=True)
    unrestorable.run("set a = 1")
    proxy.fail_over()
    proxy.failures["n2", "set a = 1"] = "22023"
    assert unrestorable.run(READ) == "FATAL:57P01 closed"
    proxy.login_errors["n2"] = ServerRefusedError(m.error("3D000", "no such database"))
    assert refused.run(READ) == "FATAL:3D000 closed"


@in_both_pool_modes
def test_client_is_told_the_parameters_in_which_the_next_server_differs(proxy: ScriptedProxy) -> None:
    client = connect_and_use(proxy)
    client.session.exchange.replies.set_reported_parameters({**client.session.reported_parameters, "x": "old"})
    proxy.fail_over()
    assert client.run(READ, READ) == "x=y SELECT I SELECT I"


# Responses that wait


@on_both_paths
@pytest.mark.parametrize(("is_deposed", "expected"), [(False, "CALL I"), (True, "FATAL:08007 closed")])
def test_response_waits_for_the_read_lease(proxy: ScriptedProxy, is_deposed: bool, expected: str) -> None:
    client = proxy.connect()
    client.start("call p()")
    server = client.server.connection
    assert client.session.is_route_current(server)
    proxy.endpoint.lease_deadline.expires_s = time.monotonic()
    proxy.answer()
    assert (client.read(), client.session.take_held_input(), client.server.wire.mask) == ("", None, 0)
    proxy.endpoint.lease_deadline.expires_s += 1
    assert not client.session.is_route_current(server)
    if is_deposed:
        proxy.promote()
    else:
        proxy.reroute()
    assert client.read() == expected
    assert client.run(READ) == ("" if is_deposed else "SELECT I")


@on_both_paths
@pytest.mark.parametrize(
    ("doubt", "is_verified"),
    [("none", False), ("slow", True), ("canceled", True), ("canceled before", False), ("warnings hidden", True)],
)
def test_commit_waits_for_a_verification_if_its_wait_for_standbys_may_have_been_interrupted(
    proxy: ScriptedProxy, doubt: str, is_verified: bool
) -> None:
    client = proxy.connect()
    client.start("set client_min_messages = error" if "hidden" in doubt else READ, "call p()")
    proxy.verifications = []
    if "canceled" in doubt:
        client.server.connection.cancelled_s = time.monotonic() - ("before" in doubt)
    proxy.wait(0.051 if doubt == "slow" else 0.049)
    proxy.answer()
    assert (client.read(), len(proxy.verifications)) == ("" if is_verified else "CALL I", is_verified)


@in_both_pool_modes
@pytest.mark.parametrize("event", ["confirmed", "refuted", "lost", "disconnected"])
def test_verification_decides_on_the_response(proxy: ScriptedProxy, event: str) -> None:
    client = proxy.connect(is_survivable=True)
    client.start("call p()")
    proxy.verifications = []
    proxy.wait(1)
    proxy.answer()
    if event == "lost":
        proxy.fail_over()
        client.start(READ)
    elif event == "disconnected":
        client.disconnect()
        assert (proxy.limiter.in_flight, len(proxy.endpoint.orphans)) == (0, 0)
    proxy.verifications.pop()(event == "confirmed")
    proxy.answer()
    expected = {"confirmed": "CALL I", "refuted": "ERROR:08007 I", "lost": "SELECT I", "disconnected": "closed"}
    assert (client.read(), proxy.verifications) == (expected[event], [])
    assert client.session.delivery.reason is None


@on_both_paths
def test_commit_that_has_waited_for_the_lease_is_verified_and_counted_from_its_arrival(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(INSERT)
    arrived_s = time.monotonic()
    proxy.set_lease(is_valid=False)
    proxy.answer()
    proxy.wait(2)
    proxy.verifications = []
    proxy.set_lease(is_valid=True)
    assert client.read() == ""
    proxy.verifications.pop()(True)
    tracker = proxy.endpoint.commit_tracker
    assert (client.read(), tracker.last_commit_s, tracker.first_commit_s) == ("INSERT I", arrived_s, arrived_s + 2)


def test_read_whose_hidden_commit_is_not_confirmed_is_not_retried(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(READ)
    client.server.connection.cancelled_s = time.monotonic()
    proxy.verifications = []
    proxy.answer()
    proxy.verifications.pop()(False)
    assert (client.read(), len(proxy.executed)) == ("FATAL:08007 closed", 1)


def test_output_that_follows_the_start_of_a_verification_is_verified_again(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(2 * m.query("call p()"))
    proxy.verifications = []
    proxy.wait(1)
    client.server.answer_part(m.ready_for_query(m.IDLE))
    client.session.on_server_data(bytes(client.server.pending))  # as if it had been read before the pause
    client.server.pending.clear()
    proxy.verifications.pop()(True)
    assert client.read() == ""
    proxy.verifications.pop()(True)
    assert client.read() == "CALL I CALL I"


@in_modes("general")
@pytest.mark.parametrize(
    ("is_durable", "is_survivable", "expected"),
    [(True, False, "CALL I"), (False, False, "CALL FATAL:08007 closed"), (False, True, "CALL ERROR:08007 I")],
)
def test_commit_is_verified_after_a_state_check_that_finds_warnings_hidden(
    proxy: ScriptedProxy, is_durable: bool, is_survivable: bool, expected: str
) -> None:
    client = proxy.connect(is_survivable=is_survivable)
    proxy.checks_state = True
    proxy.block_at = "show state"
    client.run("call p()")
    client.session.exchange.requests.add_commit_flags(HIDES_WARNINGS)
    client.session._state_check._is_commit_unverified = True
    proxy.verifications = []
    proxy.answer()
    assert client.read() == ""
    proxy.verifications.pop()(is_durable)
    assert client.read() == expected


@on_general_path
@pytest.mark.parametrize("arrival", ["during", "after"])
def test_state_check_passes_notifications_on_and_precedes_the_next_statement(
    proxy: ScriptedProxy, arrival: str
) -> None:
    client = proxy.connect()
    proxy.checks_state = True
    proxy.block_at = "show state"
    assert client.run("call p()", READ) == ""
    assert (client.session.has_open_transaction(), client.session.take_held_input()) == (True, None)
    proxy.checks_state = False
    if arrival == "during":
        client.server.send(NOTIFICATION)
    else:
        client.server.pending += NOTIFICATION
    proxy.answer()
    assert client.read() == "CALL I notification SELECT I"
    assert (list_statements(proxy), proxy.stats.transactions) == (["call p()", "show state", READ], 2)
    proxy.checks_state = True
    client.run(READ)
    assert (client.session.server is None) == (client.session.pool is not None)


@on_both_paths
def test_state_check_on_request_begins_only_in_an_idle_session(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(READ)
    proxy.checks_state = True
    assert not client.session.verify_if_idle()
    proxy.answer()
    assert (client.run("begin"), client.session.verify_if_idle()) == ("SELECT I BEGIN T", False)
    assert (client.run("commit"), client.session.verify_if_idle()) == ("COMMIT I", True)
    assert not client.session.verify_if_idle()
    assert (client.read(), proxy.stats.transactions) == ("", 2)
    assert list_statements(proxy) == [READ, "show state", "begin", "commit", "show state", "show state"]


# Stale results


@in_modes("general", "pooled fast")
@pytest.mark.parametrize("read", [STALE_READ, extended(STALE_READ), call("s")], ids=["simple", "unnamed", "named"])
@pytest.mark.parametrize("cause", ["primary", "admission"])
def test_stale_result_replaces_a_wait_or_its_error(proxy: ScriptedProxy, read: str | bytes, cause: str) -> None:
    proxy.set_policy(stale_cache_mib=8)
    client = proxy.connect()
    client.run(parse(STALE_READ, "s") + SYNC, parse("delete from t") + SYNC, read)
    client.run(parse("delete from t") + SYNC)
    resume = block(proxy, cause)
    immediate = client.run(read)
    if cause == "admission":
        proxy.expire_admission_waits()
    if cause == "admission" and client.session.pool is None and read == extended(STALE_READ):
        assert client.read() == "FATAL:53400 closed", "the session's server would lack the unnamed statement"
        return
    stale = "WARNING:01000 SELECT I"
    assert (immediate, client.read()) == ((stale, "") if cause == "primary" else ("", stale))
    resume()
    unnamed = {STALE_READ: "ERROR:22012 I", extended(STALE_READ): "SELECT I", call("s"): "DELETE I"}
    if read != STALE_READ or client.session.server is None:  # an attached server has not seen the simple query
        assert client.run(call()) == unnamed[read]


@on_both_paths
@pytest.mark.parametrize(
    ("requests", "is_cached"),
    [
        ([STALE_READ], True),
        (["begin", STALE_READ, "commit"], False),
        ([m.query(STALE_READ) + m.query(READ)], False),
        ([STALE_READ.replace("1", "big")], False),
        ([STALE_READ.replace("1", "1/0")], False),
    ],
)
@pytest.mark.parametrize("needs_check", [False, True])
def test_only_the_whole_result_of_a_single_read_is_cached(
    proxy: ScriptedProxy, requests: Requests, is_cached: bool, needs_check: bool
) -> None:
    proxy.set_policy(stale_cache_mib=1)
    proxy.catalog.due_s = 0 if needs_check else proxy.catalog.due_s
    client = proxy.connect()
    client.run(*requests)
    assert proxy.endpoint.stale_cache.status()["entries"] == is_cached
    if is_cached:
        response = bytes(client.wire.received)
        block(proxy, "primary")
        assert client.run(STALE_READ) == "WARNING:01000 SELECT I"
        assert client.wire.received.endswith(response)
        assert client.run(READ, STALE_READ) == "", "a stale result does not overtake a statement"


def test_stale_result_replaces_no_other_error(proxy: ScriptedProxy) -> None:
    proxy.set_policy(stale_cache_mib=1)
    client = proxy.connect()
    client.run(STALE_READ)
    block(proxy, "command")
    client.run(STALE_READ)
    client.cancel()
    assert client.read() == "ERROR:57014 I"


# Logins and traffic classes


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (None, "SELECT I SELECT I"),
        (HoldFailedError(m.error("57P03", "timeout")), "ERROR:57P03 I SELECT I"),
        (ServerRefusedError(m.fatal("28000", "changed")), "FATAL:28000 closed"),
    ],
)
@pooled
def test_provisional_login_is_verified_before_any_result(
    proxy: ScriptedProxy, error: Exception | None, expected: str
) -> None:
    proxy.set_policy(stale_cache_mib=1)
    proxy.connect().run(STALE_READ)
    proxy.executed.clear()
    resume = block(proxy, "primary")
    attempts: list[list[str]] = []

    async def verify(*arguments: object) -> None:
        attempts.append(list(proxy.executed))
        if error is not None and len(attempts) == 1:
            raise error

    client = proxy.connect(is_survivable=True)
    client.session.links.pool_key = proxy.clients[0].session.links.pool_key
    client.session.defer_login(cast(Any, SimpleNamespace(verify=verify, role=UNKNOWN_ROLE_VERSION)))
    first = client.run(READ if error is None else STALE_READ)
    resume()
    assert f"{first} {client.run(READ)}".strip() == expected
    assert attempts == [[]] * (2 if isinstance(error, HoldFailedError) else 1)


@pooled
@pytest.mark.parametrize(
    ("own", "reported", "is_followed"),
    [
        (RoleVersion(1, "a"), RoleVersion(1, "b"), True),
        (RoleVersion(1, "?"), RoleVersion(1, "a"), True),
        (RoleVersion(1, "?False"), RoleVersion(1, "?True"), True),
        (RoleVersion(1, "a"), RoleVersion(1, "?"), False),
        (RoleVersion(1, "a"), RoleVersion(0, "b"), False),
    ],
)
def test_session_moves_to_the_pool_of_a_version_of_its_role_that_is_no_less_certain(
    proxy: ScriptedProxy, own: RoleVersion, reported: RoleVersion, is_followed: bool
) -> None:
    links = proxy.connect().session.links
    links.accept_role(own)
    links.accept_role(reported)
    assert links.pool is not None
    assert links.pool_key.role == links.pool.key.role == (reported if is_followed else own)
    with pytest.raises(ServerRefusedError):
        links.accept_role(RoleVersion(2, "a"))


def get_class(client: Client) -> tuple[str, str]:
    assert client.session.pool is not None
    return client.session.permit.traffic_class, client.session.pool.traffic_class


@pooled_on_both_paths
def test_transaction_runs_in_the_class_and_the_pool_that_apply_at_its_start(proxy: ScriptedProxy) -> None:
    client = connect_and_use(proxy)
    client.run("begin /* holdfast: class=critical */", READ)
    assert get_class(client) == ("critical", "critical")
    client.run("commit", "begin")
    assert get_class(client) == ("normal", "normal")
    proxy.set_policy(classes={"critical": {"users": ["app"]}})
    client.run(READ)
    assert get_class(client) == ("normal", "normal")
    client.run("commit", "begin")
    assert get_class(client) == ("critical", "critical")


@pooled
def test_pinned_connection_returns_to_its_own_pool_after_a_change_of_class(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("prepare p as select 1")
    old_pool = client.session.pool
    proxy.set_policy(classes={"critical": {"users": ["app"]}})
    client.run(READ)
    assert get_class(client) == ("critical", "normal")
    client.run("deallocate p")
    assert old_pool is not None
    assert (get_class(client), len(old_pool.idle)) == (("critical", "critical"), 1)


@in_both_pool_modes
@pytest.mark.parametrize("joins_later", [False, True])
def test_new_work_of_a_shed_class_is_rejected_but_a_replay_is_not(proxy: ScriptedProxy, joins_later: bool) -> None:
    members = {"batch": {"users": ["app"]}}
    proxy.set_policy(classes={} if joins_later else members)
    replayed, client, other = proxy.connect(), connect_and_use(proxy), proxy.connect(user="other")
    replayed.start("begin", INSERT, "commit")
    proxy.set_policy(classes=members)
    assert not client.session.may_be_shed
    proxy.endpoint.admission.shedding.classes = ("batch",)
    proxy.fail_over()
    assert (replayed.read(), client.run(READ), other.run(READ)) == ("COMMIT I", "FATAL:53300 closed", "SELECT I")
    assert not other.session.may_be_shed


@pytest.mark.parametrize(("login_s", "is_queued_again"), [(0.5, False), (2, True)])
@pooled
def test_statement_is_admitted_again_after_a_login_so_slow_that_its_slot_was_given_away(
    proxy: ScriptedProxy, login_s: float, is_queued_again: bool
) -> None:
    proxy.set_policy(max_concurrent_statements=1)
    client, first, second = proxy.connect(), proxy.connect(), proxy.connect(user="other")
    second.run(READ)
    first.run("begin")
    client.run("begin")
    first.server.connection.has_unconfirmed_cancel = True  # the connection is not reused
    proxy.login_s = login_s
    first.run("commit")
    second.run("begin")
    proxy.wait(login_s - 0.1)
    proxy.endpoint.admission._poll()
    proxy.wait(0.2)
    assert (client.read(), second.read()) == (("", "BEGIN T") if is_queued_again else ("BEGIN T", ""))
    assert is_queued_again or client.session.permit.since_ms == pytest.approx(time.monotonic() * 1000 - 100)


@in_both_pool_modes
@pytest.mark.parametrize(("database", "is_outdated"), [("app", True), (None, True), ("other", False)])
def test_statements_are_prepared_again_while_a_command_may_change_their_results(
    proxy: ScriptedProxy, database: str | None, is_outdated: bool
) -> None:
    client = proxy.connect()
    state = client.session.exchange.state
    client.run(parse(READ, "before") + SYNC, "begin")
    request = HoldRequest(1, "a rewrite", database, None, 1000, 1000, reprepare=True)
    proxy.endpoint.databases.holds.result_changes["key"] = request
    proxy.hold()
    client.run(parse("select 2", "during") + SYNC)
    assert state.stale == ({b"before"} if is_outdated else set()), "its locks protect the transaction's own statement"
    client.run("commit")
    assert state.stale == ({b"before", b"during"} if is_outdated else set())
    proxy.release_hold()
    parse_count = proxy.servers[0].wire.received.count(READ.encode())
    assert client.run(call("before")) == "SELECT I"
    assert (proxy.servers[0].wire.received.count(READ.encode()) > parse_count) == is_outdated
