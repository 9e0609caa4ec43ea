"""Adaptive concurrency limit against a real server."""

from __future__ import annotations

import asyncio

import pytest

from holdfast.admission.ramp import MIN_CONCURRENCY
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.integration.proxy.test_admission import Connection, admission, connections, set_policy
from tests.support.proxy.cluster import Cluster, until

pytestmark = pytest.mark.live

CLIENTS = 40
PARALLEL = "select pg_sleep(0.04)"
"""A statement whose throughput grows with concurrency."""
SERIAL = "select pg_advisory_xact_lock(1), pg_sleep(0.003)"
"""A statement that runs serially at any concurrency."""


def get_base_limit(cluster: Cluster) -> int:
    adaptive = admission(cluster).adaptive
    assert adaptive is not None
    return adaptive.base_limit


async def load(made: list[Connection], sql: list[str]) -> None:
    """Run ``sql[0]`` continuously on every connection until the list is empty."""

    async def one(connection: Connection) -> None:
        while sql:
            await connection.execute(sql[0].encode())

    await asyncio.gather(*(one(connection) for connection in made))


@pytest.mark.extended
async def test_limit_rises_without_contention_and_falls_with_it(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, adaptive_concurrency=True, max_concurrent_statements=32)
    assert get_base_limit(running_cluster) == MIN_CONCURRENCY  # no baseline yet
    async with connections(running_cluster, CLIENTS) as made:
        sql = [PARALLEL]
        loading = asyncio.create_task(load(made, sql))
        await until(lambda: get_base_limit(running_cluster) > MIN_CONCURRENCY)
        sql[0] = SERIAL
        await until(lambda: get_base_limit(running_cluster) == MIN_CONCURRENCY)
        status = admission(running_cluster).status()
        assert (
            status["adaptive"]["min_limit"]
            == MIN_CONCURRENCY
            <= status["adaptive"]["limit"]
            <= status["limit"] + MIN_CONCURRENCY
        )
        assert admission(running_cluster).limiter.take_peak() <= 32
        sql.clear()
        await loading
    assert running_cluster.proxy is not None
    assert running_cluster.proxy.endpoints[EndpointKind.WRITE].counters.statements_shed == 0


async def test_adaptive_limit_can_be_toggled_and_respects_fixed_limit(running_cluster: Cluster) -> None:
    await set_policy(running_cluster, adaptive_concurrency=True)
    assert admission(running_cluster).limiter.limit == MIN_CONCURRENCY
    await set_policy(running_cluster, adaptive_concurrency=True, max_concurrent_statements=3)
    assert admission(running_cluster).limiter.limit == 3
    await set_policy(running_cluster, adaptive_concurrency=False, max_concurrent_statements=3)
    assert (admission(running_cluster).limiter.limit, admission(running_cluster).status()["adaptive"]) == (3, None)
    await set_policy(running_cluster, adaptive_concurrency=True, admission=False)
    assert admission(running_cluster).limiter.limit is None
