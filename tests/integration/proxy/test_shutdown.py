"""A proxy that shuts down lets open transactions finish, and leaves its ports to the next process."""

import asyncio
import socket
from typing import cast

import psycopg
import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.proxy.session.session import Session
from tests.integration.proxy.test_read_only_transactions import begin_on_standby
from tests.integration.proxy.test_transaction_replay import enable_replay
from tests.support.ports import free_port
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.differential import SYNC, RawClient, execute, parse, sqlstates, values
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO

pytestmark = pytest.mark.live


async def log_in(port: int) -> RawClient:
    client = RawClient(*await asyncio.open_connection("127.0.0.1", port))
    await client.send(m.startup_message({"user": "trusted", "database": "app"}))
    return client


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_open_transaction_commits_while_idle_and_new_clients_are_rejected(
    cluster: Cluster, shared_primary: Server, pooling: str
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pooling, shutdown_timeout_s=600)
    async with await cluster.connect() as busy, await cluster.connect() as idle:
        await busy.execute("begin")
        xid = await fetch(busy, "select pg_current_xact_id()::text")
        await until(proxy.is_healthy)
        draining = asyncio.create_task(proxy.drain())
        await until(lambda: len(proxy.clients) == 1)
        assert not proxy.is_healthy()
        with pytest.raises(psycopg.OperationalError):
            await idle.execute("select 1")
        with pytest.raises(psycopg.OperationalError, match="Connection refused"):
            await cluster.connect()
        assert await fetch(busy, "select pg_current_xact_id()::text") == xid
        assert not draining.done()
        await busy.execute("commit")
        await draining
    assert shared_primary.query(f"select pg_xact_status('{xid}')") == [("committed",)]


@pytest.mark.parametrize("pooling", ["session", "transaction"])
@pytest.mark.parametrize("setup", ["select 1", "create temporary table t ()"], ids=["movable", "pinned"])
async def test_client_that_is_never_idle_begins_no_further_transaction(
    cluster: Cluster, shared_primary: Server, pooling: str, setup: str
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pooling, shutdown_timeout_s=600)
    async with await cluster.connect() as client:
        await client.execute(setup.encode())
        await client.execute("begin")
        draining = asyncio.create_task(proxy.drain())
        await until(lambda: not proxy.ports.listeners)
        await client.execute("commit")
        with pytest.raises(psycopg.OperationalError):
            await client.execute("begin")
        await draining


@pytest.mark.parametrize("pooling", ["session", "transaction"])
@pytest.mark.parametrize("is_read_port", [False, True], ids=["write", "read"])
async def test_pipeline_that_is_never_empty_begins_no_further_transaction(
    cluster: Cluster, shared_primary: Server, pooling: str, is_read_port: bool
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pooling, auth_type="trust", shutdown_timeout_s=600)
    client = await log_in(cluster.read_port if is_read_port else cluster.write_port)
    await client.send("begin")
    draining = asyncio.create_task(proxy.drain())
    await until(lambda: not proxy.ports.listeners)
    batches = [parse("", sql) + execute("") + SYNC for sql in ("select 1", "commit", "select 2")]
    response = await client.send(*batches)
    await draining
    client.writer.close()
    assert values(response[:-2]) == ["1"]
    assert ("C", b"COMMIT\0") in response
    assert sqlstates(response) == ["57P01"]


async def test_slow_reader_that_sends_more_receives_the_whole_response(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(auth_type="trust", shutdown_timeout_s=600)
    client = await log_in(cluster.write_port)
    (accepted,) = proxy.clients
    assert accepted.transport is not None
    accepted.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
    client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_000)
    transport = cast(asyncio.Transport, client.writer.transport)
    transport.pause_reading()
    sql = "select repeat(chr(97), 200000)"
    client.writer.write(m.query(sql))
    session = accepted.session
    assert isinstance(session, Session)
    await until(lambda: session.endpoint.databases.get("app").stats.sent_bytes > 200_000)
    draining = asyncio.create_task(proxy.drain())
    await until(lambda: session.is_closed)
    client.writer.write(m.query("select 2"))
    transport.resume_reading()
    assert values(await client.read()) == ["a" * 200_000]
    assert sqlstates(await client.read()) == ["57P01"]
    await draining
    client.writer.close()


@pytest.mark.extended
async def test_open_transaction_can_move_from_a_standby_to_the_primary(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as client:
        await begin_on_standby(pair, client)
        draining = asyncio.create_task(pair.proxy.drain())
        await until(lambda: not pair.proxy.ports.listeners)
        assert await fetch(client, "select pg_is_in_recovery() from pg_advisory_xact_lock(1)") is False
        await client.execute("commit")
        await draining


@pytest.mark.extended
async def test_open_transaction_is_replayed_after_a_failover(pair: Pair) -> None:
    await enable_replay(pair, "transaction")
    await until(lambda: pair.n2.query("select to_regclass('counter') is not null", "app") == [(True,)])
    pair.proxy.configure(pair.cluster.settings(pool_mode="transaction", shutdown_timeout_s=600))
    async with await pair.cluster.connect() as client:
        await client.execute("begin")
        await client.execute("insert into orders values (1)")
        draining = asyncio.create_task(pair.proxy.drain())
        await pair.fail_over()
        await client.execute("commit")
        await draining
    assert pair.n2.query("table orders", "app") == [(1,)]


async def test_transaction_is_rolled_back_after_the_timeout(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(shutdown_timeout_s=0.05)
    async with await cluster.connect() as client:
        await client.execute("begin")
        xid = await fetch(client, "select pg_current_xact_id()::text")
        await proxy.drain()
        await proxy.stop()
        with pytest.raises(psycopg.OperationalError):
            await client.execute("commit")
    await asyncio.to_thread(shared_primary.wait_for, f"select pg_xact_status('{xid}') = 'aborted'")


async def test_client_waits_for_the_next_process_which_closes_ports_that_it_does_not_use(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    old = await cluster.start()
    stored = [sock.dup() for sock in old.ports.client_sockets]
    await old.drain()
    await old.stop()
    connecting = asyncio.create_task(cluster.connect())
    with socket.create_connection(("127.0.0.1", cluster.read_port)):
        pass
    settings = cluster.settings(read_port=free_port())
    cluster.proxy = Proxy(settings, cluster.dcs, UserRegistry.load(settings.proxy.users_file))
    await cluster.proxy.start(stored)
    async with await connecting as client:
        assert await fetch(client, "select 1") == 1
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", cluster.read_port))
