"""Backups, statistics and extensions across the upgrade in place of a local cluster with two repositories."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from holdfast.features.upgrade.local.directories import FINAL_WAL_DIR
from holdfast.features.upgrade.local.types import Stage
from holdfast.postgres.isolated_server import open_isolated_server
from holdfast.system.account import resolve_os_user
from holdfast.system.waiting import Wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.extended.features.upgrade.test_in_place import (
    UPGRADE_TIMEOUT_S,
    VERSIONS,
    lost_agent,
    pytestmark,
    query,
    read_stage,
    start_upgrade,
    upgrade,
    wait_for_stage,
)
from tests.support.backup.commands import attempt, run_json
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import cluster, current_leader, run_cluster, wait_until_healthy
from tests.support.e2e.health import wait_for_new_leader
from tests.support.e2e.scenarios import wait_for_state
from tests.support.installations import readable

__all__ = ["cluster", "pytestmark"]

SCHEMA = """
CREATE EXTENSION citext VERSION '1.4';
CREATE TABLE t AS SELECT n AS a, n AS b FROM generate_series(1, 10) n;
CREATE STATISTICS pairs ON a, b FROM t
"""
INSERT = "INSERT INTO t VALUES (0, 0)"


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "second").mkdir()
    (tmp_path / "key").write_text("0123456789abcdef" * 4)
    (tmp_path / "key").chmod(0o600)
    second = {"repository": str(tmp_path / "second"), "key_file": str(tmp_path / "key")}
    with run_cluster(readable(VERSIONS[0]), {}, second=second) as root:
        yield root


async def count_restored_rows(cluster: LocalCluster, root: Path, version: int, *options: str) -> int:
    installation = readable(VERSIONS[version])
    command = ("restore", "--from", cluster.layout.root, "--dir", root, *options)
    done = await asyncio.to_thread(holdfast, *command, environment={"HOLDFAST_PG_BINDIR": str(installation.bin_dir)})
    assert done.returncode == 0, done.stdout + done.stderr
    data_dir = LocalCluster.open(root).layout.data_dir("n1")
    async with open_isolated_server(installation, resolve_os_user(None), root.with_name("server"), data_dir) as server:
        server.spawn({})
        await server.wait_until_ready()
        return len(await query(server.build_dsn(str(conninfo_to_dict(cluster.write_dsn)["dbname"])), "TABLE t"))


async def test_states_before_and_after_the_upgrade_are_restored(cluster: LocalCluster, open_path: Path) -> None:
    dsn = cluster.write_dsn
    await query(dsn, SCHEMA)
    label = (await run_json(cluster, "backup", "create"))["label"]
    await run_json(cluster, "backup", "create", "--repo", "2")
    await run_json(cluster, "switchover")
    await wait_until_healthy(cluster)
    await query(dsn, INSERT)
    ((before, database),) = await query(dsn, "SELECT now()::text, current_database()")
    await query(dsn, INSERT)

    await upgrade(cluster)
    assert await query(dsn, "SELECT name FROM pg_available_extensions WHERE installed_version <> default_version") == []
    assert await query(dsn, "SELECT statistics_name FROM pg_stats_ext") == [("pairs",)]
    await query(dsn, INSERT)
    await run_json(cluster, "backup", "mark", "after")
    await query(dsn, INSERT)
    status = json.loads((await attempt(cluster, "status", "--json")).stdout)
    started = next(event for event in await cluster.events() if event.kind == "upgrade.started")
    for number, shown in ((1, status["backups"]), (2, status["backups"]["second"])):
        listing = await run_json(cluster, "backup", "list", "--repo", number)
        assert shown["windows"][0]["labels"] == [entry["backup"]["label"] for entry in listing["backups"]]
        (earlier,) = listing["earlier"]
        (window,) = earlier["listing"]["windows"]
        assert window["end_ms"] > started.at_ms
    old_id = f"{earlier['cluster']['cluster_id']}.{VERSIONS[0].major}"
    assert f"--cluster-id {old_id}" in (await attempt(cluster, "backup", "list")).stdout

    await run_json(cluster, "backup", "verify", label)
    await run_json(cluster, "restore", "rescue", "t", "--dbname", database, "--time", before, "--into", "past")
    assert len(await query(dsn, "TABLE past.t")) == 11
    assert await count_restored_rows(cluster, open_path / "time", 0, "--to-time", before) == 11
    assert await count_restored_rows(cluster, open_path / "end", 0, "--repo", "2", "--cluster-id", old_id) == 12
    await query(dsn, "TRUNCATE t")
    await run_json(cluster, "restore", "rescue", "t", "--dbname", database, "--into", "recent")
    assert len(await query(dsn, "TABLE recent.t")) == 14

    await run_json(cluster, "backup", "verify")
    assert (await run_json(cluster, "backup", "expire"))["expired"] == []
    await run_json(cluster, "config", "policy", "set", "backup_retention_days=0")
    assert (await run_json(cluster, "backup", "expire"))["expired"] == [label]
    assert (await run_json(cluster, "backup", "list"))["earlier"] == []
    assert len(list(cluster.layout.backups.glob("*/pgbackrest"))) == 1
    assert await count_restored_rows(cluster, open_path / "new", -1, "--to-name", "after") == 13


async def count_rows_of_old_version(cluster: LocalCluster, root: Path) -> int:
    (earlier,) = (await run_json(cluster, "backup", "list"))["earlier"]
    (window,) = earlier["listing"]["windows"]
    started = next(event for event in await cluster.events() if event.kind == "upgrade.started")
    assert window["end_ms"] > started.at_ms
    old_id = f"{earlier['cluster']['cluster_id']}.{VERSIONS[0].major}"
    return await count_restored_rows(cluster, root, 0, "--cluster-id", old_id)


async def test_standby_completes_the_old_archive_for_a_lost_primary(cluster: LocalCluster, open_path: Path) -> None:
    await query(cluster.write_dsn, SCHEMA)
    await run_json(cluster, "backup", "create")
    primary = await current_leader(cluster)
    async with start_upgrade(cluster) as command:
        await wait_for_stage(cluster, primary, Stage.PREPARED, command)
        await query(cluster.write_dsn, INSERT)
        await wait_for_stage(cluster, primary, Stage.READY, command)
        (segment,) = cluster.layout.data_dir(primary).parent.glob(f"*/*/{FINAL_WAL_DIR}/*")
        segment.unlink()
        await wait_for_state(cluster, lambda state: not state.is_converting)
        async with lost_agent(cluster, primary):
            await wait_for_new_leader(cluster, primary)
        assert await command.wait() == 0
    assert await count_rows_of_old_version(cluster, open_path / "old") == 11


async def test_command_reports_a_segment_that_no_node_has(cluster: LocalCluster) -> None:
    await query(cluster.write_dsn, SCHEMA)
    await run_json(cluster, "backup", "create")
    primary = await current_leader(cluster)
    async with start_upgrade(cluster) as command:
        for node in dict.fromkeys((primary, *cluster.nodes)):
            await wait_for_stage(cluster, node, Stage.READY if node == primary else Stage.ACTIVE, command)
            (segment,) = cluster.layout.data_dir(node).parent.glob(f"*/*/{FINAL_WAL_DIR}/*")
            segment.unlink()
        output, _ = await command.communicate()
    assert command.returncode == 0
    assert any(f"{segment.name} is missing" in warning for warning in json.loads(output)["warnings"])


async def test_command_removes_the_files_of_a_forgotten_upgrade(cluster: LocalCluster, open_path: Path) -> None:
    await query(cluster.write_dsn, SCHEMA)
    await run_json(cluster, "backup", "create")
    await query(cluster.write_dsn, INSERT)
    async with start_upgrade(cluster) as command:
        await wait_for_stage(cluster, "n1", Stage.CONVERTING, command)
    assert await Wait(UPGRADE_TIMEOUT_S).until(lambda: read_stage(cluster, "n1") is Stage.ACTIVE)
    await wait_until_healthy(cluster)
    await run_json(cluster, "cluster", "procedure", "forget", "upgrade", "in-place")
    assert read_stage(cluster, "n1") is Stage.ACTIVE
    await upgrade(cluster)
    assert {read_stage(cluster, node) for node in cluster.nodes} == {Stage.NONE}
    assert await count_rows_of_old_version(cluster, open_path / "old") == 11
