"""Transaction replay with fake servers. The sections follow the safety conditions in docs/internals/proxy.md."""

import random
import re
from collections import Counter
from dataclasses import replace

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.replay_rules import check_sql
from holdfast.proxy.protocol.response_queue import ASYNC_MESSAGES
from tests.support.proxy.replay_harness import ReplayHarness
from tests.unit.proxy.test_commit_tracking import executed, parsed, random_session

INSERT = "insert into t values (1)"
COMMITTED = m.message(m.COMMAND_COMPLETE, b"COMMIT\0") + m.ready_for_query(m.IDLE)
both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])


def extended(sql: str, name: bytes = b"") -> bytes:
    return parsed(name, sql.encode()) + executed(name) + m.SYNC_MESSAGE


def sqlstates(output: bytes) -> list[str]:
    errors = (output[start + 5 : end] for kind, start, end in iter_messages(output) if kind == m.ERROR)
    return [m.read_error_report(body).sqlstate for body in errors]


def binds_old_unnamed(data: bytes) -> bool:
    for kind, start, end in iter_messages(data):
        if kind == m.PARSE and data[start + 5] == 0:
            return False
        if kind == m.BIND and data[start + 5 : end].split(b"\0")[1] == b"":
            return True
    return False


def change_row(output: bytes) -> bytes:
    return output.replace(b"\0\0\0\1x", b"\0\0\0\1y")


async def assert_not_replayed(harness: ReplayHarness, reason: str, sqlstate: str = "57P01") -> None:
    """Fail over, and check that the client learns of the loss by the time that it tries to commit."""
    output = await harness.fail_over()
    assert not harness.new_backends
    assert sqlstates(output or await harness.run("commit")) == [sqlstate]
    assert harness.results == {reason: 1}


async def run_events(
    harness: ReplayHarness, events: list[tuple[bytes, int]], loss_index: int | None, *, differs: bool = False
) -> list[bytes]:
    """Run a session with a failover after one of its requests. Return the client's synchronous messages."""
    async with harness:
        for index, (data, percent) in enumerate(events):
            harness.start(data, percent if index == loss_index else 0)
            if index == loss_index:
                harness.alter_output = (lambda out: out.replace(b"BEGIN", b"OTHER")) if differs else bytes
                await harness.fail_over()
                harness.alter_output = bytes
            await harness.settle()
        output = bytes(harness.sink.written)
    return [output[start:end] for kind, start, end in iter_messages(output) if kind not in ASYNC_MESSAGES]


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
@both_pool_modes
@pytest.mark.parametrize("sessions", [30, pytest.param(400, marks=pytest.mark.extended)])
async def test_client_sees_either_no_failover_or_the_same_as_without_replay(
    pooling: str, fast: bool, sessions: int
) -> None:
    results: Counter[str] = Counter()
    for seed in range(sessions):
        rng = random.Random(seed)
        events = [(rng.choice((m.query("begin"), extended("begin"))), 0), *random_session(rng)]
        # Without replay, a pooled session may prepare a name twice after a loss, which PostgreSQL rejects.
        parses = [event for event in events if re.search(rb"P\0\0\0.s1", event[0], re.DOTALL)]
        events = [event for event in events if event not in parses or event is parses[0]]
        loss_index, differs = rng.randrange(min(4, len(events))), seed % 3 == 0
        if events[loss_index][0].startswith(b"Q"):  # whether a lost Query drops the unnamed statement is undefined
            events[loss_index + 1 :] = [event for event in events[loss_index + 1 :] if not binds_old_unnamed(event[0])]
        harness = ReplayHarness(pooling, fast=fast)
        output = await run_events(harness, events, loss_index, differs=differs and loss_index > 0)
        results.update(harness.results)
        reference = ReplayHarness(pooling, fast=fast, entries=("off",))
        expected = await run_events(reference, events, None if "replayed" in harness.results else loss_index)
        assert output == expected, (seed, harness.results, loss_index, events)
    assert results["replayed"] > sessions // 4
    assert results["mismatched"]


async def test_sessions_are_not_recorded_if_replay_is_off() -> None:
    async with ReplayHarness(entries=("off",)) as harness:
        await harness.run("begin", INSERT)
        assert harness.session.exchange.record is None
        await harness.fail_over()
        assert sqlstates(await harness.run("commit")) == ["57P01"]
        assert not harness.results


@pytest.mark.parametrize("value", ["on", True, "app,", "app*", "app@", "*@shop", [7]])
def test_invalid_policy_value_is_rejected_with_an_example(value: object) -> None:
    with pytest.raises(ConfigurationError, match="such as app,@shop"):
        Policy().with_changes({"transaction_replay": value})


def test_policy_requires_commit_tracking() -> None:
    with pytest.raises(ConfigurationError, match="should be empty while commit_tracking is false"):
        Policy(transaction_replay=("app",)).with_changes({"commit_tracking": False})


async def test_recording_stays_on_the_fast_path() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT, extended("select 1"))
        assert (harness.fast_batches, harness.fallbacks) == (3, 0)
        await harness.fail_over()
        assert await harness.run("commit") == COMMITTED


async def test_interrupted_session_does_not_count_as_idle() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        await harness.crash()
        assert harness.session.take_held_input() is None
        await harness.promote()
        assert await harness.run("commit") == COMMITTED
        assert harness.session.take_held_input() == b""


async def test_client_that_disconnects_while_held_leaves_no_replay() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        harness.start("commit")
        await harness.crash()
        harness.disconnect_client()
        await harness.promote()
        assert not harness.new_backends


# The first attempt can never commit.


@pytest.mark.parametrize("requests", [["begin", INSERT, "commit"], ["begin", INSERT, extended("commit")]])
@pytest.mark.parametrize(
    ("outcome", "results"),
    [
        (TransactionOutcome.ABORTED, {"replayed": 1}),
        (TransactionOutcome.UNKNOWN, {"outcome_unknown": 1}),
        (TransactionOutcome.COMMITTED, {}),
    ],
)
async def test_pending_commit_is_replayed_only_if_it_is_proved_undone(
    requests: list[str | bytes], outcome: TransactionOutcome, results: dict[str, int]
) -> None:
    async with ReplayHarness() as harness:
        harness.outcome = outcome
        await harness.run(*requests[:-1])
        harness.start(requests[-1])
        output = await harness.fail_over()
        assert harness.results == results
        assert harness.sent_after_crash.count(INSERT.encode()) == (outcome is TransactionOutcome.ABORTED)
        assert outcome is not TransactionOutcome.ABORTED or not sqlstates(output)


@pytest.mark.parametrize("sql", [f"begin; {INSERT}; commit", "select writes()", "call p()", extended("call p()")])
async def test_untracked_commit_is_not_replayed(sql: str | bytes) -> None:
    async with ReplayHarness() as harness:
        harness.start(sql)
        await assert_not_replayed(harness, "outcome_unknown", "08007")


async def test_commit_in_the_middle_of_a_record_is_not_repeated() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT, "commit; begin", "select 1")
        await assert_not_replayed(harness, "outcome_unknown")


async def test_complete_transactions_of_a_pipeline_are_not_repeated() -> None:
    async with ReplayHarness() as harness:
        await harness.run(m.query(INSERT) + m.query("begin") + m.query("select 2"))
        await harness.fail_over()
        assert harness.sent_after_crash == m.query("begin") + m.query("select 2")


# A newer epoch serves, and commits needed a quorum.


async def test_terminated_backend_is_not_replayed_by_a_later_failover() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin")
        harness.start(INSERT)
        harness.is_paused = True
        harness.lose()
        await harness.settle()
        assert sqlstates(bytes(harness.sink.written)) == ["57P01"]
        assert harness.results == {"no_failover": 1}


async def test_restart_in_place_is_not_a_failover() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin")
        harness.start(INSERT)
        assert sqlstates(await harness.fail_over(epoch=1)) == ["57P01"]
        assert harness.results == {"no_failover": 1}
        assert INSERT.encode() not in harness.sent_after_crash


async def test_transaction_is_not_replayed_without_a_quorum() -> None:
    async with ReplayHarness() as harness:
        harness.set_epoch(1, num_sync=0)
        await harness.run("begin", INSERT)
        await assert_not_replayed(harness, "durability")


async def test_transaction_is_not_replayed_after_lowering_synchronous_commit() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", "set local synchronous_commit = off", INSERT)
        await assert_not_replayed(harness, "durability")


async def test_canceled_statement_is_not_replayed() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin")
        harness.start(INSERT)
        harness.cancel()
        await assert_not_replayed(harness, "canceled")


@pytest.mark.parametrize(
    ("requests", "sqlstate", "result"),
    [(["begin", INSERT], "57P01", "abandoned"), (["begin", INSERT, "commit"], "40001", "canceled")],
)
async def test_cancel_request_while_held_ends_the_replay(requests: list[str], sqlstate: str, result: str) -> None:
    async with ReplayHarness() as harness:
        await harness.run(*requests[:-1])
        harness.start(requests[-1])
        await harness.crash()
        harness.cancel()
        await harness.promote()
        assert sqlstates(bytes(harness.sink.written)) == [sqlstate]
        assert (harness.results, harness.sent_after_crash) == ({result: 1}, b"")


@both_pool_modes
async def test_block_is_failed_if_only_the_parse_of_its_begin_was_sent_before_a_failed_replay(pooling: str) -> None:
    async with ReplayHarness(pooling) as harness:
        harness.start(parsed(b"", b"begin"))
        await harness.crash()
        harness.cancel()
        await harness.promote()
        harness.start(executed(b"") + m.SYNC_MESSAGE)
        await harness.settle()
        assert harness.sink.written.endswith(m.ready_for_query(m.IN_FAILED_TRANSACTION))


async def test_cancel_request_of_an_idle_client_is_ignored() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        await harness.crash()
        harness.cancel()
        await harness.promote()
        assert await harness.run("commit") == COMMITTED


# Everything matches before COMMIT is sent; otherwise the client gets the usual error.


@both_pool_modes
@pytest.mark.parametrize(
    ("old", "new"),
    [(b"\0\0\0\1x", b"\0\0\0\1y"), (b"INSERT 0 1", b"INSERT 0 2"), (b"T\0\0\0\6\0\0", b"T\0\0\0\6\0\1")],
    ids=["row", "tag", "description"],
)
@pytest.mark.parametrize("commit", ["commit", extended("commit")], ids=["simple", "extended"])
async def test_commit_is_not_sent_after_a_mismatch(pooling: str, old: bytes, new: bytes, commit: str | bytes) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run("begin", INSERT, "select 1")
        harness.start(commit)
        harness.alter_output = lambda output: output.replace(old, new)
        assert sqlstates(await harness.fail_over()) == ["40001"]
        assert harness.results == {"mismatched": 1}
        assert b"commit" not in harness.sent_after_crash
        assert all(backend.sink.is_closing() for backend in harness.new_backends)
        assert harness.endpoint.admission.limiter.in_flight == 0


async def test_different_error_code_is_a_mismatch() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", "savepoint a", "select 1/0")
        harness.alter_output = lambda output: output.replace(b"22012", b"40P01")
        assert await harness.fail_over() == b""
        assert harness.results == {"mismatched": 1}


async def test_commit_sent_while_held_waits_for_the_comparison() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT, "select 1")
        await harness.crash()
        assert await harness.run("commit") == b""
        harness.alter_output = change_row
        await harness.promote()
        assert sqlstates(bytes(harness.sink.written)) == ["57P01"]
        assert b"commit" not in harness.sent_after_crash


async def test_nothing_follows_a_begin_that_fails() -> None:
    async with ReplayHarness() as harness:
        await harness.run(m.query("begin") + m.query(INSERT))
        harness.alter_output = lambda output: output.replace(b"Z\0\0\0\5T", b"Z\0\0\0\5I")
        await harness.fail_over()
        assert harness.sent_after_crash == m.query("begin")


@pytest.mark.parametrize("requests", [["begin", INSERT, "commit"], ["begin", INSERT, extended("commit")]])
@pytest.mark.parametrize("percent", [0, 30])
async def test_replayed_commit_has_a_new_token(requests: list[str | bytes], percent: int) -> None:
    async with ReplayHarness() as harness:
        await harness.run(*requests[:-1])
        harness.start(requests[-1], percent)
        assert not sqlstates(await harness.fail_over())
        first, second = (re.findall(rb"token-\w+", backend.sink.written) for backend in harness.backends)
        assert len(first) == len(second) == 1
        assert first != second


# The session is restored as it was at BEGIN.


@both_pool_modes
async def test_statements_and_settings_are_restored_as_at_begin(pooling: str) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run("set x = 1", parsed(b"old", b"select 2") + m.SYNC_MESSAGE, "begin", "set x = 2")
        await harness.run(executed(b"old") + m.close_statement(b"old") + m.SYNC_MESSAGE, extended("select 3", b"new"))
        await harness.fail_over()
        assert harness.results == {"replayed": 1}
        sent = harness.sent_after_crash
        assert sent.index(b"set x = 1") < sent.index(b"begin") < sent.index(b"set x = 2")
        assert list(harness.session.exchange.state.prepared) == [b"new"]


@both_pool_modes
async def test_statement_prepared_in_the_transaction_survives_a_mismatch(pooling: str) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run("begin", "select 1", extended("select 3", b"new"))
        harness.alter_output = change_row
        await harness.fail_over()
        assert not sqlstates(await harness.run("rollback", executed(b"new") + m.SYNC_MESSAGE))


async def test_pinned_session_is_not_replayed() -> None:
    async with ReplayHarness() as harness:
        await harness.run("select pg_advisory_lock(1)", "begin", INSERT)
        await assert_not_replayed(harness, "session_state")


# Statements, effects and locks that rule out a replay.


@pytest.mark.parametrize(
    "sql",
    [
        *("copy t to stdout", "call p()", "do $$ begin end $$", "create table u ()", "truncate t", "select 1 into u"),
        *("prepare transaction 'a'", "commit prepared 'a'", "rollback prepared 'a'", "execute p", "listen c"),
        *("select pg_export_snapshot()", "set transaction snapshot '1-1'", "declare c cursor with hold for table t"),
        *("select dblink_exec('', '')", 'select public."dblink" /* */ (1)', "select setval('s', 1)"),
        *("select pg_logical_emit_message(false, '', '')", 'select U&"d\\0062link"()', "select 1; drop table t"),
        f"select '{'x' * 5000}', DBLINK_EXEC\n('')",
    ],
    ids=lambda sql: sql[:40],
)
def test_statement_with_lasting_or_hidden_effects_is_ineligible(sql: str) -> None:
    assert check_sql(sql.encode()) == "statement"


@pytest.mark.parametrize(
    "sql",
    ["LOCK t", "select pg_advisory_xact_lock(1)", "select pg_try_advisory_lock(1)", "table t for update skip\nlocked"],
)
def test_explicit_lock_is_ineligible(sql: str) -> None:
    assert check_sql(sql.encode()) == "lock"


@pytest.mark.parametrize(
    "sql",
    [
        *("", "/* a */ INSERT\nINTO t VALUES ('lock dblink() into')", "(select 1) for update nowait", "END;"),
        *("with a as (insert into t values (1) returning *) table a", "begin isolation level serializable"),
        f"/* a */ insert  into t values ('{'skip locked' * 500}')",
    ],
    ids=lambda sql: sql[:40],
)
def test_ordinary_statement_is_eligible(sql: str) -> None:
    assert check_sql(sql.encode()) is None


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        ("call p()", "statement"),
        (m.message(m.FUNCTION_CALL, bytes(10)), "statement"),
        (executed(b"locks") + m.SYNC_MESSAGE, "lock"),
    ],
)
async def test_transaction_with_an_ineligible_request_is_not_replayed(request_: str | bytes, reason: str) -> None:
    async with ReplayHarness() as harness:
        await harness.run(parsed(b"locks", b"select 1 for update skip locked") + m.SYNC_MESSAGE, "begin", request_)
        await assert_not_replayed(harness, reason)


@pytest.mark.parametrize(("effect", "reason"), [(Effect.LOCKS, "lock"), (Effect.UNKNOWN, "catalog")])
@pytest.mark.parametrize("role", ["app", "other"])
async def test_unproven_transaction_is_replayed_only_for_a_listed_role(effect: Effect, reason: str, role: str) -> None:
    async with ReplayHarness(entries=(role,)) as harness:
        harness.effect = effect
        await harness.run("begin", INSERT)
        await harness.fail_over()
        assert harness.results == {"replayed" if role == "app" else reason: 1}
        assert (INSERT.encode() in harness.sent_after_crash) == (role == "app")


async def test_loss_of_a_row_lock_is_reported_without_waiting_for_a_primary() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", "select 1 for update")
        await harness.crash()
        assert harness.results == {"lock": 1}


@pytest.mark.parametrize("effect", Effect)
async def test_untracked_commit_succeeds_only_if_the_block_has_only_read(effect: Effect) -> None:
    async with ReplayHarness(entries=("app",)) as harness:
        harness.effect = effect
        await harness.run("begin", "select 1")
        harness.start("commit")
        output = await harness.fail_over()
        assert output == COMMITTED if effect is Effect.READS else sqlstates(output) == ["08007"]


@both_pool_modes
@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("is_extended", [False, True])
async def test_pending_end_of_a_reading_block_survives_a_mismatch(pooling: str, end: str, is_extended: bool) -> None:
    async with ReplayHarness(pooling) as harness:
        harness.effect = Effect.READS
        await harness.run("begin", "select 1")
        harness.start(extended(end) if is_extended else end)
        harness.alter_output = change_row
        assert (await harness.fail_over()).endswith(end.upper().encode() + b"\0" + m.ready_for_query(m.IDLE))


@both_pool_modes
@pytest.mark.parametrize("effect", [Effect.UNLOGGED, Effect.LOCKS, Effect.UNKNOWN])
@pytest.mark.parametrize("end", ["commit", "rollback"])
async def test_unproven_block_gets_an_error_however_it_ends(pooling: str, effect: Effect, end: str) -> None:
    async with ReplayHarness(pooling) as harness:
        harness.effect = effect
        await harness.run("set holdfast.survivable_errors = off", "begin", "select 1")
        await harness.fail_over()
        assert sqlstates(await harness.run(end)) == ["57P01"]
        assert b"select 1" not in harness.sent_after_crash


@both_pool_modes
@pytest.mark.parametrize(("effect", "sql"), [(Effect.READS, "select 1"), (Effect.WRITES, "commit")])
@pytest.mark.parametrize("message", [m.close_statement(b"old"), parsed(b"end", b"rollback")], ids=["close", "parse"])
async def test_deferred_error_outlasts_a_message_that_needs_a_server(
    pooling: str, effect: Effect, sql: str, message: bytes
) -> None:
    async with ReplayHarness(pooling) as harness:
        harness.effect = effect
        await harness.run("begin", "select 1")
        harness.alter_output = change_row
        await harness.fail_over()
        assert not sqlstates(await harness.run(message + m.SYNC_MESSAGE))
        assert sqlstates(await harness.run(sql)) == ["57P01"]


async def test_partly_delivered_result_is_not_replayed() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin")
        harness.start("select 100", 50)
        await assert_not_replayed(harness, "partial_result")


# One attempt, through admission and quarantine, within limits.


async def test_transaction_is_replayed_only_once() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        await harness.fail_over()
        await harness.fail_over(epoch=3)
        assert sqlstates(await harness.run("commit")) == ["57P01"]
        await harness.run("begin", INSERT)
        await harness.fail_over(epoch=4)
        assert harness.results == {"replayed": 2, "already_replayed": 1}


@both_pool_modes
async def test_failure_during_the_replay_reports_the_first_loss(pooling: str) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run("begin", INSERT)
        harness.start("commit")
        harness.alter_output = lambda output: b"" if b"INSERT" in output else output
        assert await harness.fail_over() == b""
        assert sqlstates(await harness.fail_over(epoch=3)) == ["40001"]
        assert (harness.results, harness.new_backends) == ({"abandoned": 1}, [])


async def test_replayed_commit_that_is_lost_again_is_resolved_again() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        harness.start("commit")
        harness.alter_output = lambda output: b"" if b"COMMIT" in output else output
        assert await harness.fail_over() == b""
        harness.outcome = TransactionOutcome.COMMITTED
        assert await harness.fail_over(epoch=3) == COMMITTED


@both_pool_modes
@pytest.mark.parametrize("requests", [["begin", INSERT], ["begin", INSERT, "commit"]])
@pytest.mark.parametrize("is_admitted", [True, False])
async def test_replay_waits_for_admission(pooling: str, requests: list[str], is_admitted: bool) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run(*requests[:-1])
        harness.start(requests[-1])
        harness.close_admission()
        assert await harness.fail_over() == b""
        assert harness.sent_after_crash == b""
        harness.open_admission() if is_admitted else harness.time_out_wait()
        await harness.settle()
        assert harness.results == {"replayed" if is_admitted else "abandoned": 1}
        usual_error = "40001" if "commit" in requests else "57P01"
        assert sqlstates(bytes(harness.sink.written)) == ([] if is_admitted else [usual_error])


@pytest.mark.parametrize("quarantined", [INSERT, "select 1"], ids=["answered", "pending"])
async def test_quarantined_statement_is_not_replayed(quarantined: str) -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        harness.start("select 1")
        harness.quarantine(quarantined.encode(), QuarantineState.REFUSED)
        assert sqlstates(await harness.fail_over()) == ["57P01"]
        assert quarantined.encode() not in harness.sent_after_crash
        assert not sqlstates(await harness.run("rollback"))


@pytest.mark.parametrize("is_pending", [False, True])
async def test_long_transaction_is_not_replayed(is_pending: bool) -> None:
    async with ReplayHarness() as harness:
        harness.start(f"begin; {INSERT}")
        harness.session.exchange.sent_s -= 6
        if not is_pending:
            await harness.settle()
        await assert_not_replayed(harness, "duration")


async def test_silence_of_a_lost_primary_is_no_execution_time() -> None:
    async with ReplayHarness() as harness:
        harness.start(f"begin; {INSERT}")
        harness.session.exchange.sent_s -= 15
        harness.endpoint.commit_tracker.sampled_s = harness.session.exchange.sent_s + 1
        await harness.crash()
        await harness.promote()
        assert sqlstates(bytes(harness.sink.written) + await harness.run("commit")) == []


async def test_idle_time_does_not_count_as_execution() -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        harness.session.exchange.sent_s -= 6
        harness.queue_server_output(replace(m.error("57P02", "crash"), severity="WARNING").encode(m.NOTICE))
        await harness.settle()
        await harness.fail_over()
        assert harness.results == {"replayed": 1}


@pytest.mark.parametrize("sql", ["select 6000", f"select '{'x' * 66_000}'"], ids=["response", "request"])
async def test_large_transaction_is_not_replayed(sql: str) -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", sql)
        assert harness.endpoint.replays.memory.used_bytes == 0
        await assert_not_replayed(harness, "size")


async def test_transaction_is_not_recorded_beyond_the_memory_limit() -> None:
    async with ReplayHarness() as harness:
        harness.endpoint.replays.memory.limit_bytes = 1000
        await harness.run("begin", "select 100")
        await assert_not_replayed(harness, "memory")
