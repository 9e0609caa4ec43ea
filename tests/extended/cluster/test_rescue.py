"""``holdfast restore rescue`` and the delayed standby on a local cluster. The drill dropped-table covers load and
failover.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from holdfast.postgres.installation import Installation
from holdfast.postgres.process import PidFile, find_server_processes
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json
from tests.support.cli.runner import assert_refused
from tests.support.e2e.fixtures import connect, current_leader, run_cluster
from tests.support.e2e.scenarios import process_of, wait_for_report, wait_until_dead


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {"max_prepared_transactions": "2"}, delayed_standby_s=14400) as root:
        yield root


async def wait_for_delayed_standby(cluster: LocalCluster) -> None:
    await wait_for_report(cluster, "n3", lambda r: r.delayed_standby is not None and r.delayed_standby.is_replaying)


@pytest.mark.timeout(600)
async def test_delayed_standby_outlasts_a_killed_agent_and_serves_the_command(cluster: LocalCluster) -> None:
    command, primary = ("restore", "rescue", "orders", "--dbname", "shop"), await current_leader(cluster)
    assert_refused(await attempt(cluster, *command), 'database "shop" does not exist', status=1)
    async with await connect(cluster.superuser_dsn(primary, "postgres")) as connection:
        await connection.execute("CREATE DATABASE shop ENCODING LATIN1 LOCALE 'C' TEMPLATE template0")
    assert_refused(await attempt(cluster, *command), "not archived before the first backup", status=1)
    await run_json(cluster, "backup", "create")
    await wait_for_delayed_standby(cluster)
    assert "\ndelayed     on n3 (delay 14,400 s): replaying, at 0/" in (await attempt(cluster, "status")).stdout

    data_dir = cluster.layout.root / "n3" / "data.holdfast" / "delayed-n3" / "data"
    pid_file = PidFile.read(data_dir)
    assert pid_file is not None
    orphan = psutil.Process(pid_file.pid)
    process_of(cluster, "n3").kill()
    await wait_until_dead(orphan)
    await wait_for_delayed_standby(cluster)

    async with await connect(cluster.superuser_dsn(primary, "shop")) as connection:
        await connection.execute("CREATE TABLE orders AS SELECT n, 'ä' AS note FROM generate_series(1, 50000) n")
        await connection.execute("BEGIN; DROP TABLE orders; PREPARE TRANSACTION 'mistake'")
        await connection.execute("COMMIT PREPARED 'mistake'")
        planned = await run_json(cluster, *command, "--dry-run")
        assert (planned["node"], planned["backup"], planned["copy"]["rows"]) == ("n3", None, None)
        done = await attempt(cluster, *command)
        output, xid = done.stdout, planned["event"]["xid"]
        assert f"\nevent    DROP by transaction {xid}, committed at " in output
        assert (
            f"\nsource   the delayed standby, on n3\ncopy     rescue_{xid}.orders, owner postgres, rows: 50,000"
            in output
        ), output
        await connection.execute(re.split(r"check the copy and run:", output)[1].encode("latin1"))
        assert await (await connection.execute("SELECT count(*) FROM orders WHERE note = 'ä'")).fetchone() == (50000,)
    assert_refused(await attempt(cluster, *command), "already exists", "--into", status=1)

    await wait_for_delayed_standby(cluster)
    await cluster.stop()
    assert find_server_processes(data_dir) == []
