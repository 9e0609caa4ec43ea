"""A primary that is no longer what the cluster state says is replaced."""

import signal

import psycopg
import pytest

from holdfast_lab.drill.hosts.cluster import DATA_DIR, HostCluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.hosts.snapshots import restore_snapshot, take_snapshot

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]
COUNT = "SELECT count(*) FROM t"


async def read_first_answer(cluster: HostCluster, query: str, node: str | None = None) -> object:
    """Repeat a query until a server accepts it, and return its value."""
    rows = []

    async def is_answered() -> bool:
        try:
            rows.extend(await cluster.sql(query, node))
        except psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction:
            return False
        return True

    assert await wait_until(is_answered, 150, interval_s=0.5)
    return rows[0][0]


async def test_primary_that_returns_from_a_snapshot_never_serves_its_old_data(cluster: HostCluster) -> None:
    await cluster.sql("CREATE TABLE t (i int)")
    await cluster.sql("CHECKPOINT")
    take_snapshot(cluster.hosts["n1"])
    await cluster.sql("INSERT INTO t SELECT generate_series(1, 10000)")
    assert await cluster.find_serving_primary() == "n1"
    for name in ("n3", "n2", "n1"):
        cluster.hosts[name].power_off()
    restore_snapshot(cluster.hosts["n1"])
    for host in cluster.hosts.values():
        host.power_on()

    assert await read_first_answer(cluster, COUNT) == 10000
    assert await cluster.wait_until_healthy(150)

    async def all_have_rows() -> bool:
        return [await read_first_answer(cluster, COUNT, node) for node in cluster.nodes] == [10000] * 3

    assert await wait_until(all_have_rows, 60, interval_s=0.5)


async def test_primary_restarted_as_standby_under_a_frozen_agent_is_replaced(cluster: HostCluster) -> None:
    await cluster.sql("CREATE TABLE t AS SELECT 1 AS i")
    assert await cluster.find_serving_primary() == "n1"
    agent = cluster.agent("n1")
    assert agent is not None
    agent.send_signal(signal.SIGSTOP)
    cluster.hosts["n1"].run(f"""
        cd {DATA_DIR}
        runuser -u postgres -- touch standby.signal
        runuser -u postgres -- pg_ctl restart --mode=fast --pgdata={DATA_DIR} --log=/tmp/log""")
    assert await cluster.sql("SELECT pg_is_in_recovery()", "n1") == [(True,)]

    address = await read_first_answer(cluster, "UPDATE t SET i = 2 RETURNING host(inet_server_addr())")
    assert address in (cluster.hosts["n2"].address, cluster.hosts["n3"].address)
    agent.send_signal(signal.SIGCONT)
    assert await cluster.wait_until_healthy(150)
    assert await cluster.sql("TABLE t") == [(2,)]
