"""Nodes that are created from a backup instead of from the primary."""

import shutil

import pytest

from holdfast.api.requests import send_request
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import run_json
from tests.support.e2e.fixtures import connect, current_leader, other_node, wait_for_events, wait_until_healthy

pytestmark = pytest.mark.live


async def add_row(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS orders (); INSERT INTO orders DEFAULT VALUES")


async def reinitialize(cluster: LocalCluster, node: str, expected_event: str) -> None:
    await run_json(cluster, "node", "reinit", node)
    await wait_until_healthy(cluster)
    events = await wait_for_events(cluster, lambda all_: any(e.kind == "clone.done" and e.source == node for e in all_))
    steps = [event for event in events if event.source == node and event.kind.startswith("seed.")]
    assert [event.kind for event in steps] == [expected_event], steps
    assert expected_event == "seed.failed" or int(str(steps[0].detail["reused_files"])) > 100  # a delta restore


async def test_node_is_seeded_across_timelines_or_else_cloned(cluster: LocalCluster) -> None:
    await send_request(cluster, "/policy", {"seed_from_backup": True, "capture_timeout_s": 0})
    await add_row(cluster)
    await run_json(cluster, "backup", "create")
    for _ in range(2):
        await run_json(cluster, "switchover")
        await wait_until_healthy(cluster)
        await add_row(cluster)
    await run_json(cluster, "backup", "mark", "archived")
    await add_row(cluster)

    seeded = other_node(cluster, await current_leader(cluster))
    await reinitialize(cluster, seeded, "seed.done")
    await run_json(cluster, "switchover", "--to", seeded)
    await wait_until_healthy(cluster)
    async with await connect(cluster.write_dsn) as connection:
        assert await (await connection.execute("SELECT count(*) FROM orders")).fetchone() == (4,)

    backups = cluster.layout.backups
    for directory in backups.glob("*/pgbackrest/backup/*/*F/bundle"):
        shutil.rmtree(directory)
    await reinitialize(cluster, other_node(cluster, seeded), "seed.failed")
