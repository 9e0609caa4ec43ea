"""Commit tracking is invisible to clients, and resolves a commit whose response was lost."""

import asyncio
import random
from contextlib import closing
from typing import Any

import pytest

from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.commit_tracker import CommitTracker
from holdfast.proxy.protocol.commit_tracking import EMIT_TOKEN_SQL
from holdfast.proxy.protocol.connection_loss import classify_connection_loss
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.protocol.stateful_objects import NOTIFIES, WRITES_REMOTELY, Hazards
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.commit_tracking import is_committing, may_have_untracked_effects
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


INSERT = "insert into t values (1)"
WRITTEN = ["begin", INSERT]
PREPARED_COMMIT = parsed(b"s1", b"commit") + m.SYNC_MESSAGE
FLUSH = m.message(m.FLUSH)
Request = str | bytes
"""The text of a simple query, or messages."""


def batch(*texts: str, end: bytes = m.SYNC_MESSAGE) -> bytes:
    return b"".join(parsed(b"", text.encode()) + executed(b"") for text in texts) + end


def exchange(harness: SessionHarness, *requests: Request, percent: int = 100) -> bytes:
    """Send each request and deliver ``percent`` of its response. Return what the client has received meanwhile."""
    start = len(harness.sink.written)
    for request in requests:
        harness.send(m.query(request) if isinstance(request, str) else request, 0)
        harness.observe()
        harness.answer(percent)
    return bytes(harness.sink.written[start:])


def observe_token(harness: SessionHarness, request: Request) -> str | None:
    """Send a request, and return the form of the token with which its commit could be resolved."""
    start = len(harness.backends[0].sink.written)
    exchange(harness, request, percent=0)
    harness.fall_back()
    sent = harness.backends[0].sink.written[start:]
    token = classify_connection_loss(harness.session.exchange.queue).token
    if token is None:
        return None
    assert sent.count(b'["token-') == sent.count(token.text.encode()) == 1
    return "conditional" if EMIT_TOKEN_SQL in sent else "forced" if b"pg_logical_emit_message" in sent else "call"


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
@pytest.mark.parametrize(
    ("earlier", "request_", "form"),
    [
        (WRITTEN, "commit", "call"),
        (WRITTEN, batch("commit"), "call"),
        ([PREPARED_COMMIT, *WRITTEN], executed(b"s1") + m.SYNC_MESSAGE, "call"),
        (WRITTEN, batch("select 1", "commit"), "forced"),
        (["begin", "select f()"], "commit", "conditional"),
        (["begin", "select f()"], batch("commit"), "conditional"),
        (["begin"], batch(INSERT, "commit"), "conditional"),
        (["begin"], batch("set x = 1", "commit"), "conditional"),
        (["begin"], batch("notify jobs", "select 1", "commit"), "forced"),
        (["begin", "select 1"], "commit", None),
        (["begin", "select 1"], batch("commit"), None),
        (["begin", "select f()"], "select f()", None),
        ([*WRITTEN, "select 1/0"], "commit", None),
        (WRITTEN, "commit and chain", None),
        (WRITTEN, batch("commit", INSERT), None),
        (WRITTEN, batch("rollback", INSERT, "commit"), None),
        (["listen jobs", *WRITTEN], "commit", None),
        ([], INSERT, "conditional"),
        ([], batch(INSERT, INSERT), "conditional"),
        ([], batch("insert into t values ($1)"), "conditional"),
        ([], "insert into t values (pg_notify('jobs', ''))", "forced"),
        ([], batch(INSERT, "insert into t values (pg_notify('jobs', ''))"), "forced"),
        ([], "insert into t values ($1)", None),
        ([], batch(INSERT, "call p()"), None),
        ([], batch(INSERT, end=m.query(INSERT)), None),
        ([], batch(INSERT, "commit"), None),
        (["listen jobs"], INSERT, None),
    ],
)
async def test_commit_gets_the_cheapest_token_that_covers_all_of_its_work(
    earlier: list[Request], request_: Request, form: str | None, fast: bool
) -> None:
    with closing(SessionHarness("session", fast=fast, tracking=True)) as harness:
        exchange(harness, *earlier)
        assert observe_token(harness, request_) == form


@pytest.mark.parametrize(
    ("earlier", "request_"),
    [
        (["begin", "select 1"], "commit"),
        (["begin", "select f()"], "select f()"),
        ([*WRITTEN, "select 1/0"], "commit"),
        (WRITTEN, "select 1"),
        (WRITTEN, PREPARED_COMMIT),
        (WRITTEN, batch("select 1/0", "set x = 1")),
        (WRITTEN, m.query("select 1") + m.query("commit")),
        (WRITTEN, m.query("select 1") + batch("commit")),
        (WRITTEN, batch("select 1") + batch("commit")),
        ([*WRITTEN, batch("select 1/0", end=FLUSH)], batch("commit")),
        ([], m.query("select 1") + batch(INSERT)),
        ([], m.SYNC_MESSAGE),
    ],
)
async def test_no_token_is_written_unless_the_next_commit_is_known(earlier: list[Request], request_: Request) -> None:
    with closing(SessionHarness("session", fast=False, tracking=True)) as harness:
        exchange(harness, *earlier, request_)
        assert b'["token-' not in harness.backends[0].sink.written


async def test_commit_is_not_tracked_if_the_server_forbids_tokens() -> None:
    with closing(SessionHarness("session", fast=False, tracking=True)) as harness:
        harness.backends[0].connection.backend_state.token_argument_count = 0
        exchange(harness, *WRITTEN)
        assert observe_token(harness, "commit") is None


@pytest.mark.parametrize(
    ("earlier", "request_", "expected"),
    [
        (WRITTEN, "commit", True),
        (WRITTEN, batch("select 1", "commit"), False),
        (["begin", "select f()"], "commit", True),
        (["begin", "select f()"], batch("commit"), True),
        (["begin"], "commit", True),
        (["begin"], batch("commit"), True),
        (WRITTEN, "select 1", False),
        (WRITTEN, m.SYNC_MESSAGE, False),
        (WRITTEN, b"", False),
        ([], INSERT, False),
        ([batch(INSERT, end=FLUSH)], m.SYNC_MESSAGE, True),
    ],
)
async def test_session_is_committing_only_if_nothing_else_executes_first(
    earlier: list[Request], request_: Request, expected: bool
) -> None:
    with closing(SessionHarness("session", fast=False, tracking=True)) as harness:
        exchange(harness, *earlier)
        exchange(harness, request_, percent=0)
        assert is_committing(harness.session.exchange) is expected


@pytest.mark.parametrize(
    ("earlier", "request_", "expected"),
    [
        (["begin", "select f()"], "commit", False),
        ([*WRITTEN, "select remote()"], "commit", True),
        (["begin", "select notifying()"], "commit", True),
        (["begin"], "select notifying()", True),
        ([*WRITTEN, "select notifying()"], "commit", False),
        ([], "select notifying()", False),
        ([], "insert into t values (notifying())", False),
    ],
)
async def test_absent_token_proves_nothing_after_a_remote_write_or_a_notification_without_xid(
    earlier: list[Request], request_: Request, expected: bool
) -> None:
    with closing(SessionHarness("session", fast=False, tracking=True)) as harness:
        untracked = Hazards({b"remote(": WRITES_REMOTELY, b"notifying(": NOTIFIES})
        harness.session.link.catalog.hazards = Hazards({}, untracked=untracked)
        exchange(harness, *earlier)
        exchange(harness, request_, percent=0)
        assert may_have_untracked_effects(harness.session.exchange, harness.session.links) is expected


@pytest.mark.parametrize(("earlier", "request_"), [(WRITTEN, "commit"), ([], INSERT)])
async def test_resolved_simple_query_drops_the_unnamed_statement(earlier: list[str], request_: str) -> None:
    requests = [*map(m.query, earlier), parsed(b"", b"select 1") + m.SYNC_MESSAGE, m.query(request_)]
    _, harness = await lose(requests, 0 if earlier else 95, TransactionOutcome.COMMITTED)
    assert not harness.session.exchange.state.prepared
