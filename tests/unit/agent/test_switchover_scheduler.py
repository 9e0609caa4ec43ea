"""A planned switchover whose time has come."""

from __future__ import annotations

import asyncio
import contextlib
from typing import cast

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.operator_requests import ClusterControl, SupportsCheckpoint
from holdfast.agent.switchover_scheduler import SwitchoverScheduler
from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.memory import DcsFault, MemoryBackend, MemoryDcs
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.scheduled_switchover import PlannedSwitchover

KEYS = DcsKeys("main")
TIMEOUTS = Timeouts(dcs_request_timeout_ms=100, loop_interval_ms=20)


async def test_a_plan_that_the_store_takes_without_an_answer_is_not_lost_in_silence() -> None:
    backend = MemoryBackend()
    store = MemoryDcs("main", backend, TIMEOUTS)
    await store.put(KEYS.planned_switchover, PlannedSwitchover("n2", 1).to_json())
    registry, journal = DcsCache(store, KEYS, lambda: None), EventLog(store, "n1", TIMEOUTS)
    control = ClusterControl(cast(SupportsCheckpoint, None), store, registry, KEYS, journal, TIMEOUTS, lambda: None)
    appointment = SwitchoverScheduler(store, registry, KEYS, TIMEOUTS, control, journal, lambda: True, lambda: 2)
    following = asyncio.create_task(registry.run())
    await registry.synced.wait()
    backend.set_fault(DcsFault.RESPONSE_LOST)
    keeping = asyncio.create_task(appointment.run())
    async with asyncio.timeout(10):
        while not journal.recent:
            await asyncio.sleep(0.01)
            if KEYS.planned_switchover not in backend._state.entries:
                backend.set_fault(DcsFault.NONE)
    for task in (following, keeping):
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    (event,) = journal.recent
    assert (event.kind, event.detail["target"]) == ("switchover.missed", "n2")
