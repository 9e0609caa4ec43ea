"""The operator's own ``archive_command`` receives every finished segment, also across a failover."""

import asyncio
import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import TIMEOUT_S, connect, read_cluster_state, wait_for_events, wait_until_healthy
from tests.support.e2e.scenarios import force_failover, wait_for_report
from tests.support.installations import oldest_and_newest, readable

pytestmark = [pytest.mark.live, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def installation() -> Installation:
    return readable(oldest_and_newest()[-1])


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    command = "test ! -f ../../archive/%f && cp %p ../../archive/%f"
    return {"archive_mode": "on", "archive_command": command, "wal_keep_size": "0"}


async def execute(cluster: LocalCluster, node: str, statement: str) -> object:
    async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
        cursor = await connection.execute(statement.encode())
        return (await cursor.fetchall())[0][0] if cursor.description else None


async def finish_segment(cluster: LocalCluster, node: str) -> str:
    await execute(cluster, node, "SELECT pg_logical_emit_message(true, 'test', '')")
    return str(await execute(cluster, node, "SELECT pg_walfile_name(pg_switch_wal() - 1)"))


async def wait_for_files(*paths: Path) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not all(path.exists() for path in paths):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.05)


async def test_new_primary_archives_segments_that_its_predecessor_could_not(cluster: LocalCluster) -> None:
    archive, away = cluster.layout.root / "archive", cluster.layout.root / "away"
    archive.mkdir()
    archive.chmod(0o777)
    before = await read_cluster_state(cluster)
    old = before.committed.leader.node
    await wait_for_files(archive / await finish_segment(cluster, old))
    archive.rename(away)
    names = [await finish_segment(cluster, old) for _ in range(3)]
    # The former primary archives one segment too late for the standbys to learn of it.
    shutil.copy(cluster.layout.data_dir(old) / "pg_wal" / names[0], away)
    await execute(cluster, old, "CHECKPOINT")
    await finish_segment(cluster, old)
    lsn = await execute(cluster, old, "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
    assert isinstance(lsn, int)
    for node in cluster.nodes:
        await wait_for_report(cluster, node, lambda report: (report.replay_lsn or lsn) >= lsn)
        retained = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'holdfast__archive_command'"
        assert await execute(cluster, node, retained) == 1
        await execute(cluster, node, "CHECKPOINT")

    new = (await force_failover(cluster, before)).committed.leader.node
    away.rename(archive)
    last = await finish_segment(cluster, new)
    await wait_for_files(*(archive / name for name in (*names, last)))
    events = await wait_for_events(  # an older segment that the archive has too may be skipped first
        cluster, lambda events: any(e.kind == "archive.skipped" and e.detail["file"] == names[0] for e in events)
    )
    assert all((archive / str(event.detail["file"])).exists() for event in events if event.kind == "archive.skipped")
    assert not [event for event in events if event.kind == "archive.incomplete"]
    await wait_until_healthy(cluster)
    for node in cluster.nodes:  # every node releases the WAL again
        await wait_for_report(
            cluster, node, lambda r: bool(r.archive_command_position and r.archive_command_position.lsn > lsn)
        )
