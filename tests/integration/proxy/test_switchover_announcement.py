"""Closing of unused server connections when a switchover is announced."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import psycopg
import pytest

from holdfast.core.model.cluster_state import NodeState
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import KEYS, Pair, fetch, until, wait_until_active

pytestmark = pytest.mark.live

SESSIONS = "select count(*) from pg_stat_activity where usename = 'app'"
Connection = psycopg.AsyncConnection[tuple[Any, ...]]


def count_closed(pair: Pair) -> int:
    return pair.proxy.endpoints[EndpointKind.WRITE].counters.idle_servers_closed


async def announce(pair: Pair, epoch: int = 1) -> None:
    await pair.cluster.dcs.put(KEYS.announced_switchover, str(epoch).encode())


async def wait_for_session_count(pair: Pair, count: int) -> None:
    await asyncio.to_thread(pair.n1.wait_for, SESSIONS.replace("count(*)", f"count(*) = {count}"))


async def test_idle_session_is_disconnected_and_restored_on_next_statement(pair: Pair) -> None:
    async with await pair.cluster.connect(options="-c statement_timeout=77s") as connection:
        pid = await fetch(connection, "select pg_backend_pid()")
        await connection.execute("set work_mem = '7MB'")
        await connection.execute("prepare by_sql (int) as select $1 + 1")
        await connection.execute("select %s::int * 2", [21], prepare=True)
        await announce(pair)
        await wait_for_session_count(pair, 0)
        assert await fetch(connection, "show work_mem") == "7MB"
        assert await fetch(connection, "show statement_timeout") == "77s"
        assert await fetch(connection, "execute by_sql (41)") == 42
        assert await (await connection.execute("select %s::int * 2", [21], prepare=True)).fetchone() == (42,)
        assert await fetch(connection, "select pg_backend_pid()") != pid
        counters = pair.proxy.endpoints[EndpointKind.WRITE].counters
        assert (counters.idle_servers_closed, counters.servers_lost, counters.transactions_lost) == (1, 0, 0)


@pytest.mark.parametrize(
    "holds",
    [
        "listen news",
        "create temp table t (n int)",
        "declare c cursor with hold for select 1",
        "select pg_advisory_lock(7)",
        "select set_config('my.' || 'computed', '7', false)",
        "begin",
    ],
)
async def test_pinned_session_keeps_its_connection(pair: Pair, holds: str) -> None:
    async with await pair.cluster.connect() as keeper, await pair.cluster.connect():
        await keeper.execute(holds.encode())
        pid = await fetch(keeper, "select pg_backend_pid()")
        await announce(pair)
        await until(lambda: count_closed(pair) == 1)  # the second session's connection
        await wait_for_session_count(pair, 1)
        assert await fetch(keeper, "select pg_backend_pid()") == pid


async def test_active_sessions_keep_their_connections(pair: Pair) -> None:
    async with AsyncExitStack() as stack:
        running, used, unused = [await stack.enter_async_context(await pair.cluster.connect()) for _ in range(3)]
        pids = [await fetch(connection, "select pg_backend_pid()") for connection in (running, used)]
        answer = asyncio.create_task(fetch(running, "select pg_backend_pid() from pg_sleep(2)"))
        await wait_until_active(pair.n1, "select pg_backend_pid() from pg_sleep(2)")
        await announce(pair)
        while count_closed(pair) < 1:
            assert await fetch(used, "select pg_backend_pid()") == pids[1]
        assert await answer == pids[0]
        assert await fetch(unused, "select 1") == 1
        assert count_closed(pair) == 1


async def test_session_with_unfinished_batch_keeps_its_connection(pair: Pair) -> None:
    """A client may wait a long time before it sends Sync."""
    async with await pair.cluster.connect() as batching, await pair.cluster.connect():
        pid = await fetch(batching, "select pg_backend_pid()")
        async with batching.pipeline():
            cursor = await batching.execute("select pg_backend_pid()")
            batching.pgconn.send_flush_request()
            batching.pgconn.flush()
            await announce(pair)
            await until(lambda: count_closed(pair) == 1)
            await wait_for_session_count(pair, 1)
        assert await cursor.fetchone() == (pid,)


async def test_announcement_is_ignored_for_readers_and_other_epochs(pair: Pair) -> None:
    async with await pair.cluster.connect(read=True) as reader, await pair.cluster.connect() as writer:
        pid = await fetch(reader, "select pg_backend_pid()")
        before = pair.proxy.routing.version
        await announce(pair, 2)
        await pair.cluster.record(pair.n1, NodeState.PRIMARY, 1)
        await until(lambda: pair.proxy.routing.version > before)  # the announcement has been seen too
        # would keep the connection open if the announcement had been applied
        assert await fetch(writer, "select 1") == 1
        await announce(pair, 1)
        await until(lambda: count_closed(pair) == 1)
        assert await fetch(reader, "select pg_backend_pid()") == pid
        assert pair.proxy.endpoints[EndpointKind.READ].counters.idle_servers_closed == 0


async def test_disconnected_sessions_are_held_during_switchover(pair: Pair) -> None:
    connections = [await pair.cluster.connect() for _ in range(30)]
    await announce(pair)
    await wait_for_session_count(pair, 0)
    assert pair.cluster.state is not None
    await pair.cluster.write(replace(pair.cluster.state, switchover_target="n2"))
    await until(lambda: pair.proxy.routing.is_switchover_pending())
    running = [asyncio.create_task(fetch(c, "select inet_server_port()")) for c in connections]
    await pair.wait_until_held(30)
    await asyncio.to_thread(pair.n1.stop)
    await pair.cluster.open_epoch()
    await pair.promote()
    assert await asyncio.gather(*running) == [pair.n2.port] * 30
    for connection in connections:
        await connection.close()
