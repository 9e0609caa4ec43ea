"""The actions against memory pressure and login storms."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.client_sessions import ActiveSession
from holdfast.core.model.server_rules import MemoryState
from holdfast.core.sql.space_usage import adds_data
from holdfast.features.monitoring.response import queries, service
from holdfast.features.monitoring.response.types import VolumeState
from holdfast.proxy.endpoint import login_throttle

GIB = 1024**3


@pytest.mark.parametrize(
    ("memory", "disabled", "is_stopped"),
    [
        (MemoryState(GIB, 64 * GIB, 7, 30 * GIB), None, True),
        (MemoryState(GIB, 64 * GIB, 7, 30 * GIB), "memory-and-connections", False),
        (MemoryState(GIB, 64 * GIB, 7, 5 * GIB), None, False),
        (MemoryState(20 * GIB, 64 * GIB, 7, 30 * GIB), None, False),
    ],
)
async def test_only_a_very_large_statement_is_stopped_for_memory(
    monkeypatch: pytest.MonkeyPatch, memory: MemoryState, disabled: str | None, is_stopped: bool
) -> None:
    sessions = [ActiveSession((pid, "", ""), "app", "app", "", "", True, 9, False, False, "select 1") for pid in (6, 7)]
    monkeypatch.setattr(queries, "read_memory", lambda pid: memory)
    monkeypatch.setattr(service, "list_client_sessions", AsyncMock(return_value=sessions))
    monkeypatch.setattr(service, "stop_statement", stop := AsyncMock(return_value=True))
    agent = Mock(
        policy=Policy().with_changes({"first_response_disabled": disabled}), settings=Mock(timeouts=Timeouts())
    )
    instance = Mock(run_disk_io=AsyncMock(return_value=[]))
    responder = service.FirstResponder(agent, instance, lambda: None, lambda: Mock(findings=()), Mock())
    await responder._check()
    await responder._stop_statements({})
    assert [call.args[1][0] for call in stop.await_args_list] == [7] * is_stopped
    assert ("response.stopped" in [call.args[0] for call in agent.event_log.record.call_args_list]) == is_stopped


async def test_full_disk_stops_only_long_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    statements = [
        ("insert into t select f()", 5000),
        ("insert into t values (1)", 2),
        ("commit", 5000),
        ("with old as (delete from t returning 1) select count(*) from old", 5000),
    ]
    sessions = [
        ActiveSession((pid, "", ""), "app", "app", "", "", True, age_ms, True, False, sql)
        for pid, (sql, age_ms) in enumerate(statements, 1)
    ]
    monkeypatch.setattr(service, "list_client_sessions", AsyncMock(return_value=sessions))
    monkeypatch.setattr(service, "stop_statement", stop := AsyncMock(return_value=True))
    agent = Mock(policy=Policy(), settings=Mock(timeouts=Timeouts(), thresholds=Thresholds()))
    instance, report = Mock(postmaster_pid=None), Mock(findings=())
    responder = service.FirstResponder(agent, instance, lambda: None, lambda: report, Mock())
    for free_bytes in (5 * GIB, GIB // 10):
        instance.run_disk_io = AsyncMock(return_value=[VolumeState("data", free_bytes, 100 * GIB)])
        report.position.lsn = 5 * GIB - free_bytes
        await responder._check()
    await responder._stop_statements({})
    assert [call.args[1][0] for call in stop.await_args_list] == [1]


def test_export_of_a_long_query_is_not_a_write() -> None:
    assert not adds_data(b"copy (select " + b"a, " * 2000 + b"b from t) to stdout")


async def test_login_storm_is_recorded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_throttle, "_STORM_END_S", 0.01)
    events: asyncio.Queue[str] = asyncio.Queue()
    throttle = login_throttle.LoginThrottle(record_event=lambda kind, rule, detail: events.put_nowait(kind))
    await asyncio.gather(*(login_throttle.LoginSteps(throttle).wait() for _ in range(2 * login_throttle.STORM_WAITERS)))
    assert [await events.get(), await events.get()] == ["response.started", "response.ended"]
    assert throttle.storm_waiters == 0
