"""Reload, restart and shutdown of an agent's process, and minor upgrades."""

import asyncio
import contextlib
import json
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.agent.persistent_state import STATE_FILE
from holdfast.agent.process_control import RESTART_SIGNAL
from holdfast.cluster.restart import restart_agents, restart_rolling
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_config import NEW_BINARIES
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import (
    frozen,
    is_alive,
    make_asynchronous,
    policy_cluster,
    postmaster,
    process_of,
    wait_for_report,
    wait_until_dead,
)

__all__ = ["policy_cluster"]
pytestmark = pytest.mark.live


async def reload(cluster: LocalCluster, node: str, text: str, finding: str | None) -> None:
    """Reload the agent with ``text`` as its file, and wait for a finding that contains ``finding``."""
    cluster.layout.node_config(node).write_text(text)
    process_of(cluster, node).send_signal(signal.SIGHUP)
    if finding is not None:
        await wait_for_report(cluster, node, lambda report: any(finding in str(f) for f in report.findings))


@contextlib.asynccontextmanager
async def restored_file(cluster: LocalCluster, node: str) -> AsyncIterator[str]:
    original = cluster.layout.node_config(node).read_text()
    try:
        yield original
    finally:
        await reload(cluster, node, original, None)


async def test_sighup_applies_a_valid_file_and_names_what_it_cannot_apply(cluster: LocalCluster) -> None:
    node = other_node(cluster, await current_leader(cluster))
    processes = process_of(cluster, node), postmaster(cluster, node)
    async with restored_file(cluster, node) as original:
        await reload(cluster, node, original + "[broken", "not valid TOML")
        with pytest.raises(HoldfastError, match="not valid TOML"):
            await restart_agents(cluster, print, node=node)
        await reload(cluster, node, original.replace("parameters = {}", 'parameters = {work_mem = "x"}'), '"work_mem"')
        changed = original.replace("parameters = {}", 'parameters = {work_mem = "7MB"}')
        await reload(cluster, node, changed + "\n[thresholds]\ndisk_low_bytes = 123456789\n", "disk_low_bytes")
        async with await connect(cluster.superuser_dsn(node, "postgres")) as connection, asyncio.timeout(120):
            while await (await connection.execute("SHOW work_mem")).fetchone() != ("7MB",):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await restart_agents(cluster, print, node=node)
        report = await cluster.agent_client(node).fetch_report()
        assert report.disk_low_bytes == 123456789
        assert "settings_need_restart" not in [finding.code for finding in report.findings]
    assert (process_of(cluster, node), postmaster(cluster, node)) == processes


async def test_agent_is_not_restarted_if_the_installed_version_cannot_read_its_state(cluster: LocalCluster) -> None:
    (file,) = cluster.layout.node(await current_leader(cluster)).rglob(STATE_FILE)
    original = file.read_text()
    file.write_text(json.dumps(json.loads(original) | {"format": 99}))
    try:
        with pytest.raises(HoldfastError, match=r"would not start.*Use the version that wrote it"):
            await restart_agents(cluster, print)
    finally:
        file.write_text(original)


async def test_restart_of_all_agents_keeps_servers_sessions_and_epoch(cluster: LocalCluster) -> None:
    before, leader = await read_cluster_state(cluster), await current_leader(cluster)
    processes = {node: (process_of(cluster, node), postmaster(cluster, node)) for node in cluster.nodes}
    starts = {node: cluster.layout.agent_log(node).read_text().count('"agent.started"') for node in cluster.nodes}
    async with await connect(cluster.write_dsn) as connection, connection.transaction():
        await connection.execute("CREATE TABLE across_upgrade ()")
        arguments = "restart", "--rolling", "--agents", "--json", "--dir", cluster.layout.root
        done = await asyncio.to_thread(holdfast, *arguments)
        assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["steps"][-1] == {"node": leader, "method": "agent"}
    for node in cluster.nodes:
        assert cluster.layout.agent_log(node).read_text().count('"agent.started"') == starts[node] + 1
        assert (process_of(cluster, node), postmaster(cluster, node)) == processes[node]
    assert (await read_cluster_state(cluster)).epoch == before.epoch

    await cluster.kill_postgres(leader)  # unless the new program reaps it, its lock file blocks the next start
    await wait_for_events(cluster, lambda events: any(event.epoch > before.epoch for event in events))
    await wait_until_healthy(cluster)
    assert not processes[leader][1].is_running()


async def test_asynchronous_primary_survives_a_slow_restart_of_its_agent(policy_cluster: LocalCluster) -> None:
    cluster, before = policy_cluster, await make_asynchronous(policy_cluster)
    leader = before.committed.leader.node
    agent, server, log = process_of(cluster, leader), postmaster(cluster, leader), cluster.layout.agent_log(leader)
    restarts = log.read_text().count('"process.restarting"')
    async with asyncio.TaskGroup() as group, asyncio.timeout(120):
        group.create_task(restart_agents(cluster, print, node=leader))
        while log.read_text().count('"process.restarting"') == restarts:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        async with frozen(agent):
            if '"agent.started"' not in log.read_text().rpartition('"process.restarting"')[2]:  # the test is in time
                await asyncio.sleep(1.5 * Timeouts().leader_lease_ms / 1000)  # longer than a normal lease
    assert is_alive(server)
    assert (await read_cluster_state(cluster)).epoch == before.epoch


async def test_sigterm_makes_the_primary_switch_over_first(cluster: LocalCluster) -> None:
    before, leader = await read_cluster_state(cluster), await current_leader(cluster)
    agent, known = process_of(cluster, leader), set(map(str, await cluster.events()))
    agent.terminate()
    await wait_until_dead(agent)
    await wait_until_healthy(cluster)
    own = [(e.kind, e.epoch) for e in await cluster.events() if e.source == leader and str(e) not in known]
    assert own.index(("switchover.started", before.epoch)) < own.index(("agent.stopped", before.epoch + 1))
    after = await read_cluster_state(cluster)
    assert after.committed.leader.node != leader
    assert after.epoch == before.epoch + 1


async def test_unit_restart_keeps_unlogged_rows_and_stop_reports_their_loss(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    leader = before.committed.leader.node
    server = postmaster(cluster, leader)

    async def signal_agent(number: signal.Signals) -> None:
        agent = process_of(cluster, leader)
        agent.send_signal(number)
        await wait_until_dead(agent)
        await wait_until_healthy(cluster)

    async with await connect(await cluster.direct_dsn(leader)) as session:
        await session.execute("CREATE UNLOGGED TABLE carts AS SELECT 1")
        await signal_agent(RESTART_SIGNAL)
        assert (await read_cluster_state(cluster)).epoch == before.epoch
        assert is_alive(server)
        assert await (await session.execute("TABLE carts")).fetchall() == [(1,)]
    await signal_agent(signal.SIGTERM)
    (event,) = [event for event in await cluster.events() if event.kind == "switchover.forced"]
    assert "app.public.carts" in str(event.detail["reason"])
    leader = await current_leader(cluster)
    async with await connect(await cluster.direct_dsn(leader)) as session:
        await session.execute("DROP TABLE carts")
    await signal_agent(RESTART_SIGNAL)
    assert await current_leader(cluster) != leader


async def test_rolling_restart_starts_binaries_that_were_moved_or_replaced(
    cluster: LocalCluster, installation: Installation
) -> None:
    (prefix := cluster.layout.root / "upgraded").mkdir()
    prefix.chmod(0o755)
    for entry in installation.bin_dir.parent.iterdir():  # the programs find their files by relative paths
        if entry != installation.bin_dir:
            (prefix / entry.name).symlink_to(entry)
    bin_dir = shutil.copytree(installation.bin_dir, prefix / "bin", symlinks=True)

    async def upgrade() -> None:
        for node in cluster.nodes:
            await wait_for_report(cluster, node, lambda report: NEW_BINARIES in report.pending_restart)
        epoch = (await read_cluster_state(cluster)).epoch
        assert len(await restart_rolling(cluster, print, only_pending=True)) == 3
        assert (await read_cluster_state(cluster)).epoch == epoch + 1
        assert {Path(postmaster(cluster, node).cmdline()[0]).parent for node in cluster.nodes} == {bin_dir}

    for node in cluster.nodes:
        text = cluster.layout.node_config(node).read_text()
        await reload(cluster, node, text.replace(str(installation.bin_dir), str(bin_dir)), None)
    await upgrade()
    shutil.copy2(bin_dir / "postgres", bin_dir / "postgres.new")
    (bin_dir / "postgres.new").replace(bin_dir / "postgres")  # as a package manager does
    await upgrade()
