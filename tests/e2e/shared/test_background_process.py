"""The independence of failover from the agents' background processes, and the lifetime of those."""

import asyncio
import json
import sys
from typing import Any

import psutil
import pytest

from holdfast.agent.background.interface import PROCESS_NAME
from holdfast.core.model.node_report import NodeReport
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    children_named,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import NEWEST, frozen, postmaster, process_of, wait_for_report, wait_until_dead
from tests.support.installations import version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


def find_child(cluster: LocalCluster, node: str) -> psutil.Process:
    (child,) = children_named(process_of(cluster, node), PROCESS_NAME)
    return child


async def test_child_collects_the_console_and_supplies_the_metrics(cluster: LocalCluster) -> None:
    node = await current_leader(cluster)
    client = cluster.agent_client(node)
    sections: dict[str, Any] = {}
    async with asyncio.timeout(TIMEOUT_S):
        while not sections or any(sections[name]["data"] is None for name in ("status", "findings", "sessions")):
            sections = (await client.get("/console/state", json.loads, 60_000))["sections"]
            await asyncio.sleep(0.2)
        while b"\nholdfast_node_xid_age " not in await client.get("/metrics", bytes, 60_000):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    assert not children_named(process_of(cluster, node), "collector")


async def test_status_is_unhealthy_only_while_the_child_of_a_standby_hangs(cluster: LocalCluster) -> None:
    def is_reported(report: NodeReport) -> bool:
        return any(finding.code == "background_unresponsive" for finding in report.findings)

    node = other_node(cluster, await current_leader(cluster))
    async with frozen(find_child(cluster, node)):
        await wait_for_report(cluster, node, is_reported)
        done = await attempt(cluster, "status")
        assert done.returncode == 1
        assert "background process does not respond" in " ".join(done.stdout.split())
    await wait_for_report(cluster, node, lambda report: not is_reported(report))
    done = await attempt(cluster, "status")
    assert done.returncode == 0, done.stdout


async def test_failover_completes_while_all_background_processes_are_stopped(cluster: LocalCluster) -> None:
    old = await current_leader(cluster)
    epoch = (await read_cluster_state(cluster)).epoch
    children = [find_child(cluster, node) for node in cluster.nodes]
    async with frozen(*children), asyncio.timeout(TIMEOUT_S):
        postmaster(cluster, old).kill()
        await wait_for_report(cluster, other_node(cluster, old), lambda report: report.cluster_epoch > epoch)
        async with await connect(cluster.write_dsn) as connection:
            await connection.execute("SELECT pg_logical_emit_message(true, 'test', '')")
        assert {child.status() for child in children} == {psutil.STATUS_STOPPED}
    await wait_until_healthy(cluster)


async def test_stopped_child_ends_when_its_agent_is_reexecuted_or_killed(cluster: LocalCluster) -> None:
    node = other_node(cluster, await current_leader(cluster))
    agent = process_of(cluster, node)
    child = find_child(cluster, node)
    child.suspend()
    arguments = "node", "restart", node, "--agent", "--dir", cluster.layout.root
    command = await asyncio.create_subprocess_exec(sys.executable, "-m", "holdfast.cli", *arguments)
    assert await command.wait() == 0
    await wait_until_dead(child)
    assert process_of(cluster, node) == agent
    child = find_child(cluster, node)
    child.suspend()
    agent.kill()
    await wait_until_dead(child)
    await wait_until_healthy(cluster)
