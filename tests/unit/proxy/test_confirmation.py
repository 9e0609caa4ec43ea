"""The verification of responses that may report a commit, and the record of acknowledged and abandoned commits."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.model.client_response import InterruptedCommits
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS
from holdfast.core.sql.readonly import TEXT_BYTES_MAX, is_read_only
from holdfast.proxy.endpoint.commit_verifier import SLOW_COMMIT_S, CommitRequirement
from holdfast.proxy.session.confirmation import choose_requirement
from tests.support.proxy.session_harness import SessionHarness
from tests.unit.proxy.test_commit_tracking import batch, exchange


def choose_for_slow(sql: bytes, *, is_in_block: bool) -> CommitRequirement | None:
    with closing(SessionHarness("session", fast=True)) as harness:
        if is_in_block:
            harness.send(m.query(b"begin"), 0)
            harness.session.on_server_data(
                m.message(m.COMMAND_COMPLETE, b"BEGIN\0") + m.ready_for_query(m.IN_TRANSACTION)
            )
        harness.send(m.query(sql), 0)
        harness.endpoint.routing.cluster_state = Mock(region=None, committed=Mock(quorum=Mock(num_sync=1)))
        harness.session.exchange.sent_s -= SLOW_COMMIT_S
        return choose_requirement(harness.session.exchange, harness.session.links)


@pytest.mark.parametrize("sql", [b"UPDATE t SET a = 1;", b"\n insert into t values (1)", b"select f()"])
async def test_slow_write_is_verified_only_outside_a_block(sql: bytes) -> None:
    assert choose_for_slow(sql, is_in_block=True) is None
    assert choose_for_slow(sql, is_in_block=False) is CommitRequirement.BEST_EFFORT


@pytest.mark.parametrize(
    "sql",
    [
        b"commit",
        b"END;",
        b"commit and chain",
        b"prepare transaction 'a'",
        b"/* update */ commit",
        b"update t set a = 1; commit",
        b"update t set a = 1;\ncommit; begin;",
    ],
)
async def test_slow_statement_that_can_end_a_block_is_verified(sql: bytes) -> None:
    assert choose_for_slow(sql, is_in_block=True) is CommitRequirement.BEST_EFFORT


@pytest.mark.parametrize(
    "sql",
    [
        b"select a from t where b = 17 and c in (2,3);",
        b"select md5('a')",
        b"select md6('a')",
        b"select a, 7into t",
        b"select $a2$ $a3$ $a2$, f(4), $a3$ $a2$ $a3$",
        b"with w as (delete from t where a = 5) select 6",
        b"select a from t where b = " + b"9" * TEXT_BYTES_MAX,
        b"select a from t".ljust(TEXT_BYTES_MAX),
    ],
    ids=lambda sql: sql[:30].decode(),
)
async def test_slow_statement_is_exempt_exactly_if_it_only_reads(sql: bytes) -> None:
    assert (choose_for_slow(sql, is_in_block=False) is None) == is_read_only(sql)


INSERT = "insert into t values (1)"


class Clock:
    """Replacement for the monotonic clock and for Unix time."""

    now_s = 1000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    replacement = Clock()
    monkeypatch.setattr(time, "monotonic", lambda: replacement.now_s)
    monkeypatch.setattr(time, "time", lambda: replacement.now_s)
    return replacement


@pytest.fixture
async def harness(clock: Clock) -> AsyncIterator[SessionHarness]:
    """Yield a session on the general path, in epoch 1 of a cluster with synchronous replication."""
    with closing(SessionHarness("session", fast=False, tracking=True)) as created:
        created.endpoint.routing.cluster_state = Mock(epoch=1, region=None, committed=Mock(quorum=Mock(num_sync=1)))
        yield created


def begin_verifications(harness: SessionHarness) -> list[Callable[[bool], None]]:
    """Let the session hide warnings, and return the list that receives the callback of each verification."""
    callbacks: list[Callable[[bool], None]] = []

    def verify(*arguments: Any) -> bool:
        callbacks.append(arguments[-1])
        return True

    harness.session.exchange.requests.add_commit_flags(HIDES_WARNINGS)
    harness.endpoint.commit_verifier.verify = verify  # type: ignore[method-assign,assignment]
    return callbacks


@pytest.mark.parametrize(
    ("earlier", "request_", "is_verified"),
    [
        ([], INSERT, True),
        ([], batch("select 1", "select f()"), True),
        (["begin", INSERT], "commit", True),
        ([], "select 1", False),
        ([], batch("select 1"), False),
        ([], "insert into t values (1/0)", False),
        (["begin"], INSERT, False),
    ],
)
async def test_only_the_report_of_a_commit_waits_for_verification(
    harness: SessionHarness, earlier: list[str], request_: str | bytes, is_verified: bool
) -> None:
    exchange(harness, *earlier)
    callbacks = begin_verifications(harness)
    assert bool(exchange(harness, request_)) is not is_verified
    assert len(callbacks) == is_verified
    if is_verified:
        callbacks.pop()(True)
    assert harness.session.exchange.queue.is_between_statements

    exchange(harness, "rollback; begin")
    while callbacks:
        callbacks.pop()(True)
    assert exchange(harness, INSERT), "the earlier commit has no effect on it"


async def test_output_that_arrives_during_a_verification_needs_another(harness: SessionHarness) -> None:
    callbacks = begin_verifications(harness)
    assert not exchange(harness, "call p()")
    harness.queue_server_output(m.parameter_status("x", "z"))
    harness.answer(100)
    callbacks.pop()(True)
    assert (len(callbacks), harness.session.delivery.is_unconfirmed) == (1, True)


@pytest.mark.parametrize(
    ("requests", "is_commit"),
    [
        ([INSERT], True),
        (["begin", INSERT, "commit"], True),
        (["begin", "select f()", "commit"], True),
        (["select 1"], False),
        (["begin", INSERT], False),
        (["begin", INSERT, "rollback"], False),
        ([f"{INSERT}; select 1/0"], False),
    ],
)
async def test_only_the_commit_of_a_write_is_recorded(
    harness: SessionHarness, clock: Clock, requests: list[str], is_commit: bool
) -> None:
    tracker = harness.endpoint.commit_tracker
    exchange(harness, *requests)
    expected_s = clock.now_s if is_commit else 0
    assert (tracker.first_commit_s, tracker.last_commit_s) == (expected_s, expected_s)
    clock.now_s += 10
    tracker.first_commit_s = 0
    exchange(harness, "select 1")
    assert (tracker.first_commit_s, tracker.last_commit_s) == (0, expected_s)


async def test_withheld_commit_counts_from_its_arrival(harness: SessionHarness, clock: Clock) -> None:
    tracker = harness.endpoint.commit_tracker
    callbacks = begin_verifications(harness)
    for arrived_s in (1010, 1020):
        tracker.first_commit_s = 0
        clock.now_s = arrived_s
        exchange(harness, INSERT)
        clock.now_s += 5
        callbacks.pop()(True)
        assert (tracker.first_commit_s, tracker.last_commit_s) == (arrived_s + 5, arrived_s)


@pytest.mark.parametrize("epoch", [1, 2])
@pytest.mark.parametrize(
    ("earlier", "unanswered", "recorded"),
    [
        (["begin", INSERT], "commit", "token"),
        ([], INSERT, "token"),
        ([], "call p()", "database"),
        ([], batch("select 1", "select f()"), "database"),
        ([], "select 1", None),
        ([], batch("select 1"), None),
        (["begin"], INSERT, None),
        ([INSERT], b"", None),
    ],
)
async def test_work_that_may_commit_after_its_client_has_left_is_recorded_when_its_epoch_ends(
    harness: SessionHarness, clock: Clock, epoch: int, earlier: list[str], unanswered: str | bytes, recorded: str | None
) -> None:
    records: list[InterruptedCommits] = []
    log = harness.endpoint.interrupted_commits
    log.record = lambda detail: records.append(InterruptedCommits.model_validate(detail))
    exchange(harness, *earlier)
    exchange(harness, unanswered, percent=0)
    harness.endpoint.routing.cluster_state.epoch = epoch  # type: ignore[union-attr,misc]
    harness.backends[0].connection.database = "app"
    harness.disconnect_client()
    log.flush()
    assert bool(records) == (epoch == 2 and recorded is not None)
    log.release_abandoned()
    log.flush()
    expected = {"token": [(1, ["disconnected"], {})], "database": [(1, [], {"app": (0, 1_000_000)})], None: []}
    assert [(r.commit_epoch, list(r.tokens.values()), r.untracked) for r in records] == expected[recorded]


async def test_work_on_a_standby_is_not_recorded(harness: SessionHarness) -> None:
    log = harness.endpoint.interrupted_commits
    log.record = Mock(side_effect=AssertionError)
    exchange(harness, "call p()", percent=0)
    server = harness.backends[0].connection
    server.target = replace(server.target, is_primary=False)
    harness.disconnect_client()
    log.release_abandoned()
    log.flush()
