"""PAUSE and its like, with clients that are at work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest

from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.session_state import ReplayStep
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.servers import USER, Server

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

both_poolings = pytest.mark.parametrize("pooling", ["session", "transaction"])


class Room:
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
        """What the server itself says of the clients' sessions."""
        counted = f"select count(*) from pg_stat_activity where usename = '{USER}' and backend_type = 'client backend'"
        return int((await asyncio.to_thread(self.server.query, counted))[0][0])

    async def wait_until_left(self) -> None:
        """PAUSE has closed the connections; PostgreSQL's processes see that in their own time."""

        async def is_so() -> bool:
            return await self.sessions() == 0

        await until(is_so)

    async def wait_until_waiting(self, count: int) -> None:
        async def is_so() -> bool:
            states = [row["state"] for row in await self.rows("clients")]
            return states.count("waiting") == count

        await until(is_so)

    async def wait_until_paused(self) -> None:
        proxy = self.cluster.proxy
        assert proxy is not None
        await until(lambda: proxy.admin_console.proxy.databases.is_database_paused("app"))


@pytest.fixture
async def room(cluster: Cluster, lasting: Server, pooling: str) -> AsyncIterator[Room]:
    await cluster.serve(lasting, 1)
    await cluster.start(admin_users=(USER,), pool_mode=pooling, default_pool_size=5)
    made = Room(cluster, lasting, await cluster.connect(dbname="pgbouncer"))
    yield made
    await asyncio.gather(made.console.close(), *(client.close() for client in made.clients))


@both_poolings
async def test_a_pause_waits_for_what_is_under_way_and_holds_what_begins(room: Room) -> None:
    busy, idle = await room.client(), await room.client()
    await idle.execute("set application_name = 'kept'")
    await busy.execute("begin")
    await busy.execute("select 1")
    second = await room.cluster.connect(dbname="pgbouncer")
    pausing = asyncio.create_task(second.execute("pause app"))
    await room.wait_until_paused()
    held = asyncio.create_task(fetch(idle, "select current_setting('application_name')"))
    await room.wait_until_waiting(1)
    assert await fetch(busy, "select 2") == 2  # its transaction goes on
    assert not pausing.done()
    await busy.execute("commit")
    await pausing
    await room.wait_until_left()
    also_held = asyncio.create_task(fetch(busy, "select 3"))
    late = asyncio.create_task(room.client())
    await room.wait_until_waiting(2)
    assert (await room.rows("databases"))[0]["paused"] == 1
    pool = (await room.rows("pools"))[0]
    assert (pool["cl_waiting"], pool["sv_active"], pool["sv_idle"], pool["sv_login"]) == (2, 0, 0, 0)
    await room.wait_until_left()
    await room.console.execute("resume app")
    assert (await held, await also_held) == ("kept", 3)
    assert await fetch(await late, "select 4") == 4
    await second.close()


@both_poolings
async def test_a_pause_gets_its_turn_under_load(room: Room) -> None:
    """Clients that ask without a moment's rest: each is between two statements only for an instant."""
    clients = [await room.client() for _ in range(8)]
    asked = [0] * len(clients)

    async def ask(number: int) -> None:
        while asked[number] >= 0:
            await clients[number].execute("select 1")
            asked[number] += 1

    load = [asyncio.create_task(ask(number)) for number in range(len(clients))]
    await until(lambda: min(asked) > 20)
    await room.console.execute("pause")
    await room.wait_until_left()
    stood = list(asked)
    await room.wait_until_waiting(len(clients))
    assert asked == stood
    await room.console.execute("resume")
    await until(lambda: all(now > then for now, then in zip(asked, stood, strict=True)))
    for task in load:
        task.cancel()
    await asyncio.gather(*load, return_exceptions=True)


@both_poolings
async def test_who_leaves_in_a_pause_is_forgotten(room: Room) -> None:
    leaving, staying = await room.client(), await room.client()
    console = await room.cluster.connect(dbname="pgbouncer")
    await staying.execute("begin")
    pausing = asyncio.create_task(console.execute("pause app"))
    await room.wait_until_paused()
    held = asyncio.create_task(leaving.execute("select 1"))
    await room.wait_until_waiting(1)
    await leaving.close()
    with pytest.raises(psycopg.OperationalError):
        await held
    await room.wait_until_waiting(0)
    await console.close()  # its pause stays
    with pytest.raises(psycopg.OperationalError):
        await pausing
    await staying.execute("commit")
    waiting = asyncio.create_task(fetch(staying, "select 5"))
    await room.wait_until_waiting(1)
    await room.console.execute("resume app")
    assert await waiting == 5


@pytest.mark.parametrize("pooling", ["session"])
async def test_a_pause_that_is_cancelled_is_taken_back(room: Room) -> None:
    client = await room.client()
    await client.execute("begin")
    pausing = asyncio.create_task(room.console.execute("pause"))
    await room.wait_until_paused()
    await room.console.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await pausing
    assert (await room.rows("databases"))[0]["paused"] == 0
    other = await room.client()
    assert await fetch(other, "select 1") == 1


@pytest.mark.parametrize("pooling", ["session"])
async def test_what_cannot_be_moved_is_kept_and_named(room: Room) -> None:
    client = await room.client()
    await client.execute("create temporary table kept as select 42 as answer")
    await room.console.execute("pause app")
    assert room.notices == [
        "1 idle sessions keep their server connections because of session state such as LISTEN or temporary "
        "tables. Use SHOW SERVERS to list them or KILL to terminate them."
    ]
    held = asyncio.create_task(fetch(client, "select answer from kept"))
    await room.wait_until_waiting(1)
    await room.console.execute("resume app")
    assert await held == 42


@both_poolings
async def test_a_failover_ends_no_pause_nor_resume_a_failover(pair: Pair, pooling: str) -> None:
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
    assert await fetch(await other, "select 2") == 2  # the new primary serves; who is paused waits on
    assert not held.done()
    await cluster.open_epoch()  # and is lost to the register as well
    await until(lambda: proxy.routing.epoch == 3)
    await console.execute("resume app")
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].held_count == 1)
    assert not held.done()
    await asyncio.to_thread(pair.n2.kill)
    held.cancel()
    await asyncio.gather(client.close(), console.close(), (await other).close(), return_exceptions=True)


@both_poolings
async def test_kill_ends_sessions_and_lets_nobody_in(room: Room) -> None:
    working, idle = await room.client(), await room.client()
    elsewhere = await room.client(dbname="postgres")
    asked = asyncio.create_task(working.execute("select pg_sleep(60)"))
    await until(lambda: _is_asleep(room.server))
    await room.console.execute("kill app")
    for ended in (asked, idle.execute("select 1")):
        with pytest.raises(psycopg.OperationalError, match="due to KILL"):
            await ended
    coming = asyncio.create_task(fetch(await room.client(), "select 1"))
    proxy = room.cluster.proxy
    assert proxy is not None
    await until(lambda: any(relay.waiting_since_s for relay in proxy._sessions.values()))
    assert await fetch(elsewhere, "select 1") == 1
    assert not coming.done()
    await room.console.execute("resume app")
    assert await coming == 1
    end = "select pg_terminate_backend(pid) from pg_stat_activity where query = 'select pg_sleep(60)'"
    await asyncio.to_thread(room.server.query, end)


@pytest.mark.parametrize("pooling", ["session"])
async def test_disable_concerns_new_clients_only(room: Room) -> None:
    client = await room.client()
    await room.console.execute("disable app; disable APP")
    assert room.notices == ['no client has used database "APP" through this proxy; names are case-sensitive']
    assert await fetch(client, "select 1") == 1
    with pytest.raises(psycopg.OperationalError, match='database "app" is disabled'):
        await room.client()
    await room.console.execute("enable app")
    await room.client()


@both_poolings
async def test_reconnect_replaces_servers_as_they_come_free(room: Room) -> None:
    busy, idle = await room.client(), await room.client()
    await busy.execute("begin")
    old = await fetch(busy, "select pg_backend_pid()")
    await idle.execute("select 1")
    await room.console.execute("reconnect app")
    console = await room.cluster.connect(dbname="pgbouncer")
    waiting = asyncio.create_task(console.execute("wait_close app"))
    assert [row["remote_pid"] for row in await room.rows("servers") if row["close_needed"]] == [old]
    assert await fetch(idle, "select pg_backend_pid()") != old
    assert await fetch(busy, "select pg_backend_pid()") == old
    assert not waiting.done()
    await busy.execute("commit")
    await waiting
    assert await fetch(busy, "select pg_backend_pid()") != old
    await console.close()


@pytest.mark.parametrize(("pooling", "is_new"), [("transaction", False), ("transaction", True), ("session", True)])
async def test_reconnect_replaces_a_server_that_is_just_told_a_session(
    room: Room, pooling: str, is_new: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, other = await room.client(), await room.client()
    await client.execute("set work_mem = '5MB'")
    await other.execute("select 1")
    if is_new:
        await room.console.execute("reconnect; wait_close")
    replay, told = ServerConnection.replay, list[ServerConnection]()

    async def overtaken(server: ServerConnection, steps: list[ReplayStep]) -> set[bytes]:
        if not told:
            told.append(server)
            await room.console.execute("reconnect app")
        return await replay(server, steps)

    monkeypatch.setattr(ServerConnection, "replay", overtaken)
    assert await fetch(client, "show work_mem") == "5MB"
    if pooling == "session":
        await room.console.execute("wait_close app")
    assert await fetch(client, "select pg_backend_pid()") != told[0].process_id


@pytest.mark.parametrize("pooling", ["session"])
async def test_a_pause_that_lasts_too_long_is_named_to_who_waits(room: Room) -> None:
    client = await room.client()
    await room.console.execute("pause app; set query_wait_timeout = 0.2")
    with pytest.raises(psycopg.errors.CannotConnectNow, match='database "app" is paused') as refused:
        await client.execute("select 1")
    assert "RESUME in the admin console" in str(refused.value)
    await room.console.execute("resume app")
    assert await fetch(client, "select 1") == 1


async def _is_asleep(server: Server) -> bool:
    sql = "select exists (select from pg_stat_activity where state = 'active' and query = 'select pg_sleep(60)')"
    return bool((await asyncio.to_thread(server.query, sql))[0][0])
