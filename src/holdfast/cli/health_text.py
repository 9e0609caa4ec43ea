"""The summary of the findings that ``holdfast status`` and ``holdfast check`` share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from holdfast.cli.output import expand_commands
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_period, pluralize
from holdfast.features.monitoring.checks.types import HealthReport


def format_counts(findings: Sequence[Finding]) -> str:
    counts = Counter(finding.severity for finding in findings)
    adjectives = Severity.UNKNOWN, Severity.PASSED
    return ", ".join(f"{counts[s]} {s}" if s in adjectives else pluralize(counts[s], s) for s in Severity if counts[s])


def format_coverage(report: HealthReport) -> Iterator[str]:
    """Yield the age of the scheduled checks' results, and the commands that list the omitted ones."""
    if report.scheduled_age_s is not None:
        yield f"the setup and the tuning were checked {format_period(report.scheduled_age_s)} ago"
    elif report.ready:
        yield expand_commands("the setup and the tuning have not been checked on this primary yet (`holdfast check`)")
    for area, count in report.omitted.items():
        yield expand_commands(f"`holdfast check {area}` lists {pluralize(count, 'further finding')}")
