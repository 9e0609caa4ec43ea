"""A cluster whose servers are restarted, promoted and reconfigured without Holdfast."""

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import AsyncIterator

import pytest

from holdfast.api.requests import send_request
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.installation import Installation
from holdfast.postgres.process import _is_alive
from holdfast.postgres.programs import run_program
from holdfast.system.account import resolve_os_user
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.test_health import execute, wait_for_findings
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import (
    NEWEST,
    frozen,
    make_asynchronous,
    policy_cluster,
    postmaster,
    process_of,
    wait_for_report,
    wait_for_state,
)
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


@contextlib.asynccontextmanager
async def paused(cluster: LocalCluster) -> AsyncIterator[None]:
    await send_request(cluster, "/policy", {"paused": True})
    for node in cluster.nodes:
        await wait_for_report(cluster, node, lambda report: report.goal_state == "paused")
    try:
        yield
    finally:
        await send_request(cluster, "/policy", {"paused": False})


async def pg_ctl(cluster: LocalCluster, installation: Installation, node: str, *arguments: str) -> None:
    data_dir = cluster.layout.data_dir(node)
    log = data_dir.with_name("data.holdfast") / "pg_ctl.log"
    command = ["pg_ctl", "-D", str(data_dir), "-l", str(log), *arguments]
    outcome = await run_program(installation, command, resolve_os_user(None))
    assert outcome.status == 0, outcome.combined_output


async def fetch(dsn: str, query: str) -> object:
    async with asyncio.timeout(TIMEOUT_S), await connect(dsn) as connection:
        cursor = await connection.execute(query.encode())
        row = await cursor.fetchone() if cursor.description else None
        return row and row[0]


async def test_primary_restarted_in_a_pause_is_adopted_and_standbys_take_its_parameters(
    cluster: LocalCluster, installation: Installation
) -> None:
    before, leader = await read_cluster_state(cluster), await current_leader(cluster)
    standbys = [node for node in cluster.nodes if node != leader]
    async with paused(cluster):
        await execute(cluster, leader, "ALTER SYSTEM SET max_connections = 320")
        await pg_ctl(cluster, installation, leader, "restart")
        pid = postmaster(cluster, leader).pid
        await fetch(cluster.write_dsn, "CREATE TABLE after_restart ()")
        await wait_for_findings(cluster, *((node, "restart_required") for node in standbys))
    status = await wait_for_findings(cluster)
    assert (status.epoch, postmaster(cluster, leader).pid) == (before.epoch, pid)
    for node in standbys:
        await wait_for_report(cluster, node, lambda report: "parameter_raised" in [f.code for f in report.findings])
        assert await fetch(cluster.superuser_dsn(node, "app"), "SHOW max_connections") == "320"
        assert await fetch(cluster.superuser_dsn(node, "app"), "SELECT count(*) FROM after_restart") == 0
        await execute(cluster, node, "ALTER SYSTEM SET max_connections = 320")  # later tests start it with pg_ctl


@pytest.mark.extended
async def test_asynchronous_primary_restarted_in_a_pause_keeps_its_lease(
    policy_cluster: LocalCluster, installation: Installation
) -> None:
    await make_asynchronous(policy_cluster)
    leader = await current_leader(policy_cluster)
    async with paused(policy_cluster):
        await pg_ctl(policy_cluster, installation, leader, "restart")
        server = postmaster(policy_cluster, leader)
        await asyncio.sleep(1.2 * Timeouts().leader_lease_ms / 1000)  # a server without a lease is killed in this time
        assert _is_alive(server)
        await fetch(policy_cluster.write_dsn, "CREATE TABLE under_lease ()")


@pytest.mark.extended
@pytest.mark.parametrize("is_started_by_hand", [False, True])
async def test_primary_that_is_rolled_back_in_a_pause_is_replaced(
    cluster: LocalCluster, installation: Installation, is_started_by_hand: bool
) -> None:
    leader = await current_leader(cluster)
    data_dir = cluster.layout.data_dir(leader)
    snapshot = data_dir.with_name("snapshot")
    table = f"after_snapshot_{is_started_by_hand}"
    async with paused(cluster):
        await pg_ctl(cluster, installation, leader, "stop")
        await asyncio.to_thread(subprocess.run, ["cp", "-a", str(data_dir), str(snapshot)], check=True)
        await pg_ctl(cluster, installation, leader, "restart")
        await fetch(cluster.write_dsn, f"CREATE TABLE {table} AS SELECT generate_series(1, 10000)")
        await pg_ctl(cluster, installation, leader, "stop")
        shutil.rmtree(data_dir)
        snapshot.rename(data_dir)
        if is_started_by_hand:
            await pg_ctl(cluster, installation, leader, "--no-wait", "restart")
            await wait_for_findings(cluster, (leader, "promoted_externally"))
            await wait_for_report(cluster, leader, lambda report: report.status is ServerStatus.STOPPED)
    await wait_for_state(cluster, lambda state: state.leader is not None and state.leader.node != leader)
    await wait_until_healthy(cluster)
    assert await fetch(cluster.write_dsn, f"SELECT count(*) FROM {table}") == 10_000


async def test_externally_promoted_standby_is_not_elected_over_acknowledged_commits(
    cluster: LocalCluster, installation: Installation
) -> None:
    leader = await current_leader(cluster)
    promoted = other_node(cluster, leader)
    async with paused(cluster):
        await pg_ctl(cluster, installation, promoted, "promote")
        await wait_for_findings(cluster, (promoted, "promoted_externally"))
        await fetch(cluster.write_dsn, "CREATE TABLE acknowledged AS SELECT 1")
        await pg_ctl(cluster, installation, leader, "stop")
        await wait_for_report(cluster, leader, lambda report: report.status is ServerStatus.STOPPED)
    await wait_for_findings(cluster)
    assert await current_leader(cluster) != promoted
    assert await fetch(cluster.write_dsn, "TABLE acknowledged") == 1
    assert await fetch(cluster.superuser_dsn(promoted, "app"), "TABLE acknowledged") == 1


async def test_servers_started_in_the_wrong_role_or_on_another_socket_are_restarted(
    cluster: LocalCluster, installation: Installation
) -> None:
    before, leader = await read_cluster_state(cluster), await current_leader(cluster)
    moved = other_node(cluster, leader)
    async with paused(cluster):
        await pg_ctl(cluster, installation, moved, "restart", "-o", f"-h '' -k {cluster.layout.data_dir(moved)}")
        (cluster.layout.data_dir(leader) / "standby.signal").touch()
        await pg_ctl(cluster, installation, leader, "restart")
        wrong_role, wrong_socket = (postmaster(cluster, node) for node in (leader, moved))
        await wait_for_findings(cluster, (moved, "restart_required"))
        await wait_for_report(cluster, leader, lambda report: report.status is ServerStatus.STANDBY)
    status = await wait_for_findings(cluster)
    assert not _is_alive(wrong_socket)
    # If the other voters start an election before its agent acts, the server takes part as an ordinary standby.
    assert not _is_alive(wrong_role) or status.epoch != before.epoch
    await fetch(cluster.write_dsn, "CREATE TABLE after_wrong_role ()")


@pytest.mark.extended
async def test_former_primary_started_after_failover_is_fenced(
    cluster: LocalCluster, installation: Installation
) -> None:
    former = await current_leader(cluster)
    async with frozen(process_of(cluster, former)):
        await pg_ctl(cluster, installation, former, "stop", "-m", "immediate")
        await wait_for_state(cluster, lambda state: state.leader is not None and state.leader.node != former)
        await pg_ctl(cluster, installation, former, "start")
        server = postmaster(cluster, former)
        assert await fetch(cluster.superuser_dsn(former, "app"), "SELECT pg_is_in_recovery()") is False
    await wait_for_report(cluster, former, lambda report: report.streaming)
    assert not _is_alive(server)


async def test_data_directory_replaced_in_a_pause_becomes_a_new_member(
    cluster: LocalCluster, installation: Installation
) -> None:
    standby = other_node(cluster, await current_leader(cluster))
    before = (await wait_for_report(cluster, standby, lambda report: report.streaming)).member
    async with paused(cluster):
        await pg_ctl(cluster, installation, standby, "stop")
        # as in another node's backup
        (cluster.layout.data_dir(standby) / "holdfast.incarnation").write_text("0000abcd\n")
        await pg_ctl(cluster, installation, standby, "start")
    await wait_for_report(cluster, standby, lambda report: report.streaming and report.member != before)


@pytest.mark.extended
async def test_crash_loop_backs_off_and_raises_one_alarm_with_the_cause(cluster: LocalCluster) -> None:
    standby = other_node(cluster, await current_leader(cluster))
    seen = len(await cluster.events())
    damaged = cluster.layout.data_dir(standby) / "backup_label"  # read only after the postmaster has started
    damaged.write_text("damaged\n")
    try:
        await cluster.kill_postgres(standby)
        status = await wait_for_findings(cluster, (standby, "repair_failing"))
    finally:
        damaged.unlink()
    assert 'invalid data in file "backup_label"' in str([node.findings for node in status.nodes])
    await wait_until_healthy(cluster)
    await wait_for_events(cluster, lambda events: any(e.detail.get("code") == "repair_failing" for e in events[seen:]))
    await wait_for_findings(cluster)
    events = [event for event in (await cluster.events())[seen:] if event.source == standby]
    assert [e.detail["code"] for e in events if e.kind == "health.raised"] == ["repair_failing"]
    assert sum(event.kind in ("postgres.started", "action.failed") for event in events) < 20
