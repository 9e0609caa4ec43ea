"""Retry of reads after the loss of a server connection."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import psycopg
import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import SURVIVABLE, Pair, fetch, until, wait_until_active
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, wait_for_standby_read

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
READ = "select account + 41 from ledger"
LONG = "select count(*) from generate_series(1, 9999) a, generate_series(1, 9999) b, generate_series(1, 9999) c"
"""A query that does not finish within any test."""


@pytest.fixture(params=["session", "transaction"])
async def pooled_pair(pair: Pair, request: pytest.FixtureRequest) -> Pair:
    pair.proxy.configure(pair.cluster.settings(pool_mode=request.param))
    return pair


def locked(server: Server) -> psycopg.Connection[tuple[Any, ...]]:
    """Return a session that holds an exclusive lock on the table until it is closed."""
    session = server.session("app")
    session.execute("begin; lock table ledger")
    return session


async def lose_primary_during(pair: Pair, query: str, run: Callable[[], Awaitable[Any]]) -> asyncio.Task[Any]:
    """Start the query, block it on a lock, and kill the primary."""
    locking = await asyncio.to_thread(locked, pair.n1)
    running = asyncio.ensure_future(run())
    await wait_until_active(pair.n1, query)
    await pair.lose_primary()
    locking.close()
    return running


def reads_retried(pair: Pair) -> int:
    return pair.proxy.endpoints[EndpointKind.WRITE].counters.reads_retried


async def read_simple(connection: Connection) -> Any:
    return await fetch(connection, READ)


async def read_extended(connection: Connection) -> Any:
    cursor = await connection.execute(READ + " where account < %s", (7,))
    return (await cursor.fetchall())[0][0]


async def read_prepared(connection: Connection) -> Any:
    cursor = await connection.execute(READ + " where account < %s", (7,), prepare=True)
    return (await cursor.fetchall())[0][0]


@pytest.mark.parametrize("read", [read_simple, read_extended, read_prepared])
async def test_lost_read_is_retried_on_new_primary(
    pooled_pair: Pair, read: Callable[[Connection], Awaitable[Any]]
) -> None:
    query = READ if read is read_simple else READ + " where account < $1"
    async with await pooled_pair.cluster.connect() as connection:
        assert await read(connection) == 42
        running = await lose_primary_during(pooled_pair, query, lambda: read(connection))
        await pooled_pair.wait_until_held(1)
        await pooled_pair.promote()
        assert await running == 42
        assert reads_retried(pooled_pair) == 1
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        await connection.execute("update ledger set balance = 5")  # READ ONLY applied only to the retry
        assert await read(connection) == 42
        assert await fetch(connection, "select balance from ledger") == 5


async def test_write_hidden_in_view_is_not_repeated(pooled_pair: Pair) -> None:
    query = "select * from innocent"
    async with await pooled_pair.cluster.connect() as connection:
        await connection.execute(
            "create function bump() returns bigint language plpgsql as "
            "$$begin update bumped set n = n + 1; return (select count(*) from ledger); end$$"
        )
        await connection.execute("create table bumped as select 0 as n; create view innocent as select bump()")
        ((flushed,),) = pooled_pair.n1.query("select pg_current_wal_flush_lsn()")
        await asyncio.to_thread(pooled_pair.n2.wait_for, f"select pg_last_wal_receive_lsn() >= '{flushed}'")
        running = await lose_primary_during(pooled_pair, query, lambda: connection.execute(query))
        await pooled_pair.promote()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        assert reads_retried(pooled_pair) == 1
        assert connection.closed
    async with await pooled_pair.cluster.connect() as connection:
        assert await fetch(connection, "select n from bumped") == 0
        await connection.execute(query)
        assert await fetch(connection, "select n from bumped") == 1


@pytest.mark.parametrize("query", ["update ledger set balance = 1", "select count(*), pg_backend_pid() from ledger"])
async def test_possible_write_is_not_retried(pooled_pair: Pair, query: str) -> None:
    await pooled_pair.cluster.disable_commit_tracking()
    async with await pooled_pair.cluster.connect() as connection:
        running = await lose_primary_during(pooled_pair, query, lambda: connection.execute(query))
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        assert reads_retried(pooled_pair) == 0


async def test_read_lost_twice_is_not_retried_again(pooled_pair: Pair) -> None:
    """The read itself may be crashing the servers."""
    async with await pooled_pair.cluster.connect() as connection:
        running = await lose_primary_during(pooled_pair, READ, lambda: read_simple(connection))
        await asyncio.to_thread(pooled_pair.n2.promote)
        locking = await asyncio.to_thread(locked, pooled_pair.n2)
        await pooled_pair.cluster.serve(pooled_pair.n2, 2)
        await until(lambda: pooled_pair.proxy.endpoints[EndpointKind.WRITE].held_count == 0)
        await wait_until_active(pooled_pair.n2, READ)
        await asyncio.to_thread(pooled_pair.n2.kill)
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        assert reads_retried(pooled_pair) == 1
        locking.close()


async def test_read_waiting_for_retry_can_be_canceled(pooled_pair: Pair) -> None:
    async with await pooled_pair.cluster.connect(options=SURVIVABLE) as connection:
        running = await lose_primary_during(pooled_pair, READ, lambda: read_simple(connection))
        await pooled_pair.wait_until_held(1)
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):  # the first attempt may have written
            await running
        await pooled_pair.promote()
        await connection.execute("update ledger set balance = 6")


def backdate_read(pair: Pair) -> None:
    """Make the only session's standby read too old to be retried."""
    (proxy_session,) = pair.proxy._sessions.values()
    assert proxy_session.read_router is not None
    proxy_session.exchange.sent_s -= ProxyTimeouts.max_retryable_read_ms / 1000


async def test_read_lost_on_standby_and_primary_is_not_retried_again(pooled_pair: Pair) -> None:
    async with await pooled_pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pooled_pair, connection)
        running = asyncio.ensure_future(connection.execute(LONG))
        await wait_until_active(pooled_pair.n2, LONG)
        await asyncio.to_thread(pooled_pair.n2.kill)
        await wait_until_active(pooled_pair.n1, LONG)
        await pooled_pair.lose_primary()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        assert reads_retried(pooled_pair) == 0


async def test_long_read_is_not_retried_after_standby_crash(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        running = asyncio.ensure_future(connection.execute(LONG))
        await wait_until_active(pair.n2, LONG)
        backdate_read(pair)
        await asyncio.to_thread(pair.n2.kill)
        with pytest.raises(psycopg.errors.AdminShutdown, match="was not committed"):
            await running
        assert connection.closed


async def test_long_read_is_retried_on_primary_after_standby_exclusion(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        running = asyncio.ensure_future(connection.execute(LONG))
        await wait_until_active(pair.n2, LONG)
        backdate_read(pair)
        policy = Policy().with_changes({"nodes": {"n2": {"readable": False}}})
        await pair.cluster.dcs.put(DcsKeys("main").policy, policy.to_json())
        await wait_until_active(pair.n1, LONG)
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):  # the attempt on the standby cannot have written
            await running


@pytest.mark.extended
async def test_read_lost_on_two_standbys_is_not_retried_again(pair: Pair, make_server: Any) -> None:
    """The connection to the second standby exists before the first standby is lost."""
    pair.proxy.configure(pair.cluster.settings(pool_mode="transaction"))
    n3: Server = await asyncio.to_thread(make_server, "n3", pair.n1)
    await pair.cluster.record(n3, NodeState.STANDBY, 1)
    await until(lambda: len(pair.proxy.routing.list_standbys()) == 2)
    port_query = "select inet_server_port()"
    async with await pair.cluster.connect(read=True) as one, await pair.cluster.connect(read=True) as two:
        async with one.transaction(), two.transaction():
            assert {await fetch(one, port_query), await fetch(two, port_query)} == {pair.n2.port, n3.port}
        running = asyncio.ensure_future(one.execute(LONG))
        await until(lambda: bool(pair.proxy.status()["servers"]))
        for server in (pair.n2, n3) if "n2" in str(pair.proxy.status()["servers"]) else (n3, pair.n2):
            await wait_until_active(server, LONG)
            await asyncio.to_thread(server.kill)
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await running
        assert pair.proxy.endpoints[EndpointKind.READ].counters.reads_retried == 1
