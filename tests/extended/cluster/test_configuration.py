"""Cluster-wide configuration and planned restarts."""

import asyncio
import json
from pathlib import Path
from typing import Any

import psycopg
import pytest
import tomlkit

from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.cluster.restart import restart_agents, restart_node, restart_rolling
from holdfast.cluster.status import read_status
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import (
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
)
from tests.support.e2e.processes import kill_process, postmaster_pid
from tests.support.e2e.scenarios import frozen, process_of, wait_for_report

pytestmark = pytest.mark.live


async def run(cluster: LocalCluster, *arguments: object) -> Any:
    done = await asyncio.to_thread(holdfast, *arguments, "--dir", cluster.layout.root, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


async def show(cluster: LocalCluster, name: str) -> set[object]:
    values = set()
    for node in cluster.nodes:
        async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
            values |= {row[0] for row in await (await connection.execute(f"SHOW {name}")).fetchall()}
    return values


async def test_change_is_checked_applied_audited_and_survives_loss_of_the_key(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    stale, key = await read_config(cluster), DcsKeys(cluster.name).config
    refused = await asyncio.to_thread(holdfast, "config", "set", "work_mem=lots", "--dir", cluster.layout.root)
    assert_refused(refused, 'invalid value for parameter "work_mem"', "nothing was changed")
    await run(cluster, "config", "set", "work_mem=9MB", "--dry-run")
    assert await cluster.dcs().get(key) is None

    await run(cluster, "config", "set", "work_mem=9MB", "--hba", "host template1 all all reject")
    assert await show(cluster, "work_mem") == {"9MB"}
    with pytest.raises(psycopg.OperationalError, match=r"pg_hba\.conf rejects"):
        await connect(cluster.dsn(cluster.file.ports.nodes["n1"].postgres, "app", "app", "template1"))
    with pytest.raises(HoldfastError, match="changed concurrently"):
        await change_config(cluster, stale, {"work_mem": "5MB"}, ())
    (change,) = (await run(cluster, "config", "history"))["changes"]
    (event,) = [event for event in await cluster.events() if event.kind == "config.changed"]
    assert (event.detail["author"], event.detail["names"]) == (change["author"], "work_mem, HBA rules")

    await cluster.dcs().delete(key)
    await wait_for_events(cluster, lambda events: any(event.kind == "config.restored" for event in events))
    await kill_process(cluster, other_node(cluster, await current_leader(cluster)))
    assert (await run(cluster, "config", "show"))["parameters"] == {"work_mem": "9MB"}
    (file := tmp_path / "empty.toml").write_text("[parameters]\n")
    await wait_for_report(cluster, other_node(cluster, await current_leader(cluster)), lambda report: report.streaming)
    await run(cluster, "config", "edit", "--file", file)
    assert await show(cluster, "work_mem") == {"4MB"}


async def test_interrupted_rolling_restart_continues_and_switches_over_once(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    primary = before.committed.leader.node
    first, second = (node for node in cluster.nodes if node != primary)
    await run(cluster, "config", "set", "max_connections=320")
    await wait_for_report(cluster, primary, lambda report: report.pending_restart == ("max_connections",))

    def interrupt(message: str) -> None:
        if message.startswith("step 2"):
            raise InterruptedError

    with pytest.raises(InterruptedError):
        await restart_rolling(cluster, interrupt)
    (procedure,) = (await read_status(cluster)).procedures
    assert (procedure.state, procedure.resume_command) == ("interrupted", "holdfast restart --rolling")
    assert (await run(cluster, "restart", "--rolling", "--abort", "--dry-run"))["ok"]
    restarted = postmaster_pid(cluster, first)
    steps = [{"node": second, "method": "standby"}, {"node": primary, "method": "switchover"}]
    assert (await run(cluster, "restart", "--rolling", "--dry-run"))["steps"] == steps
    assert (await run(cluster, "restart", "--rolling"))["steps"] == steps
    assert postmaster_pid(cluster, first) == restarted
    assert await show(cluster, "max_connections") == {"320"}
    assert (await read_cluster_state(cluster)).epoch == before.epoch + 1

    assert (await read_status(cluster)).procedures == ()

    await run(cluster, "config", "unset", "max_connections")
    steps = (await run(cluster, "restart", "--rolling", "--pending"))["steps"]
    assert [step["method"] for step in steps] == ["in place", "standby", "standby"]
    assert await show(cluster, "max_connections") == {"300"}
    assert (await read_cluster_state(cluster)).epoch == before.epoch + 1


async def test_restart_of_the_last_streaming_standby_is_refused(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    needed, stalled = (node for node in cluster.nodes if node != primary)
    async with frozen(process_of(cluster, stalled)):
        with pytest.raises(HoldfastError, match="too few other standbys"):
            await restart_node(cluster, needed, print)
        assert len(await restart_node(cluster, needed, print, dry_run=True, force=True)) == 1


async def test_invalid_parameter_in_any_node_file_stops_the_restart_of_all_agents(cluster: LocalCluster) -> None:
    path = cluster.layout.node_config(await current_leader(cluster))  # the last one to be restarted
    original = path.read_text()
    document = tomlkit.parse(original).unwrap()
    document["postgres"].setdefault("parameters", {})["work_mme"] = "64MB"
    path.write_text(tomlkit.dumps(document))
    steps: list[str] = []
    try:
        with pytest.raises(HoldfastError, match='unrecognized configuration parameter "work_mme"'):
            await restart_agents(cluster, steps.append)
    finally:
        path.write_text(original)
    assert not [step for step in steps if step.startswith("step")]


async def test_restart_reports_a_failing_start_and_unset_repairs_it(cluster: LocalCluster) -> None:
    standby = other_node(cluster, await current_leader(cluster))
    # The trial's abstract socket has no file, so only a real start looks up the group.
    await run(cluster, "config", "set", "unix_socket_group=no_such_group")
    with pytest.raises(HoldfastError, match=rf"does not start on {standby}.*Cause: PostgreSQL.*config unset"):
        await restart_node(cluster, standby, print)
    assert (await run(cluster, "config", "unset", "unix_socket_group"))["ok"]
    await wait_for_report(cluster, standby, lambda report: report.streaming)
