"""The share and the measurement of a canary's reads."""

import asyncio
import math
from collections import Counter

import pytest

from holdfast.core.model.canary import FAILED_BUCKET, CanaryRoute
from holdfast.core.sql.fingerprint import fingerprint
from tests.support.proxy.cluster import KEYS, until
from tests.support.proxy.differential import RawClient, ThreeNodeCluster, servers, sqlstates, trio, values
from tests.support.proxy.standby_reads import APP_KEY

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live

PORT = "select port from server_port"


@pytest.fixture(autouse=True)
def port_view(trio: ThreeNodeCluster) -> None:
    """Hide the function behind a view and a false declaration, without which no standby would receive the read."""
    trio.run("create or replace function get_port() returns int immutable return inet_server_port()")
    trio.run("create or replace view server_port as select get_port() port; grant all on server_port to public")


async def set_share(trio: ThreeNodeCluster, percent: int, *, is_changed: bool = False) -> None:
    route = CanaryRoute("test", "n2", percent, is_changed)
    await trio.cluster.dcs.put(KEYS.canary_route, route.to_json())
    await until(lambda: (canary := trio.proxy.replicas.canary) is not None and canary.route == route)


async def find_node(trio: ThreeNodeCluster, client: RawClient) -> str:
    (port,) = values(await client.send(PORT))
    return next(server.name for server in trio.servers if server.port == int(port))


async def wait_for_node(trio: ThreeNodeCluster, client: RawClient, node: str) -> None:
    async def is_reached() -> bool:
        return await find_node(trio, client) == node

    await until(is_reached)


def count(trio: ThreeNodeCluster, sql: str) -> Counter[tuple[bool, bool]]:
    """Return the statement's measured reads, by whether they ran on the canary and whether they failed."""
    assert trio.proxy.replicas.canary is not None
    counts = Counter[tuple[bool, bool]]()
    for query_id, is_canary, bucket, number in trio.proxy.replicas.canary.status()["counts"]:
        if query_id == fingerprint(sql.encode()).id:
            counts[is_canary, bucket == FAILED_BUCKET] += number
    return counts


async def test_routed_reads_follow_share_and_hidden_errors_count(trio: ThreeNodeCluster) -> None:
    client = await trio.connect(options="-c holdfast.route=auto")
    await set_share(trio, 0)
    await wait_for_node(trio, client, "n3")
    assert "n2" not in [await find_node(trio, client) for _ in range(20)]
    assert count(trio, PORT).keys() == {(False, False)}

    await set_share(trio, 100)
    failing = f"select 1 / (port - {trio.servers[1].port}) from server_port"

    async def has_failed_twice() -> bool:
        assert not sqlstates(await client.send(failing))
        await wait_for_node(trio, client, "n2")
        return count(trio, failing)[True, True] >= 2

    await until(has_failed_twice)
    assert not trio.proxy.replicas.eligibility_cache.has_failed(APP_KEY, failing.encode())

    slow_s = trio.proxy.settings.proxy.slow_query_ms / 1000 or math.inf
    await trio.cluster.dcs.delete(KEYS.canary_route)
    await until(lambda: trio.proxy.replicas.canary is None)
    assert trio.proxy.observer.slow_s == slow_s


async def test_open_sessions_of_read_port_move_and_lose_their_plans(trio: ThreeNodeCluster) -> None:
    client = await trio.connect(trio.cluster.read_port)
    await until(lambda: len(trio.proxy.replicas.list_readable()) == 2)
    for percent, node in ((100, "n2"), (0, "n3"), (100, "n2")):
        await set_share(trio, percent)
        await wait_for_node(trio, client, node)
    backend = values(await client.send("select pg_backend_pid()"))
    await set_share(trio, 100, is_changed=True)
    assert values(await client.send("select pg_backend_pid()")) != backend


@pytest.mark.extended
async def test_read_that_does_not_end_is_measured(trio: ThreeNodeCluster) -> None:
    await set_share(trio, 100)
    client = await trio.connect(trio.cluster.read_port)
    await wait_for_node(trio, client, "n2")
    reading = asyncio.ensure_future(client.send("select pg_sleep(600)"))
    try:
        await until(lambda: count(trio, "select pg_sleep(1)")[True, False] > 0)
    finally:
        reading.cancel()
