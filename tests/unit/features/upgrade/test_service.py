"""The agents' part in the fence. test_cutover.py has it end a switch that is killed at any point."""

import asyncio
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.cluster_move import ClusterMove
from tests.support.features.upgrade.model import ModelUpgrade
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import simulated
from tests.support.simulated_time import running

SWITCHING = ClusterMove("main", "next", "main", generation=1, switch_timeout_ms=3000)


async def run_agent(pair: ModelUpgrade, cluster: ModelCluster, duration_s: float) -> None:
    with pair.replace_local_access():
        async with running(pair.create_fence_service(cluster).run()):
            await asyncio.sleep(duration_s)


@pytest.mark.parametrize(("duration_s", "generation"), [(5.2, 1), (5.6, 2)])
@simulated
async def test_command_has_its_whole_timeout_before_the_agent_cancels(duration_s: float, generation: int) -> None:
    pair = ModelUpgrade()
    pair.source.later(2.3, pair.set_move, SWITCHING)
    await run_agent(pair, pair.source, duration_s)
    assert (pair.move and pair.move.generation) == generation


@pytest.mark.parametrize("reason", ["standby", "final", "no record", "no subscription", "target"])
@simulated
async def test_agent_leaves_a_fence_that_is_not_its_concern(reason: str) -> None:
    pair = ModelUpgrade()
    cluster = pair.target if reason == "target" else pair.source
    move = replace(SWITCHING, is_final=reason == "final")
    cluster.dcs.store(cluster.keys.cluster_move, None if reason == "no record" else move.to_json())
    if reason == "standby":
        cluster.promote("n2")
    if reason == "no subscription":
        pair.old.origin = None
    await run_agent(pair, cluster, 10)
    assert (pair.old.fence, pair.new.fence) == (0, 1)


@pytest.mark.parametrize("is_source", [True, False])
@simulated
async def test_settled_agent_advances_idle_slots_without_contacting_the_other_cluster(is_source: bool) -> None:
    pair = ModelUpgrade()
    server = pair.old if is_source else pair.new
    rounds_s = []
    server.hooks["advance_idle_slots"] = lambda: rounds_s.append(round(asyncio.get_running_loop().time()))
    pair.source.later(3, setattr, server, "reaches_other", False)
    await run_agent(pair, pair.source if is_source else pair.target, 7)
    assert rounds_s == [2, 4, 6]
    pair.assert_settled("main")


@simulated
async def test_failure_is_logged_once_and_retried_at_once_during_a_switch() -> None:
    pair = ModelUpgrade()
    pair.set_move(replace(SWITCHING, active="next", generation=2, switch_timeout_ms=100))
    pair.old.fence = 3
    pair.old.reaches_other = False
    pair.source.later(3, setattr, pair.old, "reaches_other", True)
    with capture_logs() as logs:
        await run_agent(pair, pair.source, 3.3)
    assert [(entry["event"], entry["error"]) for entry in logs] == [("upgrade.fence_not_updated", "no route")]
    pair.assert_settled("next")
