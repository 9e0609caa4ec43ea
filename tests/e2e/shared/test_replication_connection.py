"""Replication connections through the proxy of a local cluster."""

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state


async def test_replication_client_reaches_the_primary_through_the_read_write_port(cluster: LocalCluster) -> None:
    dsn = f"host=127.0.0.1 port={cluster.file.ports.write} user=capturer password=pw dbname=app replication=database"
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as admin:
        await admin.execute("create role capturer login replication password 'pw'")
        try:
            async with await connect(dsn) as connection:
                system = await (await connection.execute("IDENTIFY_SYSTEM")).fetchall()
        finally:
            await admin.execute("drop role capturer")
    state = await read_cluster_state(cluster)
    assert [(row[0], row[1], row[3]) for row in system] == [(state.system_identifier, state.epoch, "app")]
