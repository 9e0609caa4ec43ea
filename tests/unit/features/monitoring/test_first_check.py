"""`holdfast check` on a primary whose first setup and tuning checks are slow."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import HealthReport
from holdfast.features.monitoring.checks import operations
from holdfast.features.monitoring.checks.rules import describe_missing_results
from holdfast.features.monitoring.checks.types import ScheduledResults

RUNNING = describe_missing_results("they are still running")
ALARM = Finding("cluster_degraded", Severity.ALARM, "automatic failover is paused")


@pytest.mark.parametrize(
    ("findings", "age_s", "waits"),
    [
        ((RUNNING,), None, True),
        ((RUNNING,), 60.0, False),
        ((ALARM, RUNNING), None, False),
        ((describe_missing_results("they failed"),), None, False),
    ],
)
async def test_check_waits_only_for_the_first_results_and_delays_no_alarm(
    monkeypatch: pytest.MonkeyPatch, findings: tuple[Finding, ...], age_s: float | None, waits: bool
) -> None:
    first = HealthReport(True, findings, {}, age_s)
    complete = HealthReport(True, (), {}, 1.0)
    fetch = AsyncMock(side_effect=[ScheduledResults(), ScheduledResults(age_s=1.0)])
    scheduled = ScheduledResults(age_s=age_s, is_running=RUNNING in findings)
    results = [(Mock(), first, scheduled), (Mock(), complete, ScheduledResults(age_s=1.0))]
    monkeypatch.setattr(operations, "_collect", AsyncMock(side_effect=results))
    monkeypatch.setattr(operations, "_fetch_scheduled_results", fetch)
    monkeypatch.setattr(operations, "_POLL_S", 0.001)
    assert await operations.check_cluster(Mock(), print) is (complete if waits else first)
    assert fetch.await_count == (2 if waits else 0)
