"""Warnings in `holdfast status` about exhausted pools and rejected statements."""

import asyncio

import psycopg
import pytest

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.proxy.run import Proxy
from tests.support.messages import assert_facts
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live


def warning_text(proxy: Proxy) -> str:
    return "\n".join(map(str, describe_restrictions(proxy.status())))


@pytest.mark.extended
async def test_nearly_full_pool_is_reported_until_it_recovers(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    policy = DEFAULT_POLICY.with_changes({"classes": {"normal": {"queue_timeout_ms": 60_000}}})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    proxy = await cluster.start(hold_timeout_ms=60_000, pool_mode="transaction", default_pool_size=2)
    first, second, third = [await cluster.connect() for _ in range(3)]
    async with first.transaction(), second.transaction():
        await first.execute("select 1")
        await second.execute("select 1")
        waiting = asyncio.create_task(fetch(third, "select 1"))
        assert not warning_text(proxy)
        (full_event,) = await cluster.wait_for_events("pool.")
        assert f"POOL of {USER} in app (class normal, write port): 100 % " in warning_text(proxy)
        assert "over 10 s, 1 session waiting. HINT: " in warning_text(proxy)
        assert "raise proxy.default_pool_size" in warning_text(proxy)
    labels = {"port": "write", "user": USER, "database": "app", "class": "normal"}
    assert (full_event.kind, full_event.detail) == (
        "pool.nearly-full",
        {**labels, "percent": 100, "size": 2, "waiting": 1},
    )
    assert await waiting == 1
    pool_events = await cluster.wait_for_events("pool.", lambda events: len(events) > 1)
    assert [event.kind for event in pool_events] == ["pool.nearly-full", "pool.recovered"]
    assert not warning_text(proxy)
    for connection in (first, second, third):
        await connection.close()


async def test_recent_rejections_are_reported(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    policy = DEFAULT_POLICY.with_changes(
        {"max_concurrent_statements": 1, "classes": {"normal": {"max_queue_length": 0}}}
    )
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    async with await cluster.connect() as first, await cluster.connect() as second:
        async with first.transaction():
            await first.execute("select 1")
            with pytest.raises(psycopg.errors.TooManyConnections):
                await second.execute("select 1")
        await until(lambda: bool(warning_text(proxy)))
    (warning,) = warning_text(proxy).splitlines()
    assert_facts(warning, "write port", "1 statement", "1 refused", "`holdfast traffic ramp show`")
