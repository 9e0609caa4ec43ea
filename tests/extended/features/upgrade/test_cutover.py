"""Cutovers and rollbacks that are interrupted, on local clusters of two major versions."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.cluster_move import read_move
from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.features.upgrade import cutover, fence
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.types import UpgradePlan
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import cluster, connect, run_cluster
from tests.support.installations import oldest_and_newest, readable

__all__ = ["cluster"]

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(900),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]
INSERT = "INSERT INTO events DEFAULT VALUES"
ROLES = """
CREATE ROLE admins; CREATE ROLE heir IN ROLE admins; CREATE ROLE other NOINHERIT IN ROLE admins;
GRANT admins TO pg_monitor; GRANT CREATE ON DATABASE app TO pg_monitor, heir WITH GRANT OPTION;
DO $$ BEGIN EXECUTE 'GRANT SET ON PARAMETER log_statement TO heir'; EXCEPTION WHEN syntax_error THEN NULL; END $$
"""
"""Privileges that must compare as equal after pg_upgrade, although the catalogs differ between versions."""


class Killed(BaseException):
    """The end of a command, which leaves the DCS record and the fences as they are."""


@pytest.fixture(scope="module")
def running() -> Iterator[Path]:
    with run_cluster(readable(VERSIONS[0]), {"wal_level": "logical"}) as root:
        try:
            yield root
        finally:
            holdfast("down", "--dir", root)


async def run(cluster: LocalCluster, *arguments: object, status: int = 0) -> str:
    done = await asyncio.to_thread(holdfast, "upgrade", "major", *arguments, "--dir", cluster.layout.root)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


async def change_template(cluster: LocalCluster, statement: str) -> None:
    dsn = await cluster.direct_dsn(await wait_for_primary(cluster))
    await fetch(make_conninfo(dsn, dbname="template1"), statement)


async def interrupt(upgrade: Upgrade, new: LocalCluster, function: str) -> None:
    """Run a switch up to its call of a function in `fence`."""
    begin_switch = fence.begin_switch

    async def kill(*_: object) -> None:
        raise Killed

    async def begin(*arguments: Any) -> object:
        patch.setattr(fence, function, kill)
        return await begin_switch(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fence, "begin_switch", begin)
        with pytest.raises(Killed):
            await cutover.switch_clusters(upgrade, new, cutover.CutoverOptions())


async def assert_only_writable(source: LocalCluster, active: LocalCluster, inactive: LocalCluster) -> None:
    async def has_ended() -> bool:
        move = await read_move(source)
        return move is not None and not move.is_switching

    await wait_for(has_ended, "the agent to end the switch")
    active_dsn, inactive_dsn = [await c.direct_dsn(await wait_for_primary(c)) for c in (active, inactive)]
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        await fetch(inactive_dsn, INSERT)
    ((key,),) = await fetch(active_dsn, f"{INSERT} RETURNING id")
    await wait_for(lambda: fetch(inactive_dsn, f"SELECT 1 FROM events WHERE id = {key}"), "the row to be replicated")


async def test_interrupted_switches_leave_one_writable_cluster_with_every_commit(cluster: LocalCluster) -> None:
    await fetch(cluster.write_dsn, "CREATE TABLE events (id serial PRIMARY KEY)")
    await fetch(await cluster.direct_dsn(await wait_for_primary(cluster)), ROLES)
    await change_template(cluster, "CREATE TABLE seed (id serial PRIMARY KEY); INSERT INTO seed DEFAULT VALUES")
    done = await asyncio.to_thread(holdfast, "apply", "--subscription-trigger", "--dir", cluster.layout.root)
    assert done.returncode == 0, done.stderr
    await run(cluster, "start", "--bin-dir", readable(VERSIONS[-1]).bin_dir)
    async with (
        await connect(cluster.write_dsn) as client,
        contextlib.AsyncExitStack() as stack,
    ):
        target = LocalCluster.open(cluster.layout.upgrade_target.root)
        stack.push_async_callback(target.close)
        upgrade = Upgrade(UpgradePlan("", 0, 0, ("app", "postgres"), ""), cluster, target, print)

        await interrupt(upgrade, target, "decide_switch")
        await cluster.kill_postgres(await wait_for_primary(cluster))
        await assert_only_writable(cluster, cluster, target)
        await client.execute(INSERT.encode())

        await interrupt(upgrade, target, "open_active")
        await client.execute(INSERT.encode())  # waits until the agent has opened the target's fence
        await assert_only_writable(cluster, target, cluster)

        async def is_copied() -> bool:
            return await read_move(target) == await read_move(cluster)

        await wait_for(is_copied, "the target's agent to update its copy of the record")

        rule = "host all intruder all reject"
        for side in (target, cluster):
            base = await read_config(side)
            await change_config(side, base, base.config.parameters, [*base.config.hba, rule])
            if side is target:
                assert f'only the target has "{rule}"' in await run(cluster, "rollback", "--dry-run", status=1)
        await change_template(target, "INSERT INTO seed VALUES (0)")
        assert "during the upgrade: template1." in await run(cluster, "rollback", "--dry-run", status=1)
        await change_template(target, "DELETE FROM seed WHERE id = 0")
        await run(cluster, "rollback", "--dry-run")

        source_dsn = await cluster.direct_dsn(await wait_for_primary(cluster))
        await fetch(source_dsn, "ALTER ROLE heir SUPERUSER; GRANT CREATE ON TABLESPACE pg_default TO heir")
        assert "in: role heir; tablespace pg_default." in await run(cluster, "rollback", "--dry-run", status=1)
        await fetch(await target.direct_dsn(await wait_for_primary(target)), "CREATE ROLE newcomer")
        assert "role newcomer" in await run(cluster, "rollback", "--dry-run", status=1)
        assert "--lose-changes" in await run(cluster, "rollback", "--dry-run", "--force", status=1)
        await run(cluster, "rollback", "--dry-run", "--force", "--lose-changes")
        await fetch(source_dsn, "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
        assert "--lose-slots" in await run(cluster, "finish", status=1)
        assert "the target serves the clients" in await run(cluster, "status")
        refusal = await run(cluster, "finish", "--lose-slots", status=1)
        assert "not replicated: role heir; tablespace pg_default." in refusal
        target_dsn = await target.direct_dsn(await wait_for_primary(target))
        await fetch(target_dsn, "ALTER ROLE heir SUPERUSER; GRANT CREATE ON TABLESPACE pg_default TO heir")
        await run(cluster, "finish", "--lose-slots")
        await client.execute(b"ALTER TABLE events ADD note text")
        triggers = await fetch(target_dsn, "SELECT evtname, evtenabled FROM pg_event_trigger")
        assert triggers == [("holdfast_subscriptions", "A")]
        assert await fetch(cluster.write_dsn, "SELECT count(*) FROM events") == [(4,)]
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await fetch(await cluster.direct_dsn(await wait_for_primary(cluster)), INSERT)
