"""Restart of the primary's agent under systemd."""

import asyncio

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.host import ServiceManager


async def test_restart_moves_the_primary_only_if_no_data_is_lost(cluster: HostCluster) -> None:
    async def find_primary() -> str:
        state = await cluster.read_cluster_state()
        assert state is not None
        return state.committed.leader.node

    async def restart_agent(node: str) -> None:
        await asyncio.to_thread(cluster.hosts[node].run, "systemctl restart holdfast-agent")
        assert await cluster.wait_until_healthy(180)

    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    primary = await find_primary()
    await cluster.sql("CREATE UNLOGGED TABLE carts AS SELECT 1")
    await restart_agent(primary)
    assert await find_primary() == primary
    assert await cluster.sql("TABLE carts") == [(1,)]

    await cluster.sql("ALTER TABLE carts SET LOGGED")
    await restart_agent(primary)
    assert await find_primary() != primary
    assert await cluster.sql("TABLE carts") == [(1,)]
