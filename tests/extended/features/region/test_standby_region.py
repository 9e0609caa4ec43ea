"""Routine commands in a pair of regions."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from holdfast.cluster.cluster_config import read_config
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, read_cluster_state, wait_until_healthy
from tests.support.features.region.pairs import regions

__all__ = ["regions"]
pytestmark = [pytest.mark.live, pytest.mark.exclusive]

Regions = tuple[LocalCluster, LocalCluster]


async def run(cluster: LocalCluster, line: str, status: int = 0) -> str:
    done = await asyncio.to_thread(holdfast, *line.split(), "--dir", cluster.layout.root)
    assert done.returncode == status, done.stdout + done.stderr
    await cluster.discover()
    return done.stdout + done.stderr


async def wait_for(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not await condition():  # noqa: ASYNC110 - other processes signal nothing
            await asyncio.sleep(0.1)


async def assert_replicates(home: LocalCluster, standby: LocalCluster) -> None:
    """Wait until every node of the standby region has replayed a new commit."""
    async with await connect(home.write_dsn) as connection:
        row = await (await connection.execute("SELECT pg_logical_emit_message(true, 't', 't') - '0/0'")).fetchone()
    assert row is not None
    lsn = int(str(row[0]))

    async def is_replayed() -> bool:
        return all(r is not None and (r.replay_lsn or 0) >= lsn for r in (await standby.fetch_reports()).values())

    await wait_for(is_replayed)
    await wait_until_healthy(standby)


async def test_commands_for_the_primary_are_refused_and_configuration_follows(regions: Regions) -> None:
    home, standby = regions
    lines = "config set work_mem=9MB", "incident outcome 5", "switchover", "switchover --at 23:59"
    for line in (
        *lines,
        "status slots",
        "backup create",
        "failover approve",
        "traffic ramp end",
        "cluster game-day run crash",
        "restart --rolling --canary",
    ):
        assert "use region main" in await run(standby, line, status=1), line
    for cluster in regions:
        assert "paired with region" in await run(cluster, "upgrade major start --dry-run", status=1)

    await run(home, "config set work_mem=8MB max_connections=310")

    async def is_copied() -> bool:
        statuses = (await read_config(standby)).nodes.values()
        return all(status is not None and "max_connections" in status.pending_restart for status in statuses)

    await wait_for(is_copied)
    assert "in region main" in await run(standby, "config history")
    relay = (await read_cluster_state(standby)).relay
    assert (await run(standby, "restart --rolling --pending")).rstrip().endswith(f", {relay}")
    await run(standby, "restart --rolling --agents")

    await run(home, "config set max_locks_per_transaction=70")
    await run(home, "restart --rolling --pending")  # the wrong order, which pauses replay in the standby region
    await assert_replicates(home, standby)


async def test_node_is_added_and_relay_is_reinitialized_and_removed(regions: Regions) -> None:
    home, standby = regions
    assert "streams from the relay" in await run(standby, "node add n4")
    relay = (await read_cluster_state(standby)).committed.leader
    assert "streams from the relay" in await run(standby, f"node reinit {relay.node}")
    assert (await standby.agent_client(relay.node).fetch_report(10_000)).member not in (relay, None)
    await assert_replicates(home, standby)
    assert "is removed" in await run(standby, f"node remove {(await read_cluster_state(standby)).relay}")
    await assert_replicates(home, standby)


async def test_restored_or_lost_cluster_state_is_rebuilt_with_the_role_of_its_region(regions: Regions) -> None:
    home, standby = regions

    async def is_confirmed() -> bool:
        region = (await read_cluster_state(standby)).region
        return region is not None and not region.may_rewind

    await wait_for(is_confirmed)  # a change of the cluster state, which the backup below lacks
    await assert_replicates(home, standby)
    key, before = DcsKeys(standby.name).cluster_state, await read_cluster_state(standby)
    backup = replace(before, generation=0).to_json()

    async def is_alarmed() -> bool:
        return all(r is not None and r.alarm is not None for r in (await standby.fetch_reports()).values())

    for damage in (lambda: standby.dcs().put(key, backup), lambda: standby.dcs().delete(key)):
        await damage()
        await wait_for(is_alarmed)
        assert "remains the standby region" in await run(standby, "cluster dcs rebuild --yes")
        after = await read_cluster_state(standby)
        assert (after.region, after.leader) == (before.region, None)
        await assert_replicates(home, standby)

    paired = (await read_cluster_state(home)).region
    await home.dcs().delete(DcsKeys(home.name).cluster_state)
    assert "the primary accepts writes" in await run(home, "cluster dcs rebuild --yes")
    assert (await read_cluster_state(home)).region == paired
    await assert_replicates(home, standby)
