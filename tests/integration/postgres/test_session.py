"""Timeouts and cancellation in the agent's persistent superuser session."""

import asyncio
import contextlib
import select
import time
from collections.abc import AsyncIterator

import pytest

from holdfast.postgres.session import NoResponseError, SuperuserSession
from tests.support.postgres.lab import DEADLINE_S, PASSWORD, Lab

pytestmark = pytest.mark.live

LOCK_KEY, BLOCKED_QUERY = 7, "SELECT pg_advisory_lock(7)"


@contextlib.asynccontextmanager
async def connected_session(lab: Lab) -> AsyncIterator[SuperuserSession]:
    """Yield a session that is already connected, as the agent's usually are."""
    settings = lab.settings_of("a")
    session = SuperuserSession(
        lambda: str(settings.socket_dir), settings.port, lambda: PASSWORD, deadline_ms=DEADLINE_S * 1000
    )
    try:
        await session.fetch("SELECT 1")
        yield session
    finally:
        await session.close()


async def assert_finishes(work: asyncio.Task[object]) -> None:
    """Wait without cancelling, because a timeout cannot stop a task that swallows its cancellation."""
    done, _ = await asyncio.wait((work,), timeout=DEADLINE_S)
    assert done, "the task did not finish"


async def test_statement_blocked_on_lock_times_out_without_retry(lab: Lab) -> None:
    await lab.primary("a")
    blocker = await lab.connect("a")
    await blocker.execute("SELECT pg_advisory_lock(%s)", (LOCK_KEY,))
    async with connected_session(lab) as session:
        fetch_task = asyncio.ensure_future(session.fetch(BLOCKED_QUERY, deadline_ms=100))
        await assert_finishes(fetch_task)
        assert isinstance(fetch_task.exception(), NoResponseError)
        await blocker.execute("SELECT pg_advisory_unlock(%s)", (LOCK_KEY,))
        assert await session.fetch("SELECT 1") == [(1,)]


async def test_statement_on_frozen_server_times_out(lab: Lab) -> None:
    await lab.primary("a")
    async with connected_session(lab) as session:
        with lab.frozen("a"):
            for _ in range(2):  # first on the existing connection, then while reconnecting
                fetch_task = asyncio.ensure_future(session.fetch("SELECT 1", deadline_ms=100))
                await assert_finishes(fetch_task)
                assert isinstance(fetch_task.exception(), NoResponseError)
        assert await session.fetch("SELECT 1") == [(1,)]


async def test_cancelled_statement_returns_immediately(lab: Lab) -> None:
    await lab.primary("a")
    blocker = await lab.connect("a")
    await blocker.execute("SELECT pg_advisory_lock(%s)", (LOCK_KEY,))
    async with connected_session(lab) as session:
        fetch_task = asyncio.ensure_future(session.fetch(BLOCKED_QUERY, deadline_ms=None))
        await wait_for_lock_waiter(lab)
        fetch_task.cancel()
        await assert_finishes(fetch_task)
        assert fetch_task.cancelled()


async def test_close_fails_running_statement(lab: Lab) -> None:
    await lab.primary("a")
    blocker = await lab.connect("a")
    await blocker.execute("SELECT pg_advisory_lock(%s)", (LOCK_KEY,))
    async with connected_session(lab) as session:
        fetch_task = asyncio.ensure_future(session.fetch(BLOCKED_QUERY, deadline_ms=None))
        await wait_for_lock_waiter(lab)
        await session.close()
        await assert_finishes(fetch_task)
        assert isinstance(fetch_task.exception(), NoResponseError)


async def test_response_that_arrives_while_the_event_loop_is_blocked_beats_the_timeout(lab: Lab) -> None:
    await lab.primary("a")
    async with connected_session(lab) as session:
        assert session._connection is not None
        descriptor = session._connection.fileno()

        def block_past_deadline() -> None:
            select.select([descriptor], [], [], DEADLINE_S)
            time.sleep(0.02)

        asyncio.get_running_loop().call_soon(block_past_deadline)
        assert await session.fetch("SELECT 1 FROM pg_sleep(0.1)", deadline_ms=10) == [(1,)]


async def wait_for_lock_waiter(lab: Lab) -> None:
    observer = await lab.connect("a")
    query = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    async with asyncio.timeout(DEADLINE_S):
        while (await (await observer.execute(query)).fetchone()) != (1,):  # noqa: ASYNC110 - locks cannot be awaited
            await asyncio.sleep(0.01)
