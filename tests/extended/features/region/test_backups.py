"""Backups, archiving and logical slots of two local regions that change their roles."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.core.model.archive import FallbackState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import REGION_PATH
from holdfast.features.cdc.operations import read_slots
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY
from holdfast.features.region.operations import promote_region, rejoin_region, switch_regions
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME, remove_cluster
from tests.support.backup.commands import attempt, run_json
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import frozen, process_of, wait_for_report
from tests.support.features.region.pairs import region_pair

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(400)]
Regions = tuple[LocalCluster, LocalCluster]


@pytest.fixture
async def regions(installation: Installation, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Regions]:
    monkeypatch.setenv("HOLDFAST_PG_BINDIR", str(installation.bin_dir))
    async with region_pair(parameters={"wal_level": "logical"}) as pair:
        await execute(pair[0], "CREATE TABLE orders (id int)")
        await run_json(pair[0], "backup", "create")
        yield pair


async def execute(cluster: LocalCluster, statement: str) -> None:
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
        await connection.execute(statement.encode())


async def wait_on_all_nodes(cluster: LocalCluster, condition: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        for node in cluster.nodes:
            while await fetch(cluster.superuser_dsn(node, "app"), f"SELECT {condition}") != [(True,)]:  # noqa: ASYNC110
                await asyncio.sleep(0.1)


def is_finished(report: NodeReport) -> bool:
    return report.archive is not None and report.archive.is_finished


async def restore(source: LocalCluster, *target: str) -> list[int]:
    """Restore a region's backups as a new cluster, check that it is not paired, and return its rows."""
    directory: Path = prerequisites.make_temporary_root(1, prerequisites.find_server_user())
    cluster_id = (await read_cluster_state(source)).cluster_id
    arguments = ["--from", str(source.layout.backups), "--cluster-id", cluster_id, *target]
    done = await asyncio.to_thread(holdfast, "restore", "--dir", directory, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    cluster = LocalCluster.open(directory)
    try:
        done = await asyncio.to_thread(holdfast, "up", "--dir", directory)
        assert done.returncode == 0, done.stdout + done.stderr
        assert (await read_cluster_state(cluster)).region is None
        dsn = cluster.superuser_dsn(await current_leader(cluster), "app")
        return [number for (number,) in await fetch(dsn, "SELECT id FROM orders ORDER BY 1")]
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)


async def test_move_there_and_back_loses_logical_slots_but_no_archived_wal(regions: Regions) -> None:
    home, standby = regions
    await execute(home, "SELECT pg_create_logical_replication_slot('orders_cdc', 'test_decoding')")
    async with asyncio.timeout(TIMEOUT_S):
        key = DcsKeys(standby.name).build(LOGICAL_SLOTS_DCS_KEY)
        while (entry := await standby.dcs().get(key)) is None or b"orders_cdc" not in entry.value:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    await execute(home, "INSERT INTO orders VALUES (1)")
    await switch_regions(home, print, lose_slots=True)
    assert [gap.name for gap in (await read_slots(standby)).gaps] == ["orders_cdc"]
    await run_json(standby, "status", "slots", "--clear-gap", "orders_cdc")
    for node in home.nodes:
        await wait_for_report(home, node, is_finished)
    await wait_on_all_nodes(home, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical')")
    await wait_until_healthy(home)
    assert "use region dr" in (await attempt(home, "backup", "create")).stderr

    await execute(standby, "INSERT INTO orders VALUES (2)")
    await run_json(standby, "backup", "create")
    await wait_until_healthy(standby)
    await switch_regions(standby, print)
    assert [gap.name for gap in (await read_slots(home)).gaps] == ["orders_cdc"]
    await execute(home, "INSERT INTO orders VALUES (3)")
    await run_json(home, "backup", "mark", "returned")
    assert await restore(home) == [1, 2, 3]


async def test_promotion_includes_the_archived_wal_and_a_rejoin_excludes_the_rest(regions: Regions) -> None:
    home, standby = regions
    relay = str((await read_cluster_state(standby)).relay)
    (archive,) = home.layout.backups.glob(f"{home.name}-*")
    async with frozen(process_of(home, PROXY_NAME)):
        await execute(home, "INSERT INTO orders VALUES (1)")
        await run_json(home, "backup", "mark", "archived")
        await wait_on_all_nodes(standby, "count(*) = 1 FROM orders")
        report = await wait_for_report(
            standby, relay, lambda r: bool(r.archive_fallback and r.archive_fallback.state is FallbackState.EXHAUSTED)
        )
        assert not report.streaming
        async with frozen(process_of(standby, relay)):
            await execute(home, "INSERT INTO orders VALUES (-1)")
            await run_json(home, "backup", "mark", "discarded")
            away = archive.rename(archive.with_name("away"))
        await wait_for_report(standby, relay, lambda r: bool(r.archive_fallback and r.archive_fallback.error))
        with pytest.raises(HoldfastError, match="--skip-archive"):
            await promote_region(standby, print, force=True)
        assert (await read_cluster_state(home)).leader is not None
        await promote_region(standby, print, force=True, skip_archive=True)
    away.rename(archive)
    await rejoin_region(home, print)
    await wait_for_report(home, str((await read_cluster_state(home)).relay), is_finished)
    (window,) = (await run_json(home, "backup", "list"))["windows"]
    assert await restore(home, "--to-lsn", window["end_lsn"]) == [1]


async def test_promotion_through_the_api_waits_for_the_archived_wal(regions: Regions) -> None:
    home, standby = regions
    relay = str((await read_cluster_state(standby)).relay)
    async with frozen(process_of(home, PROXY_NAME)):
        await wait_for_report(
            standby, relay, lambda r: bool(r.archive_fallback and r.archive_fallback.state is FallbackState.EXHAUSTED)
        )
        await execute(home, "INSERT INTO orders VALUES (1)")
        await run_json(home, "backup", "mark", "archived")
        body = {"operation": "promote", "fencing": "forced"}
        reply = await standby.agent_client(relay).submit(REGION_PATH, body, 60_000)
        assert reply.ok, reply.message
        await standby.wait_until_serving(print)
    await wait_on_all_nodes(standby, "count(*) = 1 FROM orders")
