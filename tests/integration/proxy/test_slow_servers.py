"""A server that needs longer than the proxy's timeouts is still used."""

import asyncio

import pytest

from tests.support.proxy.cluster import Cluster, Pair, fetch
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

SLOW = "-c post_auth_delay=1"


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_slow_logins_succeed_among_fast_ones(cluster: Cluster, shared_primary: Server, pool_mode: str) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(server_connect_timeout_ms=300, pool_mode=pool_mode)

    async def log_in(read: bool, **options: str) -> None:
        async with await cluster.connect(read=read, **options) as client:
            assert await fetch(client, "select 1") == 1

    # With trust authentication, the server sends nothing until the delay is over.
    slow = asyncio.gather(
        log_in(False, options=SLOW),
        log_in(True, options=SLOW),
        log_in(False, options=SLOW, user="trusted", password="anything"),
    )
    while not slow.done():
        await log_in(False)
        await asyncio.wait([slow], timeout=0.1)
    await slow


async def test_slow_standby_serves_reads_without_a_primary(pair: Pair) -> None:
    await pair.proxy.stop()
    await pair.cluster.start(server_connect_timeout_ms=300)
    await asyncio.to_thread(pair.n1.kill)
    async with await pair.cluster.connect(read=True, options=SLOW) as client:
        assert await fetch(client, "select inet_server_port()") == pair.n2.port
