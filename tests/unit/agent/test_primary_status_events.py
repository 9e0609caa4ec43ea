"""Recording of health status changes in the event log."""

import itertools
from dataclasses import replace

import pytest

from holdfast.agent import primary_status_events
from holdfast.agent.primary_status_events import HealthStatusRecorder
from holdfast.core.model.node_report import HealthState, HealthStatus
from holdfast.dcs.event_log import EventLog
from holdfast.features.incident.causes import RECENT_MS
from holdfast_lab.memory_dcs import MemoryDcs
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


async def record_each_second(monkeypatch: pytest.MonkeyPatch, *statuses: HealthStatus) -> list[object]:
    monkeypatch.setattr(primary_status_events, "monotonic_ms", itertools.count(0, 1000).__next__)
    return await recorded(*statuses)


async def test_hour_of_brief_overloads_is_recorded_every_ten_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await record_each_second(monkeypatch, *[SLOW, HEALTHY] * 1800) == ["overloaded", "healthy"] * 6
    assert primary_status_events.REPEATED_OVERLOAD_WINDOW_MS < RECENT_MS


async def test_lasting_overload_and_failure_are_recorded_after_brief_overloads(monkeypatch: pytest.MonkeyPatch) -> None:
    brief = [SLOW, HEALTHY] * 60
    assert await record_each_second(monkeypatch, *brief, *[SLOW] * 30) == ["overloaded", "healthy", "overloaded"]
    assert await record_each_second(monkeypatch, *brief, SLOW, HUNG) == ["overloaded", "healthy", "hung"]


async def test_first_overload_of_a_new_primary_is_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    healthy = [replace(HEALTHY, member=N2)] * 60
    assert await record_each_second(monkeypatch, SLOW, *healthy, replace(SLOW, member=N2)) == ["overloaded"] * 2


async def test_event_has_the_duration_of_the_symptom_even_if_there_is_none() -> None:
    event_log = EventLog(MemoryDcs("main"), "n2", TIMEOUTS)
    recorder = HealthStatusRecorder(event_log)
    recorder.record(replace(HUNG, symptom_ms=3000))
    recorder.record(HEALTHY)
    assert [event.detail["symptom_ms"] for event in event_log.recent] == [3000, None]
