"""The events that the durability monitor records."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.durability_monitor import DurabilityMonitor
from holdfast.core.model.findings import UNLOGGED_TABLES, Finding, Severity
from holdfast.core.model.server_view import ServerStatus
from holdfast.system import pacing


@pytest.mark.parametrize(
    ("code", "standby_checks", "empty_checks", "databases", "epochs"),
    [
        (UNLOGGED_TABLES, 0, 1, 1, [1, 2]),
        (UNLOGGED_TABLES, 0, 100, 1, [2]),
        (UNLOGGED_TABLES, 0, 199, 200, [1, 2]),
        (UNLOGGED_TABLES, 0, 300, 200, [2]),
        (UNLOGGED_TABLES, 100, 100, 1, [1, 2]),
        (UNLOGGED_TABLES, 100, 200, 1, [2]),
        ("durability_opt_out", 0, 1, 1, [2]),
    ],
)
async def test_only_unlogged_tables_found_soon_after_promotion_count_for_previous_epoch(
    code: str, standby_checks: int, empty_checks: int, databases: int, epochs: list[int]
) -> None:
    findings = [Finding(code, Severity.WARNING, "weakened")]
    results: list[list[Finding]] = [*([] for _ in range(empty_checks)), findings, findings]

    async def inspect(*, scan_functions: bool) -> list[Finding]:
        check.has_new_databases = check.inspect.call_count < databases
        is_promoted = check.inspect.call_count > standby_checks
        agent.observation.server.status = ServerStatus.PRIMARY if is_promoted else ServerStatus.STANDBY
        return results.pop(0)

    check = Mock(inspect=Mock(wraps=inspect))
    event_log, agent = Mock(), Mock(control=Mock(epoch=2))
    monitor = DurabilityMonitor(check, agent, event_log, Mock(durability_check_interval_ms=0))
    with pytest.raises(IndexError):
        await asyncio.wait_for(monitor.run(), 60)
    assert [call.args for call in event_log.record.call_args_list] == [
        ("durability.weakened", epoch) for epoch in epochs
    ]


@pytest.mark.parametrize(("has_new_databases", "interval_ms"), [(True, 1000), (False, 4000)])
async def test_idle_agent_wakes_only_for_the_scans_that_are_due(
    monkeypatch: pytest.MonkeyPatch, has_new_databases: bool, interval_ms: int
) -> None:
    pacer = Mock(is_idle=True, has_clients=False, wait_for_tick=AsyncMock())
    monkeypatch.setattr(pacing, "current_pacer", Mock(get=lambda: pacer))
    inspect = AsyncMock(side_effect=[[], [], IndexError])
    check = Mock(inspect=inspect, has_new_databases=has_new_databases, has_outdated_scans=True)
    monitor = DurabilityMonitor(check, Mock(control=Mock(epoch=1)), Mock(), Mock(durability_check_interval_ms=1000))
    with pytest.raises(IndexError):
        await monitor.run()
    assert {call.args for call in pacer.wait_for_tick.call_args_list} == {(interval_ms,)}
    assert {call.kwargs["scan_functions"] for call in inspect.call_args_list} == {not has_new_databases}
