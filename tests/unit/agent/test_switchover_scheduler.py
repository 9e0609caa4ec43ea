"""Execution of a scheduled switchover."""

from __future__ import annotations

import asyncio
import contextlib
from typing import cast
from unittest.mock import Mock

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import NO_FEATURES
from holdfast.agent.operator_requests import ClusterControl, ControlledServer
from holdfast.agent.switchover_scheduler import SwitchoverScheduler
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs

KEYS = DcsKeys("main")
TIMEOUTS = Timeouts(dcs_request_timeout_ms=100).model_copy(update={"loop_interval_ms": 20})


async def test_lost_dcs_response_records_missed_switchover() -> None:
    backend = MemoryBackend()
    dcs = MemoryDcs("main", backend, TIMEOUTS)
    await dcs.put(KEYS.planned_switchover, PlannedSwitchover("n2", 1).to_json())
    cache, event_log = DcsCache(dcs, KEYS, lambda: None), EventLog(dcs, "n1", TIMEOUTS)
    control = ClusterControl(
        cast(ControlledServer, None), dcs, cache, KEYS, event_log, TIMEOUTS, lambda: None, Mock(), NO_FEATURES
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
