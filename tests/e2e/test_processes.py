"""Processes that die one by one."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import socket
from collections.abc import AsyncIterator

import psycopg
import pytest
from aiohttp import ClientError

from holdfast.api.requests import send_request
from holdfast.dcs.interface import KeyDeleted
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import HoldfastError
from holdfast.model.server_view import ServerStatus
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.processes import ProcessHandle, find_descendants, find_postmaster, kill_postgres
from holdfast.sandbox.supervisor import wait_for_exit
from tests.support.e2e.fixtures import (
    WHOLE_S,
    another,
    connect,
    noted_by_all,
    the_leader,
    the_register,
    until_whole,
    watch,
    watch_register,
)

pytestmark = pytest.mark.live


def postmaster_pid(cluster: LocalCluster, node: str) -> int:
    return int((cluster.layout.data_dir(node) / "postmaster.pid").read_text().split("\n")[0])


async def kill_process(cluster: LocalCluster, name: str) -> None:
    """SIGKILL one process of the cluster, and wait until the supervisor has started it again."""
    before = cluster.read_supervisor_state().processes[name].process
    assert before is not None
    before.send_signal(signal.SIGKILL)
    async with asyncio.timeout(WHOLE_S):
        await wait_for_exit(before)
        while not ((now := cluster.read_supervisor_state().processes[name]).is_alive and now.process != before):  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # the supervisor says it in a file, nothing to await


@contextlib.asynccontextmanager
async def reconfigured(cluster: LocalCluster, sections: str) -> AsyncIterator[None]:
    """All agents are started anew with these sections of TOML, and afterwards without them."""
    plain = {node: cluster.layout.node_config(node).read_text() for node in cluster.nodes}
    headings = [line for line in sections.splitlines() if line.startswith("[")]
    try:
        for node, text in plain.items():
            assert not [heading for heading in headings if heading in text]
            cluster.layout.node_config(node).write_text(f"{text}\n{sections}\n")
            await kill_process(cluster, node)
        yield
    finally:
        for node, text in plain.items():
            cluster.layout.node_config(node).write_text(text)
            await kill_process(cluster, node)


@contextlib.asynccontextmanager
async def just_started(cluster: LocalCluster, *nodes: str) -> AsyncIterator[None]:
    """Their agents are kept in the moment after a start: they listen, and have heard nothing of the store."""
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


async def status_at(cluster: LocalCluster, node: str, path: str) -> int:
    """What its agent answers, once it listens."""
    async with asyncio.timeout(WHOLE_S):
        while True:
            with contextlib.suppress(ClientError, TimeoutError):
                async with cluster.http().get(cluster.api_url(node) + path) as answer:
                    return answer.status
            await asyncio.sleep(0.02)  # another attempt, as a client makes it


async def test_an_agent_that_has_just_started_leaves_orders_to_the_next(cluster: LocalCluster) -> None:
    asked_first = cluster.nodes[0]
    async with just_started(cluster, asked_first):
        assert "not paused" in await send_request(cluster, "/policy", {"paused": False})
        assert await status_at(cluster, asked_first, "/policy") == 503


async def test_an_order_that_no_agent_can_take_yet_says_so_and_changes_nothing(cluster: LocalCluster) -> None:
    async with just_started(cluster, *cluster.nodes):
        with pytest.raises(HoldfastError, match=r"request was not applied: .*\(n1, n2, n3\) .*since they started"):
            await send_request(cluster, "/policy", {"paused": True})
    assert not (await cluster.read_policy()).paused


async def test_a_cluster_is_not_whole_before_the_agent_of_its_primary_is_back(cluster: LocalCluster) -> None:
    async with just_started(cluster, await the_leader(cluster)):
        assert not await cluster.wait_until_healthy(0)


async def test_a_killed_agent_leaves_postgresql_serving_and_picks_it_up(cluster: LocalCluster) -> None:
    epoch = (await the_register(cluster)).epoch
    leader = await the_leader(cluster)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS kept (id int)")
        for node in (leader, another(cluster, leader)):
            pid = postmaster_pid(cluster, node)
            await kill_process(cluster, node)
            await connection.execute("INSERT INTO kept VALUES (1)")
            await until_whole(cluster)
            assert postmaster_pid(cluster, node) == pid
    register = await the_register(cluster)
    assert (register.epoch, register.leader and register.leader.node) == (epoch, leader)


async def test_an_agent_gets_in_although_its_password_was_changed_while_it_was_away(cluster: LocalCluster) -> None:
    register = await the_register(cluster)
    leader = await the_leader(cluster)
    agent = cluster.read_supervisor_state().processes[leader].process
    assert agent is not None
    async with await connect(await cluster.direct_dsn(leader)) as somebody:
        agent.send_signal(signal.SIGKILL)
        await wait_for_exit(agent)
        await somebody.execute("ALTER ROLE postgres PASSWORD 'another one'")
    await noted_by_all(cluster, lambda seen: any(e.kind == "role.restored" for e in seen))
    await until_whole(cluster)
    assert (await the_register(cluster)).epoch == register.epoch


async def until_it_listens(port: int) -> None:
    async with asyncio.timeout(WHOLE_S):
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                return
            await asyncio.sleep(0.05)


async def test_an_agent_that_has_never_heard_the_store_ends_when_it_is_told(cluster: LocalCluster) -> None:
    """And leaves the server of the agent before it alone: the cluster may be paused."""
    standby, store = (
        another(cluster, await the_leader(cluster)),
        cluster.read_supervisor_state().processes["etcd"].process,
    )
    server = postmaster_pid(cluster, standby)
    assert store is not None
    store.send_signal(signal.SIGSTOP)
    try:
        await kill_process(cluster, standby)
        await until_it_listens(cluster.file.ports.nodes[standby].api)
        agent = cluster.read_supervisor_state().processes[standby].process
        assert agent is not None
        agent.send_signal(signal.SIGTERM)
        assert await wait_for_exit(agent, 30)
    finally:
        store.send_signal(signal.SIGCONT)
    await until_whole(cluster)
    assert postmaster_pid(cluster, standby) == server


async def wait_until_record_left(cluster: LocalCluster, node: str) -> None:
    keys = DcsKeys(cluster.name)
    async with asyncio.timeout(WHOLE_S), contextlib.aclosing(watch(cluster, keys.nodes)) as changes:
        async for change in changes:
            if isinstance(change, KeyDeleted) and change.key == keys.node(node):
                return


async def test_who_starts_while_the_primarys_agent_is_away_finds_the_primary(cluster: LocalCluster) -> None:
    """Its record has left the store with its lease; its address has not."""
    before = await the_register(cluster)
    leader = await the_leader(cluster)
    agent = cluster.read_supervisor_state().processes[leader].process
    assert agent is not None
    agent.send_signal(signal.SIGSTOP)
    try:
        await wait_until_record_left(cluster, leader)
        await kill_process(cluster, another(cluster, leader))
        await kill_process(cluster, "proxy")
        async with asyncio.timeout(WHOLE_S):
            await cluster.wait_until_proxy_ready()
        async with asyncio.timeout(WHOLE_S), await connect(cluster.write_dsn) as connection:
            await connection.execute("CREATE TABLE IF NOT EXISTS found_again (id int)")
            cursor = await connection.execute("SELECT inet_server_port()")
            assert await cursor.fetchone() == (cluster.file.ports.nodes[leader].postgres,)
        async with asyncio.timeout(WHOLE_S):
            while await status_at(cluster, another(cluster, leader), "/replica") != 200:  # noqa: ASYNC110
                await asyncio.sleep(0.05)  # an agent is asked, it does not call
    finally:
        agent.send_signal(signal.SIGCONT)
    await until_whole(cluster)
    after = await the_register(cluster)
    assert (after.epoch, after.leader) == (before.epoch, before.leader)


async def test_a_killed_proxy_loses_only_its_connections(cluster: LocalCluster) -> None:
    leader = await the_leader(cluster)
    direct = await connect(await cluster.direct_dsn(leader))
    through = await connect(cluster.write_dsn)
    async with direct:
        await kill_process(cluster, "proxy")
        with pytest.raises(psycopg.OperationalError):
            await through.execute("SELECT 1")
        await direct.execute("SELECT 1")
        async with asyncio.timeout(WHOLE_S):
            await cluster.wait_until_proxy_ready()
        async with await connect(cluster.write_dsn) as again:
            await again.execute("SELECT 1")
    assert await the_leader(cluster) == leader


async def test_a_standby_that_dies_is_started_again(cluster: LocalCluster) -> None:
    epoch = (await the_register(cluster)).epoch
    leader = await the_leader(cluster)
    standby = another(cluster, leader)
    await cluster.kill_postgres(standby)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS while_one_is_away (id int)")
    await until_whole(cluster)
    assert (await the_register(cluster)).epoch == epoch


def lose_directory(cluster: LocalCluster, node: str) -> None:
    """A node's PostgreSQL and its directory go at once: its agent, which would start it again, sees both or neither."""
    directory = cluster.layout.data_dir(node)
    agent, postmaster = cluster.read_supervisor_state().processes[node].process, find_postmaster(directory)
    assert agent is not None
    assert postmaster is not None
    agent.send_signal(signal.SIGSTOP)
    try:
        family = [p for p in map(ProcessHandle.from_pid, find_descendants(postmaster.pid)) if p is not None]
        assert kill_postgres(directory) > 0
        assert all(process.wait(WHOLE_S) for process in (postmaster, *family))
        shutil.rmtree(directory)
    finally:
        agent.send_signal(signal.SIGCONT)


async def test_a_lost_directory_comes_back_as_a_copy_and_as_a_new_member(cluster: LocalCluster) -> None:
    leader = await the_leader(cluster)
    standby = another(cluster, leader)
    members = {m.node: m for m in (await the_register(cluster)).committed.quorum.members}
    lose_directory(cluster, standby)
    async with asyncio.timeout(WHOLE_S), contextlib.aclosing(watch_register(cluster)) as registers:
        async for register in registers:
            renewed = {m.node: m for m in register.committed.quorum.members}
            if standby in renewed and renewed[standby] != members[standby]:
                break
    await until_whole(cluster)
    assert await the_leader(cluster) == leader


async def test_health_answers_are_true(cluster: LocalCluster) -> None:
    leader = await the_leader(cluster)
    records = await cluster.node_records()
    for node in cluster.nodes:
        async with cluster.http().get(f"{records[node].api_url}/primary") as answer:
            assert answer.status == (200 if node == leader else 503)
        async with cluster.http().get(f"{records[node].api_url}/replica") as answer:
            assert answer.status == (503 if node == leader else 200)
        async with cluster.http().get(f"{records[node].api_url}/health") as answer:
            assert answer.status == 200
        async with cluster.http().post(f"{records[node].api_url}/switchover", json={}) as answer:
            assert answer.status == 401


async def test_a_whole_cluster_stops_and_starts_as_it_was(cluster: LocalCluster) -> None:
    """The last of this module: it leaves the cluster stopped."""
    before = await the_register(cluster)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS remembered AS SELECT 1 AS id")
    assert await cluster.stop()
    cluster.start()
    try:
        await cluster.wait_until_serving(lambda step: None)
        await until_whole(cluster)
        after = await the_register(cluster)
        assert (after.epoch, after.leader) == (before.epoch, before.leader)
        async with await connect(cluster.write_dsn) as connection:
            cursor = await connection.execute("SELECT count(*) FROM remembered")
            assert await cursor.fetchone() == (1,)
        reports = await cluster.fetch_reports()
        assert all(r is not None and r.status is not ServerStatus.STOPPED for r in reports.values())
    finally:
        await cluster.stop()
