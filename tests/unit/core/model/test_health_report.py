"""The overall health of a cluster."""

from dataclasses import replace

import pytest

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import HealthReport


@pytest.mark.parametrize(
    ("code", "severity", "scheduled_age_s", "is_healthy"),
    [
        ("any", Severity.WARNING, None, True),
        ("any", Severity.ERROR, None, False),
        ("scheduled_checks", Severity.UNKNOWN, None, False),
        ("scheduled_checks", Severity.UNKNOWN, 60, True),
        ("proxy_not_checked", Severity.UNKNOWN, None, False),
        ("proxy_not_checked", Severity.NOTICE, None, True),
        ("not_examined", Severity.UNKNOWN, 60, False),
    ],
)
def test_missing_data_is_not_healthy(
    code: str, severity: Severity, scheduled_age_s: float | None, is_healthy: bool
) -> None:
    report = HealthReport(True, (Finding(code, severity, ""),), scheduled_age_s=scheduled_age_s)
    assert (report.healthy, replace(report, ready=False).healthy, report.is_creating) == (is_healthy, False, False)
