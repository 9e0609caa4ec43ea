"""The delay before a query that exhausted a server's memory runs on probation."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.proxy.admission import probation, quarantine
from holdfast.system.tasks import cancel_and_wait
from tests.support.proxy.cluster import until


async def test_delay_does_not_end_while_there_is_no_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine, "EXPIRY_INTERVAL_S", 0.01)
    clock_ms = Mock(return_value=0)
    monkeypatch.setattr(quarantine, "clock_ms", clock_ms)
    has_primary = Mock(return_value=False)
    queries = quarantine.Quarantine(has_primary=has_primary)
    queries.put_query(
        QuarantinedQuery(
            "a", "", (1,), QuarantineState.PROBATION, "quarantine.memory", 1, 1, 4e12, memory_bytes=1 << 28
        )
    )
    ((_, trial, _),) = queries.list_probations()

    async def advance(duration_ms: int) -> None:
        clock_ms.return_value += duration_ms
        has_primary.reset_mock()
        await until(lambda: has_primary.called)

    task = asyncio.create_task(queries.run())
    try:
        await advance(3 * probation.SUSPENSION_MS)
        has_primary.return_value = True
        await advance(probation.SUSPENSION_MS - 1)
        assert not trial.has_capacity
        await advance(1)
        assert trial.has_capacity
        has_primary.return_value = False  # a later switchover
        await advance(1)
        assert trial.has_capacity
    finally:
        await cancel_and_wait(task)
