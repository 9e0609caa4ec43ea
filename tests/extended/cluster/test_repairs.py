"""Repairs that begin only after ``rejoin_timeout_ms``. They need nodes that have not been repaired before."""

import pytest

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.test_repairs import wait_for_repair
from tests.support.e2e.fixtures import children_named, current_leader
from tests.support.e2e.health import postmaster
from tests.support.e2e.scenarios import NEWEST
from tests.support.installations import version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def test_standby_that_cannot_recover_is_cloned_and_one_that_stalls_is_restarted(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    damaged, stalled = (node for node in cluster.nodes if node != primary)
    seen = len(await cluster.events())
    children_named(postmaster(cluster, stalled), "startup")[0].suspend()
    assert await wait_for_repair(cluster, stalled, seen, "node.rejoined") == ["restart"]
    seen = len(await cluster.events())
    (cluster.layout.data_dir(damaged) / "backup_label").write_text("damaged\n")
    await cluster.kill_postgres(damaged)
    assert await wait_for_repair(cluster, damaged, seen, "clone.done") == ["clone"]
