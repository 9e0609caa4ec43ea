"""The summary of the findings that ``holdfast status`` and ``holdfast check`` share."""

from collections import Counter
from collections.abc import Sequence

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import pluralize


def format_counts(findings: Sequence[Finding]) -> str:
    """Return the number of findings of each severity, such as "1 alarm, 2 warnings"."""
    counts = Counter(finding.severity for finding in findings)
    adjectives = Severity.UNKNOWN, Severity.PASSED
    return ", ".join(f"{counts[s]} {s}" if s in adjectives else pluralize(counts[s], s) for s in Severity if counts[s])
