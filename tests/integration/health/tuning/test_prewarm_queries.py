"""Listing a primary's hot blocks and prewarming a standby with them."""

from __future__ import annotations

import pytest

from holdfast.health.tuning.prewarm.queries import BATCH_BLOCKS, BufferCache, ExtensionMissingError
from holdfast.postgres.server import Server
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live
CACHED = """
SELECT count(*) FROM pg_buffercache
 WHERE relfilenode = pg_relation_filenode('{}') AND reldatabase <> 0 AND relforknumber = 0
"""


async def start_pair(lab: Lab) -> tuple[Server, Server]:
    """Return a primary with a 4 MB table in shared buffers, and a restarted standby with a cold cache."""
    primary = await lab.primary("a")
    await lab.execute("a", 'CREATE SCHEMA "100%"')
    await lab.execute("a", 'CREATE EXTENSION pg_buffercache WITH SCHEMA "100%"')
    await lab.execute(
        "a", "CREATE TABLE used AS SELECT i AS id, repeat('x', 1000) AS filler FROM generate_series(1, 3500) i"
    )
    await lab.execute("a", "CREATE INDEX used_id ON used (id)")
    standby, member = await lab.standby("b")
    await lab.until_equal(primary, standby)
    await lab.execute("a", "CHECKPOINT")
    await lab.execute("b", "CHECKPOINT")
    await standby.stop("fast", 20_000)
    await lab.join(standby, "a", member)
    for _ in range(3):
        await lab.execute("a", "SELECT sum(length(filler)) FROM used")
    return primary, standby


async def test_prewarm_loads_hot_blocks_of_primary_on_standby(lab: Lab) -> None:
    primary, standby = await start_pair(lab)
    source, target = BufferCache(primary.instance), BufferCache(standby.instance)
    assert await source.list_hot_blocks(1 << 20) == ""
    await lab.execute("a", "CREATE EXTENSION pg_prewarm")
    hot = await source.list_hot_blocks(1 << 20)
    await lab.execute("a", "DROP EXTENSION pg_prewarm")
    await lab.until_equal(primary, standby)
    with pytest.raises(ExtensionMissingError, match="CREATE EXTENSION pg_prewarm"):
        await target.prewarm((await target.plan_prewarm(hot)).batches[0])
    await lab.execute("a", "CREATE EXTENSION pg_prewarm")
    await lab.until_equal(primary, standby)
    plan = await target.plan_prewarm(hot)
    assert plan.hot_blocks >= plan.blocks >= 500
    assert max(batch.blocks for batch in plan.batches) < BATCH_BLOCKS + 64
    assert sum([await target.prewarm(batch) for batch in plan.batches]) == plan.blocks
    assert (await target.plan_prewarm(hot)).blocks == 0
    await target.close_sessions()
    cached = CACHED.format("used").replace("FROM pg_buffercache", 'FROM "100%".pg_buffercache')
    assert await lab.execute("b", cached) == await lab.execute("a", cached) == [(500,)]


async def test_hot_block_list_is_bounded_and_tolerates_dropped_blocks(lab: Lab) -> None:
    primary, standby = await start_pair(lab)
    source, target = BufferCache(primary.instance), BufferCache(standby.instance)
    await lab.execute("a", "CREATE EXTENSION pg_prewarm")
    few, hot = await source.list_hot_blocks(200), await source.list_hot_blocks(1 << 20)
    assert 100 < len(few) <= 200 < len(hot)
    assert hot.startswith(few + "\n")
    await lab.execute("a", "DROP INDEX used_id")
    await lab.execute("a", "DELETE FROM used WHERE id > 100")
    await lab.execute("a", "VACUUM used")
    await lab.until_equal(primary, standby)
    plan = await target.plan_prewarm(hot)
    loaded = sum([await target.prewarm(batch) for batch in plan.batches])
    assert loaded < plan.blocks
    assert (await target.plan_prewarm("")).hot_blocks == 0
