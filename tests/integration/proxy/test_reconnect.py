"""The replacement of outdated server connections, and the SQL that replaces PgBouncer's control commands."""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row

from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.run import Proxy
from tests.support.project_files import ROOT
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import USER, Server

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])


class Harness:
    """A proxy, its console, and clients of database app."""

    def __init__(self, cluster: Cluster, proxy: Proxy, console: Connection) -> None:
        self.cluster = cluster
        self.reconnect = proxy.reconnector.reconnect
        self.console = console
        self.clients: list[Connection] = []

    async def client(self) -> Connection:
        self.clients.append(await self.cluster.connect())
        return self.clients[-1]

    async def list_outdated_pids(self) -> list[int]:
        rows = await (await self.console.cursor(row_factory=dict_row).execute("show servers")).fetchall()
        return [row["remote_pid"] for row in rows if row["close_needed"]]

    async def wait_until_replaced(self) -> None:
        async def is_reached() -> bool:
            return not await self.list_outdated_pids()

        await until(is_reached)


@pytest.fixture
async def harness(cluster: Cluster, shared_primary: Server, pooling: str) -> AsyncIterator[Harness]:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(admin_users=(USER,), pool_mode=pooling, default_pool_size=5)
    made = Harness(cluster, proxy, await cluster.connect(dbname="pgbouncer"))
    yield made
    await asyncio.gather(made.console.close(), *(client.close() for client in made.clients))


@both_pool_modes
async def test_reconnect_replaces_connections_when_released(harness: Harness) -> None:
    busy, idle = await harness.client(), await harness.client()
    await busy.execute("begin")
    old = await fetch(busy, "select pg_backend_pid()")
    await idle.execute("set application_name = 'kept'")
    old_idle = await fetch(idle, "select pg_backend_pid()")
    harness.reconnect()
    assert await fetch(idle, "select pg_backend_pid()") not in (old, old_idle)
    assert await fetch(idle, "show application_name") == "kept"
    assert await harness.list_outdated_pids() == [old]
    assert await fetch(busy, "select pg_backend_pid()") == old
    await busy.execute("commit")
    await harness.wait_until_replaced()
    assert await fetch(busy, "select pg_backend_pid()") != old


@both_pool_modes
async def test_statement_directly_after_reconnect_has_a_new_connection(harness: Harness) -> None:
    client = await harness.client()
    for _ in range(5):
        old = await fetch(client, "select pg_backend_pid()")
        harness.reconnect()
        assert await fetch(client, "select pg_backend_pid()") != old


@both_pool_modes
async def test_pinned_session_keeps_its_connection(harness: Harness) -> None:
    client = await harness.client()
    await client.execute("create temporary table kept as select 42 as answer")
    harness.reconnect()
    assert await fetch(client, "select answer from kept") == 42


@pytest.mark.parametrize(("pooling", "is_new"), [("transaction", False), ("transaction", True), ("session", True)])
async def test_reconnect_replaces_connection_during_state_replay(
    harness: Harness, pooling: str, is_new: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, other = await harness.client(), await harness.client()
    await client.execute("set work_mem = '5MB'")
    await other.execute("select 1")
    if is_new:
        harness.reconnect()
        await harness.wait_until_replaced()
    replay, replayed = ServerConnection.replay, list[ServerConnection]()

    async def overtaken(server: ServerConnection, steps: list[ReplayStep]) -> set[bytes]:
        if not replayed:
            replayed.append(server)
            harness.reconnect()
        return await replay(server, steps)

    monkeypatch.setattr(ServerConnection, "replay", overtaken)
    assert await fetch(client, "show work_mem") == "5MB"
    if pooling == "session":
        await harness.wait_until_replaced()
    assert await fetch(client, "select pg_backend_pid()") != replayed[0].process_id


@both_pool_modes
async def test_sql_of_the_manual_replaces_kill_disable_and_enable(harness: Harness, shared_primary: Server) -> None:
    page = (ROOT / "docs/admin/pgbouncer.md").read_text()
    sql = dict(re.findall(r"^\| `(\w+) app` \| `(.*)` \|$", page, re.MULTILINE))
    client = await harness.client()
    await client.execute("begin")
    await client.execute("select 1")
    shared_primary.query(sql["DISABLE"])
    try:
        shared_primary.query(sql["KILL"])
        with pytest.raises(psycopg.OperationalError):
            await client.execute("select pg_sleep(10)")
        with pytest.raises(psycopg.OperationalError, match="not currently accepting connections"):
            await fetch(await harness.client(), "select 1")
    finally:
        shared_primary.query(sql["ENABLE"])
    assert await fetch(await harness.client(), "select 1") == 1
