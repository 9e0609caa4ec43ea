"""Command output before, during and after a failover."""

import asyncio
import json
import signal
from typing import Any

import pytest

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.shared.test_failover import wait_until_epoch_serves
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    current_leader,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)

pytestmark = pytest.mark.live

STEPS = ["health_status.changed", "epoch.opened", "candidate.chosen", "primary.promoted", "epoch.serving"]


async def wait_for_failover_events(cluster: LocalCluster, epoch: int) -> None:
    """Wait until the epoch serves, the cluster is healthy, and every step is in the event log."""
    await wait_until_epoch_serves(cluster, epoch)
    await wait_until_healthy(cluster)
    first, *others = STEPS
    await wait_for_events(
        cluster,
        lambda seen: (
            {e.kind for e in seen if e.epoch >= epoch} >= set(others)
            and any(e.kind == first and e.epoch >= epoch - 1 for e in seen)
        ),
    )


async def run_json(cluster: LocalCluster, *arguments: str, status: int = 0) -> Any:
    done = await asyncio.to_thread(holdfast, *arguments, "--dir", cluster.layout.root, "--json")
    assert done.returncode == status, done.stderr
    return json.loads(done.stdout)


async def test_failover_matches_forecast_and_incident_shows_its_steps(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    forecast = await run_json(cluster, "check", "failover")
    assert forecast["primary"] == leader
    assert forecast["on_primary_loss"]["candidate"] in set(cluster.nodes) - {leader}
    assert forecast["on_primary_loss"]["rpo_bytes"] == 0
    await cluster.kill_postgres(leader)
    await wait_for_failover_events(cluster, before.epoch + 1)
    history = (await run_json(cluster, "incident", "show"))["history"]
    assert (history["old_primary"], history["new_primary"], history["switchover"]) == (
        leader,
        await current_leader(cluster),
        False,
    )
    opened = next(at for at, line in enumerate(history["entries"]) if line["kind"] == "epoch.opened")
    # may predate the crash
    noticed = [line["rule"] for line in history["entries"][:opened] if line["rule"] != "health.slow"]
    assert noticed[0] == "health.process-gone"
    kinds = [line["kind"] for line in history["entries"]]
    assert [kind for kind in dict.fromkeys(kinds) if kind in STEPS] == STEPS
    again = await run_json(cluster, "check", "failover")
    assert again["on_primary_loss"]["rto"]["ms"] == history["serving_ms"] - history["opened_ms"]


async def test_status_shows_health_status_and_evidence_of_each_voter(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    evidence = {"agent", "new connection", "persistent connection"}
    async with asyncio.timeout(TIMEOUT_S):
        while True:  # the persistent connection appears only with a voter's second poll
            done = await asyncio.to_thread(holdfast, "status", "--dir", cluster.layout.root, "--json")
            status = json.loads(done.stdout)
            assert status["ready"], status  # the exit status also reflects the client errors of earlier tests
            seen = {v["name"]: {r["source"] for r in v["readings"]} for v in status["voters"]}
            states = {v["health_status"] for v in status["voters"]}
            if all(evidence <= seen[name] for name in set(cluster.nodes) - {leader}) and states == {"healthy"}:
                break
    assert (status["votes_needed"], [v["name"] for v in status["voters"]]) == (2, list(cluster.nodes))
    by_name = {v["name"]: v for v in status["voters"]}
    assert by_name[leader]["rule"] == "health.running"
    done = await asyncio.to_thread(holdfast, "status", "--verbose", "--dir", cluster.layout.root)
    assert "0 of 3 voters consider the primary failed; 2 must agree" in done.stdout


@pytest.mark.extended
async def test_incident_is_read_from_agents_while_dcs_is_down(cluster: LocalCluster) -> None:
    epoch = (await read_cluster_state(cluster)).epoch
    await cluster.kill_postgres(await current_leader(cluster))
    await wait_for_failover_events(cluster, epoch + 1)
    by_dcs = await run_json(cluster, "incident", "show")
    etcd = cluster.read_supervisor_state().processes["etcd"].process
    assert etcd is not None
    etcd.send_signal(signal.SIGSTOP)
    try:
        by_agents = await run_json(cluster, "incident", "show")
    finally:
        etcd.send_signal(signal.SIGCONT)
    assert (by_dcs["source"], by_agents["source"]) == ("dcs", "agents")
    for field in (
        "old_primary",
        "new_primary",
        "epoch",
        "began_at_ms",
        "opened_ms",
        "chosen_ms",
        "promoted_ms",
        "serving_ms",
    ):
        assert by_agents["history"][field] == by_dcs["history"][field]
