"""Memory and task overhead of idle and waiting clients."""

import asyncio
import gc
import math
import tracemalloc
from dataclasses import replace

import psycopg
import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import KEYS, Cluster, fetch, until
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.raw_clients import ClientSwarm

pytestmark = pytest.mark.live

IDLE_BYTES_MAX = 5000
"""Limit for Python objects, excluding allocator overhead. The benchmarks measure the total."""


async def test_idle_client_uses_little_memory(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction")
    swarm = ClientSwarm("127.0.0.1", cluster.write_port, USER, PASSWORD, "app")
    ours = [tracemalloc.Filter(True, f"*/{part}/*") for part in ("holdfast/proxy", "holdfast/wire", "asyncio")]
    try:
        await asyncio.to_thread(swarm.add_clients, 30)
        await asyncio.to_thread(swarm.query_all, "select {}".format, 30)
        gc.collect()  # objects from the interpreter's free lists would not be traced
        tracemalloc.start()
        await asyncio.to_thread(swarm.add_clients, 200)
        answers = await asyncio.to_thread(swarm.query_all, "select {}".format, 30)
        gc.collect()  # when the collector last ran depends on earlier tests
        allocated = sum(
            statistic.size for statistic in tracemalloc.take_snapshot().filter_traces(ours).statistics("filename")
        )
    finally:
        tracemalloc.stop()
        swarm.close()
    assert {answer.row for answer in answers} == {(str(number),) for number in range(230)}
    assert allocated / 200 < IDLE_BYTES_MAX


async def test_held_pooled_client_needs_no_task(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction", default_pool_size=2)
    clients = [await cluster.connect() for _ in range(40)]
    endpoint, serving = proxy.endpoints[EndpointKind.WRITE], cluster.state
    assert serving is not None
    await cluster.write(replace(serving, switchover_target="n2"))
    await until(proxy.routing.is_switchover_pending)
    before = len(asyncio.all_tasks())
    running = [asyncio.create_task(fetch(client, f"select {n}")) for n, client in enumerate(clients)]
    await until(lambda: endpoint.held_count == 40)
    assert len(asyncio.all_tasks()) < before + 40 + 10  # allows for the two connection attempts
    await clients[39].cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running.pop()
    await until(lambda: endpoint.held_count == 39)
    await cluster.write(serving)
    assert await asyncio.gather(*running) == list(range(39))
    assert endpoint.held_count == 0
    assert endpoint.counters.statements_held == 40
    for client in clients:
        await client.close()


async def test_client_waiting_for_admission_needs_no_task(cluster: Cluster, shared_primary: Server) -> None:
    """The pool is larger than the concurrency limit, and most clients have neither a connection nor a slot."""
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction", default_pool_size=4)
    policy = DEFAULT_POLICY.with_changes({"max_concurrent_statements": 2})
    await cluster.dcs.put(KEYS.policy, policy.to_json())
    await until(lambda: proxy.routing.policy == policy)
    clients = [await cluster.connect() for _ in range(60)]
    limiter = proxy.endpoints[EndpointKind.WRITE].admission.limiter
    limiter.long_running_ms = math.inf
    first, second = clients[:2]
    await first.execute("begin")
    await second.execute("begin")
    before = len(asyncio.all_tasks())
    running = [asyncio.create_task(fetch(client, f"select {n}")) for n, client in enumerate(clients[2:])]
    await until(lambda: limiter.waiting == 58)
    assert len(asyncio.all_tasks()) < before + 58 + 10
    await clients[-1].cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running.pop()
    await clients[-2].close()
    with pytest.raises(psycopg.OperationalError):
        await running.pop()
    await until(lambda: limiter.waiting == 56)
    await first.execute("commit")
    assert await asyncio.gather(*running) == list(range(56))
    await second.execute("commit")
    (pool,) = proxy.endpoints[EndpointKind.WRITE].pools
    assert (limiter.in_flight, limiter.waiting, pool.waiting_count, len(pool.idle)) == (0, 0, 0, pool.open_count)
    for client in clients:
        await client.close()
