"""Tablespaces on hosts that do not have the same directories."""

import asyncio
import signal

import psycopg

from holdfast.core.model.event import Event
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import wait_until

TIMEOUT_S = 180
STANDBYS = ("n2", "n3")


async def create_tablespace(cluster: HostCluster, primary: str, name: str, location: str) -> None:
    """Create a tablespace whose directory only the primary's host has, and a table of the same name with one row."""
    cluster.hosts[primary].run(f"install -d -o postgres -m 700 {location}")
    await cluster.sql(f"CREATE TABLESPACE {name} LOCATION '{location}'", primary)
    await cluster.sql(f"CREATE TABLE {name} (i int PRIMARY KEY) TABLESPACE {name}", primary)
    await cluster.sql(f"INSERT INTO {name} VALUES (1)", primary)


async def wait_for_table(cluster: HostCluster, name: str, *nodes: str) -> None:
    async def is_readable() -> bool:
        try:
            return all([await cluster.sql(f"TABLE {name}", node) == [(1,)] for node in nodes])
        except psycopg.Error:
            return False

    assert await wait_until(is_readable, TIMEOUT_S, interval_s=1)
    assert await cluster.wait_until_healthy(TIMEOUT_S)


async def wait_for_finding(cluster: HostCluster, node: str, text: str) -> None:
    async def is_reported() -> bool:
        report = (await cluster.fetch_voter_reports())[node]
        return report is not None and any(text in str(finding) for finding in report.findings)

    assert await wait_until(is_reported, TIMEOUT_S, interval_s=1)


async def list_events(cluster: HostCluster, kind: str) -> list[Event]:
    return [event for event in await cluster.events() if event.kind == kind]


async def test_standbys_create_directories_or_name_the_fix_and_never_hide_a_volume(cluster: HostCluster) -> None:
    await create_tablespace(cluster, "n1", "fast", "/var/lib/holdfast/fast")
    await wait_for_table(cluster, "fast", *STANDBYS)

    creation = asyncio.create_task(create_tablespace(cluster, "n1", "big", "/var/big/space"))
    fix = "install -d -o postgres -m 700 /var/big/space"
    mount = "mount --bind /var/disk /var/big"
    for node in STANDBYS:
        await wait_for_finding(cluster, node, fix)
    cluster.hosts["n2"].run(fix)
    await asyncio.wait_for(creation, TIMEOUT_S)
    host = cluster.hosts["n3"]
    host.run(f"mkdir /var/disk /var/big && {mount} && {fix}")
    await wait_for_table(cluster, "big", *STANDBYS)
    assert len(await list_events(cluster, "clone.done")) == len(STANDBYS)

    host.run("until grep -q big /var/lib/holdfast/data.holdfast/mounts.json; do sleep 0.2; done")
    host.run("umount --lazy /var/big && chown postgres /var/big")
    await wait_for_finding(cluster, "n3", '"/var/big/space" is missing or empty')
    reinit = await cluster.holdfast("node", "reinit", "n3")
    assert reinit.returncode != 0
    assert 'Mount it at "/var/big"' in " ".join(reinit.stderr.split())
    assert host.run("ls -A /var/big") == ""
    host.run(f"rm -r /var/disk/space/* && {mount}")
    reinit = await cluster.holdfast("node", "reinit", "n3")
    assert reinit.returncode == 0, reinit.stderr
    await wait_for_table(cluster, "big", "n3")


async def test_rewind_salvage_and_new_node_handle_tablespaces(cluster: HostCluster) -> None:
    await create_tablespace(cluster, "n1", "early", "/var/lib/holdfast/early")
    await wait_for_table(cluster, "early", *STANDBYS)
    for (pid,) in await cluster.sql("SELECT pid FROM pg_stat_replication", "n1"):
        sender = cluster.hosts["n1"].find_process(pid)
        assert sender is not None
        sender.send_signal(signal.SIGSTOP)
    await cluster.sql("SET synchronous_commit = local; INSERT INTO early VALUES (2)", "n1")
    cluster.hosts["n1"].power_off()

    async def has_failed_over() -> bool:
        return await cluster.find_serving_primary() in STANDBYS

    assert await wait_until(has_failed_over, TIMEOUT_S, interval_s=1)
    state = await cluster.read_cluster_state()
    assert state is not None
    await create_tablespace(cluster, state.committed.leader.node, "late", "/var/lib/holdfast/late")
    await asyncio.to_thread(cluster.hosts["n1"].power_on)
    for table in ("early", "late"):
        await wait_for_table(cluster, table, "n1")
    assert [event.source for event in await list_events(cluster, "rewind.done")] == ["n1"]
    assert [event.detail["rows"] for event in await list_events(cluster, "rows.salvaged")] == [1]

    async def add_node() -> bool:
        added = await cluster.holdfast("node", "add", "n4")
        print(added.stderr)
        return added.returncode == 0

    host = await asyncio.to_thread(cluster.add_host, "n4")
    await asyncio.to_thread(host.run, "n4/install.sh")
    assert await wait_until(add_node, TIMEOUT_S)  # refused until the new agent has registered
    await cluster.discover()
    await wait_for_table(cluster, "late", "n4")
