"""Selection of the results of the scheduled checks that every view shows."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.features.monitoring.checks.types import ScheduledResults

MAX_PER_CODE: Final = 5
_CHECKED_CONTINUOUSLY: Final = (
    *("agent", "proxy", "region", "disk_space", "disk_inodes"),
    *("connection", "certificate_files", "etcd_health", "etcd_alarms"),
)
"""Setup errors that are also current findings, which end when the condition does."""
_TRANSIENT: Final = ("tls",)
"""Setup errors that a restart can cause, so that an earlier result must not make the cluster unhealthy."""
_INCIDENTS: Final = ("lock_holder", "memory_low", "large_backend", "connections_exhausted")


def is_incident(finding: Finding) -> bool:
    """Return whether further processes and sessions would aggravate the condition."""
    return finding.is_serious and finding.code in _INCIDENTS


def select_results(findings: Iterable[Finding]) -> ScheduledResults:
    """Keep the setup errors and the tuning results other than notices, a few for each code, and count the rest."""
    kept = []
    counts = Counter[str]()
    omitted = Counter[str]()
    for finding in sort_findings(findings):
        if finding.severity is Severity.PASSED:
            continue
        is_shown = finding.is_serious if finding.area is Area.SETUP else finding.severity is not Severity.NOTICE
        if is_shown and finding.code not in _CHECKED_CONTINUOUSLY and counts[finding.code] < MAX_PER_CODE:
            counts[finding.code] += 1
            kept.append(replace(finding, severity=Severity.WARNING) if finding.code in _TRANSIENT else finding)
        else:
            omitted[finding.area.value] += 1
    return ScheduledResults(tuple(kept), dict(omitted))


def describe_missing_results(reason: str) -> Finding:
    message = f"the setup and tuning checks have no current result: {reason}"
    hint = "To run them from this host, use `holdfast check setup` and `holdfast check tuning`."
    return Finding("scheduled_checks", Severity.UNKNOWN, message, hint=hint)
