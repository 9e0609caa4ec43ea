"""What a client receives, and what is sent again, when its server is lost (docs/client/errors.md, outcomes.md)."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.fast_batch import BATCH_BYTES_MAX
from holdfast.proxy.protocol.stateful_objects import NOTIFIES, WRITES_REMOTELY, Hazards, StateChangeRisk
from tests.support.proxy.cluster import member
from tests.support.proxy.fake_backend import SYNC_REP_WARNING
from tests.support.proxy.scripted_proxy import (
    FAILURE,
    FLUSH,
    HOLD_TIMEOUT_S,
    INSERT,
    LISTEN,
    NOTIFICATION,
    PIN,
    READ,
    SHUTDOWN,
    SYNC,
    TERMINATED,
    Client,
    Requests,
    ScriptedProxy,
    bind,
    call,
    execute,
    extended,
    in_both_pool_modes,
    in_modes,
    on_both_paths,
    parse,
    pooled,
    proxy,
)

__all__ = ["proxy"]

COMMITTED = TransactionOutcome.COMMITTED
ABORTED = TransactionOutcome.ABORTED
UNKNOWN = TransactionOutcome.UNKNOWN
LOST = {"transactions_lost": 1}
IN_DOUBT = {"outcomes_unknown": 1}
UNTRACKED = "call p()"
RETRY = ["n2: SET transaction_read_only = on", f"n2: {READ}"]
BLOCK: Requests = ["begin", INSERT]


@pytest.fixture(autouse=True)
def _turn_replay_off(proxy: ScriptedProxy) -> None:
    proxy.set_policy(transaction_replay="off")


def report_crash(proxy: ScriptedProxy) -> None:
    """Attribute a crash of n1 to its backends, which all have the same PID."""
    report = SimpleNamespace(node="n1", backend=SimpleNamespace(pid=0, rule="quarantine.crashed"))
    proxy.endpoint.quarantine._last_reports["n1"] = cast(Any, report), time.time()


@in_modes("fast", "pooled general")
@pytest.mark.parametrize(
    ("requests", "outcome", "error", "status", "counts", "recorded"),
    [
        ([*BLOCK, INSERT], UNKNOWN, "57P01", "E", LOST, []),
        ([*BLOCK, extended(READ)], UNKNOWN, "57P01", "E", LOST, []),
        (["begin"], UNKNOWN, "57P01", "E", LOST, []),
        ([*BLOCK, "rollback"], UNKNOWN, "57P01", "I", LOST, []),
        ([*BLOCK, "commit"], ABORTED, "40001", "I", LOST, ["rolled_back"]),
        ([*BLOCK, extended("commit")], UNKNOWN, "08007", "I", IN_DOUBT, ["outcome_unknown"]),
        ([INSERT], ABORTED, "40001", "I", LOST, ["rolled_back"]),
        ([INSERT], COMMITTED, "VC001", "I", {}, []),
        ([UNTRACKED], ABORTED, "08007", "I", IN_DOUBT, ["outcome_unknown"]),
    ],
)
def test_interrupted_work_gets_the_error_that_states_its_outcome(
    proxy: ScriptedProxy,
    requests: Requests,
    outcome: TransactionOutcome,
    error: str,
    status: str,
    counts: dict[str, int],
    recorded: list[str],
) -> None:
    default, surviving = proxy.connect(), proxy.connect(is_survivable=True)
    proxy.outcome = outcome
    default.start(*requests)
    surviving.start(*requests)
    proxy.fail_over()
    assert (default.read(), surviving.read()) == (f"FATAL:{error} closed", f"ERROR:{error} {status}")
    assert proxy.count() == {name: 2 * count for name, count in counts.items()}
    assert proxy.list_commit_responses() == 2 * recorded
    assert (proxy.executed, proxy.limiter.in_flight, surviving.session.has_open_transaction()) == ([], 0, False)
    assert surviving.run("rollback", READ) == "ROLLBACK I SELECT I"


@in_modes("fast", "pooled general")
@pytest.mark.parametrize("requests", [[*BLOCK, "commit"], [*BLOCK, extended("commit")], [f"{INSERT} returning id"]])
@pytest.mark.parametrize("is_survivable", [False, True])
def test_commit_that_is_found_is_answered_as_by_the_server(
    proxy: ScriptedProxy, requests: Requests, is_survivable: bool
) -> None:
    undisturbed, client = proxy.connect(), proxy.connect(is_survivable=is_survivable)
    undisturbed.run(*requests)
    client.start(*requests)
    if len(requests) == 1:
        client.server.answer_part(b"INSERT 0 1\0")
    proxy.outcome = COMMITTED
    proxy.fail_over()
    assert client.wire.received == undisturbed.wire.received
    assert (proxy.executed, proxy.count(), proxy.endpoint.replays.confirmed_commits) == ([], {}, 1)
    client.read()
    assert client.run(READ) == "SELECT I"


def test_settings_of_a_commit_that_is_found_are_restored(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(*BLOCK, "set a = 1", "commit")
    proxy.outcome = COMMITTED
    proxy.fail_over()
    assert client.run(READ) == "COMMIT I SELECT I"
    assert proxy.executed == ["n2: set a = 1", f"n2: {READ}"]


def test_aborted_commit_with_effects_outside_the_wal_stays_in_doubt(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(*BLOCK, "select 1 from remote", "commit")
    proxy.catalog.hazards = Hazards({}, untracked=Hazards({b"remote": WRITES_REMOTELY}))
    proxy.fail_over()
    assert client.read() == "FATAL:08007 closed"


@in_both_pool_modes
def test_idle_session_continues_with_its_committed_state(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.run("set a = 1", parse(READ, "s") + SYNC, parse("select 2") + SYNC)
    proxy.fail_over()
    assert client.run(call(), call("s")) == "SELECT I SELECT I"
    client.run("begin", "set a = 2")
    client.server.end()
    assert client.run("rollback", READ) == "ROLLBACK I SELECT I"
    assert [sql for sql in proxy.executed if "set" in sql] == ["n2: set a = 1", "n2: set a = 2", "n2: set a = 1"]
    assert proxy.count() == LOST


def test_lost_connection_is_counted_and_reported_as_a_reset(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    contacts: list[tuple[str, str]] = []
    proxy.endpoint.report_outcome = lambda target, result: contacts.append((target.node, result.name))
    client.server.end()
    assert (client.read(), contacts, proxy.endpoint.counters.servers_lost) == ("", [("n1", "RESET")], 1)


def test_idle_transaction_ends_at_its_next_statement_or_after_a_second(proxy: ScriptedProxy) -> None:
    active, silent = proxy.occupy(2)
    proxy.crash()
    proxy.wait(0.9)
    assert (active.read(), silent.read(), proxy.count()) == ("", "", {"transactions_lost": 2})
    assert active.run("rollback") == "FATAL:57P01 closed"
    proxy.wait(0.2)
    assert silent.read() == "FATAL:57P01 closed"


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([READ, READ, "rollback"], "ERROR:57P01 E ERROR:22012 E ROLLBACK I"),
        ([extended(READ), "commit"], "ERROR:57P01 E ROLLBACK I"),
        (["commit"], "ERROR:57P01 I"),
        (["ROLLBACK;"], "ROLLBACK I"),
        (["rollback work"], "ROLLBACK I"),
        ([extended("rollback")], "ROLLBACK I"),
        ([parse("rollback", "r") + m.describe_statement(b"r") + SYNC, call("r")], "E ROLLBACK I"),
        ([parse("rollback", "r") + SYNC, "commit"], "E ERROR:57P01 I"),
        ([m.close_statement(b"s") + SYNC, "commit"], "E ERROR:57P01 I"),
        ([m.describe_statement(b"s") + SYNC, "commit"], "ERROR:57P01 E ROLLBACK I"),
        ([parse("rollback", "r") + extended(INSERT), "rollback"], "ERROR:57P01 E ROLLBACK I"),
        ([SYNC, "commit"], "E ERROR:57P01 I"),
    ],
)
def test_surviving_session_learns_once_of_its_idle_transaction_unless_it_rolls_back(
    proxy: ScriptedProxy, requests: Requests, expected: str
) -> None:
    client = proxy.connect(is_survivable=True)
    client.run(parse(READ, "s") + SYNC, *BLOCK)
    proxy.fail_over()
    assert client.run(*requests) == expected
    assert client.run(INSERT) == "INSERT I"
    assert (proxy.count(), client.session.is_unblocked()) == (LOST, True)


def test_unreported_loss_outlasts_the_loss_of_the_next_server(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.run(*BLOCK)
    client.server.end()
    client.run(m.close_statement(b"s") + SYNC)
    client.server.end()
    assert client.run("commit") == "ERROR:57P01 I"
    client.run(*BLOCK)
    client.server.end()
    client.run(m.close_statement(b"s") + SYNC)
    client.start(m.close_statement(b"s") + SYNC)
    client.server.end()
    assert client.run("commit") == "ERROR:57P01 E ROLLBACK I"


@pytest.mark.parametrize("end", ["rollback", "commit", "COMMIT ;\n"])
def test_failed_block_ends_without_a_server(proxy: ScriptedProxy, end: str) -> None:
    client = proxy.connect(is_survivable=True)
    client.run("begin", parse(READ) + SYNC, extended(FAILURE, "s"))
    proxy.crash()
    assert client.run(end) == "ROLLBACK I"
    proxy.promote()
    assert client.run(call()) == "ERROR:22012 I", "a simple query drops the unnamed statement"


@in_both_pool_modes
def test_lost_batch_is_discarded_up_to_its_sync(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.start(extended("delete from t"), "begin", parse(INSERT) + bind() + execute())
    proxy.fail_over()
    assert client.run(bind() + execute()) == "ERROR:57P01"
    assert client.run(SYNC, extended("rollback", "r")) == "E ROLLBACK I"
    assert f"n2: {INSERT}" not in proxy.executed


@in_both_pool_modes
@pytest.mark.parametrize(
    ("lost", "expected"),
    [(extended(UNTRACKED), "ERROR:22012 I"), (extended(UNTRACKED, "s"), "DELETE I"), (call(), "DELETE I")],
)
def test_only_a_lost_unnamed_parse_drops_the_unnamed_statement(
    proxy: ScriptedProxy, lost: bytes, expected: str
) -> None:
    client = proxy.connect(is_survivable=True)
    client.start(parse("delete from t") + SYNC, lost)
    proxy.outcome = UNKNOWN
    proxy.fail_over()
    assert client.run(call()) == f"ERROR:08007 I {expected}"


@in_both_pool_modes
@pytest.mark.parametrize(
    ("batch", "expected"),
    [
        (parse(READ, "s") + m.describe_statement(b"s") + FLUSH, "SELECT I"),
        (parse(READ, "s") + bind("s") + FLUSH, "FATAL:57P01 closed"),
        (parse(READ, "s") + parse(READ, "s") + FLUSH, "FATAL:57P01 closed"),
        (parse(INSERT, "s") + bind("s") + execute() + FLUSH, "FATAL:08007 closed"),
    ],
    ids=["prepared", "bound", "failed", "executed"],
)
def test_open_batch_is_not_lost_if_it_has_only_prepared(proxy: ScriptedProxy, batch: bytes, expected: str) -> None:
    client = proxy.connect()
    client.run(batch)
    proxy.fail_over()
    assert client.run(call("s")) == expected


@pytest.mark.parametrize(
    ("requests", "outcome", "expected"),
    [
        ([PIN, b""], UNKNOWN, "FATAL:57P01 closed"),
        ([PIN, READ], UNKNOWN, "FATAL:08007 closed"),
        ([PIN, *BLOCK], UNKNOWN, "FATAL:57P01 closed"),
        ([PIN, *BLOCK, "commit"], COMMITTED, "FATAL:08007 closed"),
        ([LISTEN, b""], UNKNOWN, "FATAL:57P01 closed"),
        (["select 1 from dynamic", b""], UNKNOWN, ""),
        (["begin", INSERT, "select 1 from dynamic", "commit"], COMMITTED, "COMMIT I FATAL:57P01 closed"),
        (["insert into dynamic values (1)"], COMMITTED, "FATAL:VC001 closed"),
    ],
)
def test_session_with_state_that_may_be_lost_ends_although_it_has_opted_in(
    proxy: ScriptedProxy, requests: Requests, outcome: TransactionOutcome, expected: str
) -> None:
    client = proxy.connect(is_survivable=True)
    client.start(*requests)
    proxy.catalog.hazards = Hazards({b"dynamic": StateChangeRisk.POSSIBLE})
    proxy.outcome = outcome
    proxy.fail_over()
    assert (client.read(), proxy.executed) == (expected, [])


@in_both_pool_modes
def test_listen_is_restored_without_a_statement_for_the_roles_in_the_policy(proxy: ScriptedProxy) -> None:
    proxy.set_policy(restore_listen="app")
    listener, other_role, pinned = proxy.connect(), proxy.connect(user="other"), proxy.connect()
    for client in (listener, other_role, pinned):
        client.run(LISTEN)
        client.session.exchange.state.channels = (b"jobs",)  # as after a state check
    pinned.run(PIN)
    proxy.fail_over()
    assert (other_role.read(), pinned.read()) == ("FATAL:57P01 closed",) * 2
    assert listener.read() == "WARNING:01V01"
    listener.server.send(NOTIFICATION)
    assert listener.read() == "notification"
    proxy.crash("n2")
    proxy.wait(HOLD_TIMEOUT_S + 1)
    assert listener.read() == "FATAL:57P03 closed"


@in_both_pool_modes
@pytest.mark.parametrize(
    ("requests", "sqlstate", "expected"),
    [
        (["begin", b""], "25P03", "FATAL:25P03 closed"),
        (["begin", READ], "40001", "FATAL:40001 closed"),
        ([PIN, b""], "57P05", "FATAL:57P05 closed"),
        ([UNTRACKED], "57P01", "ERROR:08007 I"),
        ([INSERT], "57P01", "ERROR:57P01 I"),
        ([READ], "57P01", "SELECT I"),
        ([READ], "40001", "SELECT I"),
        (BLOCK, "XX000", "ERROR:57P01 E"),
    ],
)
def test_fatal_error_reaches_a_surviving_session_unless_it_is_a_failure_of_the_server(
    proxy: ScriptedProxy, requests: Requests, sqlstate: str, expected: str
) -> None:
    client = proxy.connect(is_survivable=True)
    client.start(*requests)
    client.server.end(m.fatal(sqlstate, "the server's text").encode())
    proxy.wait(1)
    assert client.read() == expected


@pytest.mark.parametrize(
    ("proxy", "expected"), [("", "FATAL:57P05 closed"), ("pooled", "SELECT I")], indirect=["proxy"]
)
def test_idle_session_timeout_ends_only_a_dedicated_session(proxy: ScriptedProxy, expected: str) -> None:
    client = proxy.connect()
    client.start(READ)
    client.server.end(m.fatal("57P05", "idle").encode())
    assert client.read() == expected


@on_both_paths
def test_terminated_write_is_in_doubt_if_its_result_has_arrived(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(INSERT)
    client.server.answer_part(b"INSERT 0 1\0")
    proxy.outcome = UNKNOWN
    client.server.end(TERMINATED)
    assert client.read() == "FATAL:08007 closed"


@on_both_paths
@pytest.mark.parametrize("sql", [READ, UNTRACKED])
def test_warning_of_an_interrupted_wait_for_standbys_becomes_an_error(proxy: ScriptedProxy, sql: str) -> None:
    client = proxy.connect()
    client.start(sql)
    client.server.send(SYNC_REP_WARNING)
    assert (client.read(), proxy.executed) == ("FATAL:08007 closed", [f"n1: {sql}"])


@on_both_paths
def test_client_with_part_of_a_row_is_disconnected_without_an_error(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.start("select big")
    client.server.answer_part(280_000)
    received_bytes = len(client.wire.received)
    proxy.fail_over()
    assert (client.read(), len(client.wire.received), proxy.executed) == ("truncated closed", received_bytes, [])


@in_modes("general")
@pytest.mark.parametrize("checks_state", [False, True])
def test_server_that_violates_the_protocol_counts_as_lost(proxy: ScriptedProxy, checks_state: bool) -> None:
    client = proxy.connect(is_survivable=True)
    proxy.checks_state = checks_state
    proxy.block_at = "show state" if checks_state else ""
    client.run(UNTRACKED)
    server = client.server
    server.send(b"Z\0\0\0\0")
    assert (client.read(), server.wire.is_closed) == ("CALL I" if checks_state else "ERROR:08007 I", True)


@in_modes("general")
@pytest.mark.parametrize("last_output", [b"", TERMINATED])
def test_response_that_waits_for_a_state_check_outlasts_the_server(proxy: ScriptedProxy, last_output: bytes) -> None:
    client = proxy.connect()
    proxy.checks_state = True
    proxy.block_at = "show state"
    assert client.run(UNTRACKED, READ) == ""
    proxy.block_at = None
    client.server.end(last_output)
    assert client.read() == "CALL I SELECT I"


def test_loss_admits_no_waiting_statement_to_a_server_that_may_have_failed(proxy: ScriptedProxy) -> None:
    proxy.set_policy(max_concurrent_statements=1)
    (lost,), waiting = proxy.occupy(1), proxy.connect()
    waiting.run(READ)
    lost.server.end()
    assert waiting.read() == ""
    proxy.endpoint.admission._poll()
    assert waiting.read() == "SELECT I"


@pooled
def test_statement_made_by_prepare_still_keeps_a_connection_after_a_lost_block(proxy: ScriptedProxy) -> None:
    client = proxy.connect(is_survivable=True)
    client.start("prepare p as select 1", *BLOCK)
    proxy.fail_over()
    assert client.run("rollback", READ) == "ERROR:57P01 E ROLLBACK I SELECT I"
    assert client.session.server is not None


# Automatic retry of reads


def pad(size_bytes: int) -> bytes:
    return m.query(READ.ljust(size_bytes - len(m.query(""))))


@in_modes("general", "pooled fast")
@pytest.mark.parametrize("read", [READ, extended(READ), call("s"), pad(BATCH_BYTES_MAX)], ids=range(4))
def test_read_is_retried_in_a_read_only_transaction_with_the_same_response(
    proxy: ScriptedProxy, read: str | bytes
) -> None:
    undisturbed, client = proxy.connect(), proxy.connect()
    undisturbed.run(parse(READ, "s") + SYNC, read, INSERT)
    client.start(parse(READ, "s") + SYNC, read)
    proxy.executed.clear()
    proxy.crash()
    client.run(INSERT)
    proxy.promote()
    assert client.wire.received == undisturbed.wire.received
    assert [sql.strip() for sql in proxy.executed] == [*RETRY, f"n2: {INSERT}"]
    assert (proxy.endpoint.counters.reads_retried, proxy.list_commit_responses()) == (1, [])


@in_modes("general")
@pytest.mark.parametrize(
    ("obstacle", "is_retried", "reason"),
    [
        ("runs for 5 s", True, None),
        ("runs for 5.002 s", False, None),
        ("is sampled after 2 s, then silent", True, None),
        ("is sampled after 2.002 s, then silent", False, None),
        ("receives a notification", True, None),
        ("receives its description", False, None),
        ("is too long", False, None),
        ("is pipelined", False, None),
        ("is canceled", False, None),
        ("is quarantined", False, None),
        ("is blamed at once", False, None),
        ("is blamed during the failover", False, "suspected"),
        ("may write", False, "catalog"),
        ("may write, but is declared safe", True, None),
    ],
)
def test_read_is_retried_only_within_the_limits(
    proxy: ScriptedProxy, obstacle: str, is_retried: bool, reason: str | None
) -> None:
    client = proxy.connect()
    requests = {"is too long": pad(BATCH_BYTES_MAX + 1), "is pipelined": 2 * m.query(READ)}
    client.start(requests.get(obstacle, READ))
    match obstacle.split():
        case ["runs", "for", duration_s, "s"]:
            proxy.wait(float(duration_s))
        case [_, "sampled", _, duration_s, *_]:  # 3 s of the silence count
            proxy.endpoint.commit_tracker.sampled_s = time.monotonic() + float(duration_s)
            proxy.wait(15)
        case [*_, "notification"]:
            client.server.send(NOTIFICATION)
        case [*_, "description"]:
            client.server.answer_part(7)
        case [_, "canceled"]:
            assert client.cancel() is client.server.connection
        case [_, "quarantined"]:
            proxy.quarantine(READ)
        case [*_, "once"]:
            report_crash(proxy)
        case ["may", *rest]:
            proxy.effect = Effect.WRITES
            proxy.set_policy(transaction_replay="app" if "safe" in rest else "off")
    proxy.executed.clear()
    proxy.crash()
    if "failover" in obstacle:
        report_crash(proxy)
    proxy.promote()
    assert client.read().removeprefix("notification ") == ("SELECT I" if is_retried else "FATAL:08007 closed")
    assert proxy.executed == RETRY * is_retried
    assert proxy.endpoint.counters.outcomes_unknown == (not is_retried)
    assert proxy.endpoint.replays.results == ({} if reason is None else {reason: 1})


@pytest.mark.parametrize(
    ("login_error", "expected"),
    [
        (None, "FATAL:57P01 closed"),
        (ServerRefusedError(m.fatal("28000", "refused")), "FATAL:57P01 closed"),
        (ServerUnavailableError("the database system is shutting down"), "SELECT I"),
    ],
)
def test_terminated_read_is_retried_only_if_its_server_has_stopped(
    proxy: ScriptedProxy, login_error: Exception | None, expected: str
) -> None:
    client = proxy.connect()
    client.start(READ)
    if login_error is not None:
        proxy.login_errors["n1"] = login_error
    client.server.end(TERMINATED)
    proxy.promote()
    assert client.read() == expected


@pytest.mark.parametrize(
    ("proxy", "last_output", "delay_s"),
    [("", b"", 0), ("read-only", b"", 0.5), ("read-only", m.fatal("57P02", "crash").encode(), 0)],
    indirect=["proxy"],
)
def test_read_without_a_failover_waits_for_the_report_of_a_silent_crash(
    proxy: ScriptedProxy, last_output: bytes, delay_s: float
) -> None:
    client = proxy.connect()
    client.start(READ)
    client.server.end(last_output)
    if delay_s:
        proxy.wait(delay_s - 0.0001)
        assert client.read() == ""
        proxy.wait(0.0002)
    assert client.read() == "SELECT I"


@pytest.mark.parametrize("is_survivable", [False, True])
@pytest.mark.parametrize("event", ["error", "loss", "timeout", "cancel", "refusal", "shutdown"])
def test_retry_that_fails_leaves_the_first_attempt_in_doubt(
    proxy: ScriptedProxy, event: str, is_survivable: bool
) -> None:
    client = proxy.connect(is_survivable=is_survivable)
    client.start(READ)
    proxy.crash()
    assert client.session.take_held_input() is None
    match event:
        case "error":
            proxy.failures["n2", READ] = "25006"
            proxy.promote()
        case "loss":
            proxy.block_at = READ
            proxy.promote()
            client.server.end()
        case "timeout":
            proxy.wait(HOLD_TIMEOUT_S + 1)
        case "cancel":
            client.cancel()
        case "refusal":
            proxy.login_s = 1
            proxy.promote()
            proxy.login_errors["n2"] = ServerRefusedError(m.fatal("28000", "refused"))
            proxy.wait(3)
        case "shutdown":
            client.session.terminate(SHUTDOWN)
    survives = is_survivable and event not in ("refusal", "shutdown")
    assert client.read() == ("ERROR:08007 I" if survives else "FATAL:08007 closed")
    proxy.answer()
    proxy.promote(epoch=3)
    proxy.wait(1)
    assert client.run(INSERT) == ("INSERT I" if survives else "")


@in_modes("pooled")
@pytest.mark.parametrize(("is_older", "expected"), [(True, "SELECT I"), (False, "FATAL:08007 closed")])
def test_read_is_retried_again_only_after_an_older_connection_to_the_same_node(
    proxy: ScriptedProxy, is_older: bool, expected: str
) -> None:
    client = proxy.connect()
    for other in proxy.occupy(1 + is_older):
        other.run("commit")
    proxy.wait(1)
    client.start(READ)
    proxy.block_at = READ
    client.server.end()
    proxy.block_at = None
    client.server.end()
    assert client.read() == expected


@pytest.mark.parametrize("catalog", ["fails once", "answers in time", "does not answer"])
def test_catalog_check_of_a_retry_is_repeated_until_the_hold_timeout(proxy: ScriptedProxy, catalog: str) -> None:
    checked: list[Any] = []

    async def rate(server: Any, *arguments: object) -> Effect:
        checked.append(server)
        try:
            if catalog != "fails once":
                await asyncio.sleep(HOLD_TIMEOUT_S + (-0.01 if "in time" in catalog else 0.01))
            elif len(checked) == 1:
                raise ServerUnavailableError("lost")
        except BaseException:
            server.drop()
            raise
        return Effect.READS

    vars(proxy.endpoint.replays.effects).update(rate=rate)
    client = proxy.connect()
    client.start(READ)
    client.server.end()
    proxy.wait(HOLD_TIMEOUT_S + 1)
    assert client.read() == ("FATAL:08007 closed" if catalog == "does not answer" else "SELECT I")


# The lookup of a commit


def start_lookup(proxy: ScriptedProxy) -> Client:
    client = proxy.connect()
    client.start(*BLOCK, "commit")
    proxy.crash()
    return client


@on_both_paths
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_lookup_begins_at_the_position_of_the_previous_token(proxy: ScriptedProxy, is_interrupted: bool) -> None:
    client = proxy.connect()
    client.start(*BLOCK, "commit")
    client.server.answer_part(m.ready_for_query(m.IN_TRANSACTION))
    if is_interrupted:
        client.session.track_messages()
    proxy.answer()
    assert proxy.endpoint.commit_tracker.commits == 1
    client.start(INSERT)
    proxy.fail_over()
    assert [(token.epoch, token.after_lsn) for token in proxy.lookups] == [(1, 16)]


@on_both_paths
@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("notifies", "FATAL:40001 closed"),
        ("has no privilege", "FATAL:08007 closed"),
        ("has a rule", "FATAL:08007 closed"),
    ],
)
def test_autocommit_write_is_tracked_if_its_token_can_cover_it(
    proxy: ScriptedProxy, condition: str, expected: str
) -> None:
    client = proxy.connect()
    table = Hazards({b"t": NOTIFIES})
    proxy.catalog.hazards = Hazards({}, untracked=table, token_sensitive=table if "rule" in condition else None)
    client.server.connection.backend_state.token_argument_count = 0 if "privilege" in condition else 3
    client.start(INSERT)
    proxy.fail_over()
    assert client.read() == expected


@pytest.mark.parametrize("is_shutdown", [False, True])
def test_session_that_ends_during_a_lookup_is_recorded_as_unanswered(proxy: ScriptedProxy, is_shutdown: bool) -> None:
    client = start_lookup(proxy)
    assert (client.session.has_open_transaction(), client.session.end_input()) == (True, False)
    if is_shutdown:
        client.session.terminate(SHUTDOWN)
    else:
        client.disconnect()
    assert client.read() == "FATAL:08007 " * is_shutdown + "closed"
    assert (proxy.list_commit_responses(), client.session.has_open_transaction()) == (["disconnected"], False)


@pytest.mark.parametrize("is_replayed", [False, True])
def test_connection_for_a_replay_is_opened_and_reads_the_catalog_before_the_promotion_ends(
    proxy: ScriptedProxy, is_replayed: bool
) -> None:
    proxy.set_policy(transaction_replay="" if is_replayed else "off")
    ratings: list[bool] = []

    async def rate(*arguments: object) -> Effect:
        ratings.append(proxy.routing.get_primary() is not None)
        return Effect.WRITES

    vars(proxy.endpoint.replays.effects).update(rate=rate)
    client = start_lookup(proxy)
    proxy.own_results["in_hot_standby"] = [[b"on"]]
    proxy.change_state(epoch=2, phase=EpochPhase.PROMOTING, candidate=member("n2"))
    assert (len(proxy.list_open_servers()), ratings) == (1, [])
    proxy.own_results["in_hot_standby"] = [[b"off"]]
    proxy.reroute()
    assert (len(proxy.list_open_servers()), ratings) == (1, [False] * is_replayed)
    proxy.promote()
    assert (client.read(), len(proxy.servers)) == ("COMMIT I" if is_replayed else "FATAL:40001 closed", 2)
