"""Two regions that each have two nodes and a witness."""

import pytest

from holdfast.api.requests import send_request
from holdfast.features.region.operations import promote_region, read_regions, rejoin_region, switch_regions
from holdfast.features.region.rules import choose_next_step
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.extended.features.region.test_backups import wait_on_all_nodes
from tests.extended.features.region.test_commands import query
from tests.support.backup.commands import run_json
from tests.support.e2e.fixtures import read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import frozen, postmaster, process_of, wait_for_report, wait_for_state
from tests.support.features.region.pairs import region_pair

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(400)]


async def check_witness(cluster: LocalCluster) -> None:
    await wait_until_healthy(cluster)
    assert (await read_cluster_state(cluster)).witnesses == ("w1",)
    report = (await cluster.fetch_required_reports("w1"))["w1"]
    assert report is not None
    assert (report.alarm, report.dcs_connected) == (None, True)
    await run_json(cluster, "status")


async def test_witness_of_a_standby_region_opens_no_epoch_and_votes_after_a_switchover() -> None:
    async with region_pair(nodes=2, witness=True, tls=True) as (home, standby):
        await switch_regions(home, print, dry_run=True)  # the agents' reports of each other may precede the last clone
        for region in (home, standby):  # two nodes need this to accept writes after a failover
            await send_request(region, "/policy", {"durability": "degrading"})
        await query(home, "CREATE TABLE notes AS SELECT 1 AS id")
        await check_witness(standby)

        before = await read_cluster_state(standby)
        async with frozen(process_of(standby, str(before.relay))):
            postmaster(standby, str(before.relay)).kill()
            after = await wait_for_state(standby, lambda state: state.relay != before.relay)
            assert after.epoch == before.epoch
            await wait_for_report(standby, str(after.relay), lambda report: report.streaming)
        await wait_until_healthy(standby)

        await switch_regions(home, print)
        await query(standby, "INSERT INTO notes VALUES (2)")
        await check_witness(home)
        await check_witness(standby)

        before = await read_cluster_state(standby)
        leader = before.committed.leader.node
        async with frozen(process_of(standby, leader)):  # the other node has a majority only with the witness
            postmaster(standby, leader).kill()
            await wait_for_state(standby, lambda state: state.leader is not None and state.leader.node != leader)
        await wait_until_healthy(standby)
        await query(standby, "INSERT INTO notes VALUES (3)")
        after = await read_cluster_state(standby)
        assert after.epoch % 2 == before.epoch % 2
        await wait_on_all_nodes(home, "count(*) = 3 FROM notes")

        result = await promote_region(home, print, force=True, skip_archive=True)
        assert result.fields["fencing"] == "confirmed by its agents"
        assert await query(home, "SELECT id FROM notes ORDER BY 1") == [(1,), (2,), (3,)]
        assert (await rejoin_region(standby, print)).fields == {"lost_transactions": 0}
        await check_witness(standby)
        assert choose_next_step(*await read_regions(home)) is None
