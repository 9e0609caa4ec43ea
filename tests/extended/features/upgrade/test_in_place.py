"""The upgrade in place of local clusters, with failures before and after its commit."""

import asyncio
import contextlib
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from holdfast.api.procedure.runner import list_procedures
from holdfast.api.requests import send_request
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.features.upgrade.in_place.requests import send_upgrade_request
from holdfast.features.upgrade.in_place.types import UpgradeOperation, UpgradeRequest
from holdfast.features.upgrade.local.directories import UpgradeDirectories
from holdfast.features.upgrade.local.types import Stage
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.waiting import Wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    cluster,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    run_cluster,
    wait_until_healthy,
)
from tests.support.e2e.health import wait_for_new_leader
from tests.support.e2e.processes import kill_process, postmaster_pid
from tests.support.e2e.scenarios import (
    force_failover,
    frozen,
    make_asynchronous,
    process_of,
    wait_for_report,
    wait_for_state,
)
from tests.support.installations import oldest_and_newest, readable

__all__ = ["cluster"]

VERSIONS = oldest_and_newest()
UPGRADE_TIMEOUT_S = 400
pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]


@pytest.fixture
def running(request: pytest.FixtureRequest) -> Iterator[Path]:
    with run_cluster(readable(VERSIONS[0]), {}, **getattr(request, "param", {})) as root:
        yield root


@contextlib.asynccontextmanager
async def start_upgrade(cluster: LocalCluster, *options: str) -> AsyncIterator[asyncio.subprocess.Process]:
    command = [sys.executable, "-m", "holdfast.cli", "upgrade", "major", "--in-place", "--json", *options]
    command += ["--dir", str(cluster.layout.root), "--bin-dir", str(readable(VERSIONS[-1]).bin_dir)]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        print(*(output.decode() for output in await process.communicate()))


async def upgrade(cluster: LocalCluster, *options: str, status: int = 0) -> Any:
    async with start_upgrade(cluster, *options) as process:
        output, progress = await process.communicate()
    print(progress.decode(), output.decode())
    assert process.returncode == status
    return json.loads(output)


async def query(dsn: str, statement: str) -> list[tuple[Any, ...]]:
    async with await connect(dsn) as session:
        cursor = await session.execute(statement.encode())
        return await cursor.fetchall() if cursor.description else []


async def create_rows(cluster: LocalCluster) -> None:
    await query(cluster.write_dsn, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id")


async def assert_serves(cluster: LocalCluster, major: int) -> None:
    """Assert that the cluster commits, and that every node runs ``major`` with the rows of `create_rows`."""
    await wait_until_healthy(cluster)
    await query(cluster.write_dsn, "UPDATE t SET id = id WHERE id = 1")
    statement = "SELECT current_setting('server_version_num')::int / 10000, count(*) FROM t"
    for node in cluster.nodes:
        assert await query(await cluster.direct_dsn(node), statement) == [(major, 1000)]


def read_stage(cluster: LocalCluster, node: str) -> Stage:
    data_dir = cluster.layout.data_dir(node)
    return UpgradeDirectories(InstanceLayout(data_dir, data_dir, None)).read_stage()


async def wait_for_stage(cluster: LocalCluster, node: str, stage: Stage, command: asyncio.subprocess.Process) -> None:
    wait = Wait(UPGRADE_TIMEOUT_S, poll_s=0.01)
    while read_stage(cluster, node) is not stage:
        assert command.returncode is None
        assert await wait.pause()


async def find_pg_upgrade(cluster: LocalCluster, node: str, command: asyncio.subprocess.Process) -> psutil.Process:
    """Return pg_upgrade once it runs a server in the node's real data directory."""
    await wait_for_stage(cluster, node, Stage.CONVERTING, command)
    wait = Wait(UPGRADE_TIMEOUT_S, poll_s=0.05)
    while True:
        with contextlib.suppress(psutil.NoSuchProcess):
            found = [child for child in process_of(cluster, node).children() if child.name() == "pg_upgrade"]
            if found and (cluster.layout.data_dir(node) / "postmaster.pid").exists():
                return found[0]
        assert command.returncode is None
        assert await wait.pause()


@contextlib.asynccontextmanager
async def lost_agent(cluster: LocalCluster, node: str) -> AsyncIterator[None]:
    supervisor = cluster.read_supervisor_state().supervisor
    assert supervisor is not None
    async with frozen(psutil.Process(supervisor.pid)):
        process_of(cluster, node).kill()
        yield


async def list_event_kinds(cluster: LocalCluster) -> list[str]:
    """Return the kinds of the events since the first upgrade began to hold the clients."""
    kinds = [event.kind for event in await cluster.events()]
    return kinds[kinds.index("upgrade.started") :]


@contextlib.asynccontextmanager
async def run_sessions(cluster: LocalCluster) -> AsyncIterator[None]:
    """Use a session with a setting and a prepared statement on each port. Any error or lost commit fails the test."""
    is_done = asyncio.Event()

    async def work(dsn: str, statement: str) -> int:
        count = 0
        async with await connect(dsn) as session:
            await session.execute("SET work_mem = '7MB'")
            wait = Wait(None, poll_s=0.1)
            while await wait.pause() and not is_done.is_set():
                assert await (await session.execute(statement.encode(), prepare=True)).fetchall() == [("7MB",)]
                count += 1
            assert session.info.server_version // 10000 == VERSIONS[-1].major
        return count

    writer = asyncio.create_task(
        work(cluster.write_dsn, "INSERT INTO w VALUES (1) RETURNING current_setting('work_mem')")
    )
    reader = asyncio.create_task(work(cluster.read_dsn, "SELECT current_setting('work_mem')"))
    try:
        yield
    finally:
        is_done.set()
        await asyncio.wait([writer, reader])
    assert reader.result() > 0
    assert await query(cluster.write_dsn, "SELECT count(*) FROM w") == [(writer.result(),)]


async def raise_hold_timeout(cluster: LocalCluster) -> None:
    """Let statements wait for a machine of any speed. The drill measures the downtime with the default."""
    path = cluster.layout.proxy_config()
    path.write_text(f"{path.read_text()}\n[timeouts]\nhold_timeout_ms = {1000 * UPGRADE_TIMEOUT_S}\n")
    await kill_process(cluster, "proxy")
    await cluster.wait_until_proxy_ready()


@pytest.mark.parametrize("running", [{"tls": True}], indirect=True)
async def test_sessions_outcomes_and_failover_survive_the_upgrade(cluster: LocalCluster) -> None:
    await raise_hold_timeout(cluster)
    await create_rows(cluster)
    await query(cluster.write_dsn, "CREATE TABLE w (n int)")
    write = "UPDATE t SET id = id WHERE id = 1 RETURNING pg_current_xact_id()::text"
    ((old_xid,),) = await query(cluster.write_dsn, write)
    before = await read_cluster_state(cluster)

    async with run_sessions(cluster):
        assert (await upgrade(cluster))["changed"]
    await assert_serves(cluster, VERSIONS[-1].major)
    after = await read_cluster_state(cluster)
    assert (after.epoch, after.leader, after.upgrade) == (before.epoch + 1, before.leader, None)
    assert after.committed.quorum == before.committed.quorum
    assert {read_stage(cluster, node) for node in cluster.nodes} == {Stage.NONE}
    unwanted = {"epoch.opened", "clone.started", "alarm", "violation", "action.failed", "postgres.adopted"}
    assert unwanted.isdisjoint(await list_event_kinds(cluster))
    assert not (await upgrade(cluster))["changed"]

    ((new_xid,),) = await query(cluster.write_dsn, write)
    for xid, epoch in ((old_xid, before.epoch), (new_xid, after.epoch)):
        result = await cluster.agent_client(after.committed.leader.node).fetch_outcome({"xid": xid}, 60_000)
        assert (result.outcome, result.epoch) == (TransactionOutcome.COMMITTED, epoch)
    await force_failover(cluster, after)
    await assert_serves(cluster, VERSIONS[-1].major)
    assert "clone.started" not in await list_event_kinds(cluster)


@pytest.mark.parametrize("running", [{"nodes": 2, "witness": True}], indirect=True)
async def test_failed_pg_upgrade_restarts_an_asynchronous_primary_without_a_failover(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    await query(cluster.write_dsn, "CREATE UNLOGGED TABLE u AS SELECT 1")
    await send_request(cluster, "/policy", {"paused": True})
    assert (await upgrade(cluster, status=1))["refusals"] == ["the cluster is paused: run `holdfast resume`"]
    await send_request(cluster, "/policy", {"paused": False})
    await make_asynchronous(cluster)

    async with start_upgrade(cluster) as command:
        (await find_pg_upgrade(cluster, await current_leader(cluster), command)).kill()
        _, error = await command.communicate()
    assert f"could not upgrade, and PostgreSQL {VERSIONS[0].major} is serving" in error.decode()
    await assert_serves(cluster, VERSIONS[0].major)
    assert await query(cluster.write_dsn, "TABLE u") == [(1,)]
    assert "epoch.opened" not in await list_event_kinds(cluster)
    assert not await list_procedures(cluster)

    assert (await upgrade(cluster))["changed"]
    await assert_serves(cluster, VERSIONS[-1].major)
    assert "epoch.opened" not in await list_event_kinds(cluster)


async def test_transaction_on_a_standby_and_the_operator_can_end_a_conversion(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    primary = await current_leader(cluster)
    pid = postmaster_pid(cluster, primary)
    request = UpgradeRequest(UpgradeOperation.PREPARE, None, readable(VERSIONS[-1]).bin_dir, DrainOptions(timeout_s=3))
    client = cluster.agent_client(primary)
    await send_upgrade_request(client, primary, request)
    async with await connect(cluster.read_dsn) as reader, reader.transaction():
        assert await (await reader.execute("SELECT pg_is_in_recovery()")).fetchall() == [(True,)]
        with pytest.raises(HoldfastError, match="a transaction is open"):
            await send_upgrade_request(client, primary, replace(request, operation=UpgradeOperation.CONVERT))
    await assert_serves(cluster, VERSIONS[0].major)
    assert postmaster_pid(cluster, primary) == pid

    async with start_upgrade(cluster) as command:
        (await find_pg_upgrade(cluster, primary, command)).suspend()
    aborted = await asyncio.to_thread(holdfast, "upgrade", "major", "abort", "--dir", cluster.layout.root)
    assert aborted.returncode == 0, aborted.stderr
    await assert_serves(cluster, VERSIONS[0].major)
    assert "epoch.opened" not in await list_event_kinds(cluster)
    assert not await list_procedures(cluster)


async def test_lost_primary_is_replaced_in_the_old_version(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    primary = await current_leader(cluster)
    async with start_upgrade(cluster) as command:
        await wait_for_stage(cluster, primary, Stage.READY, command)
        async with lost_agent(cluster, primary):
            _, error = await command.communicate()
            assert f"PostgreSQL {VERSIONS[0].major} is serving" in error.decode()
            assert await current_leader(cluster) != primary
    await assert_serves(cluster, VERSIONS[0].major)
    assert {read_stage(cluster, node) for node in cluster.nodes} == {Stage.NONE}


async def test_standby_that_misses_the_commit_installs_the_new_version(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    primary = await current_leader(cluster)
    absent = other_node(cluster, primary)
    slow = other_node(cluster, primary, absent)
    async with start_upgrade(cluster) as command, contextlib.AsyncExitStack() as stack:
        await wait_for_stage(cluster, primary, Stage.READY, command)
        async with frozen(process_of(cluster, slow)):
            await wait_for_stage(cluster, absent, Stage.READY, command)
            await wait_for_report(cluster, absent, lambda report: report.progress is None)  # it has responded
            await stack.enter_async_context(lost_agent(cluster, absent))
        command.kill()
        await wait_for_report(cluster, primary, lambda report: report.rule == "serve.steady")
        assert (read_stage(cluster, primary), read_stage(cluster, absent)) == (Stage.ACTIVE, Stage.READY)
    refused = await asyncio.to_thread(holdfast, "upgrade", "major", "abort", "--dir", cluster.layout.root)
    assert "the new version is in use" in refused.stderr
    assert (await upgrade(cluster))["changed"]
    await assert_serves(cluster, VERSIONS[-1].major)
    assert {"epoch.opened", "clone.started"}.isdisjoint(await list_event_kinds(cluster))


async def test_killed_agent_reverts_and_the_command_continues(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    async with start_upgrade(cluster) as command:
        await find_pg_upgrade(cluster, "n1", command)
        command.kill()
        await kill_process(cluster, "n1")
    await assert_serves(cluster, VERSIONS[0].major)
    assert (await upgrade(cluster, "--dry-run"))["estimated_downtime_s"] > 0

    await query(cluster.write_dsn, "CREATE UNLOGGED TABLE u AS SELECT 1")
    assert (await upgrade(cluster))["changed"]
    await assert_serves(cluster, VERSIONS[-1].major)
    assert await query(cluster.write_dsn, "TABLE u") == [(1,)]
    await cluster.dcs().delete(DcsKeys(cluster.name).cluster_state)
    rebuilt = await asyncio.to_thread(holdfast, "cluster", "dcs", "rebuild", "--yes", "--dir", cluster.layout.root)
    assert rebuilt.returncode == 0, rebuilt.stderr
    await assert_serves(cluster, VERSIONS[-1].major)


async def test_slow_conversion_blames_no_node_and_survives_the_primary_after_the_commit(cluster: LocalCluster) -> None:
    await create_rows(cluster)
    primary = await current_leader(cluster)
    async with start_upgrade(cluster) as command:
        async with frozen(await find_pg_upgrade(cluster, primary, command)):
            await wait_for_report(cluster, primary, lambda r: bool(re.search(r"\([4-9]\d s\)", r.progress or "")))
            status = await asyncio.to_thread(holdfast, "status", "--dir", cluster.layout.root)
            assert "pg_upgrade: converting the primary" in status.stdout
            assert "NOT OK" in status.stdout
            assert re.findall(r"ALARM.*\[(\w+)]", status.stdout) == ["cluster_degraded"]
        await wait_for_state(cluster, lambda state: not state.is_converting)
        async with lost_agent(cluster, primary):
            await wait_for_new_leader(cluster, primary)
        assert await command.wait() == 0
    await assert_serves(cluster, VERSIONS[-1].major)
    assert "clone.started" not in await list_event_kinds(cluster)
    assert "upgrade.committed" in await list_event_kinds(cluster)
