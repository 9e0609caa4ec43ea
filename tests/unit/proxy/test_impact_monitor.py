"""Separation of the outages that a proxy reports."""

import asyncio
from unittest.mock import Mock

import pytest
from pydantic import JsonValue

from holdfast.core.model.traffic_series import TrafficSeries
from holdfast.proxy.endpoint.impact import ImpactCounters, ImpactMonitor
from holdfast.proxy.endpoint.replay_tracker import ReplayTracker
from holdfast.system import pacing
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait


def test_error_soon_after_a_change_of_primary_is_reported_separately() -> None:
    endpoint = Mock(held_count=0, replays=ReplayTracker())
    endpoint.admission.limiter.completed = 0
    endpoint.counters.pop_max_wait_ms.return_value = {"default": 300}
    reports: list[dict[str, JsonValue]] = []
    monitor = ImpactMonitor([endpoint], reports.append, Mock())
    monitor.on_primary_serving(1)
    endpoint.counters.classes = {"default": ImpactCounters(held=7)}
    monitor.sample()
    monitor.on_primary_serving(2)
    monitor.sample()
    endpoint.counters.classes = {"default": ImpactCounters(held=7, rolled_back=1)}
    monitor.flush()
    assert [(r["held"], r["rolled_back"], r.get("resumed_epoch")) for r in reports] == [(7, 0, 2), (0, 1, None)]


async def test_series_has_normal_steps_after_an_idle_period(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock()
    clock.monotonic = clock.time
    clock.time.return_value = 1000.0
    monkeypatch.setattr("holdfast.proxy.endpoint.impact.time", clock)
    endpoint = Mock(held_count=0, replays=ReplayTracker())
    endpoint.admission.limiter.completed = 0
    endpoint.counters.classes = {}
    endpoint.counters.pop_max_wait_ms.return_value = {}
    reports: list[dict[str, JsonValue]] = []
    monitor = ImpactMonitor([endpoint], reports.append, Mock(is_measuring=False))
    pacer = pacing.Pacer(lambda: None)
    pacer.confirm_idle(60_000)

    async def run() -> None:
        pacing.current_pacer.set(pacer)
        await monitor.run()

    task = asyncio.create_task(run())
    assert await Wait(10).until(lambda: clock.time.called)
    clock.time.return_value = 1004.05
    pacer.resume()
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    clock.time.return_value = 1004.1
    endpoint.counters.classes = {"default": ImpactCounters(refused=1)}
    monitor.flush()
    series = TrafficSeries.from_detail(reports[0]["traffic"])
    assert series is not None
    assert (series.since_ms, series.step_ms, series.failed.index(1)) == (1_000_000, 100, 40)
