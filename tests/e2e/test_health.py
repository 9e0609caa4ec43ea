"""Faults that endanger a failover make a real cluster unhealthy, are named, and clear.

Independent faults are injected together, because each takes several seconds to be reported.
"""

import asyncio
from collections.abc import Mapping

import psutil
import pytest

from holdfast.cluster.failover_check import read_forecast
from holdfast.cluster.status import ClusterStatus, read_status
from holdfast.cluster.switchover import dry_run_switchover
from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.etcd_gateway import build_tls_context
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import children_named, connect, current_leader
from tests.support.e2e.health import frozen, postmaster, walreceiver
from tests.support.installations import oldest_and_newest, readable

pytestmark = pytest.mark.live

DEADLINE_S = 45


@pytest.fixture(scope="module")
def installation() -> Installation:
    """One version suffices: tests/integration/postgres/test_health.py runs the queries on each."""
    return readable(oldest_and_newest()[-1])


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    return {"archive_mode": "on", "archive_command": "test ! -e archive_fails"}


async def wait_for_findings(cluster: LocalCluster, *expected: tuple[str, str]) -> ClusterStatus:
    """Wait until status shows each (name, code); without any, until the cluster is healthy."""
    deadline = asyncio.get_running_loop().time() + DEADLINE_S
    while True:
        status = await read_status(cluster)
        by_name = {node.name: node.findings for node in status.nodes} | status.findings
        found = {(name, finding.code) for name, findings in by_name.items() for finding in findings}
        if found >= set(expected) and (expected or status.healthy):
            assert status.healthy == (not expected)
            return status
        assert asyncio.get_running_loop().time() < deadline, status
        await asyncio.sleep(0.2)


async def execute(cluster: LocalCluster, node: str, statement: str) -> None:
    async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
        await connection.execute(statement.encode())


async def get(cluster: LocalCluster, node: str, path: str) -> tuple[int, str]:
    async with cluster.http().get(cluster.api_url(node) + path) as answer:
        return answer.status, await answer.text()


async def set_nospace_alarm(cluster: LocalCluster, action: str) -> None:
    url, context = f"{cluster.settings.dcs.endpoints[0]}/v3/maintenance", build_tls_context(cluster.settings.dcs)
    assert context is not None
    async with cluster.http().post(f"{url}/status", json={}, ssl=context) as answer:
        body = {"action": action, "alarm": "NOSPACE", "memberID": (await answer.json())["header"]["member_id"]}
    async with cluster.http().post(f"{url}/alarm", json=body, ssl=context) as answer:
        assert answer.status == 200


@pytest.mark.extended
async def test_full_etcd_is_reported_while_writes_continue(cluster: LocalCluster) -> None:
    await wait_for_findings(cluster)
    await set_nospace_alarm(cluster, "ACTIVATE")
    try:
        status = await wait_for_findings(cluster, *((name, "dcs_not_writable") for name in cluster.nodes))
        assert not status.tolerates_primary
        assert "etcdctl alarm disarm" in str(status.nodes[0].findings)
        assert (await read_forecast(cluster)).on_primary_loss.candidate is None
        _, metrics = await get(cluster, "n1", "/metrics")
        assert 'holdfast_node_findings{code="dcs_not_writable",severity="alarm"} 1' in metrics
        async with await connect(cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE written ()")
    finally:
        await set_nospace_alarm(cluster, "DEACTIVATE")
    await wait_for_findings(cluster)


async def test_paused_standby_is_reported_and_refused_as_switchover_target(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    standby = next(name for name in cluster.nodes if name != primary)
    await execute(cluster, standby, "SELECT pg_wal_replay_pause()")
    try:
        await wait_for_findings(cluster, (standby, "replay_paused"))
        assert (await get(cluster, standby, "/replica"))[0] == 503
        await wait_for_switchover_refusal(cluster, standby, "WAL replay is paused")
    finally:
        await execute(cluster, standby, "SELECT pg_wal_replay_resume()")
    await wait_for_findings(cluster)
    assert (await get(cluster, standby, "/replica"))[0] == 200


async def wait_for_switchover_refusal(cluster: LocalCluster, target: str, reason: str) -> None:
    """Repeat the dry run, because the primary's agent sees a finding begin or end only at its next poll."""
    deadline, refusal = asyncio.get_running_loop().time() + DEADLINE_S, ""
    while reason not in refusal:
        assert asyncio.get_running_loop().time() < deadline, refusal
        await asyncio.sleep(0.1)
        try:
            await dry_run_switchover(cluster, target)
        except HoldfastError as error:
            refusal = str(error)


@pytest.mark.extended
async def test_frozen_receiver_frozen_replay_and_failing_archiver_are_reported(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    first, second = (name for name in cluster.nodes if name != primary)
    trigger = cluster.layout.data_dir(primary) / "archive_fails"
    trigger.touch()
    await execute(cluster, primary, "CREATE TABLE archived (); SELECT pg_switch_wal()")
    with frozen(walreceiver(cluster, first), *children_named(postmaster(cluster, second), "startup")):
        status = await wait_for_findings(
            cluster,
            (primary, "archiver_failing"),
            (first, "wal_receive_stalled"),
            (first, "process_stopped"),
            (second, "replay_stalled"),
        )
        assert [node.name for node in status.nodes if node.streaming] == [second]
        assert (status.tolerates_primary, status.tolerates_standbys) == (False, 0)
        assert "holdfast_node_streaming 0" in (await get(cluster, first, "/metrics"))[1]
    trigger.unlink()
    await execute(cluster, primary, "SELECT pg_switch_wal()")  # wakes the archiver
    await wait_for_findings(cluster)


@pytest.mark.parametrize("code", ["proxy_unavailable", "agent_unreachable"])
async def test_frozen_proxy_or_primary_agent_is_reported(cluster: LocalCluster, code: str) -> None:
    name = "proxy" if code == "proxy_unavailable" else await current_leader(cluster)
    process = cluster.read_supervisor_state().processes[name].process
    assert process is not None
    with frozen(psutil.Process(process.pid)):
        await wait_for_findings(
            cluster, (f"proxy {cluster.topology.proxies[0].name}" if name == "proxy" else name, code)
        )
    await wait_for_findings(cluster)
