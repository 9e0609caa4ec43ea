"""Error budgets and game days, through the commands."""

import asyncio
import json
import subprocess

import pytest

from holdfast.api.requests import send_request
from holdfast.features.slo.operations import read_game_days, read_slo_report
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader
from tests.support.e2e.scenarios import NEWEST, policy_cluster
from tests.support.installations import version_id

__all__ = ["policy_cluster"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def run(cluster: LocalCluster, line: str) -> subprocess.CompletedProcess[str]:
    return await asyncio.to_thread(holdfast, *line.split(), "--dir", cluster.layout.root)


async def wait_for_dry_run(cluster: LocalCluster, fault: str, expected: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while expected not in (
            text := (done := await run(cluster, f"cluster game-day run {fault} --dry-run")).stdout + done.stderr
        ):
            print(text)
            await asyncio.sleep(0.2)


async def test_slow_request_spends_the_budget_and_game_day_is_refused(policy_cluster: LocalCluster) -> None:
    cluster = policy_cluster
    changes = {"objective_latency_ms": 10, "objective_latency_percent": 99.999999, "game_day_faults": "switchover"}
    await send_request(cluster, "/policy", changes)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("SELECT pg_sleep(0.02)")
    async with asyncio.timeout(TIMEOUT_S):
        while not (await read_slo_report(cluster)).objectives[1].is_spent:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert "SPENT" in (await run(cluster, "status slo")).stdout
    await wait_for_dry_run(cluster, "switchover", "latency error budget is spent")
    await send_request(cluster, "/policy", {"paused": True})
    await wait_for_dry_run(cluster, "switchover", "the cluster is paused")
    assert await read_game_days(cluster) == ()
    assert_refused(await run(cluster, "cluster game-day run switchover"), "the cluster is paused", status=1)
    assert "the cluster is paused" in (await run(cluster, "cluster game-day history")).stdout


@pytest.mark.extended
async def test_crash_needs_an_automatic_failover_and_reports_its_result(policy_cluster: LocalCluster) -> None:
    cluster, primary = policy_cluster, await current_leader(policy_cluster)
    changes = {"objective_availability_percent": 0, "objective_latency_percent": 0, "game_day_faults": "crash"}
    await send_request(cluster, "/policy", {**changes, "promotion": "approved"})
    await wait_for_dry_run(cluster, "crash", "would wait for")
    await send_request(cluster, "/policy", {"promotion": None})
    await wait_for_dry_run(cluster, "crash", f"would kill PostgreSQL on {primary}")
    day = json.loads((await run(cluster, "cluster game-day run crash --json")).stdout)
    assert (day["result"], day["old_primary"], day["new_primary"]) == ("passed", primary, await current_leader(cluster))
    assert day["rto_ms"] > 0
    assert f"Game day: {primary} failed" in (await run(cluster, f"incident show {day['incident']}")).stdout
