"""A standby region whose WAL the primary region has removed."""

import asyncio

import pytest

from holdfast.features.region.operations import rejoin_region
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import frozen, process_of, wait_for_report
from tests.support.features.region.pairs import region_pair

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(600)]

IS_SLOT_LOST = "SELECT wal_status = 'lost' FROM pg_replication_slots WHERE slot_name = 'holdfast__region'"


async def wait_for_finding(cluster: LocalCluster, node: str, code: str) -> None:
    await wait_for_report(cluster, node, lambda report: any(finding.code == code for finding in report.findings))


async def test_relay_that_lacks_removed_wal_is_reported_and_streams_again_after_a_rejoin(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOLDFAST_PG_BINDIR", str(installation.bin_dir))
    async with region_pair(parameters={"max_slot_wal_keep_size": "64MB", "wal_keep_size": "0"}) as (home, standby):
        primary = await current_leader(home)
        relay = str((await read_cluster_state(standby)).relay)
        dsn = home.superuser_dsn(primary, "app")
        async with frozen(process_of(home, PROXY_NAME)), await connect(dsn) as connection, asyncio.timeout(TIMEOUT_S):
            await connection.execute("CREATE TABLE orders AS SELECT 1 AS id")
            while await fetch(dsn, IS_SLOT_LOST) == [(False,)]:
                await connection.execute("SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
                await connection.execute("CHECKPOINT")
        await wait_for_finding(standby, relay, "region_not_streaming")
        await wait_for_finding(home, primary, "region_slot_lost")

        await rejoin_region(standby, print)
        await wait_until_healthy(standby)
        for node in standby.nodes:
            assert await fetch(standby.superuser_dsn(node, "app"), "TABLE orders") == [(1,)]
