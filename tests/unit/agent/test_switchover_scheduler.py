"""Execution of a scheduled switchover."""

import asyncio
import contextlib
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.operator_requests import ClusterControl, ControlledServer
from holdfast.agent.switchover_scheduler import SwitchoverScheduler
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.simulated_time import in_simulated_time, running

KEYS = DcsKeys("main")
TIMEOUTS = Timeouts(dcs_request_timeout_ms=100).model_copy(update={"loop_interval_ms": 20})


async def test_lost_dcs_response_records_missed_switchover() -> None:
    backend = MemoryBackend()
    dcs = MemoryDcs("main", backend, TIMEOUTS)
    await dcs.put(KEYS.planned_switchover, PlannedSwitchover("n2", 1).to_json())
    cache, event_log = DcsCache(dcs, KEYS, lambda: None), EventLog(dcs, "n1", TIMEOUTS)
    control = ClusterControl(
        cast(ControlledServer, None), dcs, cache, KEYS, event_log, TIMEOUTS, lambda: None, Mock(), FeatureHooks()
    )
    scheduler = SwitchoverScheduler(dcs, cache, KEYS, TIMEOUTS, control, event_log, lambda: True, lambda: 2)
    cache_task = asyncio.create_task(cache.run())
    await cache.synced.wait()
    backend.set_fault(DcsFault.RESPONSE_LOST)
    scheduler_task = asyncio.create_task(scheduler.run())
    async with asyncio.timeout(10):
        while not event_log.recent:
            await asyncio.sleep(0.01)
            if KEYS.planned_switchover not in backend._state.entries:
                backend.set_fault(DcsFault.NONE)
    for task in (cache_task, scheduler_task):
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    (event,) = event_log.recent
    assert (event.kind, event.detail["target"]) == ("switchover.missed", "n2")


async def run_schedule(
    plan: PlannedSwitchover, switchover: AsyncMock, now_ms: int, *, is_leader: bool = True
) -> tuple[list[str], bool]:
    """Return the kinds of the recorded events, and whether the switchover is still scheduled."""
    dcs = MemoryDcs("main")
    await dcs.put(KEYS.planned_switchover, plan.to_json())
    cache = DcsCache(dcs, KEYS, lambda: None)
    event_log = EventLog(dcs, "n1", TIMEOUTS)
    control = Mock(switchover=switchover, describe_sessions=AsyncMock(return_value=[]))
    scheduler = SwitchoverScheduler(dcs, cache, KEYS, TIMEOUTS, control, event_log, lambda: is_leader, lambda: now_ms)
    async with running(cache.run()), running(scheduler.run()):
        await asyncio.sleep(1)
    return [event.kind for event in event_log.recent], await dcs.get(KEYS.planned_switchover) is not None


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("lose_slots", [False, True])
@in_simulated_time
async def test_due_switchover_starts_once_with_its_options(force: bool, lose_slots: bool) -> None:
    switchover = AsyncMock(return_value=(True, "started"))
    drain = DrainOptions(terminate_sessions=force)
    assert await run_schedule(PlannedSwitchover("n2", 10, force, lose_slots, drain), switchover, 10) == ([], False)
    switchover.assert_awaited_once_with("n2", force=force, lose_slots=lose_slots, drain=drain)


@in_simulated_time
async def test_switchover_does_not_start_early_late_or_on_a_standby() -> None:
    plan = PlannedSwitchover("n2", 10)
    switchover = AsyncMock()
    assert await run_schedule(plan, switchover, 9) == ([], True)
    assert await run_schedule(plan, switchover, 10, is_leader=False) == ([], True)
    assert await run_schedule(plan, switchover, 11 + TIMEOUTS.max_switchover_delay_ms) == (["switchover.missed"], False)
    switchover.assert_not_awaited()


@in_simulated_time
async def test_refused_switchover_is_recorded_and_not_repeated() -> None:
    switchover = AsyncMock(return_value=(False, "n2 lags"))
    assert await run_schedule(PlannedSwitchover("n2", 10), switchover, 10) == (["switchover.refused"], False)
