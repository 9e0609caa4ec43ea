"""The leader lease of an asynchronous primary, and the watchdog that kills the server when it expires."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.server_view import ServerStatus
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import find_postmaster
from holdfast_lab.sandbox.supervisor import wait_for_exit
from tests.e2e.shared.test_dcs_rebuild import rebuild_dcs, wait_until_alarmed
from tests.support.e2e.fixtures import children_named, connect, other_node, read_cluster_state, wait_until_healthy
from tests.support.e2e.processes import kill_process, reconfigured, status_at
from tests.support.e2e.scenarios import (
    NEWEST,
    frozen,
    is_alive,
    make_asynchronous,
    policy_cluster,
    postmaster,
    process_of,
    wait_for_report,
    wait_until_dead,
)
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
LEASE_MS = 12_000


@pytest.fixture
async def long_lease(cluster: LocalCluster) -> AsyncIterator[None]:
    async with reconfigured(cluster, f"[timeouts]\nleader_lease_ms = {LEASE_MS}"):
        await wait_until_healthy(cluster)
        yield


@pytest.fixture
def long_lease_cluster(long_lease: None, policy_cluster: LocalCluster) -> LocalCluster:
    """Cluster whose lease outlasts an agent restart, even on a busy machine."""
    return policy_cluster


@pytest.mark.extended
async def test_restarted_agent_takes_over_leader_lease(long_lease_cluster: LocalCluster) -> None:
    """Restart the agent twice, the second time in maintenance mode. The server must outlive the previous lease."""
    before = await make_asynchronous(long_lease_cluster)
    leader = before.committed.leader.node
    server = postmaster(long_lease_cluster, leader)
    async with await connect(long_lease_cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS async_writes (id int)")
        await kill_process(long_lease_cluster, leader)
        await connection.execute("INSERT INTO async_writes VALUES (1)")
    assert await outlives_lease(long_lease_cluster, leader)
    await send_request(long_lease_cluster, "/policy", {"paused": True})
    await wait_for_report(long_lease_cluster, leader, lambda r: r.rule == "pause.observe")
    process_of(long_lease_cluster, leader).terminate()
    assert await outlives_lease(long_lease_cluster, leader)
    await wait_until_healthy(long_lease_cluster)
    after = await read_cluster_state(long_lease_cluster)
    assert (after.epoch, after.committed.leader) == (before.epoch, before.committed.leader)
    assert postmaster(long_lease_cluster, leader) == server


async def outlives_lease(cluster: LocalCluster, node: str) -> bool:
    server = find_postmaster(cluster.layout.data_dir(node))
    return server is not None and not await wait_for_exit(server, LEASE_MS / 1000)


@pytest.mark.extended
async def test_agent_restarted_without_dcs_leaves_previous_watchdog_running(
    long_lease_cluster: LocalCluster,
) -> None:
    """The agent cannot know the current leader, so the server must stop when the previous lease expires."""
    before = await make_asynchronous(long_lease_cluster)
    leader = before.committed.leader.node
    server = postmaster(long_lease_cluster, leader)
    began = time.monotonic()
    async with frozen(process_of(long_lease_cluster, "etcd")):
        await kill_process(long_lease_cluster, leader)
        await status_at(long_lease_cluster, leader, "/health")
        assert is_alive(server)
        await wait_until_dead(server)
        assert LEASE_MS / 2000 < time.monotonic() - began < LEASE_MS / 1000
    await wait_until_healthy(long_lease_cluster)
    async with await psycopg.AsyncConnection.connect(long_lease_cluster.write_dsn, autocommit=True) as connection:
        await connection.execute("CREATE TABLE after_watchdog (id int)")


@pytest.mark.extended
async def test_async_primary_without_cluster_state_needs_grants_from_all_nodes(policy_cluster: LocalCluster) -> None:
    """An unresponsive node might still have a cluster state and use it to fail over."""
    leader = (await make_asynchronous(policy_cluster)).committed.leader.node
    server = postmaster(policy_cluster, leader)
    await wait_for_report(policy_cluster, leader, lambda r: r.synchronous_standby_names == "")
    async with await connect(policy_cluster.write_dsn) as connection:
        await policy_cluster.dcs().delete(DcsKeys(policy_cluster.name).cluster_state)
        await wait_until_alarmed(policy_cluster)
        await asyncio.sleep(1.5 * Timeouts().leader_lease_ms / 1000)  # longer than a lease
        await connection.execute("CREATE TABLE under_grants AS SELECT 1 AS id")
    async with frozen(process_of(policy_cluster, other_node(policy_cluster, leader))):
        await wait_until_dead(server)
    await wait_for_report(policy_cluster, leader, lambda r: r.status is ServerStatus.STOPPED and r.position is not None)
    await rebuild_dcs(policy_cluster, "--yes")
    await wait_until_healthy(policy_cluster)
    async with await connect(policy_cluster.write_dsn) as connection:
        assert await (await connection.execute("TABLE under_grants")).fetchall() == [(1,)]


async def test_watchdog_stays_armed_for_unresponsive_server(policy_cluster: LocalCluster) -> None:
    """The server could resume and acknowledge commits while its agent is frozen.

    The other agents are frozen from the start. Otherwise they would fail over, and the agent would stop the server.
    """
    before = await make_asynchronous(policy_cluster)
    leader = before.committed.leader.node
    server = postmaster(policy_cluster, leader)
    others = (process_of(policy_cluster, node) for node in policy_cluster.nodes if node != leader)
    async with frozen(*others, server, *server.children()):
        await wait_for_report(policy_cluster, leader, lambda r: r.status is ServerStatus.UNRESPONSIVE)
        async with frozen(process_of(policy_cluster, leader)):
            await wait_until_dead(server)
    await wait_until_healthy(policy_cluster)


@pytest.mark.extended
async def test_terminating_agent_keeps_lease_until_server_has_shut_down(policy_cluster: LocalCluster) -> None:
    before = await make_asynchronous(policy_cluster)
    leader = before.committed.leader.node
    server = postmaster(policy_cluster, leader)
    async with frozen(*children_named(server, "checkpointer")):
        process_of(policy_cluster, leader).send_signal(signal.SIGINT)  # SIGTERM would wait for a checkpoint first
        await asyncio.sleep(1.5 * Timeouts().leader_lease_ms / 1000)  # longer than a lease
        assert is_alive(server)
    await wait_until_dead(server)
    await wait_until_healthy(policy_cluster)
