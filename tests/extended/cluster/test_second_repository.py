"""Two repositories with different keys. The drill repository-loss covers a full one, load and failovers."""

import asyncio
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json
from tests.support.e2e.fixtures import current_leader, run_cluster, wait_until_healthy
from tests.support.e2e.scenarios import wait_for_report

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def running(installation: Installation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    second = {"repository": str(tmp_path_factory.mktemp("second")), "key_command": ["echo", "new"]}
    with run_cluster(installation, {}, key_command=["echo", "old"], second=second) as root:
        yield root


async def wait_for_second_archive(cluster: LocalCluster) -> Lsn:
    now_ms = time.time() * 1000
    report = await wait_for_report(
        cluster,
        await current_leader(cluster),
        lambda r: r.second_archive is not None and (r.second_archive.archived_until_ms or 0) > now_ms,
    )
    assert report.second_archive is not None
    return report.second_archive.archived_lsn


async def test_second_repository_outlasts_a_hanging_first_and_replaces_it(cluster: LocalCluster) -> None:
    await run_json(cluster, "backup", "create")
    full = await run_json(cluster, "backup", "create", "--repo=2")
    assert f"repository 2: newest: {full['label']}" in (await attempt(cluster, "status")).stdout
    lsns = [await wait_for_second_archive(cluster)]
    while lsns[-3:] != [lsns[-1]] * 3:  # neither archiver takes the other's segment switch for activity
        assert len(lsns) < 20
        lsns.append(await wait_for_second_archive(cluster))

    (record,) = cluster.layout.backups.glob("*/repository.json")
    os.mkfifo(record.with_name("pipe"))
    record.with_name("pipe").rename(record)  # opening it blocks, as on a hard NFS mount
    hanging = asyncio.create_task(attempt(cluster, "backup", "create"))
    await fetch(cluster.write_dsn, "CREATE TABLE orders AS SELECT 1")
    await wait_for_second_archive(cluster)
    await run_json(cluster, "backup", "create", "--type=incremental", "--repo=2")
    await run_json(cluster, "backup", "mark", "hanging")
    assert not hanging.done()
    await run_json(cluster, "backup", "cancel")
    assert (await hanging).returncode == 1

    await cluster.stop()
    second = cluster.file.backup["second"]
    assert isinstance(second, dict)
    cluster._replace_file(replace(cluster.file, backup=second | {"verification_queries": {"app": ["TABLE later"]}}))
    cluster.start()
    await cluster.wait_until_serving(lambda _: None)
    await wait_until_healthy(cluster)
    await fetch(cluster.write_dsn, "CREATE TABLE later AS SELECT true FROM orders")
    await run_json(cluster, "backup", "mark", "new key")
    await run_json(cluster, "backup", "verify")
    windows = (await run_json(cluster, "backup", "list"))["windows"]
    assert [(window["start_lsn"], window["missing_segment"]) for window in windows] == [(full["stop_lsn"], None)]
