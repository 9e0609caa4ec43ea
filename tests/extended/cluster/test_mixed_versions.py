"""Rolling upgrades of Holdfast, and their rollback, with real processes of two versions."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest

from holdfast.cluster.cluster_config import read_config
from holdfast.cluster.status import read_status
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.processes import kill_process, postmaster_pid
from tests.support.e2e.releases import CURRENT, Release, build_next, extract_previous, run_release
from tests.support.e2e.scenarios import force_failover, process_of, wait_for_report, wait_until_dead

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


class Writer:
    """A client of the proxy that records its acknowledged commits and its errors."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._acknowledged: set[int] = set()
        self._committed = asyncio.Event()
        self.errors: list[psycopg.Error] = []

    async def run(self) -> None:
        numbers = itertools.count()
        while True:
            try:
                async with await connect(self._cluster.write_dsn) as connection:
                    await connection.execute("CREATE TABLE IF NOT EXISTS ledger (number int)")
                    for number in numbers:
                        async with connection.transaction():
                            await connection.execute("INSERT INTO ledger VALUES (%s)", [number])
                        self._acknowledged.add(number)
                        self._committed.set()
                        await asyncio.sleep(0.02)
            except psycopg.Error as error:
                self.errors.append(error)
                await asyncio.sleep(0.1)

    async def verify(self) -> None:
        """Wait for a healthy cluster and a further commit; assert that each acknowledged row exists exactly once."""
        await wait_until_healthy(self._cluster)
        self._committed.clear()
        await asyncio.wait_for(self._committed.wait(), TIMEOUT_S)
        expected = set(self._acknowledged)
        async with await connect(self._cluster.superuser_dsn(await current_leader(self._cluster), "app")) as connection:
            stored = [number async for (number,) in await connection.execute("SELECT number FROM ledger")]
        assert len(stored) == len(set(stored))
        assert not expected.difference(stored)


@contextlib.asynccontextmanager
async def verified_writes(cluster: LocalCluster) -> AsyncIterator[Writer]:
    writer = Writer(cluster)
    task = asyncio.create_task(writer.run())
    try:
        await writer.verify()
        yield writer
        await writer.verify()
    finally:
        task.cancel()
        await asyncio.wait([task])


async def restart_agent(cluster: LocalCluster, release: Release, node: str) -> None:
    """Replace an agent as the manual describes, and assert that its server has not restarted."""
    server = postmaster_pid(cluster, node)
    release.install(cluster, node)
    await release.run(cluster.layout.root, f"node restart {node} --agent")
    assert (await cluster.agent_client(node).fetch_report()).version == release.version
    assert postmaster_pid(cluster, node) == server


async def kill_and_replace(cluster: LocalCluster, release: Release, *nodes: str) -> None:
    """Replace agents without any check, as a crash after the installation does."""
    release.install(cluster, *nodes)
    for node in nodes:
        await kill_process(cluster, node)
    for node in nodes:
        await wait_for_report(cluster, node, lambda report: report.version == release.version)
    await wait_until_healthy(cluster)


async def replace_proxy(cluster: LocalCluster, release: Release) -> None:
    release.install(cluster, PROXY_NAME)
    process = process_of(cluster, PROXY_NAME)
    process.terminate()
    await wait_until_dead(process)
    await cluster.wait_until_proxy_ready()
    versions = (await read_status(cluster)).versions
    assert [version for name, version in versions.items() if name.startswith("proxy ")] == [release.version]


async def use_commands(cluster: LocalCluster, release: Release, value: int) -> None:
    root = cluster.layout.root
    await release.run(root, f"config policy set ramp_window_s={value}")
    await release.run(root, f"config set work_mem={value}MB")
    status = json.loads(await release.run(root, "status --json", (0, 1)))
    assert status["policy"]["ramp_window_s"] == value
    assert all(node["agent_alive"] for node in status["nodes"])
    await release.run(root, "incident events")


def assert_every_key_was_readable(cluster: LocalCluster) -> None:
    for log in (cluster.layout.proxy_log, *map(cluster.layout.agent_log, cluster.nodes)):
        assert not [line for line in log.read_text().splitlines() if ".unreadable" in line or ".incompatible" in line]


async def test_commands_work_with_agents_of_the_other_version(open_path: Path) -> None:
    previous = extract_previous(open_path)
    async with run_release(previous, open_path) as cluster, verified_writes(cluster):
        await use_commands(cluster, CURRENT, 11)
        await kill_and_replace(cluster, CURRENT, *cluster.nodes)
        await use_commands(cluster, previous, 12)
        assert_every_key_was_readable(cluster)


async def test_upgrade_and_rollback_of_the_primary_agent_keep_sessions(open_path: Path) -> None:
    previous = extract_previous(open_path)
    async with run_release(previous, open_path) as cluster, verified_writes(cluster) as writer:
        writer.errors.clear()  # the proxy may have started after the writer
        for release in (CURRENT, previous):
            await restart_agent(cluster, release, await current_leader(cluster))
            await writer.verify()
        assert not writer.errors
        assert_every_key_was_readable(cluster)


@pytest.mark.parametrize("is_proxy_upgraded", [False, True])
async def test_mixed_cluster_changes_its_primary_in_both_directions(open_path: Path, is_proxy_upgraded: bool) -> None:
    previous = extract_previous(open_path)
    async with run_release(previous, open_path) as cluster, verified_writes(cluster) as writer:
        root = cluster.layout.root
        await kill_and_replace(cluster, CURRENT, "n2")
        if is_proxy_upgraded:
            await replace_proxy(cluster, CURRENT)
        assert f"{CURRENT.version} on n2" in await CURRENT.run(root, "status", (0, 1))
        assert "[holdfast_versions]" in await CURRENT.run(root, "check", (1,))
        for release, target in ((CURRENT, "n2"), (previous, "n1")):
            await release.run(root, f"switchover --to {target}")
            await writer.verify()
            assert await current_leader(cluster) == target
        # The new agent writes the policy that makes the old ones elect its node.
        assert (await cluster.agent_client("n2").submit("/policy", {"nodes": {"n2": {"priority": 9}}}, 60_000)).ok
        changes: set[tuple[bool, bool]] = set()
        async with asyncio.timeout(5 * TIMEOUT_S):
            while changes < {(False, True), (True, False)}:  # the node with more WAL wins despite the priority
                before = await read_cluster_state(cluster)
                after = await force_failover(cluster, before)
                await writer.verify()
                changes.add((before.committed.leader.node == "n2", after.committed.leader.node == "n2"))
                changes -= {(False, False), (True, True)}
        await asyncio.gather(previous.run(root, "incident events"), CURRENT.run(root, "incident events"))
        assert_every_key_was_readable(cluster)


async def test_setting_of_the_next_release_waits_for_all_processes_and_prevents_a_rollback(open_path: Path) -> None:
    following = build_next(open_path)
    use_setting = "config policy set future_limit=5"
    async with run_release(CURRENT, open_path) as cluster, verified_writes(cluster):
        root = cluster.layout.root
        await kill_and_replace(cluster, following, "n2")
        agent = cluster.agent_client("n2")
        assert (await agent.submit("/policy", {"ramp_window_s": 30}, 60_000)).ok
        assert (await cluster.read_policy()).ramp_window_s == 30
        assert "999.0.0, but n1 runs" in (await agent.submit("/policy", {"future_limit": 5}, 60_000)).message
        declaration = open_path / "declaration.toml"
        declaration.write_text("policy.future_limit = 5\nparameters.jit = false")
        assert "policy.future_limit needs" in await following.run(root, f"apply {declaration}", (1,))
        assert "jit" not in (await read_config(cluster)).config.parameters
        await kill_and_replace(cluster, following, "n1", "n3")
        assert "proxy " in await following.run(root, use_setting, (1, 2))
        await replace_proxy(cluster, following)
        await following.run(root, use_setting)
        assert_every_key_was_readable(cluster)

        CURRENT.install(cluster, "n3")
        assert "reset the setting first" in await following.run(root, "node restart n3 --agent", (1, 2))
        await kill_process(cluster, "n3")
        await wait_for_report(cluster, "n3", lambda report: "the policy cannot be read" in (report.alarm or ""))
        assert not (await cluster.agent_client("n3").submit("/policy", {"paused": False}, 60_000)).ok
        async with cluster.http().get(f"{cluster.api_url('n3')}/v1/policy") as response:
            assert response.status == 503
        await following.run(root, "config policy set future_limit=")
        await wait_for_report(cluster, "n3", lambda report: report.alarm is None)
