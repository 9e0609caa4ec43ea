"""PAUSE, RESUME, KILL, DISABLE and RECONNECT with active clients."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest

from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.session_state import ReplayStep
from tests.support.messages import assert_facts
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.servers import USER, Server

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])


class ConsoleHarness:
    """A proxy, its console, and clients of database app."""

    def __init__(self, cluster: Cluster, server: Server, console: Connection) -> None:
        self.cluster = cluster
        self.server = server
        self.console = console
        self.clients: list[Connection] = []
        self.notices: list[str] = []
        console.add_notice_handler(lambda diagnostic: self.notices.append(diagnostic.message_primary or ""))

    async def client(self, dbname: str = "app") -> Connection:
        self.clients.append(await self.cluster.connect(dbname=dbname))
        return self.clients[-1]

    async def rows(self, table: str) -> list[dict[str, Any]]:
        cursor = await self.console.execute(f"show {table}".encode())
        names = [column.name for column in cursor.description or ()]
        return [dict(zip(names, row, strict=True)) for row in await cursor.fetchall()]

    async def sessions(self) -> int:
        """Count the clients' backends in pg_stat_activity."""
        counted = f"select count(*) from pg_stat_activity where usename = '{USER}' and backend_type = 'client backend'"
        return int((await asyncio.to_thread(self.server.query, counted))[0][0])

    async def wait_until_backends_exit(self) -> None:
        """Wait for the backends, which exit asynchronously after PAUSE has closed their connections."""

        async def is_reached() -> bool:
            return await self.sessions() == 0

        await until(is_reached)

    async def wait_until_waiting(self, count: int) -> None:
        async def is_reached() -> bool:
            states = [row["state"] for row in await self.rows("clients")]
            return states.count("waiting") == count

        await until(is_reached)

    async def wait_until_paused(self) -> None:
        proxy = self.cluster.proxy
        assert proxy is not None
        await until(lambda: proxy.admin_console.proxy.databases.is_database_paused("app"))


@pytest.fixture
async def harness(cluster: Cluster, shared_primary: Server, pooling: str) -> AsyncIterator[ConsoleHarness]:
    await cluster.serve(shared_primary, 1)
    await cluster.start(admin_users=(USER,), pool_mode=pooling, default_pool_size=5)
    made = ConsoleHarness(cluster, shared_primary, await cluster.connect(dbname="pgbouncer"))
    yield made
    await asyncio.gather(made.console.close(), *(client.close() for client in made.clients))


@both_pool_modes
async def test_pause_waits_for_open_transactions_and_holds_new_statements(harness: ConsoleHarness) -> None:
    busy, idle = await harness.client(), await harness.client()
    await idle.execute("set application_name = 'kept'")
    await busy.execute("begin")
    await busy.execute("select 1")
    second = await harness.cluster.connect(dbname="pgbouncer")
    pausing = asyncio.create_task(second.execute("pause app"))
    await harness.wait_until_paused()
    held = asyncio.create_task(fetch(idle, "select current_setting('application_name')"))
    await harness.wait_until_waiting(1)
    assert await fetch(busy, "select 2") == 2  # an open transaction continues
    assert not pausing.done()
    await busy.execute("commit")
    await pausing
    await harness.wait_until_backends_exit()
    also_held = asyncio.create_task(fetch(busy, "select 3"))
    late = asyncio.create_task(harness.client())
    await harness.wait_until_waiting(2)
    assert (await harness.rows("databases"))[0]["paused"] == 1
    pool = (await harness.rows("pools"))[0]
    assert (pool["cl_waiting"], pool["sv_active"], pool["sv_idle"], pool["sv_login"]) == (2, 0, 0, 0)
    await harness.wait_until_backends_exit()
    await harness.console.execute("resume app")
    assert (await held, await also_held) == ("kept", 3)
    assert await fetch(await late, "select 4") == 4
    await second.close()


@both_pool_modes
async def test_pause_completes_under_continuous_load(harness: ConsoleHarness) -> None:
    """Each client is idle only for an instant between statements."""
    clients = [await harness.client() for _ in range(8)]
    completed = [0] * len(clients)

    async def ask(number: int) -> None:
        while completed[number] >= 0:
            await clients[number].execute("select 1")
            completed[number] += 1

    load = [asyncio.create_task(ask(number)) for number in range(len(clients))]
    await until(lambda: min(completed) > 20)
    await harness.console.execute("pause")
    await harness.wait_until_backends_exit()
    snapshot = list(completed)
    await harness.wait_until_waiting(len(clients))
    assert completed == snapshot
    await harness.console.execute("resume")
    await until(lambda: all(now > then for now, then in zip(completed, snapshot, strict=True)))
    for task in load:
        task.cancel()
    await asyncio.gather(*load, return_exceptions=True)


@both_pool_modes
async def test_disconnects_during_pause_clear_waiters_and_keep_pause(harness: ConsoleHarness) -> None:
    leaving, staying = await harness.client(), await harness.client()
    console = await harness.cluster.connect(dbname="pgbouncer")
    await staying.execute("begin")
    pausing = asyncio.create_task(console.execute("pause app"))
    await harness.wait_until_paused()
    held = asyncio.create_task(leaving.execute("select 1"))
    await harness.wait_until_waiting(1)
    await leaving.close()
    with pytest.raises(psycopg.OperationalError):
        await held
    await harness.wait_until_waiting(0)
    await console.close()  # the pause remains in effect
    with pytest.raises(psycopg.OperationalError):
        await pausing
    await staying.execute("commit")
    waiting = asyncio.create_task(fetch(staying, "select 5"))
    await harness.wait_until_waiting(1)
    await harness.console.execute("resume app")
    assert await waiting == 5


@pytest.mark.parametrize("pooling", ["session"])
async def test_canceled_pause_is_reverted(harness: ConsoleHarness) -> None:
    client = await harness.client()
    await client.execute("begin")
    pausing = asyncio.create_task(harness.console.execute("pause"))
    await harness.wait_until_paused()
    await harness.console.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await pausing
    assert (await harness.rows("databases"))[0]["paused"] == 0
    other = await harness.client()
    assert await fetch(other, "select 1") == 1


@pytest.mark.parametrize("pooling", ["session"])
async def test_pause_keeps_pinned_sessions_and_reports_them(harness: ConsoleHarness) -> None:
    client = await harness.client()
    await client.execute("create temporary table kept as select 42 as answer")
    await harness.console.execute("pause app")
    (notice,) = harness.notices
    assert_facts(notice, 1, "idle", "SHOW SERVERS", "KILL")
    held = asyncio.create_task(fetch(client, "select answer from kept"))
    await harness.wait_until_waiting(1)
    await harness.console.execute("resume app")
    assert await held == 42


@both_pool_modes
async def test_pause_and_failover_hold_are_independent(pair: Pair, pooling: str) -> None:
    cluster, proxy = pair.cluster, pair.proxy
    proxy.configure(
        proxy.settings.model_copy(
            update={"proxy": proxy.settings.proxy.model_copy(update={"admin_users": (USER,), "pool_mode": pooling})}
        )
    )
    console, client = await cluster.connect(dbname="pgbouncer"), await cluster.connect()
    assert await fetch(client, "select 1") == 1
    await console.execute("pause app")
    held = asyncio.create_task(fetch(client, "select pg_is_in_recovery()"))
    await pair.wait_until_held(1)
    await pair.fail_over()
    other = asyncio.create_task(cluster.connect(dbname="postgres"))
    assert await fetch(await other, "select 2") == 2  # only the paused database waits
    assert not held.done()
    await cluster.open_epoch()  # the cluster has no primary again
    await until(lambda: proxy.routing.epoch == 3)
    await console.execute("resume app")
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].held_count == 1)
    assert not held.done()
    await asyncio.to_thread(pair.n2.kill)
    held.cancel()
    await asyncio.gather(client.close(), console.close(), (await other).close(), return_exceptions=True)


@both_pool_modes
async def test_kill_terminates_sessions_and_holds_new_ones(harness: ConsoleHarness) -> None:
    working, idle = await harness.client(), await harness.client()
    elsewhere = await harness.client(dbname="postgres")
    running = asyncio.create_task(working.execute("select pg_sleep(60)"))
    await until(lambda: _is_asleep(harness.server))
    await harness.console.execute("kill app")
    for ended in (running, idle.execute("select 1")):
        with pytest.raises(psycopg.OperationalError, match="due to KILL"):
            await ended
    coming = asyncio.create_task(fetch(await harness.client(), "select 1"))
    proxy = harness.cluster.proxy
    assert proxy is not None
    await until(lambda: any(proxy_session.waiting_since_s for proxy_session in proxy._sessions.values()))
    assert await fetch(elsewhere, "select 1") == 1
    assert not coming.done()
    await harness.console.execute("resume app")
    assert await coming == 1
    end = "select pg_terminate_backend(pid) from pg_stat_activity where query = 'select pg_sleep(60)'"
    await asyncio.to_thread(harness.server.query, end)


@pytest.mark.parametrize("pooling", ["session"])
async def test_disable_rejects_only_new_clients(harness: ConsoleHarness) -> None:
    client = await harness.client()
    await harness.console.execute("disable app; disable APP")
    (notice,) = harness.notices
    assert_facts(notice, '"APP"', "case-sensitive")
    assert await fetch(client, "select 1") == 1
    with pytest.raises(psycopg.OperationalError, match='database "app" is disabled'):
        await harness.client()
    await harness.console.execute("enable app")
    await harness.client()


@both_pool_modes
async def test_reconnect_replaces_connections_when_released(harness: ConsoleHarness) -> None:
    busy, idle = await harness.client(), await harness.client()
    await busy.execute("begin")
    old = await fetch(busy, "select pg_backend_pid()")
    await idle.execute("select 1")
    await harness.console.execute("reconnect app")
    console = await harness.cluster.connect(dbname="pgbouncer")
    waiting = asyncio.create_task(console.execute("wait_close app"))
    assert await fetch(idle, "select pg_backend_pid()") != old
    assert [row["remote_pid"] for row in await harness.rows("servers") if row["close_needed"]] == [old]
    assert await fetch(busy, "select pg_backend_pid()") == old
    assert not waiting.done()
    await busy.execute("commit")
    await waiting
    assert await fetch(busy, "select pg_backend_pid()") != old
    await console.close()


@both_pool_modes
async def test_statement_directly_after_reconnect_has_a_new_connection(harness: ConsoleHarness) -> None:
    client = await harness.client()
    for _ in range(5):
        old = await fetch(client, "select pg_backend_pid()")
        await harness.console.execute("reconnect app")
        assert await fetch(client, "select pg_backend_pid()") != old


@pytest.mark.parametrize(("pooling", "is_new"), [("transaction", False), ("transaction", True), ("session", True)])
async def test_reconnect_replaces_connection_during_state_replay(
    harness: ConsoleHarness, pooling: str, is_new: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, other = await harness.client(), await harness.client()
    await client.execute("set work_mem = '5MB'")
    await other.execute("select 1")
    if is_new:
        await harness.console.execute("reconnect; wait_close")
    replay, replayed = ServerConnection.replay, list[ServerConnection]()

    async def overtaken(server: ServerConnection, steps: list[ReplayStep]) -> set[bytes]:
        if not replayed:
            replayed.append(server)
            await harness.console.execute("reconnect app")
        return await replay(server, steps)

    monkeypatch.setattr(ServerConnection, "replay", overtaken)
    assert await fetch(client, "show work_mem") == "5MB"
    if pooling == "session":
        await harness.console.execute("wait_close app")
    assert await fetch(client, "select pg_backend_pid()") != replayed[0].process_id


@pytest.mark.parametrize("pooling", ["session"])
async def test_wait_timeout_error_names_paused_database(harness: ConsoleHarness) -> None:
    client = await harness.client()
    await harness.console.execute("pause app; set query_wait_timeout = 0.2")
    with pytest.raises(psycopg.errors.CannotConnectNow, match='database "app" is paused') as refused:
        await client.execute("select 1")
    assert "RESUME in the admin console" in str(refused.value)
    assert client.closed
    await harness.console.execute("resume app")


async def _is_asleep(server: Server) -> bool:
    sql = "select exists (select from pg_stat_activity where state = 'active' and query = 'select pg_sleep(60)')"
    return bool((await asyncio.to_thread(server.query, sql))[0][0])
