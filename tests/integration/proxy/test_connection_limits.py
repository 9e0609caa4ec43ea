"""Several proxies whose pools together are larger than the server's connection limit."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import pytest

from holdfast.core.model.cluster_state import NodeState
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import DcsFault
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.fixtures import ServerMaker
from tests.support.proxy.peers import Connection, Proxies
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live

AVAILABLE = 6
RESERVED = 3


def limit_connections(server: Server) -> Server:
    server.query(f"alter system set max_connections = {AVAILABLE + RESERVED}")
    server.stop()
    server.start()
    return server


@pytest.fixture
async def primary(cluster: Cluster, make_server: ServerMaker) -> Server:
    server = limit_connections(make_server("n1"))
    await cluster.serve(server, 1)
    return server


async def fill_pool(proxies: Proxies, proxy: Proxy, count: int = AVAILABLE, *, read: bool = False) -> list[Connection]:
    """Use ``count`` server connections at the same time, and leave them idle."""
    clients = [await proxies.connect(proxy, read=read) for _ in range(count)]
    for statement in (b"begin; select 1", b"commit"):
        for client in clients:
            await client.execute(statement)
    return clients


@asynccontextmanager
async def keep_busy(clients: list[Connection]) -> AsyncIterator[None]:
    stopping = asyncio.Event()

    async def run(client: Connection) -> None:
        while not stopping.is_set():
            await client.execute("select pg_sleep(0.05)")

    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(run(client))
        yield
        stopping.set()


def count_opened(proxy: Proxy) -> int:
    return proxy.endpoints[EndpointKind.WRITE].counters.servers_opened


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_idle_connections_pass_to_another_proxy_without_the_dcs(
    proxies: Proxies, primary: Server, pool_mode: str
) -> None:
    first = await proxies.start(pool_mode="transaction")
    second = await proxies.start(pool_mode=pool_mode, proxy_lease_s=30)
    established = await fill_pool(proxies, first)
    proxies.cluster.dcs.set_fault(DcsFault.REFUSED)
    await fill_pool(proxies, second, AVAILABLE - 1)
    if pool_mode == "session":
        with pytest.raises(psycopg.OperationalError, match="remaining connection slots"):
            await proxies.connect(second)
    proxies.cluster.dcs.set_fault(DcsFault.NONE)
    assert await fetch(established[0], "select 1") == 1


async def test_pool_without_clients_gives_up_its_last_connection(proxies: Proxies, primary: Server) -> None:
    first = await proxies.start(pool_mode="transaction")
    second = await proxies.start()
    for client in await fill_pool(proxies, first):
        await client.close()
    await asyncio.gather(*(proxies.connect(second) for _ in range(AVAILABLE)))


async def test_busy_pool_shares_with_another_proxy(proxies: Proxies, primary: Server) -> None:
    first = await proxies.start(pool_mode="transaction")
    second = await proxies.start(pool_mode="transaction")
    clients = await fill_pool(proxies, first)
    clients += [await proxies.connect(first) for _ in range(AVAILABLE)]
    async with keep_busy(clients):
        await fill_pool(proxies, second, AVAILABLE // 2)


async def test_idle_connections_to_a_standby_are_released(
    proxies: Proxies, primary: Server, make_server: ServerMaker
) -> None:
    standby = make_server("n2", primary)
    await proxies.cluster.record(standby, NodeState.STANDBY, 1)
    primary.query(f"alter role {USER} connection limit 4")
    standby.wait_for(f"select rolconnlimit = 4 from pg_roles where rolname = '{USER}'")
    first = await proxies.start(pool_mode="transaction")
    second = await proxies.start()
    await fill_pool(proxies, first, 4, read=True)

    async def reaches_standby() -> bool:
        async with await proxies.connect(second, read=True) as client:
            return bool(await fetch(client, "select pg_is_in_recovery()"))

    await until(reaches_standby)


async def test_limit_of_another_role_closes_nothing(proxies: Proxies, primary: Server) -> None:
    primary.query("alter role trusted nosuperuser connection limit 0")
    first = await proxies.start(pool_mode="transaction")
    await fill_pool(proxies, first, 3)
    with pytest.raises(psycopg.OperationalError, match="too many connections for role"):
        await proxies.connect(await proxies.start(), user="trusted", password="anything")
    await fill_pool(proxies, first, 3)
    assert count_opened(first) == 3


async def test_pool_of_a_superuser_leaves_the_reserved_connections(proxies: Proxies, primary: Server) -> None:
    primary.query(f"alter role {USER} superuser")
    proxy = await proxies.start(pool_mode="transaction")
    clients = [await proxies.connect(proxy) for _ in range(AVAILABLE + 1)]
    for client in clients[:AVAILABLE]:
        await client.execute("begin; select 1")
    waiting = asyncio.create_task(fetch(clients[-1], "select 1"))
    await until(lambda: waiting.done() or proxy.endpoints[EndpointKind.WRITE].counters.servers_refused > 0)
    await clients[0].execute("commit")
    assert await waiting == 1
    assert count_opened(proxy) == AVAILABLE
