"""Lost transactions under asynchronous replication that more than one node had received."""

import asyncio
import contextlib
from pathlib import Path

import psutil
import psycopg
import pytest

from holdfast.accounting.loss_proof import remove_duplicates
from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports
from holdfast.features.incident.lost.operations import read_salvaged_rows, read_script
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import TIMEOUT_S, children_named, connect, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, force_failover, frozen, make_asynchronous, policy_cluster, postmaster
from tests.support.installations import version_id
from tests.support.postgres.recovery import run_psql

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def walsender(cluster: LocalCluster, leader: str, standby: str) -> psutil.Process:
    async with await connect(cluster.superuser_dsn(leader, "postgres")) as connection:
        query = "SELECT pid FROM pg_stat_replication WHERE application_name LIKE %s"
        ((pid,),) = await (await connection.execute(query, (f"{standby}_%",))).fetchall()
    assert isinstance(pid, int)
    return psutil.Process(pid)


def walreceiver(cluster: LocalCluster, node: str) -> psutil.Process:
    (process,) = children_named(postmaster(cluster, node), "walreceiver")
    return process


async def count(dsn: str) -> int:
    async with await connect(dsn) as connection:
        ((rows,),) = await (await connection.execute("SELECT count(*) FROM had")).fetchall()
    assert isinstance(rows, int)
    return rows


async def wait_for_rows(cluster: LocalCluster, node: str, rows: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(psycopg.errors.UndefinedTable):
                if await count(await cluster.direct_dsn(node)) == rows:
                    return
            await asyncio.sleep(0.02)


async def test_transaction_lost_on_two_nodes_is_salvaged_once(policy_cluster: LocalCluster) -> None:
    """The standby with more WAL misses the election, so both it and the old primary report lost transactions."""
    before = await make_asynchronous(policy_cluster)
    old = before.committed.leader.node
    successor, ahead = (node for node in policy_cluster.nodes if node != old)
    async with await connect(policy_cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE had (n int)")
        for node in (successor, ahead):
            await wait_for_rows(policy_cluster, node, 0)
        async with frozen(await walsender(policy_cluster, old, successor)):
            await connection.execute("INSERT INTO had VALUES (1)")
            await wait_for_rows(policy_cluster, ahead, 1)
            async with frozen(await walsender(policy_cluster, old, ahead), walreceiver(policy_cluster, ahead)):
                await connection.execute("INSERT INTO had VALUES (2)")
                after = await force_failover(policy_cluster, before)
                assert after.committed.leader.node == successor
    await wait_until_healthy(policy_cluster)
    assert await count(policy_cluster.write_dsn) == 0
    reports, unreachable = await read_lost_reports(policy_cluster)
    current = [a for a in reports if a.epoch >= after.epoch]  # the epoch in which a node has rejoined
    assert unreachable == []
    assert current, (reports, await policy_cluster.events())
    assert {a.member.node: len(a.client_transactions) for a in current} == {ahead: 1, old: 2}
    assert [a.member.node for a in drop_duplicate_reports(current)] == [old]
    assert {a.member.node: a.duplicate_count for a in remove_duplicates(current)} == {ahead: 1, old: 0}
    (needed,) = drop_duplicate_reports(current)
    assert [row.after for row in await read_salvaged_rows(policy_cluster, needed)] == [{"n": "1"}, {"n": "2"}]
    script = await read_script(policy_cluster, [needed], Selection())
    run = await run_psql(Path(policy_cluster.file.postgresql.path, "psql"), policy_cluster.write_dsn, script)
    assert run.status == 0, run
    assert await count(policy_cluster.write_dsn) == 2
