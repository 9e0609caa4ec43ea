"""Reads during a DCS outage, and the traces that Holdfast leaves on the servers."""

import asyncio
import time

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, read_cluster_state
from tests.support.e2e.scenarios import frozen, process_of
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
TIMES = Timeouts()


async def test_database_can_be_copied_renamed_and_dropped_after_its_reader_has_left(cluster: LocalCluster) -> None:
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as admin:
        await admin.execute("CREATE DATABASE reports OWNER app")
        await cluster.wait_for_replay(admin)
        async with await connect(make_conninfo(cluster.read_dsn, dbname="reports")) as reader:
            await reader.execute("SELECT pg_sleep(0.5)")  # longer than the interval of the samples
            cursor = await admin.execute(
                "SELECT pid FROM pg_stat_activity WHERE application_name = 'holdfast reads' AND datname = 'reports'"
            )
            assert await cursor.fetchall() == []
        await admin.execute("CREATE DATABASE reports_copy TEMPLATE reports")
        await admin.execute("ALTER DATABASE reports RENAME TO reports_old")
        await admin.execute("DROP DATABASE reports_old")
        await admin.execute("DROP DATABASE reports_copy")


async def test_reads_continue_without_dcs_under_read_lease(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    async with await connect(cluster.write_dsn) as connection, frozen(process_of(cluster, "etcd")):
        ends_at = time.monotonic() + 2 * TIMES.proxy_lease_s
        while time.monotonic() < ends_at:
            async with asyncio.timeout(TIMEOUT_S):  # a held read would wait for the DCS indefinitely
                await connection.execute("SELECT 1")
            await asyncio.sleep(0.02)  # think time
    assert await read_cluster_state(cluster) == before


@pytest.mark.extended
async def test_reads_wait_without_dcs_and_primary_agent(cluster: LocalCluster) -> None:
    """The proxy cannot rule out that another primary has been promoted."""
    leader = await current_leader(cluster)
    async with await connect(cluster.write_dsn) as connection:
        async with frozen(process_of(cluster, leader), process_of(cluster, "etcd")):
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    reading = asyncio.ensure_future(connection.execute("SELECT 1"))
                    done, _ = await asyncio.wait((reading,), timeout=TIMES.read_lease_ms / 1000)
                    if not done:
                        break
        async with asyncio.timeout(TIMEOUT_S):
            await reading
