"""`holdfast restore --config`, as on a real host, and the cluster that the agents then create."""

from __future__ import annotations

import json
from typing import Any

import pytest

from holdfast.drill.adoption.hosts import wait_for
from holdfast.drill.hosts.probes import fetch
from holdfast.model.cluster_state import NO_QUORUM
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast.postgres.process import find_server_processes
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.layout import remove_cluster
from tests.support.backup.source import Source, ignore, start_restore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.timeout(300)]


async def run_restore(lab: Lab, *arguments: object) -> tuple[int | None, Any]:
    async with start_restore(lab, *arguments, "--json") as process:
        output, _ = await process.communicate()
    return process.returncode, json.loads(output or "null")


async def test_killed_restore_is_rerun_and_becomes_a_cluster_that_is_detached_from_its_source(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(lab.installation.bin_dir))
    source = await Source.start(lab)
    await source.query("ALTER SYSTEM SET archive_command = 'cp %p /source/archive'")
    await source.back_up()
    # Both rise during replay, which stops a hot standby.
    await source.query("ALTER SYSTEM SET max_connections = 400")
    await source.query("ALTER SYSTEM SET max_prepared_transactions = 5")
    await source.server.stop("fast", 60_000)
    await source.server.start(standby=False)
    await lab.until(source.server, lambda view: view.position is not None)
    await source.server.set_quorum(NO_QUORUM)
    await source.query("BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'open'")
    await source.query("CREATE SUBSCRIPTION s CONNECTION 'port=1' PUBLICATION p WITH (connect = false)")
    await source.query("ALTER SUBSCRIPTION s ENABLE")
    await source.insert(1)
    await source.archive()

    cluster = LocalCluster.create(lab.root / "new", nodes=3, temporary=True)
    data_dir = cluster.layout.data_dir("n1")
    arguments = "--from", lab.root / "repository", "--config", cluster.layout.node_config("n1")
    try:
        status, plan = await run_restore(lab, *arguments, "--dry-run")
        assert (status, plan["done"], data_dir.exists()) == (0, False, False)

        (data_dir / "lost+found").mkdir(parents=True)  # as on a new volume

        async def is_replaying() -> bool:
            return bool(find_server_processes(data_dir))

        async with start_restore(lab, *arguments) as process:
            await wait_for(is_replaying, "the restore's server")
            process.kill()
        status, report = await run_restore(lab, *arguments)
        assert (status, report["epoch"]) == (0, 2)
        assert await run_restore(lab, *arguments) == (2, None)  # not empty any more

        cluster.start()
        await cluster.wait_until_serving(ignore)
        assert await cluster.wait_until_healthy(120)
        dsn = cluster.superuser_dsn("n1", "postgres")
        await fetch(dsn, "COMMIT PREPARED 'open'")
        assert await fetch(dsn, "SELECT n FROM t ORDER BY n") == [(1,), (2,)]
        assert await fetch(dsn, "SELECT subenabled FROM pg_subscription") == [(False,)]
        assert await fetch(dsn, "SELECT name FROM pg_file_settings WHERE name = 'archive_command'") == []
        assert await fetch(dsn, "SELECT epoch FROM holdfast.epochs ORDER BY epoch") == [(1,), (2,)]
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)
