"""Real servers that do not do their job are repaired, unless every node would have the fault."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from holdfast.cluster.membership import change_node
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import HoldfastError
from holdfast.ha.repair_ladder import REPAIR_EVENT
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.test_external_changes import fetch, paused
from tests.e2e.test_health import execute, get, wait_for_findings
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    connect,
    current_leader,
    other_node,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import NEWEST, wait_for_report
from tests.support.installations import version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


def remove_shared_memory(pid: int) -> None:
    mappings = Path(f"/proc/{pid}/maps").read_text().split()
    for path in {word for word in mappings if word.startswith("/dev/shm/PostgreSQL.")}:
        Path(path).unlink()


async def wait_for_repair(cluster: LocalCluster, node: str, seen: int, last_kind: str) -> list[object]:
    """Return the steps of all repairs, once the node has recorded ``last_kind`` and all is well."""
    for wanted in ((node, REPAIR_EVENT), (node, last_kind)):
        await wait_for_event(cluster, seen, *wanted)
    await wait_until_healthy(cluster)
    await wait_for_findings(cluster)
    return [event.detail["step"] for event in (await cluster.events())[seen:] if event.kind == REPAIR_EVENT]


async def wait_for_event(cluster: LocalCluster, seen: int, node: str, kind: str) -> None:
    await wait_for_events(cluster, lambda events: any(e.source == node and e.kind == kind for e in events[seen:]))


async def test_primary_without_its_shared_memory_is_replaced(cluster: LocalCluster, installation: Installation) -> None:
    if installation.major < 15:
        pytest.skip("not applicable: a login needs no dynamic shared memory")
    primary = await current_leader(cluster)
    await fetch(cluster.write_dsn, "CREATE TABLE kept AS SELECT 1 AS i")
    seen = len(await cluster.events())
    async with await connect(cluster.superuser_dsn(primary, "postgres")) as session:
        remove_shared_memory(session.info.backend_pid)
    assert await wait_for_repair(cluster, primary, seen, "node.rejoined") == ["replace"]
    assert await current_leader(cluster) != primary
    assert await fetch(cluster.write_dsn, "UPDATE kept SET i = i + 1 RETURNING i") == 2


async def test_reinit_that_fails_during_the_copy_leaves_the_standby_running(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    standby = other_node(cluster, primary)
    unreadable = cluster.layout.data_dir(primary) / "pg_logical" / "unreadable"
    async with await connect(cluster.superuser_dsn(standby, "postgres")) as reader:
        unreadable.touch(0)
        try:
            with pytest.raises(HoldfastError, match=r"keeps its files: .*Permission denied"):
                await change_node(cluster, NodeOperation.REINIT, standby, print)
        finally:
            unreadable.unlink()
        await wait_until_healthy(cluster)
        await reader.execute("SELECT 1")
    assert "is in the quorum" in await change_node(cluster, NodeOperation.REINIT, standby, print)


@pytest.mark.extended
@pytest.mark.parametrize("command", ["restart", "switchover"])
async def test_primary_with_sessions_and_unlogged_rows_is_left_to_the_commands_that_the_alarm_names(
    cluster: LocalCluster, installation: Installation, command: str
) -> None:
    if installation.major < 15:
        pytest.skip("not applicable: a login needs no dynamic shared memory")
    primary = await current_leader(cluster)
    seen = len(await cluster.events())
    async with await connect(cluster.superuser_dsn(primary, "app")) as session:
        await session.execute(f"CREATE UNLOGGED TABLE {command}_rows AS SELECT 1".encode())
        remove_shared_memory(session.info.backend_pid)
        await wait_for_report(cluster, primary, lambda report: "could lose unlogged" in str(report.findings))
        arguments = ("node", "restart", primary) if command == "restart" else ("switchover", "--force")
        await asyncio.to_thread(holdfast, *arguments, "--dir", cluster.layout.root)
    await wait_until_healthy(cluster)
    assert (await current_leader(cluster) == primary) is (command == "restart")
    dsn = cluster.superuser_dsn(await current_leader(cluster), "app")
    assert await fetch(dsn, f"SELECT count(*) FROM {command}_rows; DROP TABLE {command}_rows") == (command == "restart")
    assert not [e for e in (await cluster.events())[seen:] if e.kind == REPAIR_EVENT]


@pytest.mark.extended
@pytest.mark.parametrize("process", ["walreceiver", "startup"])
async def test_standby_with_a_stopped_process_is_restarted(cluster: LocalCluster, process: str) -> None:
    primary = await current_leader(cluster)
    # A second fault so soon after a restart would lead to a clone.
    standby = [node for node in cluster.nodes if node != primary][process == "startup"]
    query = f"SELECT pid FROM pg_stat_activity WHERE backend_type = '{process}'"
    pid = await fetch(cluster.superuser_dsn(standby, "postgres"), query)
    seen = len(await cluster.events())
    os.kill(int(str(pid)), signal.SIGSTOP)
    assert await wait_for_repair(cluster, standby, seen, "node.rejoined") == ["restart"]


@pytest.mark.extended
@pytest.mark.parametrize("directory", ["base/{oid}", "global"])
async def test_standby_with_a_damaged_catalog_gets_no_reads_and_is_cloned(
    cluster: LocalCluster, directory: str
) -> None:
    primary = await current_leader(cluster)
    cloned = {event.source for event in await cluster.events() if event.detail.get("step") == "clone"}
    standby = next(node for node in cluster.nodes if node not in (primary, *cloned))
    oid = await fetch(cluster.write_dsn, "SELECT oid FROM pg_database WHERE datname = current_database()")
    # Without a restartpoint, a restart would replay CREATE DATABASE, which writes the file again.
    await execute(cluster, primary, "CHECKPOINT")
    lsn = await fetch(cluster.write_dsn, "SELECT (pg_current_wal_lsn() - '0/0')::bigint")
    await wait_for_report(cluster, standby, lambda report: (report.replay_lsn or 0) >= int(str(lsn)))
    await execute(cluster, standby, "CHECKPOINT")
    seen = len(await cluster.events())
    async with paused(cluster):
        (cluster.layout.data_dir(standby) / directory.format(oid=oid) / "pg_filenode.map").write_bytes(bytes(1024))
        status = await wait_for_findings(cluster, (standby, "server_failing"))
        assert "pg_filenode.map" in str([node.findings for node in status.nodes])
        await wait_for_report(cluster, standby, lambda report: "`holdfast resume`" in str(report.findings))
        assert (await get(cluster, standby, "/replica"))[0] == 503
        assert standby not in [await fetch(cluster.read_dsn, "SHOW cluster_name") for _ in range(6)]
    assert (await wait_for_repair(cluster, standby, seen, "clone.done"))[-1] == "clone"
    assert any(event.kind.startswith("capture.") for event in (await cluster.events())[seen:])


@pytest.mark.extended
async def test_wraparound_is_reported_without_a_failover(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    seen = len(await cluster.events())
    old_xid = await fetch(cluster.write_dsn, "SELECT txid_current() + (1::bigint << 31) + 2000000")
    async with await connect(cluster.superuser_dsn(primary, "app")) as session:
        # Autovacuum cannot freeze a temporary table.
        await session.execute("CREATE TEMP TABLE old (i int)")
        await session.execute(f"UPDATE pg_class SET relfrozenxid = '{old_xid}' WHERE oid = 'old'::regclass".encode())
        await session.execute(f"UPDATE pg_database SET datfrozenxid = '{old_xid}' WHERE datname = 'app'".encode())
        await execute(cluster, primary, "VACUUM FREEZE")
        status = await wait_for_findings(cluster, (primary, "server_failing"))
        findings = str([node.findings for node in status.nodes])
        assert "wraparound" in findings
        assert "The agent leaves it" in findings
        await session.execute("VACUUM FREEZE")
    await wait_for_findings(cluster)
    assert REPAIR_EVENT not in [event.kind for event in (await cluster.events())[seen:]]
    assert await current_leader(cluster) == primary
