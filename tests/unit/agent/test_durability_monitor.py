"""The events that the durability monitor records."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.agent.durability_monitor import DurabilityMonitor
from holdfast.core.model.findings import UNLOGGED_TABLES, Finding, Severity


@pytest.mark.parametrize(
    ("code", "empty_checks", "epochs"),
    [(UNLOGGED_TABLES, 1, [1, 2]), (UNLOGGED_TABLES, 100, [2]), ("durability_opt_out", 1, [2])],
)
async def test_only_unlogged_tables_found_soon_after_promotion_count_for_previous_epoch(
    code: str, empty_checks: int, epochs: list[int]
) -> None:
    findings = [Finding(code, Severity.WARNING, "weakened")]
    results: list[list[Finding]] = [*([] for _ in range(empty_checks)), findings, findings]

    async def inspect(*, scan_functions: bool) -> list[Finding]:
        return results.pop(0)

    event_log, agent = Mock(), Mock(control=Mock(epoch=2))
    monitor = DurabilityMonitor(Mock(inspect=inspect), agent, event_log, Mock(durability_check_interval_ms=0))
    with pytest.raises(IndexError):
        await asyncio.wait_for(monitor.run(), 60)
    assert [call.args for call in event_log.record.call_args_list] == [
        ("durability.weakened", epoch) for epoch in epochs
    ]
