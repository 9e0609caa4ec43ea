"""``holdfast node add``, ``reinit`` and ``remove`` on a sandbox cluster."""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from holdfast.api.requests import send_request
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from holdfast_lab.sandbox.processes import find_postmaster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.ports import next_window

pytestmark = pytest.mark.live


@pytest.fixture
async def sandbox(installation: Installation) -> AsyncIterator[LocalCluster]:
    next_window()
    cluster = LocalCluster.create(make_temporary_root(4, find_server_user()), nodes=3, temporary=True)
    try:
        cluster.start()
        await cluster.wait_until_serving(lambda step: None)
        await wait_until_healthy(cluster)
        yield cluster
    finally:
        await cluster.close()
        await cluster.stop()
        remove_cluster(cluster.layout)


async def run_node(cluster: LocalCluster, *arguments: str, status: int = 0) -> str:
    done = await asyncio.to_thread(holdfast, "node", *arguments, "--dir", cluster.layout.root)
    assert done.returncode == status, done.stdout + done.stderr
    await cluster.discover()
    return done.stdout + done.stderr


async def test_node_is_added_reinitialized_and_removed(sandbox: LocalCluster) -> None:
    assert "is the primary" in await run_node(sandbox, "reinit", await current_leader(sandbox), status=1)
    assert "add the node n4" in await run_node(sandbox, "add", "n4", "--dry-run")
    assert not sandbox.layout.node("n4").exists()

    assert "the voters are n1, n2, n3, n4" in await run_node(sandbox, "add", "n4")
    assert "already a member" in await run_node(sandbox, "add", "n4")
    await wait_until_healthy(sandbox)
    before = (await sandbox.agent_client("n4").fetch_report(10_000)).member
    await run_node(sandbox, "reinit", "n4")
    await wait_until_healthy(sandbox)
    assert (await sandbox.agent_client("n4").fetch_report(10_000)).member not in (before, None)
    assert await sandbox.agent_client("n4").get("/captures", json.loads)

    await send_request(sandbox, "/policy", {"nodes": {"n4": {"priority": 1}}})
    assert "name one of n1, n2, n3, n4" in await run_node(sandbox, "remove", "n44", "--json", status=2)
    assert "its data is kept" in await run_node(sandbox, "remove", "n4")
    assert "no longer a member" in await run_node(sandbox, "remove", "n4")
    assert (await read_cluster_state(sandbox)).voters == sandbox.layout.load().nodes == ("n1", "n2", "n3")
    assert "n4" not in (await sandbox.read_policy()).nodes
    assert await sandbox.dcs().get(DcsKeys(sandbox.name).address("n4")) is None
    assert (sandbox.layout.data_dir("n4") / "PG_VERSION").exists()
    assert find_postmaster(sandbox.layout.data_dir("n4")) is None
    query = "SELECT FROM pg_replication_slots WHERE slot_name = 'holdfast_n4'"
    for name in sandbox.nodes:
        async with asyncio.timeout(TIMEOUT_S), await connect(await sandbox.direct_dsn(name)) as connection:
            while await (await connection.execute(query)).fetchall():  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    assert "n4 streams from" in await run_node(sandbox, "add", "n4")
