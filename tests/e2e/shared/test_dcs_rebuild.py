"""Rebuilding the cluster state after the DCS has lost it or was restored from an older backup."""

import asyncio
import contextlib
import itertools
import json
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.ha.dcs_rebuild import POLICY_COPY_FILE, PolicyCopy
from holdfast.ha.observation import ClusterStateProblem
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.shared.test_failover import wait_until_epoch_serves
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_until_healthy,
)
from tests.support.e2e.processes import kill_process

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


async def wait_until_alarmed(cluster: LocalCluster) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not all(r is not None and r.alarm for r in (await cluster.fetch_reports()).values()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def rebuild_dcs(cluster: LocalCluster, *arguments: str) -> dict[str, object]:
    done = await asyncio.to_thread(
        holdfast, "cluster", "dcs", "rebuild", "--config", cluster.layout.client_config, "--json", *arguments
    )
    assert done.returncode == 0, done.stderr
    result: dict[str, object] = json.loads(done.stdout)
    return result


async def test_deleted_cluster_state_is_rebuilt_under_load_without_data_loss(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    policy = await cluster.read_policy()
    acknowledged: list[int] = []
    stop = asyncio.Event()

    async def write() -> None:
        async with await connect(cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE IF NOT EXISTS recovered (id int)")
        numbers = itertools.count()
        while not stop.is_set():
            with contextlib.suppress(psycopg.Error):  # in-doubt writes do not count
                async with await connect(cluster.write_dsn) as connection:
                    while not stop.is_set():
                        number = next(numbers)
                        await connection.execute("INSERT INTO recovered VALUES (%s)", (number,))
                        acknowledged.append(number)

    writing = asyncio.ensure_future(write())
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while len(acknowledged) < 50:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await cluster.dcs().delete(DcsKeys(cluster.name).cluster_state)
        await wait_until_alarmed(cluster)
        plan = await rebuild_dcs(cluster, "--dry-run")
        assert (plan["done"], plan["epoch"]) == (False, before.epoch + 1)
        assert await cluster.read_cluster_state() is None
        done = await rebuild_dcs(cluster, "--yes")
        assert done["done"] is True
        assert (await read_cluster_state(cluster)).epoch > before.epoch
        count = len(acknowledged)
        async with asyncio.timeout(TIMEOUT_S):
            while len(acknowledged) < count + 20:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        stop.set()
        with contextlib.suppress(asyncio.CancelledError):
            await writing
        await cluster.dcs().put(DcsKeys(cluster.name).policy, policy.to_json())  # expiry may have been suspended
    await wait_until_healthy(cluster)
    async with await connect(cluster.write_dsn) as connection:
        cursor = await connection.execute("SELECT id FROM recovered")
        result = {row[0] for row in await cursor.fetchall()}
    assert result >= set(acknowledged)


@pytest.mark.parametrize("loses_state", [True, pytest.param(False, marks=pytest.mark.extended)])
async def test_rebuild_restores_the_policy(cluster: LocalCluster, loses_state: bool) -> None:
    keys = DcsKeys(cluster.name)
    original = await cluster.read_policy()
    policy = original.model_copy(update={"backup_retention_days": 365})
    await cluster.dcs().put(keys.policy, policy.to_json())

    async def is_copied() -> bool:
        copies = [PolicyCopy.from_json(path.read_bytes()) for path in cluster.layout.root.rglob(POLICY_COPY_FILE)]
        epoch = (await read_cluster_state(cluster)).epoch
        current = [copy for copy in copies if (copy.epoch, copy.policy.encode()) == (epoch, policy.to_json())]
        return len(current) == len(cluster.nodes)

    try:
        assert await wait_until(is_copied, TIMEOUT_S, 0.2)
        await cluster.dcs().delete(keys.policy)
        if loses_state:
            await cluster.dcs().delete(keys.cluster_state)
        await wait_until_alarmed(cluster)
        await rebuild_dcs(cluster, "--yes")
        assert await cluster.read_policy() == policy
    finally:
        await cluster.dcs().put(keys.policy, original.to_json())
    await wait_until_healthy(cluster)


@pytest.mark.extended
@pytest.mark.parametrize("remedy", ["removal", "rebuild"])
async def test_damaged_copy_of_the_policy_raises_an_alarm(cluster: LocalCluster, remedy: str) -> None:
    key = DcsKeys(cluster.name).policy
    policy = await cluster.read_policy()
    node = other_node(cluster, await current_leader(cluster))
    revision = await cluster.dcs().put(key, policy.to_json())

    def find_current_copies() -> list[Path]:
        paths = cluster.layout.node(node).rglob(POLICY_COPY_FILE)
        return [path for path in paths if PolicyCopy.from_json(path.read_bytes()).revision == revision]

    async def is_alarmed() -> bool:
        report = (await cluster.fetch_reports())[node]
        return report is not None and report.alarm == ClusterStateProblem.POLICY_COPY_UNREADABLE.description

    async def is_copied() -> bool:
        return bool(find_current_copies())

    assert await wait_until(is_copied, TIMEOUT_S, 0.2)
    (path,) = find_current_copies()
    path.write_bytes(b"")
    await kill_process(cluster, node)
    assert await wait_until(is_alarmed, TIMEOUT_S, 0.2)
    if remedy == "removal":
        path.unlink()
        await kill_process(cluster, node)
    else:
        await rebuild_dcs(cluster, "--yes")
        assert (await cluster.read_policy()).backup_retention_days > policy.backup_retention_days
        await cluster.dcs().put(key, policy.to_json())
    await wait_until_healthy(cluster)


@pytest.mark.extended
async def test_outdated_cluster_state_raises_alarms_and_is_replaced(cluster: LocalCluster) -> None:
    keys, old = DcsKeys(cluster.name), await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    await cluster.kill_postgres(leader)
    await wait_until_epoch_serves(cluster, old.epoch + 1)
    await wait_until_healthy(cluster)
    now = await read_cluster_state(cluster)
    refused = await asyncio.to_thread(holdfast, "cluster", "dcs", "rebuild", "--dir", cluster.layout.root, "--yes")
    assert refused.returncode == 1
    assert f"the cluster state of epoch {now.epoch} is valid: nothing to do" in refused.stderr
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS after_backup AS SELECT 1 AS id")
    await cluster.dcs().put(keys.cluster_state, old.to_json())
    await wait_until_alarmed(cluster)
    assert (await rebuild_dcs(cluster, "--yes"))["epoch"] == now.epoch + 1
    await wait_until_healthy(cluster)
    async with await connect(cluster.write_dsn) as connection:
        cursor = await connection.execute("SELECT count(*) FROM after_backup")
        assert await cursor.fetchone() == (1,)


@pytest.mark.extended
async def test_rebuild_is_refused_until_unreachable_agent_is_ignored(cluster: LocalCluster) -> None:
    state = await read_cluster_state(cluster)
    policy = await cluster.read_policy()
    absent = other_node(cluster, await current_leader(cluster))
    await cluster.dcs().delete(DcsKeys(cluster.name).cluster_state)
    await wait_until_alarmed(cluster)
    await cluster.dcs().delete(DcsKeys(cluster.name).address(absent))  # only the other agents know it now
    async with cluster_without(cluster, absent):
        refused = await asyncio.to_thread(
            holdfast, "cluster", "dcs", "rebuild", "--config", cluster.layout.client_config, "--yes"
        )
        assert refused.returncode == 1
        assert f"{absent}: its agent does not answer" in refused.stderr
        dry_run = await asyncio.to_thread(
            holdfast, "cluster", "dcs", "rebuild", "--dir", cluster.layout.root, "--ignore", absent, "--dry-run"
        )
        assert f"RISK {absent}: could not have replaced" in dry_run.stdout
        await rebuild_dcs(cluster, "--ignore", absent, "--yes")
    assert (await cluster.read_policy()).backup_retention_days == 36_500
    await cluster.dcs().put(DcsKeys(cluster.name).policy, policy.to_json())
    await wait_until_healthy(cluster)
    assert (await read_cluster_state(cluster)).epoch > state.epoch


@contextlib.asynccontextmanager
async def cluster_without(cluster: LocalCluster, node: str) -> AsyncIterator[None]:
    """Freeze the node's agent, and restart it on exit."""
    agent = cluster.read_supervisor_state().processes[node].process
    assert agent is not None
    agent.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        await kill_process(cluster, node)
