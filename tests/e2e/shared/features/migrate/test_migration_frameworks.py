"""The commands of Django and Alembic through a failover."""

from pathlib import Path

import pytest

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import connect, current_leader, wait_until_healthy
from tests.support.features.migrate.frameworks import TABLES, finish, start_command, wait_for_output, write_project

pytestmark = [pytest.mark.live, pytest.mark.extended]


@pytest.mark.parametrize("framework", ["Django", "Alembic"])
async def test_python_migration_is_applied_once_across_a_failover(
    cluster: LocalCluster, tmp_path: Path, framework: str
) -> None:
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute(f"DROP TABLE IF EXISTS counter, busy, orders_order; {TABLES}".encode())
    leader = await current_leader(cluster)
    pause = "import sys; print('paused', flush=True); sys.stdin.read()"
    async with start_command(write_project(framework, tmp_path, cluster.write_dsn, pause), tmp_path) as process:
        await wait_for_output(process, "paused")
        await cluster.kill_postgres(leader)
        assert "retrying" in await finish(process)
    await wait_until_healthy(cluster)
    assert await current_leader(cluster) != leader
    async with await connect(cluster.write_dsn) as connection:
        cursor = await connection.execute("SELECT n, code FROM counter, orders_order")
        assert await cursor.fetchall() == [(1, 7)]
