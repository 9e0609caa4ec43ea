"""Rare session states: permits and connections are kept or released correctly, and no wait lasts forever."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.model.quarantine import QuarantineState
from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.admin.session import AdminConsole, ConsoleSession
from holdfast.proxy.throttle.quarantine import QuarantinePermit
from holdfast.sql.fingerprint import fingerprint
from tests.support.proxy.session_harness import SessionHarness
from tests.unit.proxy.test_commit_tracking import executed, parsed

SUSPECT = b"select 1"
ASKED = m.query(SUSPECT)
READY = m.ready_for_query(m.IDLE)


@asynccontextmanager
async def world_of(pooling: str, *, tracking: bool = False) -> AsyncIterator[SessionHarness]:
    world = SessionHarness(pooling, fast=True, tracking=tracking)
    try:
        yield world
    finally:
        world.leave()
        world.close()
        await asyncio.sleep(0)


def start_probation(world: SessionHarness) -> QuarantinePermit:
    """Put the statement on probation, and let another session run it."""
    world.suspect(SUSPECT, QuarantineState.PROBATION)
    other = QuarantinePermit()
    permit = world.endpoint.admission.create_permit(StartupMessage(0, {"user": "app"}, ()))
    assert world.endpoint.quarantine.request_admission(other, SUSPECT, permit, may_wait=True, is_executed=True) is None
    return other


def in_probation(world: SessionHarness) -> object:
    """Return the number of executions that the quarantine has admitted."""
    return {entry["id"]: entry["in_flight"] for entry in world.endpoint.quarantine.status()}[fingerprint(SUSPECT).id]


async def a_few_turns() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def count_sent(world: SessionHarness, data: bytes) -> int:
    """Return how often ``data`` was sent to any server."""
    return sum(bytes(backend.sink.written).count(data) for backend in world.backends)


async def test_query_queued_for_probation_keeps_its_turn_when_server_is_lost() -> None:
    async with world_of("session") as world:
        other = start_probation(world)
        world.send(ASKED, 0)
        await a_few_turns()
        world.lose()
        assert world.endpoint.quarantine.status()[0]["waiting"] == 1
        world.endpoint.quarantine.release(other)
        await a_few_turns()
        assert in_probation(world) == 1, "and waits for a server now"
        world.attach()
        assert count_sent(world, ASKED) == 1
        world.observe()
        world.answer(100)
        assert bytes(world.sink.written).endswith(READY)
        assert in_probation(world) == 0


@pytest.mark.parametrize("asked", [ASKED, parsed(b"", SUSPECT) + executed(b"") + m.SYNC_MESSAGE], ids=["Q", "P"])
async def test_probation_slot_is_released_when_admission_rejects(asked: bytes) -> None:
    async with world_of("session") as world:
        world.suspect(SUSPECT, QuarantineState.PROBATION)
        admission = world.endpoint.admission
        queue = admission.limiter.queues["normal"]
        queue.settings = queue.settings.model_copy(update={"max_queue_length": 0})
        admission.limiter.limit = 1
        assert admission.try_admit(admission.create_permit(StartupMessage(0, {"user": "app"}, ())))
        world.send(asked, 0)
        assert bytes(world.sink.written).endswith(READY)
        assert count_sent(world, SUSPECT) == 0
        assert in_probation(world) == 0


async def test_probation_slot_is_released_when_admission_wait_times_out() -> None:
    async with world_of("session") as world:
        world.suspect(SUSPECT, QuarantineState.PROBATION)
        admission = world.endpoint.admission
        admission.limiter.limit = 1
        assert admission.try_admit(admission.create_permit(StartupMessage(0, {"user": "app"}, ())))
        queue = admission.limiter.queues["normal"]
        queue.settings = queue.settings.model_copy(update={"queue_timeout_ms": 0})
        world.send(ASKED, 0)
        assert in_probation(world) == 1
        admission._poll()
        await a_few_turns()
        assert bytes(world.sink.written).endswith(READY)
        assert in_probation(world) == 0


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_orphan_keeps_its_permits_after_terminate(pooling: str) -> None:
    async with world_of(pooling) as world:
        world.suspect(SUSPECT, QuarantineState.PROBATION)
        world.send(ASKED + m.TERMINATE_MESSAGE, 0)
        world.leave()  # the end of the client's connection
        limiter = world.endpoint.admission.limiter
        assert (limiter.in_flight, in_probation(world), len(world.endpoint.orphans)) == (1, 1, 1)
        world.observe()
        world.answer(100)
        assert (limiter.in_flight, in_probation(world), len(world.endpoint.orphans)) == (0, 0, 0)


@pytest.mark.parametrize("is_refused", [False, True])
async def test_running_statement_keeps_permit_if_session_ends_while_next_one_is_queued(is_refused: bool) -> None:
    async with world_of("session") as world:
        start_probation(world)
        world.send(m.query("insert into t values (1)"), 0)
        world.send(ASKED, 0)
        if is_refused:
            world.suspect(SUSPECT, QuarantineState.REFUSED)
            await a_few_turns()
            assert b"VFATAL" in world.sink.written
        else:
            world.leave()
        limiter = world.endpoint.admission.limiter
        assert (limiter.in_flight, len(world.endpoint.orphans)) == (1, 1)
        world.observe()
        world.answer(100)
        assert (limiter.in_flight, len(world.endpoint.orphans)) == (0, 0)


async def test_probation_slot_is_kept_until_the_statement_is_sent() -> None:
    async with world_of("session") as world:
        other = start_probation(world)
        world.send(m.query("insert into t values (1)"), 0)
        world.send(ASKED, 0)
        world.endpoint.quarantine.release(other)
        world.observe()
        world.answer(100)  # the earlier statement completes in the same iteration
        assert in_probation(world) == 1
        await a_few_turns()
        assert count_sent(world, ASKED) == 1


@pytest.mark.parametrize("is_executed", [False, True])
async def test_batch_that_has_executed_a_statement_is_not_queued(is_executed: bool) -> None:
    insert = b"insert into t values (1)"
    async with world_of("session") as world:
        start_probation(world)
        world.send(parsed(b"s1", insert) + (executed(b"s1") if is_executed else b""), 0)
        world.send(parsed(b"", SUSPECT), 0)
        assert (world.session._wait_task is None) is is_executed
        assert (b"VFATAL" in world.sink.written) is is_executed


async def test_cancel_hits_running_statement_before_queued_one() -> None:
    async with world_of("session") as world:
        start_probation(world)
        world.send(m.query("insert into t values (1)"), 0)
        world.send(ASKED, 0)
        server = world.session.server
        assert server is not None
        assert world.session.cancel() is server
        world.observe()
        world.answer(100)
        assert world.session.cancel() is None
        assert b"C57014" in world.sink.written
        assert world.session.server is server


async def test_a_prepared_commit_is_not_cancelled() -> None:
    async with world_of("session") as world:
        for data in (parsed(b"end", b"commit") + m.SYNC_MESSAGE, m.query("begin")):
            world.send(data, 0)
            world.observe()
            world.answer(100)
        world.send(executed(b"end") + m.SYNC_MESSAGE, 0)
        assert world.session.cancel() is None


async def test_admitted_session_with_a_server_gets_no_stale_result() -> None:
    """A stale result during the shape verification would leak both the connection and the permit."""
    async with world_of("transaction") as world:
        endpoint, read = world.endpoint, b"select 1 /* holdfast: stale=300 */"
        endpoint.stale_cache.apply_policy(DEFAULT_POLICY.with_changes({"stale_cache_mib": 8}))
        for data in (parsed(b"p", read) + m.SYNC_MESSAGE, executed(b"p") + m.SYNC_MESSAGE):
            world.send(data, 0)
            world.observe()
            world.answer(100)
        assert len(endpoint.stale_cache._results) == 1
        endpoint.route_cache.is_failing, endpoint.held_count = True, 1
        for backend in world.backends:
            backend.connection.backend_state.prepared.clear()
        world.send(executed(b"p") + m.SYNC_MESSAGE, 0)
        assert endpoint.stale_cache.hits == 0
        for _ in ("verification of the shape", "execution"):
            world.observe()
            world.answer(100)
        assert (endpoint.admission.limiter.in_flight, world.session.server) == (0, None)


async def test_server_with_full_write_buffer_is_not_closed_as_unused() -> None:
    """Nothing would resume reading from the paused client."""
    async with world_of("session") as world:
        world.full(True)
        world.let_go()
        assert world.session.server is not None
        world.full(False)
        assert world.sink.told == ["pause", "resume"]
        world.let_go()
        assert world.session.server is None


@pytest.mark.parametrize("fast", [False, True], ids=["general", "fast"])
async def test_portals_are_forgotten_with_their_transaction(fast: bool) -> None:
    world = SessionHarness("session", fast=fast)
    for number in range(9):
        world.send(parsed(b"", SUSPECT) + executed(b"", b"p%d" % number) + m.SYNC_MESSAGE, 0)
        world.observe()
        world.answer(100)
    assert not world.session.requests.portals
    world.close()


async def test_abandoned_pool_wait_leaves_no_queue_entry() -> None:
    async with world_of("transaction") as world:
        pool = world.session.pool
        assert pool is not None
        world.exhaust_pool()
        waiting = [asyncio.create_task(pool.reserve()) for _ in range(5)]
        await a_few_turns()
        assert pool.waiting_count == 5
        for task in waiting[1:]:
            task.cancel()
        await a_few_turns()
        assert pool.waiting_count == 1
        waiting[0].cancel()
        world.send(ASKED, 0)
        assert world.session._waiter is not None
        world.leave()
        await a_few_turns()
        assert pool.waiting_count == 0


async def test_oversized_pool_shrinks_back_to_its_limit() -> None:
    """A connection that replaces one lost during a hold may exceed the pool size temporarily."""
    async with world_of("transaction") as world:
        pool = world.session.pool
        assert pool is not None
        world.exhaust_pool()
        server = world._new_server().connection
        pool.add_connection(server, replaces_existing=True)
        assert pool.open_count == pool.limits.size + 1
        pool.put(server)
        assert not pool.idle
        server.connection_lost(None)
        assert pool.open_count == pool.limits.size


async def test_statement_pipelined_before_a_rejected_one_still_runs() -> None:
    """The session ends without waiting for that statement's response."""
    async with world_of("session") as world:
        world.suspect(SUSPECT, QuarantineState.REFUSED)
        insert = m.query("insert into t values (1)")
        world.send(insert + ASKED, 0)
        assert count_sent(world, insert) == 1
        assert bytes(world.backends[0].sink.written).endswith(insert + m.TERMINATE_MESSAGE)
        assert b"C53400" in world.sink.written


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_outcome_resolution_is_reported_as_waiting(pooling: str) -> None:
    async with world_of(pooling, tracking=True) as world:
        world.observe()
        world.send(m.query("insert into t values (1)"), 0)
        assert world.session.waiting_since_s is None
        world.lose()
        assert world.session.waiting_since_s is not None


async def test_unexpected_exception_ends_the_session() -> None:

    async def fail() -> None:
        raise LookupError("unexpected")

    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))
    async with world_of("transaction") as world:
        world.session._start_wait_task(fail())
        await a_few_turns()
        assert world.sink.told == ["close"]
    async with world_of("transaction") as world:
        no_console = cast(AdminConsole, None)
        ConsoleSession(world.client, world.session.login, no_console, b"", is_admin=True).on_client_data(
            m.query("show pools")
        )
        await a_few_turns()
        assert world.sink.told == ["abort"]
    assert {type(fault) for fault in errors} == {LookupError, AttributeError}
