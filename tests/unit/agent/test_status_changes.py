"""Which changes of mind reach the journal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.agent import status_changes
from holdfast.agent.status_changes import HealthStatusRecorder
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.memory import MemoryDcs
from holdfast.model.node_report import HealthState, HealthStatus
from tests.support.ha.builders import N2, TIMEOUTS, verdict

HEALTHY, SLOW, HUNG = (verdict(k) for k in (HealthState.HEALTHY, HealthState.OVERLOADED, HealthState.HUNG))


async def noted(*held: HealthStatus | None) -> list[object]:
    journal = EventLog(MemoryDcs("main"), "n2", TIMEOUTS)
    notes = HealthStatusRecorder(journal)
    for each in held:
        notes.record(each)
    return [event.detail["state"] for event in journal.recent]


async def test_what_is_well_from_the_start_or_not_known_is_not_worth_an_entry() -> None:
    assert await noted(None, verdict(HealthState.UNKNOWN), HEALTHY, HEALTHY) == []


async def test_each_change_to_or_from_something_bad_is_noted_at_once() -> None:
    assert await noted(HEALTHY, HUNG, HUNG, HEALTHY, HUNG) == ["hung", "healthy", "hung"]
    assert await noted(HUNG, replace(HEALTHY, member=N2)) == ["hung"]


async def test_slow_and_well_in_turns_is_noted_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await noted(HEALTHY, *[SLOW, HEALTHY] * 10) == ["overloaded"]
    monkeypatch.setattr(status_changes, "MIN_RECORD_INTERVAL_MS", 0)
    assert await noted(HEALTHY, *[SLOW, HEALTHY] * 2) == ["overloaded", "healthy", "overloaded", "healthy"]
