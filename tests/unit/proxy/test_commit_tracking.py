"""Commit tracking is invisible to clients, and resolves a commit whose response was lost."""

import asyncio
import random
from typing import Any

import pytest

from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.commit_tracker import CommitTracker
from holdfast.proxy.endpoint.token_source import TokenSource
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.routing.router import Routing
from tests.support.proxy.session_harness import SessionHarness

TEXTS = (
    b"select 1",
    b"select 3",
    b"insert into t values (1)",
    b"  insert into t values (2);",
    b"/* hint */ insert into t values (3)",
    b"insert into t values (1/0)",
    b"insert into t values (1); insert into t values (2)",
    b"begin; insert into t values (1); commit",
    b"begin",
    b"commit",
    b"end",
    b"commit; begin",
    b"commit work",
    b"rollback",
    b"savepoint a",
    b"rollback to a",
    b"set x = 1",
    b"deallocate all",
    b"discard all",
    b"select 1/0",
    b"notice",
    b"",
)
NAMES = (b"", b"s1")
FREE = bytes(4)
Sent = tuple[bytes, int]
SESSIONS = 300


def parsed(name: bytes, sql: bytes) -> bytes:
    return m.message(m.PARSE, name + b"\0" + sql + b"\0\0\0")


def executed(name: bytes, portal: bytes = b"", most: bytes = FREE) -> bytes:
    bound = m.message(m.BIND, portal + b"\0" + name + b"\0" + bytes(6))
    return bound + m.message(m.DESCRIBE, b"P" + portal + b"\0") + m.message(m.EXECUTE, portal + b"\0" + most)


def random_message(rng: random.Random) -> bytes:
    name = rng.choice(NAMES)
    match rng.randrange(8):
        case 0:
            return m.message(m.FLUSH)
        case 1:
            return m.message(m.CLOSE, b"Ss1\0")
        case 2 | 3:
            return executed(name, rng.choice((b"", b"p")), rng.choice((FREE, b"\0\0\0\1")))
        case _:
            return parsed(name, rng.choice(TEXTS)) + executed(name)


def random_batch(rng: random.Random) -> bytes:
    return b"".join(random_message(rng) for _ in range(rng.choice((1, 1, 1, 2, 3)))) + m.SYNC_MESSAGE


def random_session(rng: random.Random) -> list[Sent]:
    """Return random requests, each with the percentage of pending responses that arrives before the next."""
    found = []
    for _ in range(rng.randrange(1, 9)):
        data = m.query(rng.choice(TEXTS)) if rng.random() < 0.6 else random_batch(rng)
        if rng.random() < 0.3:
            found.append((m.query("begin"), 100))
            found.append((m.query(rng.choice(TEXTS[2:7])), 100))
            data = rng.choice((data, m.query("commit"), EXTENDED_COMMIT))
        if rng.random() < 0.1:
            data += random_batch(rng)
        found.append((data, rng.choice((100, 100, 100, 40, 0))))
    return found


EXTENDED_COMMIT = parsed(b"", b"commit") + executed(b"") + m.SYNC_MESSAGE
EXTENDED_INSERT = parsed(b"", b"insert into t values (1)") + executed(b"") + m.SYNC_MESSAGE


def run_session(pooling: str, events: list[Sent], *, tracking: bool, fast: bool) -> tuple[bytes, dict[str, Any], int]:
    """Return the client's output, the final session state, and the number of tokens sent to the server."""
    harness = SessionHarness(pooling, fast=fast, tracking=tracking)
    try:
        for data, percent in events:
            harness.send(data, 0)
            harness.observe()
            harness.answer(percent)
        for _ in range(3):
            harness.observe()
            harness.answer(100)
        written = b"".join(bytes(backend.sink.written) for backend in harness.backends)
        return bytes(harness.sink.written), harness.dump_state(), written.count(b'["token-')
    finally:
        harness.close()


def compare(pooling: str, events: list[Sent], *, fast: bool) -> int:
    plain, knows, none = run_session(pooling, events, tracking=False, fast=fast)
    tracked, also_knows, tokens = run_session(pooling, events, tracking=True, fast=fast)
    assert tracked == plain
    for name in (
        "queue",
        "copying",
        "pending",
        "settings",
        "prepared",
        "pins",
        "uncommitted",
        "admission",
        "flags",
        "waits",
    ):
        assert also_knows[name] == knows[name], name
    assert not none
    return tokens


AT_LEAST: list[list[Sent]] = [
    [(m.query("insert into t values (1)"), 100)],
    [(EXTENDED_INSERT, 100), (EXTENDED_INSERT, 100)],
    [(m.query("begin"), 100), (m.query("insert into t values (1)"), 100), (m.query("commit"), 100)],
    [(m.query("begin"), 100), (m.query("select 1/0"), 100), (m.query("commit"), 100)],
]


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_client_output_is_identical_with_and_without_commit_tracking(pooling: str, fast: bool) -> None:
    tokens = 0
    for seed in range(SESSIONS):
        session = AT_LEAST[seed] if seed < len(AT_LEAST) else random_session(random.Random(seed))
        try:
            tokens += compare(pooling, session, fast=fast)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {session}") from error
    assert tokens > SESSIONS // 3


class FixedOutcomeTracker(CommitTracker):
    """Commit tracker that resolves every token to the same outcome."""

    def __init__(self, routing: Routing, outcome: TransactionOutcome) -> None:
        super().__init__(routing)
        self.is_enabled, self.outcome = True, outcome

    async def resolve_outcome(self, token: CommitToken, timeout_ms: int) -> TransactionOutcome:
        return self.outcome


async def lose(events: list[bytes], percent: int, outcome: TransactionOutcome) -> tuple[bytes, SessionHarness]:
    """Lose the server after ``percent`` of the last response; return what the client receives from then on."""
    harness = SessionHarness("session", fast=True, tracking=True)

    harness.endpoint.commit_tracker = FixedOutcomeTracker(harness.endpoint.routing, outcome)
    for data in events[:-1]:
        harness.send(data, 0)
        harness.observe()
        harness.answer(100)
    harness.send(events[-1], 0)
    harness.observe()
    harness.answer(percent)
    told = len(harness.sink.written)
    harness.lose()
    waiting = harness.session._wait_task
    if waiting is not None:
        await waiting
    run_session = bytes(harness.sink.written[told:])
    harness.close()
    await asyncio.sleep(0)
    return run_session, harness


COMMITTED = m.message(m.COMMAND_COMPLETE, b"COMMIT\0")
READY = m.ready_for_query(m.IDLE)
BLOCK = [m.query("begin"), m.query("insert into t values (1)"), m.query("commit")]


async def test_lost_commit_is_answered_with_its_resolved_outcome() -> None:
    assert (await lose(BLOCK, 0, TransactionOutcome.COMMITTED))[0] == COMMITTED + READY
    undone, harness = await lose(BLOCK, 0, TransactionOutcome.ABORTED)
    assert b"C40001\0" in undone
    assert undone.endswith(READY)
    assert (harness.endpoint.counters.transactions_lost, harness.endpoint.counters.outcomes_unknown) == (1, 0)
    unknown, harness = await lose(BLOCK, 0, TransactionOutcome.UNKNOWN)
    assert b"C08007\0" in unknown
    assert harness.endpoint.counters.outcomes_unknown == 1


RETURNING = b"insert into t values (1) returning n"
AUTOCOMMITS = {"Query": m.query(RETURNING), "Execute": parsed(b"", RETURNING) + executed(b"") + m.SYNC_MESSAGE}


@pytest.mark.parametrize("statement", AUTOCOMMITS.values(), ids=list(AUTOCOMMITS))
async def test_lost_write_outside_a_block_is_answered_with_its_outcome(statement: bytes) -> None:
    whole, _, _ = run_session("session", [(statement, 100)], tracking=False, fast=False)
    output, harness = await lose([statement], 95, TransactionOutcome.COMMITTED)
    assert harness.sink.written == whole
    assert b"INSERT 0 1" in output
    assert b"CVC001\0" in (await lose([statement], 0, TransactionOutcome.COMMITTED))[0]
    for outcome, sqlstate in ((TransactionOutcome.ABORTED, b"C40001"), (TransactionOutcome.UNKNOWN, b"C08007")):
        output, harness = await lose([statement], 95, outcome)
        assert sqlstate in output
        assert b"INSERT 0 1" not in harness.sink.written


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
@pytest.mark.parametrize("statement", AUTOCOMMITS.values(), ids=list(AUTOCOMMITS))
async def test_client_sees_nothing_of_a_write_before_its_commit(statement: bytes, fast: bool) -> None:
    harness = SessionHarness("session", fast=fast, tracking=True)
    try:
        before = len(harness.sink.written)
        harness.send(statement, 0)
        harness.observe()
        while harness.backends[0].pending:
            assert len(harness.sink.written) == before
            harness.answer(10 if len(harness.backends[0].pending) > 10 else 100)
        assert harness.sink.written.endswith(READY)
    finally:
        harness.close()


async def test_settings_of_a_lost_transaction_are_kept_only_if_it_committed() -> None:
    session = [*BLOCK[:-1], m.query("set x = 1"), m.query("commit")]
    _, harness = await lose(session, 0, TransactionOutcome.COMMITTED)
    assert list(harness.session.exchange.state.settings) == ["x"]
    _, harness = await lose(session, 0, TransactionOutcome.ABORTED)
    assert not harness.session.exchange.state.settings


async def test_statement_prepared_by_a_resolved_commit_is_kept() -> None:
    commit = parsed(b"s1", b"commit") + executed(b"s1") + m.SYNC_MESSAGE
    output, harness = await lose([*BLOCK[:-1], commit], 0, TransactionOutcome.COMMITTED)
    assert output.startswith(m.message(m.PARSE_COMPLETE))
    assert harness.session.exchange.state.prepared[b"s1"] == parsed(b"s1", b"commit")


async def test_resolved_commit_that_pins_the_session_ends_it() -> None:
    session = [*BLOCK[:-1], m.query("listen c"), m.query("commit")]
    output, _ = await lose(session, 0, TransactionOutcome.COMMITTED)
    assert output.startswith(COMMITTED + READY)
    assert b"C57P01\0" in output
    output, _ = await lose(session, 0, TransactionOutcome.ABORTED)
    assert output.endswith(READY)


def test_token_from_before_a_crash_is_no_lower_bound_for_new_connections() -> None:
    source = TokenSource()
    source.record_token_row(1, b"\0\0\0\x08" + (900).to_bytes(8, "big"), 10.0)
    assert source.issue_token("token", 1, 7, 5.0)[2] == 900
    assert source.issue_token("token", 1, 8, 20.0)[2] == 0  # opened after the crash
    source.record_token_row(1, b"\0\0\0\x08" + (200).to_bytes(8, "big"), 30.0)
    source.record_token_row(1, b"\0\0\0\x08" + (950).to_bytes(8, "big"), 11.0)  # read late from an old connection
    assert source.issue_token("token", 1, 8, 20.0)[2] == 200


async def test_commit_with_a_named_parse_can_leave_the_fast_path() -> None:
    harness = SessionHarness("session", fast=True, tracking=True)
    try:
        for data in BLOCK[:-1]:
            harness.send(data, 0)
            harness.observe()
            harness.answer(100)
        harness.send(parsed(b"s1", b"commit") + executed(b"s1") + m.SYNC_MESSAGE, 0)
        harness.fall_back()
        harness.observe()
        harness.answer(100)
        assert harness.sink.written.endswith(COMMITTED + READY)
    finally:
        harness.close()


async def test_batch_whose_sync_was_discarded_does_not_affect_the_next() -> None:
    harness = SessionHarness("session", fast=True, tracking=True)
    try:
        harness.send(m.query("begin; insert into t values (1)"), 0)
        harness.observe()
        harness.answer(100)
        harness.session.get_commit_tracking()._batch.has_transaction_end = True
        harness.send(EXTENDED_COMMIT, 0)
        harness.fall_back()
        assert any(response.token is not None for response in harness.session.exchange.queue.pending())
        harness.observe()
        harness.answer(100)
        assert harness.sink.written.endswith(COMMITTED + READY)
    finally:
        harness.close()


def build_token_source(latency_s: float) -> TokenSource:
    """Return a source that has seen a commit every second until the time 200."""
    source = TokenSource()
    for sent_s in range(100, 200):
        source.record_commit(sent_s, sent_s + latency_s)
    assert source.last_commit_s == pytest.approx(199 + latency_s)
    return source


def test_responses_that_are_read_late_do_not_delay_the_last_commit() -> None:
    source = build_token_source(0.002)
    for _ in range(4):
        source.record_commit(200, 200.3)
    assert 200 < source.last_commit_s < 200.03


def test_slow_statement_counts_near_its_end() -> None:
    source = build_token_source(0.002)
    source.record_commit(200, 230)
    assert source.last_commit_s == 229.5


def test_last_commit_follows_a_latency_that_has_grown() -> None:
    source = build_token_source(0.002)
    for sent_s in range(200, 225):
        source.record_commit(sent_s, sent_s + 0.5)
    assert source.last_commit_s == pytest.approx(224.5)


def test_token_does_not_reveal_its_neighbors() -> None:
    source = TokenSource()
    numbers = [int(source.issue_token("token", 1, 7, 0.0)[0].split(b"-")[1], 16) for _ in range(4)]
    assert max(numbers) - min(numbers) > 2**40
