"""``holdfast backup`` on a local cluster with an encrypted repository."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from holdfast.agent.background.interface import PROCESS_NAME
from holdfast.api.requests import send_request
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.features.backup.dcs_records import list_jobs
from holdfast.features.backup.operations import create_backup
from holdfast.features.backup.types import BACKUP_SUMMARY_DCS_KEY, BackupKind
from holdfast.postgres.installation import Installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json, suspend_engine, wait_for_summary
from tests.support.cli.runner import assert_refused
from tests.support.e2e.fixtures import connect, current_leader, run_cluster, wait_for_events, wait_until_healthy
from tests.support.e2e.scenarios import wait_for_report, wait_until_dead


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    queries = {"app": ["SELECT to_regclass('forbidden') IS NULL"]}
    with run_cluster(installation, {}, key_command=["echo", "passphrase"], verification_queries=queries) as root:
        yield root


async def execute(cluster: LocalCluster, statement: str) -> None:
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
        await connection.execute(statement.encode())
        await cluster.wait_for_replay(connection)


async def test_logical_backup_is_taken_on_a_standby_and_fetched(cluster: LocalCluster, tmp_path: Path) -> None:
    label = (await run_json(cluster, "backup", "create", "--type=logical", "--database=app"))["label"]
    events = await wait_for_events(cluster, lambda events: any(e.detail.get("label") == label for e in events))
    assert next(e.source for e in events if e.detail.get("label") == label) != await current_leader(cluster)
    await run_json(cluster, "backup", "verify", label)
    files = (await run_json(cluster, "backup", "fetch", label, "--to", tmp_path))["files"]
    assert files == [str(tmp_path / "globals.sql"), str(tmp_path / "app.dump")]


async def test_expiry_keeps_the_last_verified_backup(cluster: LocalCluster) -> None:
    old, verified = [(await run_json(cluster, "backup", "create"))["label"] for _ in range(2)]
    assert (await run_json(cluster, "backup", "verify"))["label"] == verified
    await execute(cluster, "CREATE TABLE forbidden ()")
    done = await attempt(cluster, "backup", "create", "--type=incremental", "--json")
    assert json.loads(done.stdout)["parent"] == verified
    failed = json.loads(done.stdout)["label"]
    assert (await attempt(cluster, "backup", "verify")).returncode == 1
    await execute(cluster, "DROP TABLE forbidden")
    message = f"backup {failed} failed its test restore"
    await wait_for_report(cluster, await current_leader(cluster), lambda r: message in [f.message for f in r.findings])

    await send_request(cluster, "/policy", {"backup_retention_days": 0})
    plan = await run_json(cluster, "backup", "expire", "--dry-run")
    assert old in plan["expired"]
    assert await run_json(cluster, "backup", "expire") == plan
    cluster_id = next(cluster.layout.backups.iterdir()).name.partition("-")[2]
    listing = await run_json(cluster, "backup", "list", "--cluster-id", cluster_id)
    states = {entry["backup"]["label"]: entry["state"] for entry in listing["backups"]}
    assert (states.keys(), listing["incomplete"]) == (plan["kept"].keys(), [])
    assert (states[verified], states[failed]) == ("verified", "failed")
    assert [window["missing_segment"] for window in listing["windows"]] == [None]


async def test_backup_outlives_its_command_and_is_not_expired_meanwhile(cluster: LocalCluster) -> None:
    """Expiry on one host must not remove a backup that is running on another (pgbackrest/pgbackrest#2622)."""
    first = asyncio.create_task(create_backup(cluster, BackupKind.FULL, (), lambda *_: None))
    engine = await suspend_engine(cluster, await current_leader(cluster))
    await cancel_and_wait(first)
    (job,), attached = await list_jobs(cluster), asyncio.Event()
    expiry = asyncio.create_task(attempt(cluster, "backup", "expire"))
    second = asyncio.create_task(create_backup(cluster, BackupKind.FULL, (), lambda *_: attached.set()))
    await attached.wait()
    engine.resume()
    backup = await second
    assert (await expiry).returncode == 0
    events = await wait_for_events(cluster, lambda events: any(e.detail.get("label") == backup.label for e in events))
    assert len([e for e in events if e.kind == "backup.done" and e.at_ms > job.started_ms]) == 1
    listing = await run_json(cluster, "backup", "list")
    assert (listing["backups"][-1]["backup"]["label"], len(listing["windows"])) == (backup.label, 1)


async def test_failover_cancels_the_backup_and_the_next_one_succeeds(cluster: LocalCluster) -> None:
    """A backup must not remain "running" after its server has failed (cloudnative-pg/cloudnative-pg#7905)."""
    leader = await current_leader(cluster)
    command = asyncio.create_task(attempt(cluster, "backup", "create"))
    engine = await suspend_engine(cluster, leader)
    await cluster.kill_postgres(leader)
    assert_refused(await command, f"cancelled, because {leader} is no longer the primary", status=1)
    await wait_until_dead(engine)
    await wait_until_healthy(cluster)
    label = (await run_json(cluster, "backup", "create"))["label"]
    await cluster.dcs().delete(DcsKeys(cluster.name).build(BACKUP_SUMMARY_DCS_KEY))  # the new primary must rebuild it
    await wait_for_summary(cluster, lambda summary: summary.newest and summary.newest.backup.label == label)


async def test_engine_ends_with_a_killed_background_process_and_blocks_no_backup(cluster: LocalCluster) -> None:
    command = asyncio.create_task(attempt(cluster, "backup", "create"))
    engine = await suspend_engine(cluster, await current_leader(cluster))
    background = psutil.Process(engine.ppid())
    assert background.name() == PROCESS_NAME
    background.kill()
    await wait_until_dead(engine)
    assert_refused(await command, "again", status=1)
    await run_json(cluster, "backup", "create")


async def test_repository_outage_blocks_neither_commits_nor_later_backups(cluster: LocalCluster) -> None:
    """A backup that failed in an outage must not block the following ones (cloudnative-pg/cloudnative-pg#10385)."""
    label, leader = (await run_json(cluster, "backup", "create"))["label"], await current_leader(cluster)
    unmounted = cluster.layout.backups.rename(cluster.layout.root / "unmounted")
    try:
        await execute(cluster, "CREATE TABLE during_outage AS SELECT generate_series(1, 200000)")
        assert_refused(await attempt(cluster, "backup", "create"), "the directory does not exist", status=1)
        await wait_for_report(cluster, leader, lambda r: "backup_job_failed" in [f.code for f in r.findings])
        assert f"newest: {label}" in (await attempt(cluster, "status")).stdout
    finally:
        unmounted.rename(cluster.layout.backups)
    await run_json(cluster, "backup", "mark", "after the outage")
    await run_json(cluster, "backup", "create")
    await wait_for_report(cluster, leader, lambda r: "backup_job_failed" not in [f.code for f in r.findings])
    assert [w["missing_segment"] for w in (await run_json(cluster, "backup", "list"))["windows"]] == [None]


async def test_empty_mount_point_becomes_a_repository_only_on_request(cluster: LocalCluster) -> None:
    await run_json(cluster, "backup", "create")
    cluster.layout.backups.rename(cluster.layout.root / "lost")
    cluster.layout.backups.mkdir()
    assert_refused(await attempt(cluster, "backup", "create"), "--recreate-repository", status=1)
    assert not any(cluster.layout.backups.iterdir())
    label = (await run_json(cluster, "backup", "create", "--recreate-repository"))["label"]
    assert [entry["backup"]["label"] for entry in (await run_json(cluster, "backup", "list"))["backups"]] == [label]
