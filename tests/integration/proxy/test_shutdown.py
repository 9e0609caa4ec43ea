"""A proxy that shuts down lets open transactions finish, and leaves its ports to the next process."""

from __future__ import annotations

import asyncio
import socket

import psycopg
import pytest

from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from tests.support.ports import free_port
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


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
