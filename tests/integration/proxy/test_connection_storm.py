"""The clients of the drill `connection-storm`, at a real proxy and a real server."""

from __future__ import annotations

import socket
from collections import Counter
from contextlib import closing

import pytest

from holdfast.drill.overload.client_group import CONNECTION_LOST, UNFINISHED
from holdfast.drill.overload.logins import LoginStorm
from tests.support.proxy.cluster import Cluster, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def fates(dsn: str, count: int) -> Counter[str]:
    told: Counter[str] = Counter()
    with closing(LoginStorm(dsn, "newcomers", lambda due_s, error: told.update([error]))) as newcomers:
        for _ in range(count):
            newcomers.start_login(0.0)
        await until(lambda: told.total() == count)
    return told


async def test_each_one_logs_in_asks_and_stays(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    proxy = await cluster.start(pool_mode="transaction", default_pool_size=2)
    told: list[str] = []
    with closing(LoginStorm(cluster.dsn(), "newcomers", lambda due_s, error: told.append(error))) as newcomers:
        for _ in range(40):
            newcomers.start_login(0.0)
        await until(lambda: len(told) == 40)
        assert (set(told), len(proxy.clients)) == ({""}, 40)
    assert b'proxy_transactions_total{database="app"} 40' in proxy.metrics()


async def test_past_the_proxy(cluster: Cluster, lasting: Server) -> None:
    assert await fates(cluster.dsn(port=str(lasting.port)), 3) == {"": 3}
    assert await fates(cluster.dsn(port=str(lasting.port), password="wrong"), 3) == {"28P01": 3}


async def test_who_is_not_served_is_counted_too(cluster: Cluster) -> None:
    with socket.socket() as door:
        door.bind(("127.0.0.1", 0))
        dsn, told = cluster.dsn(port=str(door.getsockname()[1])), []
        assert await fates(dsn, 3) == {CONNECTION_LOST: 3}
        door.listen()
        with closing(LoginStorm(dsn, "newcomers", lambda *fate: told.append(fate))) as newcomers:
            newcomers.start_login(7.0)
    assert told == [(7.0, UNFINISHED)]
