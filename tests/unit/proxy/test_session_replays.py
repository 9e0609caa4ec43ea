"""A replay that is interrupted at each of its steps, and the session afterwards (docs/client/replay.md)."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
from structlog.testing import capture_logs

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import SKIPS_WAIT
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.stateful_objects import WRITES_REMOTELY, Hazards
from holdfast.proxy.session.throttling import ThrottleCancellation
from tests.support.proxy.fake_backend import SYNC_REP_WARNING
from tests.support.proxy.scripted_proxy import (
    FAILURE,
    FLUSH,
    HOLD_TIMEOUT_S,
    INSERT,
    NOTIFICATION,
    READ,
    SHUTDOWN,
    Requests,
    ScriptedProxy,
    call,
    extended,
    in_both_pool_modes,
    on_both_paths,
    parse,
    pooled,
    proxy,
)

__all__ = ["proxy"]

BLOCK = ["begin", INSERT, "commit"]
NOTICE = m.ErrorReport("NOTICE", "00000", "hello").encode(m.NOTICE)


def change_rows(output: bytes) -> bytes:
    return output.replace(b"\0\0\0\1x", b"\0\0\0\1y")


@pytest.mark.parametrize(
    ("step", "event", "expected", "result", "recorded"),
    [
        ("primary", "none", "COMMIT I", "replayed", ["replayed"]),
        ("primary", "cancel", "FATAL:40001 closed", "canceled", ["rolled_back"]),
        ("primary", "disconnect", "closed", None, ["disconnected"]),
        ("primary", "shutdown", "FATAL:08007 closed", None, ["disconnected"]),
        (INSERT, "none", "COMMIT I", "replayed", ["replayed"]),
        (INSERT, "cancel", "FATAL:40001 closed", "abandoned", ["rolled_back"]),
        (INSERT, "disconnect", "closed", "abandoned", ["rolled_back_or_replayed"]),
        (INSERT, "shutdown", "FATAL:57P01 closed", "abandoned", ["rolled_back_or_replayed"]),
        (INSERT, "loss", "FATAL:40001 closed", "abandoned", ["rolled_back"]),
        ("commit", "cancel", "COMMIT I", "replayed", ["replayed"]),
        ("commit", "shutdown", "FATAL:08007 closed", "replayed", ["replayed"]),
        ("commit", "loss", "FATAL:40001 closed", "replayed", ["replayed", "rolled_back"]),
    ],
)
def test_interrupted_replay_of_a_commit_states_and_records_its_outcome(
    proxy: ScriptedProxy, step: str, event: str, expected: str, result: str | None, recorded: list[str]
) -> None:
    client = proxy.connect()
    client.start(*BLOCK)
    proxy.executed.clear()
    proxy.crash()
    if step != "primary":
        proxy.block_at = step
        proxy.promote()
    server = client.session.server
    assert client.session.has_open_transaction()
    if event == "cancel":
        assert client.cancel() is server
    elif event == "disconnect":
        client.disconnect()
    elif event == "shutdown":
        client.session.terminate(SHUTDOWN)
    elif event == "loss":
        client.server.end()
    proxy.answer()
    proxy.promote()
    assert (client.read(), proxy.list_commit_responses()) == (expected, recorded)
    assert result is None or proxy.count()[result] == 1
    assert proxy.executed.count("n2: commit") == ("replayed" in recorded)


@pytest.mark.parametrize(
    ("primary_s", "durations_s", "is_replayed"),
    [
        (1, [2.5, 2.499], True),
        (1, [2.5, 2.501], False),
        (HOLD_TIMEOUT_S - 1, [0.5, 0.499], True),
        (HOLD_TIMEOUT_S - 1, [0.5, 0.501], False),
    ],
)
def test_replay_runs_for_at_most_5_s_and_ends_within_the_hold_timeout_of_the_loss(
    proxy: ScriptedProxy, primary_s: float, durations_s: list[float], is_replayed: bool
) -> None:
    client = proxy.connect()
    client.start(*BLOCK)
    proxy.crash()
    proxy.wait(primary_s)
    proxy.block_at = "begin"
    proxy.promote()
    server = client.server
    for duration_s in durations_s:
        proxy.wait(duration_s)
        server.answer_part(len(server.pending))
    proxy.answer()
    assert client.read() == ("COMMIT I" if is_replayed else "FATAL:40001 closed")
    assert proxy.canceled == [server.connection] * (not is_replayed)


@pytest.mark.parametrize(
    ("primary_s", "result"), [(HOLD_TIMEOUT_S - 0.01, "replayed"), (HOLD_TIMEOUT_S + 0.01, "abandoned")]
)
def test_replay_awaits_the_next_primary_for_the_hold_timeout(
    proxy: ScriptedProxy, primary_s: float, result: str
) -> None:
    proxy.occupy(1)
    proxy.crash()
    proxy.wait(primary_s)
    proxy.promote()
    assert proxy.endpoint.replays.results == {result: 1}


@pytest.mark.parametrize(
    ("event", "expected", "result"),
    [
        ("hold timeout", "INSERT I", "replayed"),
        ("cancel", "ERROR:57014 I", "replayed"),
        ("rejection", "FATAL:40001 closed", "abandoned"),
    ],
)
def test_write_that_has_been_passed_on_again_waits_like_any_other(
    proxy: ScriptedProxy, event: str, expected: str, result: str
) -> None:
    client = proxy.connect()
    client.start(INSERT)
    proxy.close_admission()
    proxy.fail_over()
    if event == "cancel":
        assert client.cancel() is None
    else:
        if event == "rejection":
            proxy.expire_admission_waits()
        else:
            proxy.wait(HOLD_TIMEOUT_S + 1)
    proxy.open_admission()
    assert (client.read(), proxy.endpoint.replays.results) == (expected, {result: 1})


@pytest.mark.parametrize(
    ("condition", "result"),
    [
        ("none", "replayed"),
        ("asynchronous server", "durability"),
        ("degrading policy", "replayed"),
        ("degrading policy, next epoch", "durability"),
        ("unreadable policy, next epoch", "durability"),
        ("remote primary, next epoch", "durability"),
        ("next epoch", "replayed"),
        ("unknown state", "durability"),
    ],
)
def test_transaction_is_replayed_only_if_its_epoch_is_known_to_have_been_synchronous(
    proxy: ScriptedProxy, condition: str, result: str
) -> None:
    (client,) = proxy.occupy(1)
    server = client.server.connection
    proxy.set_policy(durability="degrading" if "degrading" in condition else "strict")
    proxy.routing.is_policy_unreadable = "unreadable" in condition
    server.commit_flags = SKIPS_WAIT * ("asynchronous" in condition)
    server.target = replace(server.target, is_remote="remote" in condition)
    if condition == "unknown state":
        proxy.routing.cluster_state = None
    if "next epoch" in condition:
        proxy.login_errors["n1"] = ServerUnavailableError("connection refused")
    else:
        proxy.crash()
    proxy.promote()
    assert proxy.endpoint.replays.results == {result: 1}


@pytest.mark.parametrize("event", ["warning", "shutdown"])
def test_commit_of_a_block_without_a_sign_of_a_write_may_still_be_in_doubt(proxy: ScriptedProxy, event: str) -> None:
    client = proxy.connect()
    client.start("begin", READ, "commit")
    proxy.executed.clear()
    proxy.crash("n1", SYNC_REP_WARNING * (event == "warning"))
    if event == "shutdown":
        client.session.terminate(SHUTDOWN)
    proxy.promote()
    assert (client.read(), proxy.executed) == ("FATAL:08007 closed", [])


@on_both_paths
def test_rest_of_a_partly_answered_batch_reaches_the_client_once(proxy: ScriptedProxy) -> None:
    undisturbed, client = proxy.connect(), proxy.connect()
    undisturbed.run("begin", extended(READ))
    client.start("begin", extended(READ))
    client.server.answer_part(m.message(m.BIND_COMPLETE))
    proxy.fail_over()
    assert client.wire.received == undisturbed.wire.received


def test_commit_that_has_been_sent_again_is_awaited_beyond_the_hold_timeout(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.start(*BLOCK)
    proxy.block_at = "commit"
    proxy.fail_over()
    proxy.wait(HOLD_TIMEOUT_S + 1)
    proxy.answer()
    assert (client.read(), proxy.canceled) == ("COMMIT I", [])


@on_both_paths
@pytest.mark.parametrize(("duration_s", "result"), [(2.5, "replayed"), (2.502, "duration")])
def test_transaction_is_replayed_if_its_statements_ran_for_at_most_5_s(
    proxy: ScriptedProxy, duration_s: float, result: str
) -> None:
    client = proxy.connect()
    client.start("begin")
    proxy.wait(2.5)
    proxy.answer()
    proxy.wait(60)
    client.start(INSERT)
    proxy.wait(duration_s)
    with capture_logs() as logs:
        proxy.fail_over()
    assert proxy.endpoint.replays.results == {result: 1}
    logged = [entry["reason"] for entry in logs if entry["event"] == "transaction.not_replayed"]
    assert logged == [result] * (result != "replayed")


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        ("refusal", "abandoned"),
        ("too many held", "abandoned"),
        ("catalog lost", "abandoned"),
        ("region", "durability"),
        ("remote write", "statement"),
        ("quarantine before", "suspected"),
        ("quarantine after", "suspected"),
    ],
)
def test_replay_is_given_up_before_its_first_statement(proxy: ScriptedProxy, obstacle: str, reason: str) -> None:
    async def lose_catalog(server: ServerConnection, *arguments: object) -> Effect:
        server.drop()
        raise ServerUnavailableError("lost")

    client = proxy.connect()
    client.start("begin", INSERT)
    proxy.executed.clear()
    if obstacle == "too many held":
        vars(proxy.endpoint.admission.group).update(try_increment=lambda *arguments: False)
        proxy.announce_switchover()
    elif obstacle == "catalog lost":
        vars(proxy.endpoint.replays.effects).update(rate=lose_catalog)
    elif obstacle == "region":
        vars(proxy.routing).update(may_have_lost_commits=lambda old, new: True)
    elif obstacle == "remote write":
        proxy.catalog.hazards = Hazards({}, untracked=Hazards({b"t": WRITES_REMOTELY}))
    elif obstacle == "quarantine before":
        proxy.quarantine(INSERT)
    proxy.crash()
    if obstacle == "quarantine after":
        proxy.quarantine(INSERT)
    proxy.login_s = 1
    proxy.promote()
    if obstacle == "refusal":
        proxy.login_errors["n2"] = ServerRefusedError(m.fatal("28000", "refused"))
    proxy.wait(5)
    assert (client.read(), proxy.executed, proxy.endpoint.replays.results) == ("FATAL:57P01 closed", [], {reason: 1})


@pooled
def test_older_pooled_connection_does_not_prove_that_the_primary_has_survived(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    for other in proxy.occupy(2):
        other.run("commit")
    client.start("begin", INSERT)
    proxy.wait(1)
    proxy.login_errors["n1"] = ServerUnavailableError("connection refused")
    client.server.end()
    assert client.read() == ""
    proxy.promote()
    assert client.read() == "INSERT T"


@pytest.mark.parametrize(
    ("first", "second", "is_replayed"),
    [(b"ab", b"ab", True), (b"ab", b"axb", True), (b"ab", b"ba", False), (b"ab", b"a", False), (b"", b"a", True)],
)
def test_notices_of_completed_statements_must_recur_and_are_not_delivered_again(
    proxy: ScriptedProxy, first: bytes, second: bytes, is_replayed: bool
) -> None:
    def add_notices(texts: bytes) -> None:
        notices = b"".join(NOTICE.replace(b"hello", bytes([text] * 5)) for text in texts)
        proxy.alter_output = lambda output: (
            (notices if b"INSERT" in output else NOTICE * (b"DELETE" in output)) + output
        )

    client = proxy.connect()
    add_notices(first)
    client.start("begin", INSERT, "delete from t")
    add_notices(second)
    proxy.fail_over()
    assert client.read() == ("NOTICE:00000 DELETE T" if is_replayed else "FATAL:57P01 closed")


def test_notification_during_a_replay_is_delivered(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run("begin", INSERT)
    proxy.alter_output = lambda output: NOTIFICATION + output
    proxy.fail_over()
    assert client.read() == "notification notification"


@in_both_pool_modes
@pytest.mark.parametrize(
    ("done", "pending", "later", "expected", "counts"),
    [
        ([READ], b"", ["commit"], "COMMIT I", {"mismatched": 1, "transactions_lost": 1}),
        ([READ], b"", [READ], "FATAL:57P01 closed", {"mismatched": 1, "transactions_lost": 1}),
        ([READ], "commit", [], "COMMIT I", {"replayed": 1}),
        ([READ], READ, [], "FATAL:57P01 closed", {"mismatched": 1, "transactions_lost": 1}),
        ([INSERT, READ], b"", ["rollback"], "ROLLBACK I", {"mismatched": 1, "transactions_lost": 1}),
        ([INSERT, READ], b"", ["commit"], "FATAL:57P01 closed", {"mismatched": 1, "transactions_lost": 1}),
        ([INSERT, READ], "rollback", [], "ROLLBACK I", {"replayed": 1}),
        ([READ, parse("commit") + FLUSH], call(), [], "FATAL:08007 closed", {"mismatched": 1, "outcomes_unknown": 1}),
    ],
)
def test_mismatch_does_not_matter_to_a_rollback_nor_to_the_commit_of_reads(
    proxy: ScriptedProxy, done: Requests, pending: str | bytes, later: Requests, expected: str, counts: dict[str, int]
) -> None:
    client = proxy.connect()
    client.start("begin", *done, pending)
    proxy.alter_output = change_rows
    proxy.fail_over()
    assert client.session.has_open_transaction() is False
    assert client.run(*later) == expected
    assert proxy.count() == counts


@pytest.mark.parametrize(
    ("requests", "is_survivable", "results"),
    [
        (["begin", FAILURE], True, {}),
        (["begin", FAILURE], False, {"replayed": 1}),
        (["begin", "savepoint a", FAILURE], True, {"replayed": 1}),
        ([INSERT], True, {}),
    ],
)
def test_failed_block_is_replayed_only_if_the_session_needs_that(
    proxy: ScriptedProxy, requests: Requests, is_survivable: bool, results: dict[str, int]
) -> None:
    client = proxy.connect(is_survivable=is_survivable)
    client.run(*requests)
    proxy.fail_over()
    assert (client.run("rollback"), proxy.endpoint.replays.results) == ("ROLLBACK I", results)


@pytest.mark.parametrize(
    ("pending", "results"),
    [(b"", {"replayed": 2}), (READ, {"replayed": 1, "already_replayed": 1})],
    ids=["idle", "running"],
)
def test_reading_transaction_is_replayed_again_only_if_it_was_idle(
    proxy: ScriptedProxy, pending: str | bytes, results: dict[str, int]
) -> None:
    client = proxy.connect()
    client.start("begin", READ, pending)
    proxy.fail_over()
    proxy.crash("n2")
    proxy.promote("n1", 3)
    assert proxy.endpoint.replays.results == results


@on_both_paths
@pytest.mark.parametrize(
    ("during", "results"),
    [([b""], {"replayed": 1}), (["begin"], {"session_state": 1}), (["begin", b""], {"session_state": 1})],
)
def test_change_of_the_policy_applies_from_the_next_transaction(
    proxy: ScriptedProxy, during: Requests, results: dict[str, int]
) -> None:
    client = proxy.connect()
    client.run("begin", INSERT)
    proxy.set_policy(transaction_replay="off")
    assert (proxy.endpoint.replays.memory.used_bytes, client.session.exchange.record) == (0, None)
    client.start("commit", *during)
    proxy.set_policy(transaction_replay="")
    proxy.answer()
    client.run("begin", INSERT)
    proxy.set_policy(stale_cache_mib=1)
    proxy.fail_over()
    assert proxy.endpoint.replays.results == results


@in_both_pool_modes
def test_statements_of_earlier_transactions_are_prepared_for_a_replay(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    client.run(extended(READ, "old"), extended("delete from t"), "begin", call("old"), extended(INSERT, "new"))
    proxy.fail_over()
    assert client.run(call("new"), "commit") == "INSERT T COMMIT I"
    assert proxy.executed == [f"n2: {sql}" for sql in ("begin", READ, INSERT, INSERT, "commit")]


# The cancellation of a throttled statement


@pytest.mark.parametrize("is_signal_first", [False, True])
@pytest.mark.parametrize("preamble", [[], ["begin", "set local a = 1"]], ids=["autocommit", "block"])
@pytest.mark.parametrize("result", ["canceled", "completed", "deadlock", "unconfirmed"])
def test_throttled_read_runs_again_only_if_the_server_has_canceled_it(
    proxy: ScriptedProxy, result: str, preamble: list[str], is_signal_first: bool
) -> None:
    client = proxy.connect()
    if result != "completed":
        proxy.failures["n1", READ] = "57014"
    client.start(*preamble, READ)
    proxy.failures.clear()
    proxy.executed.clear()
    client.session.track_messages()
    on_signalled = client.session.begin_cancellation(ThrottleCancellation(is_deadlock=result == "deadlock"))
    client.run(FLUSH)
    steps: list[Callable[[], None]] = [proxy.answer, partial(on_signalled, result != "unconfirmed")]
    steps[is_signal_first]()
    assert client.read() == "" or result == "unconfirmed"
    steps[not is_signal_first]()
    on_signalled(False)
    status = "T" if preamble else "I"
    expected = {
        "canceled": (f"SELECT {status}", [*preamble, READ]),
        "completed": (f"SELECT {status}", []),
        "deadlock": ("ERROR:40P01 " + ("E" if preamble else "I"), []),
    }
    if result == "unconfirmed":
        assert proxy.servers[0].wire.is_closed
    else:
        assert (client.read(), [sql[4:] for sql in proxy.executed]) == expected[result]
        assert client.run("rollback") == "ROLLBACK I"


def test_throttled_transaction_can_be_queued_again_repeatedly_but_not_replayed(proxy: ScriptedProxy) -> None:
    client = proxy.connect()
    proxy.failures["n1", READ] = "57014"
    client.run("begin")
    proxy.block_at = READ
    client.run(READ)
    for _ in range(2):
        server = client.server
        client.session.track_messages()
        client.session.begin_cancellation(ThrottleCancellation(is_deadlock=False))(True)
        server.answer_part(len(server.pending))
    assert (client.read(), proxy.executed) == ("", ["n1: begin", f"n1: {READ}"] * 3)
    proxy.fail_over()
    assert proxy.endpoint.replays.results == {"session_state": 1}
