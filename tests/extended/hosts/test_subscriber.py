"""Failover of a cluster that subscribes to a server outside it."""

import asyncio
import signal

import psycopg

from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until

TIMEOUT_S = 180


async def start_publisher(cluster: HostCluster) -> str:
    """Start a plain server on host n3, and return its connection string."""
    host = cluster.hosts["n3"]
    program = cluster.bed.postgresql.get_program_path("pg_ctl")
    pg_ctl = f"setpriv --reuid postgres --regid postgres --clear-groups {program} -D /var/publisher"
    script = (
        f"cd / && install -d -o postgres -m 700 /var/publisher && {pg_ctl} init -o '-N -E UTF8' && "
        "echo 'host all all all trust' >>/var/publisher/pg_hba.conf && "
        f"{pg_ctl} start -l /var/publisher/server.log -o '-h {host.address} -p 5500 -k /tmp -c wal_level=logical'"
    )
    await asyncio.to_thread(host.run, script)
    return f"host={host.address} port=5500 user=postgres"


async def wait_for_rows(cluster: HostCluster, query: str, node: str) -> None:
    async def has_rows() -> bool:
        try:
            return bool(await cluster.sql(query, node))
        except psycopg.OperationalError:
            return False

    assert await wait_until(has_rows, TIMEOUT_S, interval_s=0.3)


async def test_default_subscription_loses_no_rows_in_failover(cluster: HostCluster) -> None:
    publisher = await start_publisher(cluster)
    await fetch(publisher, "CREATE TABLE feed AS SELECT 1 AS i; CREATE PUBLICATION feed FOR TABLE feed")
    await cluster.sql("CREATE TABLE feed (i int PRIMARY KEY)")
    await cluster.sql(f"CREATE SUBSCRIPTION inbound CONNECTION '{publisher}' PUBLICATION feed")
    await wait_for_rows(cluster, "SELECT 1 FROM pg_subscription_rel WHERE srsubstate = 'r'", "n2")
    await wait_for_rows(cluster, "SELECT 1 WHERE current_setting('wal_receiver_status_interval') <> '0'", "n1")
    for (pid,) in await cluster.sql("SELECT pid FROM pg_stat_replication", "n1"):
        sender = cluster.hosts["n1"].find_process(pid)
        assert sender is not None
        sender.send_signal(signal.SIGSTOP)
    await fetch(publisher, "INSERT INTO feed SELECT generate_series(2, 100)")
    waiting = "SELECT 1 FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) WHERE wait_event = 'SyncRep'"
    await wait_for_rows(cluster, waiting, "n1")
    cluster.hosts["n1"].power_off()
    # The publisher would keep the slot for the lost host until its wal_sender_timeout.
    await fetch(publisher, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication; INSERT INTO feed VALUES (101)")
    await wait_for_rows(cluster, "SELECT 1 FROM feed WHERE i = 101", "n2")
    assert await cluster.sql("SELECT count(*) FROM feed", "n2") == [(101,)]

    async def is_reported() -> bool:
        return "at risk    subscription inbound" in (await cluster.holdfast("check", "failover")).stdout

    await cluster.sql("ALTER SUBSCRIPTION inbound SET (synchronous_commit = local)")
    assert await wait_until(is_reported, TIMEOUT_S)
