"""A cluster of two data nodes and a witness."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.model.node_report import HealthState
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.health import frozen, postmaster, wait_for_health_state, wait_for_new_leader
from tests.support.ports import next_window

pytestmark = pytest.mark.live

HEALTHY = dict.fromkeys(("n1", "n2", "w1"), "healthy")


@pytest.fixture(scope="module")
def witness_cluster(installation: Installation) -> Iterator[Path]:
    next_window()
    cluster = LocalCluster.create(make_temporary_root(2, find_server_user()), nodes=2, temporary=True, witness=True)

    async def serve() -> None:
        await cluster.wait_until_serving(lambda step: None)
        await send_request(cluster, "/policy", {"durability": "degrading"})
        await cluster.close()

    try:
        cluster.start()
        asyncio.run(serve())
        yield cluster.layout.root
    finally:
        asyncio.run(cluster.stop())
        remove_cluster(cluster.layout)


async def test_standby_is_promoted_with_witness_vote(witness_cluster: Path) -> None:
    cluster = LocalCluster.open(witness_cluster)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await wait_until_healthy(cluster)
        state = await read_cluster_state(cluster)
        assert (state.voters, state.witnesses, state.data_nodes) == (("n1", "n2", "w1"), ("w1",), ("n1", "n2"))
        async with asyncio.timeout(TIMEOUT_S):
            # On a busy machine, a voter may briefly consider the primary slow.
            while {v.name: v.health_status for v in (await read_status(cluster)).voters} != HEALTHY:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        leader = await current_leader(cluster)
        async with await connect(cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE kept AS SELECT 1 AS id")
        await _freeze_host_until_failover(cluster, leader)
        await wait_until_healthy(cluster)
        events = await wait_for_events(
            cluster, lambda seen: any(e.rule == "health.unreachable" and e.source == "w1" for e in seen)
        )
        assert [e for e in events if e.kind == "epoch.opened"][-1].source != leader


async def _freeze_host_until_failover(cluster: LocalCluster, node: str) -> None:
    """Freeze the node's processes until a client has written to a new primary."""
    agent = cluster.read_supervisor_state().processes[node].process
    assert agent is not None
    server = postmaster(cluster, node)
    with frozen(psutil.Process(agent.pid), server, *server.children(recursive=True)):
        await wait_for_new_leader(cluster, node)
        async with asyncio.timeout(TIMEOUT_S), await connect(cluster.write_dsn) as connection:
            await connection.execute("INSERT INTO kept VALUES (2)")
            cursor = await connection.execute("SELECT count(*) FROM kept")
            assert await cursor.fetchone() == (2,)


@pytest.mark.extended
async def test_standby_is_not_promoted_without_witness_vote(witness_cluster: Path) -> None:
    cluster = LocalCluster.open(witness_cluster)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await wait_until_healthy(cluster)
        before, leader = await read_cluster_state(cluster), await current_leader(cluster)
        agents = [cluster.read_supervisor_state().processes[name].process for name in (leader, "w1")]
        server = postmaster(cluster, leader)
        away = [psutil.Process(agent.pid) for agent in agents if agent is not None]
        with frozen(*away, server, *server.children(recursive=True)):
            await wait_for_health_state(cluster, HealthState.UNREACHABLE, 1)
            await asyncio.sleep(2 * 1.5)  # twice the unreachable timeout
            assert (await read_cluster_state(cluster)).epoch == before.epoch
        await wait_until_healthy(cluster)
