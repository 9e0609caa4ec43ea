"""Restoration of LISTEN registrations after the loss of a server."""

import asyncio
from typing import Any

import asyncpg
import psycopg
import pytest

from holdfast.core.config.policy import Policy
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.proxy.standby_reads import both_pool_modes, pair

__all__ = ["pair"]
pytestmark = pytest.mark.live

QUOTED = 'Mixed "Case" $$ \\ \' é'
CHANNELS = "select array(select c from pg_listening_channels() c order by 1)"


async def opt_in(cluster: Cluster, *entries: str) -> None:
    await cluster.dcs.put(KEYS.policy, Policy(restore_listen=entries).to_json())
    await until(lambda: cluster.proxy is not None and cluster.proxy.routing.policy.restore_listen == entries)


async def terminate(server: Server, backend: int) -> None:
    await asyncio.to_thread(server.query, f"select pg_terminate_backend({backend}, 60000)")


@both_pool_modes
async def test_idle_listener_is_warned_and_notified_after_a_failover(pair: Pair, pooling: str) -> None:
    await opt_in(pair.cluster, "@app")
    events: asyncio.Queue[Any] = asyncio.Queue()
    address = {"host": "127.0.0.1", "port": pair.cluster.write_port, "user": USER, "password": PASSWORD}
    listener = await asyncpg.connect(**address, database="app")
    try:
        listener.add_log_listener(lambda connection, message: events.put_nowait(message.sqlstate))
        for channel in ("jobs", QUOTED):
            await listener.add_listener(channel, lambda connection, pid, name, payload: events.put_nowait(name))
        await listener.execute("listen dropped; listen kept")
        await listener.execute("unlisten dropped")
        await listener.execute("begin; listen undone; unlisten kept; rollback")
        await listener.execute("begin; savepoint s; unlisten *; rollback to s; listen added; commit")
        await pair.fail_over()
        assert await events.get() == "01V01"
        async with await pair.cluster.connect() as notifier:
            await notifier.execute("select pg_notify(%s, ''), pg_notify('jobs', '')", (QUOTED,))
        assert [await events.get(), await events.get()] == [QUOTED, "jobs"]
        assert await listener.fetchval(CHANNELS) == [QUOTED, "added", "jobs", "kept"]
    finally:
        await listener.close()


async def test_listener_whose_transaction_was_lost_keeps_its_committed_channels(
    running_cluster: Cluster, shared_primary: Server
) -> None:
    await opt_in(running_cluster, USER)
    assert running_cluster.proxy is not None
    async with await running_cluster.connect(options=SURVIVABLE) as listener:
        await listener.execute("listen jobs")
        (session,) = running_cluster.proxy._sessions.values()
        for end in ("rollback", "commit"):
            await listener.execute("begin; listen undone; unlisten jobs")
            await terminate(shared_primary, await fetch(listener, "select pg_backend_pid()"))
            await until(lambda: session.server is None)
            if end == "commit":
                with pytest.raises(psycopg.errors.AdminShutdown):
                    await listener.execute("commit")
            else:
                await listener.execute("rollback")
            await until(lambda: session.server is not None)
            assert await fetch(listener, CHANNELS) == ["jobs"]


@pytest.mark.parametrize(("entry", "state"), [("other", "select 1"), ("*", "create temp table t ()")])
async def test_listener_is_terminated_without_the_opt_in_or_with_another_pin(
    running_cluster: Cluster, shared_primary: Server, entry: str, state: str
) -> None:
    await opt_in(running_cluster, entry)
    async with await running_cluster.connect() as listener:
        await listener.execute(f"listen jobs; {state}".encode())
        await terminate(shared_primary, await fetch(listener, "select pg_backend_pid()"))
        with pytest.raises(psycopg.OperationalError):
            await anext(listener.notifies())


async def test_listener_is_terminated_if_no_primary_returns_within_the_hold_timeout(
    cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    await opt_in(cluster, "*")
    async with await cluster.connect() as listener:
        await listener.execute("listen jobs")
        for endpoint in proxy.endpoints.values():
            endpoint.configure(cluster.settings(hold_timeout_ms=100))
        await cluster.open_epoch()
        with pytest.raises(psycopg.OperationalError):
            await anext(listener.notifies())
