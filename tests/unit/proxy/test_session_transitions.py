"""Rare session states: permits and connections are kept or released correctly, and no wait lasts forever."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.admin.session import AdminConsole, ConsoleSession
from holdfast.proxy.admission.quarantine import QuarantinePermit
from holdfast.proxy.session.decisions import Wait
from tests.support.proxy.session_harness import SessionHarness
from tests.unit.proxy.test_commit_tracking import executed, parsed

SUSPECT = b"select 1"
QUERY = m.query(SUSPECT)
READY = m.ready_for_query(m.IDLE)


@asynccontextmanager
async def open_harness(pooling: str, *, tracking: bool = False) -> AsyncIterator[SessionHarness]:
    harness = SessionHarness(pooling, fast=True, tracking=tracking)
    try:
        yield harness
    finally:
        harness.disconnect_client()
        harness.close()
        await asyncio.sleep(0)


def start_probation(harness: SessionHarness) -> QuarantinePermit:
    """Put the statement on probation, and let another session run it."""
    harness.quarantine(SUSPECT, QuarantineState.PROBATION)
    other = QuarantinePermit()
    permit = harness.endpoint.admission.create_permit(StartupMessage(0, {"user": "app"}, ()))
    assert (
        harness.endpoint.quarantine.request_admission(
            other, SUSPECT, harness.session.login, permit, may_wait=True, is_executed=True
        )
        is None
    )
    return other


def in_probation(harness: SessionHarness) -> object:
    """Return the number of executions that the quarantine has admitted."""
    return {entry["id"]: entry["in_flight"] for entry in harness.endpoint.quarantine.status()}[fingerprint(SUSPECT).id]


async def yield_to_loop() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def count_sent(harness: SessionHarness, data: bytes) -> int:
    """Return how often ``data`` was sent to any server."""
    return sum(bytes(backend.sink.written).count(data) for backend in harness.backends)


async def test_query_queued_for_probation_keeps_its_turn_when_server_is_lost() -> None:
    async with open_harness("session") as harness:
        other = start_probation(harness)
        harness.send(QUERY, 0)
        await yield_to_loop()
        harness.lose()
        assert harness.endpoint.quarantine.status()[0]["waiting"] == 1
        harness.endpoint.quarantine.release(other)
        await yield_to_loop()
        assert in_probation(harness) == 1, "and waits for a server now"
        harness.attach()
        assert count_sent(harness, QUERY) == 1
        harness.observe()
        harness.answer(100)
        assert bytes(harness.sink.written).endswith(READY)
        assert in_probation(harness) == 0


@pytest.mark.parametrize("asked", [QUERY, parsed(b"", SUSPECT) + executed(b"") + m.SYNC_MESSAGE], ids=["Q", "P"])
async def test_probation_slot_is_released_when_admission_rejects(asked: bytes) -> None:
    async with open_harness("session") as harness:
        harness.quarantine(SUSPECT, QuarantineState.PROBATION)
        admission = harness.endpoint.admission
        queue = admission.limiter.queues["normal"]
        queue.settings = queue.settings.model_copy(update={"max_queue_length": 0})
        admission.limiter.limit = 1
        assert admission.try_admit(admission.create_permit(StartupMessage(0, {"user": "app"}, ())))
        harness.send(asked, 0)
        assert bytes(harness.sink.written).endswith(READY)
        assert count_sent(harness, SUSPECT) == 0
        assert in_probation(harness) == 0


async def test_probation_slot_is_released_when_admission_wait_times_out() -> None:
    async with open_harness("session") as harness:
        harness.quarantine(SUSPECT, QuarantineState.PROBATION)
        admission = harness.endpoint.admission
        admission.limiter.limit = 1
        assert admission.try_admit(admission.create_permit(StartupMessage(0, {"user": "app"}, ())))
        queue = admission.limiter.queues["normal"]
        queue.settings = queue.settings.model_copy(update={"queue_timeout_ms": 0})
        harness.send(QUERY, 0)
        assert in_probation(harness) == 1
        admission._poll()
        await yield_to_loop()
        assert bytes(harness.sink.written).endswith(READY)
        assert in_probation(harness) == 0


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_orphan_keeps_its_permits_after_terminate(pooling: str) -> None:
    async with open_harness(pooling) as harness:
        harness.quarantine(SUSPECT, QuarantineState.PROBATION)
        harness.send(QUERY + m.TERMINATE_MESSAGE, 0)
        harness.disconnect_client()  # the end of the client's connection
        limiter = harness.endpoint.admission.limiter
        assert (limiter.in_flight, in_probation(harness), len(harness.endpoint.orphans)) == (1, 1, 1)
        harness.observe()
        harness.answer(100)
        assert (limiter.in_flight, in_probation(harness), len(harness.endpoint.orphans)) == (0, 0, 0)


@pytest.mark.parametrize("is_refused", [False, True])
async def test_running_statement_keeps_permit_if_session_ends_while_next_one_is_queued(is_refused: bool) -> None:
    async with open_harness("session") as harness:
        start_probation(harness)
        harness.send(m.query("insert into t values (1)"), 0)
        harness.send(QUERY, 0)
        if is_refused:
            harness.quarantine(SUSPECT, QuarantineState.REFUSED)
            await yield_to_loop()
        harness.disconnect_client()
        limiter = harness.endpoint.admission.limiter
        assert (limiter.in_flight, len(harness.endpoint.orphans)) == (1, 1)
        harness.observe()
        harness.answer(100)
        assert (limiter.in_flight, len(harness.endpoint.orphans)) == (0, 0)


async def test_probation_slot_is_kept_until_the_statement_is_sent() -> None:
    async with open_harness("session") as harness:
        other = start_probation(harness)
        harness.send(m.query("insert into t values (1)"), 0)
        harness.send(QUERY, 0)
        harness.endpoint.quarantine.release(other)
        harness.observe()
        harness.answer(100)  # the earlier statement completes in the same iteration
        assert in_probation(harness) == 1
        await yield_to_loop()
        assert count_sent(harness, QUERY) == 1


@pytest.mark.parametrize("is_executed", [False, True])
async def test_batch_that_has_executed_a_statement_is_not_queued(is_executed: bool) -> None:
    insert = b"insert into t values (1)"
    async with open_harness("session") as harness:
        start_probation(harness)
        harness.send(parsed(b"s1", insert) + (executed(b"s1") if is_executed else b""), 0)
        harness.send(parsed(b"", SUSPECT), 0)
        assert (harness.session._wait_task is None) is is_executed
        harness.observe()
        harness.answer(100)
        assert (b"VFATAL" in harness.sink.written) is is_executed


async def test_cancel_hits_running_statement_before_queued_one() -> None:
    async with open_harness("session") as harness:
        start_probation(harness)
        harness.send(m.query("insert into t values (1)"), 0)
        harness.send(QUERY, 0)
        server = harness.session.server
        assert server is not None
        assert harness.session.cancel() is server
        harness.observe()
        harness.answer(100)
        assert harness.session.cancel() is None
        assert b"C57014" in harness.sink.written
        assert harness.session.server is server


async def test_admitted_session_with_a_server_gets_no_stale_result() -> None:
    """A stale result during the shape verification would leak both the connection and the permit."""
    async with open_harness("transaction") as harness:
        endpoint, read = harness.endpoint, b"select 1 /* holdfast: stale=300 */"
        endpoint.stale_cache.apply_policy(DEFAULT_POLICY.with_changes({"stale_cache_mib": 8}))
        for data in (parsed(b"p", read) + m.SYNC_MESSAGE, executed(b"p") + m.SYNC_MESSAGE):
            harness.send(data, 0)
            harness.observe()
            harness.answer(100)
        assert len(endpoint.stale_cache._results) == 1
        endpoint.route_cache.is_failing, endpoint.held_count = True, 1
        for backend in harness.backends:
            backend.connection.backend_state.prepared.clear()
        harness.send(executed(b"p") + m.SYNC_MESSAGE, 0)
        assert endpoint.stale_cache.hits == 0
        for _ in ("verification of the shape", "execution"):
            harness.observe()
            harness.answer(100)
        assert (endpoint.admission.limiter.in_flight, harness.session.server) == (0, None)


async def test_server_with_full_write_buffer_is_not_closed_as_unused() -> None:
    """Nothing would resume reading from the paused client."""
    async with open_harness("session") as harness:
        harness.set_server_buffer_full(True)
        harness.close_unused_server()
        assert harness.session.server is not None
        harness.set_server_buffer_full(False)
        assert harness.sink.calls == ["pause", "resume"]
        harness.close_unused_server()
        assert harness.session.server is None


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
async def test_portals_are_forgotten_with_their_transaction(fast: bool) -> None:
    harness = SessionHarness("session", fast=fast)
    for number in range(9):
        harness.send(parsed(b"", SUSPECT) + executed(b"", b"p%d" % number) + m.SYNC_MESSAGE, 0)
        harness.observe()
        harness.answer(100)
    assert not harness.session.exchange.requests.portals
    harness.close()


async def test_abandoned_pool_wait_leaves_no_queue_entry() -> None:
    async with open_harness("transaction") as harness:
        pool = harness.session.pool
        assert pool is not None
        harness.exhaust_pool()
        waiting = [asyncio.create_task(pool.reserve()) for _ in range(5)]
        await yield_to_loop()
        assert pool.waiting_count == 5
        for task in waiting[1:]:
            task.cancel()
        await yield_to_loop()
        assert pool.waiting_count == 1
        waiting[0].cancel()
        harness.send(QUERY, 0)
        assert harness.session._waiter is not None
        harness.disconnect_client()
        await yield_to_loop()
        assert pool.waiting_count == 0


async def test_oversized_pool_shrinks_back_to_its_limit() -> None:
    """A connection that replaces one lost during a hold may exceed the pool size temporarily."""
    async with open_harness("transaction") as harness:
        pool = harness.session.pool
        assert pool is not None
        harness.exhaust_pool()
        server = harness._new_server().connection
        pool.add_connection(server, replaces_existing=True)
        assert pool.open_count == pool.limits.size + 1
        pool.put(server)
        assert not pool.idle
        server.connection_lost(None)
        assert pool.open_count == pool.limits.size


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_outcome_resolution_is_reported_as_waiting(pooling: str) -> None:
    async with open_harness(pooling, tracking=True) as harness:
        harness.observe()
        harness.send(m.query("begin; insert into t values (1)"), 0)
        harness.observe()
        harness.answer(100)
        harness.send(m.query("commit"), 0)
        assert harness.session.waiting_since_s is None
        harness.lose()
        assert harness.session.waiting_since_s is not None


async def test_unexpected_exception_ends_the_session() -> None:

    async def fail() -> None:
        raise LookupError("unexpected")

    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))
    async with open_harness("transaction") as harness:
        harness.session._start_wait(Wait(fail))
        await yield_to_loop()
        assert harness.sink.calls == ["close"]
    async with open_harness("transaction") as harness:
        no_console = cast(AdminConsole, None)
        ConsoleSession(harness.client, harness.session.login, no_console, is_admin=True).on_client_data(
            m.query("show pools")
        )
        await yield_to_loop()
        assert harness.sink.calls == ["abort"]
    assert {type(fault) for fault in errors} == {LookupError, AttributeError}


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_response_to_an_earlier_parse_does_not_hide_a_pipelined_commit(pooling: str) -> None:
    async with open_harness(pooling) as harness:
        harness.send(parsed(b"", b"begin") + executed(b"") + m.SYNC_MESSAGE + parsed(b"", b"commit"), 0)
        harness.observe()
        while m.ready_for_query(m.IN_TRANSACTION) not in harness.sink.written:
            harness.answer(10)
        harness.send(executed(b"") + m.SYNC_MESSAGE, 0)
        harness.lose()
        assert b"C08007\0" in harness.sink.written


async def test_skipped_parse_does_not_replace_the_text_of_a_statement() -> None:
    async with open_harness("session") as harness:
        harness.send(parsed(b"", b"select 1/0") + executed(b"") + parsed(b"", b"select 1") + m.SYNC_MESSAGE, 0)
        harness.observe()
        harness.answer(100)
        assert harness.session.exchange.requests.texts == {b"": b"select 1/0"}
