"""What `holdfast status` says of a proxy that is short of something, or keeps others back, by the proxy's own word."""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.ops.proxy_warnings import describe_restrictions
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live


def said(proxy: Proxy) -> str:
    return "\n".join(describe_restrictions(proxy.status()))


async def test_a_pool_that_is_nearly_used_up_is_named_until_it_is_not(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    patient = DEFAULT_POLICY.with_changes({"classes": {"normal": {"queue_timeout_ms": 60_000}}})
    await cluster.store.put(KEYS.policy, patient.to_json())
    proxy = await cluster.start(hold_timeout_ms=60_000, pool_mode="transaction", default_pool_size=2)
    first, second, third = [await cluster.connect() for _ in range(3)]
    async with first.transaction(), second.transaction():
        await first.execute("select 1")
        await second.execute("select 1")
        waiting = asyncio.create_task(fetch(third, "select 1"))
        assert not said(proxy)
        (found,) = await cluster.told("pool.")
        assert f"POOL of {USER} in app (class normal, write port): 100 % " in said(proxy)
        assert "over 10 s, 1 session in line; raise proxy.default_pool_size" in said(proxy)
    whose = {"port": "write", "user": USER, "database": "app", "class": "normal"}
    assert (found.kind, found.detail) == ("pool.nearly-full", {**whose, "percent": 100, "size": 2, "waiting": 1})
    assert await waiting == 1
    told = await cluster.told("pool.", lambda events: len(events) > 1)
    assert [event.kind for event in told] == ["pool.nearly-full", "pool.recovered"]
    assert not said(proxy)
    for connection in (first, second, third):
        await connection.close()


async def test_refusals_are_told_for_a_while(cluster: Cluster, lasting: Server) -> None:
    await cluster.serve(lasting, 1)
    proxy = await cluster.start()
    policy = DEFAULT_POLICY.with_changes(
        {"max_concurrent_statements": 1, "classes": {"normal": {"max_queue_length": 0}}}
    )
    await cluster.store.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    async with await cluster.connect() as first, await cluster.connect() as second:
        async with first.transaction():
            await first.execute("select 1")
            with pytest.raises(psycopg.errors.TooManyConnections):
                await second.execute("select 1")
        await until(lambda: bool(said(proxy)))
    assert said(proxy) == (
        "the write port admits at most 1 statement at once; 1 refused in the last minute (`holdfast ramp show`)"
    )
