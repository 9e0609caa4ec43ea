"""Dry-run, scheduled, cancelled and aborted switchovers."""

import asyncio
import contextlib
import re
from datetime import UTC, datetime, timedelta

import pytest

from holdfast.cluster.switchover import (
    cancel_switchover,
    dry_run_switchover,
    read_scheduled_switchover,
    schedule_switchover,
    switch_over,
)
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_until_healthy,
    watch_cluster_state,
)
from tests.support.e2e.health import frozen, walreceiver
from tests.support.e2e.scenarios import wait_for_state

pytestmark = pytest.mark.live


async def wait_for_event(cluster: LocalCluster, kind: str, since_ms: float) -> Event:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            events = [e for e in await cluster.events() if e.kind == kind and e.at_ms >= since_ms]
            if events:
                return events[-1]
            await asyncio.sleep(0.05)


async def test_dry_run_changes_nothing(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    target = other_node(cluster, leader)
    lines = await dry_run_switchover(cluster, target)
    assert any(f"{leader} shuts down while {target} is still streaming" in line for line in lines)
    with pytest.raises(HoldfastError, match=f"{leader} is the primary already"):
        await dry_run_switchover(cluster, leader)
    done = await asyncio.to_thread(holdfast, "switchover", "--dir", cluster.layout.root, "--to", target, "--dry-run")
    lag = re.compile(r"\d+ bytes behind|age [^)]+")  # differs between the two runs
    assert [lag.sub("", line) for line in done.stdout.splitlines()] == [lag.sub("", line) for line in lines]
    assert await read_cluster_state(cluster) == before


async def test_scheduled_switchover_is_shown_can_be_cancelled_and_runs_on_time(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    target = other_node(cluster, leader)
    await schedule_switchover(cluster, target, datetime.now(UTC) + timedelta(hours=3))
    shown = await asyncio.to_thread(holdfast, "status", "--dir", cluster.layout.root)
    assert f"switchover to {target} at " in shown.stdout
    await cancel_switchover(cluster)
    assert await read_scheduled_switchover(cluster) is None
    with pytest.raises(HoldfastError, match="no switchover is scheduled"):
        await cancel_switchover(cluster)
    soon = datetime.now(UTC) + timedelta(seconds=2)
    await schedule_switchover(cluster, target, soon)
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(cluster)) as states:
        async for state in states:
            if state.leader is not None and state.leader.node == target:
                break
    begun = await wait_for_event(cluster, "switchover.started", soon.timestamp() * 1000)
    assert begun.detail["target"] == target
    assert await read_scheduled_switchover(cluster) is None


async def test_scheduled_switchover_is_refused_if_target_is_ineligible(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    soon = datetime.now(UTC) + timedelta(seconds=1)
    await schedule_switchover(cluster, await current_leader(cluster), soon)
    refused = await wait_for_event(cluster, "switchover.refused", soon.timestamp() * 1000)
    assert "is the primary already" in str(refused.detail["reason"])
    assert (await read_cluster_state(cluster)).leader == before.leader


async def test_only_one_of_two_concurrent_switchovers_runs(cluster: LocalCluster) -> None:
    before = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    both = await asyncio.gather(*(switch_over(cluster, None) for _ in range(2)), return_exceptions=True)
    refused = [result for result in both if isinstance(result, BaseException)]
    assert all(isinstance(result, HoldfastError) and "try again" in str(result) for result in refused), both
    after = await read_cluster_state(cluster)
    assert after.epoch == before.epoch + 1
    assert after.leader is not None
    assert after.leader.node != leader
    await wait_until_healthy(cluster)


@pytest.mark.extended
async def test_switchover_aborts_if_an_unlogged_table_is_committed_during_the_drain(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    async with await connect(await cluster.direct_dsn(leader)) as session:
        await session.execute("BEGIN; CREATE UNLOGGED TABLE late AS SELECT 1")
        drain = DrainOptions(wait_timeout_s=0, timeout_s=1, terminate_sessions=True)
        switchover = asyncio.create_task(switch_over(cluster, other_node(cluster, leader), drain=drain))
        await wait_for_state(cluster, lambda state: state.switchover_target is not None)
        await session.execute("COMMIT")
    with pytest.raises(HoldfastError, match=f"aborted, and {leader} remains primary"):
        await switchover
    await wait_until_healthy(cluster)
    async with await connect(await cluster.direct_dsn(leader)) as session:
        assert await (await session.execute("TABLE late")).fetchall() == [(1,)]
        await session.execute("DROP TABLE late")
    await switch_over(cluster, other_node(cluster, leader))  # the next test also needs an epoch without that table
    await wait_until_healthy(cluster)


@pytest.mark.extended
async def test_switchover_aborts_if_target_misses_shutdown_checkpoint(cluster: LocalCluster) -> None:
    """The fast shutdown waits for the frozen target and times out. The primary then restarts in the same epoch."""
    before = await read_cluster_state(cluster)
    leader = await current_leader(cluster)
    target = other_node(cluster, leader)
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS gone_on (id int)")
        with frozen(walreceiver(cluster, target)):
            await connection.execute("INSERT INTO gone_on VALUES (1)")
            with pytest.raises(HoldfastError, match=f"aborted, and {leader} remains primary"):
                await switch_over(cluster, target)
        await connection.execute("INSERT INTO gone_on VALUES (2)")
    after = await read_cluster_state(cluster)
    assert (after.epoch, after.leader, after.switchover_target) == (before.epoch, before.leader, None)
    await wait_until_healthy(cluster)
