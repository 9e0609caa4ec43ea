"""Crashes and restarts of individual processes."""

import asyncio
import contextlib
import shutil
import signal
import socket
from collections.abc import AsyncIterator

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import KeyDeleted
from holdfast.system.files import write_atomically
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants, find_postmaster, kill_postgres
from holdfast_lab.sandbox.supervisor import wait_for_exit
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
    watch,
    watch_cluster_state,
)
from tests.support.e2e.processes import kill_process, postmaster_pid, status_at

pytestmark = pytest.mark.live


@contextlib.asynccontextmanager
async def just_started(cluster: LocalCluster, *nodes: str) -> AsyncIterator[None]:
    """Keep the nodes' agents in their startup state: listening, but without contact to the DCS."""
    paths = [cluster.layout.node_config(node) for node in nodes]
    plain = {path: path.read_text() for path in paths}
    with socket.socket() as nowhere:
        nowhere.bind(("127.0.0.1", 0))
        try:
            for path, text in plain.items():
                path.write_text(text.replace(f':{cluster.file.ports.etcd_client}"', f':{nowhere.getsockname()[1]}"'))
            await asyncio.gather(*(kill_process(cluster, node) for node in nodes))
            await asyncio.gather(*(status_at(cluster, node, "/health") for node in nodes))
            yield
        finally:
            for path, text in plain.items():
                path.write_text(text)
            await asyncio.gather(*(kill_process(cluster, node) for node in nodes))


async def test_request_skips_agent_that_has_just_started(cluster: LocalCluster) -> None:
    first = cluster.nodes[0]
    async with just_started(cluster, first):
        assert "not paused" in await send_request(cluster, "/policy", {"paused": False})
        assert await status_at(cluster, first, "/v1/policy") == 503


async def test_request_fails_without_effect_if_all_agents_are_starting(cluster: LocalCluster) -> None:
    async with just_started(cluster, *cluster.nodes):
        with pytest.raises(HoldfastError, match=r"request was not applied: .*\(n1, n2, n3\) .*since they started"):
            await send_request(cluster, "/policy", {"paused": True})
    assert not (await cluster.read_policy()).paused


async def test_cluster_is_unhealthy_while_primary_agent_is_starting(cluster: LocalCluster) -> None:
    async with just_started(cluster, await current_leader(cluster)):
        assert not await cluster.wait_until_healthy(0)


async def test_killed_agent_leaves_postgresql_running_and_adopts_it(cluster: LocalCluster) -> None:
    epoch = (await read_cluster_state(cluster)).epoch
    leader = await current_leader(cluster)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS kept (id int)")
        for node in (leader, other_node(cluster, leader)):
            pid = postmaster_pid(cluster, node)
            await kill_process(cluster, node)
            await connection.execute("INSERT INTO kept VALUES (1)")
            await wait_until_healthy(cluster)
            assert postmaster_pid(cluster, node) == pid
    state = await read_cluster_state(cluster)
    assert (state.epoch, state.leader and state.leader.node) == (epoch, leader)


async def test_restarted_agent_connects_after_superuser_password_change(cluster: LocalCluster) -> None:
    state = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    agent = cluster.read_supervisor_state().processes[leader].process
    assert agent is not None
    async with await connect(await cluster.direct_dsn(leader)) as admin:
        agent.send_signal(signal.SIGKILL)
        await wait_for_exit(agent)
        await admin.execute("ALTER ROLE postgres PASSWORD 'another one'")
    await wait_for_events(cluster, lambda seen: any(e.kind == "role.restored" for e in seen))
    await wait_until_healthy(cluster)
    assert (await read_cluster_state(cluster)).epoch == state.epoch


async def test_passwords_are_rotated_without_restart_or_failover(cluster: LocalCluster) -> None:
    state, leader = await read_cluster_state(cluster), await current_leader(cluster)
    earlier = set(map(str, await cluster.events()))
    pids = [postmaster_pid(cluster, node) for node in cluster.nodes]
    async with await connect(cluster.write_dsn) as client:
        old_dsn = await cluster.direct_dsn(leader)
        for name in ("superuser", "replication"):
            write_atomically(cluster.layout.secret_file(name), f"rotated-{name}\n", None)
        await wait_for_events(
            cluster,
            lambda seen: (
                len({str(e.detail["role"]) for e in seen if e.kind == "role.restored" and str(e) not in earlier}) == 2
            ),
        )
        with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
            await connect(old_dsn)
        async with await connect(await cluster.direct_dsn(leader)) as admin:
            await admin.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication")
        async with asyncio.timeout(TIMEOUT_S):
            await client.execute("CREATE TABLE rotated ()")  # waits for a standby to log in again
    await wait_until_healthy(cluster)
    assert (await read_cluster_state(cluster)).epoch == state.epoch
    assert [postmaster_pid(cluster, node) for node in cluster.nodes] == pids


async def until_it_listens(port: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                return
            await asyncio.sleep(0.05)


async def test_agent_without_dcs_contact_exits_on_sigterm(cluster: LocalCluster) -> None:
    """The agent must leave the running server alone, because the cluster may be paused."""
    standby, etcd = (
        other_node(cluster, await current_leader(cluster)),
        cluster.read_supervisor_state().processes["etcd"].process,
    )
    server = postmaster_pid(cluster, standby)
    assert etcd is not None
    etcd.send_signal(signal.SIGSTOP)
    try:
        await kill_process(cluster, standby)
        await until_it_listens(cluster.file.ports.nodes[standby].api)
        agent = cluster.read_supervisor_state().processes[standby].process
        assert agent is not None
        agent.send_signal(signal.SIGTERM)
        assert await wait_for_exit(agent, 30)
    finally:
        etcd.send_signal(signal.SIGCONT)
    await wait_until_healthy(cluster)
    assert postmaster_pid(cluster, standby) == server


async def wait_until_record_left(cluster: LocalCluster, node: str) -> None:
    keys = DcsKeys(cluster.name)
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch(cluster, keys.nodes)) as changes:
        async for change in changes:
            if isinstance(change, KeyDeleted) and change.key == keys.node(node):
                return


async def test_restarted_processes_find_primary_whose_agent_is_down(cluster: LocalCluster) -> None:
    """The node record expires with its etcd lease, but the node's address stays in the DCS."""
    before = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    agent = cluster.read_supervisor_state().processes[leader].process
    assert agent is not None
    agent.send_signal(signal.SIGSTOP)
    try:
        await wait_until_record_left(cluster, leader)
        await kill_process(cluster, other_node(cluster, leader))
        await kill_process(cluster, "proxy")
        async with asyncio.timeout(TIMEOUT_S):
            await cluster.wait_until_proxy_ready()
        async with asyncio.timeout(TIMEOUT_S), await connect(cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE IF NOT EXISTS found_again (id int)")
            cursor = await connection.execute("SELECT current_setting('port')::int")
            assert await cursor.fetchone() == (cluster.file.ports.nodes[leader].postgres,)
        async with asyncio.timeout(TIMEOUT_S):
            while await status_at(cluster, other_node(cluster, leader), "/replica") != 200:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    finally:
        agent.send_signal(signal.SIGCONT)
    await wait_until_healthy(cluster)
    after = await read_cluster_state(cluster)
    assert (after.epoch, after.leader) == (before.epoch, before.leader)


async def test_killed_proxy_drops_only_its_own_connections(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    direct = await connect(await cluster.direct_dsn(leader))
    through = await connect(cluster.write_dsn)
    async with direct:
        await kill_process(cluster, "proxy")
        with pytest.raises(psycopg.OperationalError):
            await through.execute("SELECT 1")
        await direct.execute("SELECT 1")
        async with asyncio.timeout(TIMEOUT_S):
            await cluster.wait_until_proxy_ready()
        async with await connect(cluster.write_dsn) as again:
            await again.execute("SELECT 1")
    assert await current_leader(cluster) == leader


async def test_killed_standby_is_restarted(cluster: LocalCluster) -> None:
    epoch = (await read_cluster_state(cluster)).epoch
    leader = await current_leader(cluster)
    standby = other_node(cluster, leader)
    await cluster.kill_postgres(standby)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS while_one_is_away (id int)")
    await wait_until_healthy(cluster)
    assert (await read_cluster_state(cluster)).epoch == epoch


def lose_directory(cluster: LocalCluster, node: str) -> None:
    """Kill the node's PostgreSQL and remove its data directory. The agent is frozen so that it sees both at once."""
    directory = cluster.layout.data_dir(node)
    agent, postmaster = cluster.read_supervisor_state().processes[node].process, find_postmaster(directory)
    assert agent is not None
    assert postmaster is not None
    agent.send_signal(signal.SIGSTOP)
    try:
        family = [p for p in map(ProcessHandle.from_pid, find_descendants(postmaster.pid)) if p is not None]
        assert kill_postgres(directory) > 0
        assert all(process.wait(TIMEOUT_S) for process in (postmaster, *family))
        shutil.rmtree(directory)
    finally:
        agent.send_signal(signal.SIGCONT)


async def test_node_without_data_directory_is_cloned_as_new_member(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    standby = other_node(cluster, leader)
    members = {m.node: m for m in (await read_cluster_state(cluster)).committed.quorum.members}
    lose_directory(cluster, standby)
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(cluster)) as states:
        async for state in states:
            renewed = {m.node: m for m in state.committed.quorum.members}
            if standby in renewed and renewed[standby] != members[standby]:
                break
    await wait_until_healthy(cluster)
    assert await current_leader(cluster) == leader


async def test_health_routes_reflect_node_roles(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    records = await cluster.node_records()
    for node in cluster.nodes:
        async with cluster.http().get(f"{records[node].api_url}/primary") as answer:
            assert answer.status == (200 if node == leader else 503)
        async with cluster.http().get(f"{records[node].api_url}/replica") as answer:
            assert answer.status == (503 if node == leader else 200)
        async with cluster.http().get(f"{records[node].api_url}/health") as answer:
            assert answer.status == 200
        async with cluster.http().post(f"{records[node].api_url}/v1/switchover", json={}) as answer:
            assert answer.status == 401


async def test_cluster_restart_keeps_leader_epoch_and_data(cluster: LocalCluster) -> None:
    """This test must stay last in the module, because it leaves the cluster stopped."""
    before = await read_cluster_state(cluster)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS remembered AS SELECT 1 AS id")
    assert await cluster.stop()
    cluster.start()
    try:
        await cluster.wait_until_serving(lambda step: None)
        await wait_until_healthy(cluster)
        after = await read_cluster_state(cluster)
        assert (after.epoch, after.leader) == (before.epoch, before.leader)
        async with await connect(cluster.write_dsn) as connection:
            cursor = await connection.execute("SELECT count(*) FROM remembered")
            assert await cursor.fetchone() == (1,)
        reports = await cluster.fetch_reports()
        assert all(r is not None and r.status is not ServerStatus.STOPPED for r in reports.values())
    finally:
        await cluster.stop()
