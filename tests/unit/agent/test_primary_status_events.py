"""Recording of health status changes in the event log."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.agent import primary_status_events
from holdfast.agent.primary_status_events import HealthStatusRecorder
from holdfast.core.model.node_report import HealthState, HealthStatus
from holdfast.dcs.event_log import EventLog
from holdfast.lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N2, TIMEOUTS, make_health

HEALTHY, SLOW, HUNG = (make_health(k) for k in (HealthState.HEALTHY, HealthState.OVERLOADED, HealthState.HUNG))


async def recorded(*statuses: HealthStatus | None) -> list[object]:
    event_log = EventLog(MemoryDcs("main"), "n2", TIMEOUTS)
    recorder = HealthStatusRecorder(event_log)
    for status in statuses:
        recorder.record(status)
    return [event.detail["state"] for event in event_log.recent]


async def test_initial_healthy_or_unknown_status_is_not_recorded() -> None:
    assert await recorded(None, make_health(HealthState.UNKNOWN), HEALTHY, HEALTHY) == []


async def test_change_to_or_from_failure_is_recorded_immediately() -> None:
    assert await recorded(HEALTHY, HUNG, HUNG, HEALTHY, HUNG) == ["hung", "healthy", "hung"]
    assert await recorded(HUNG, replace(HEALTHY, member=N2)) == ["hung"]


async def test_flapping_overload_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await recorded(HEALTHY, *[SLOW, HEALTHY] * 10) == ["overloaded"]
    monkeypatch.setattr(primary_status_events, "MIN_RECORD_INTERVAL_MS", 0)
    assert await recorded(HEALTHY, *[SLOW, HEALTHY] * 2) == ["overloaded", "healthy", "overloaded", "healthy"]
