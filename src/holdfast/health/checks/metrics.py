"""Metrics of the cluster's findings, which the primary's agent serves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from holdfast.api.monitoring.exposition import Metric, Samples
from holdfast.core.model.findings import Finding


def _count(findings: Sequence[Finding]) -> Samples:
    counts = Counter((finding.code, finding.severity.value, finding.area.value) for finding in findings)
    return [(*labels, count) for labels, count in counts.items()]


FINDING_METRICS: Final[tuple[Metric[Sequence[Finding]], ...]] = (
    Metric(
        "holdfast_cluster_findings",
        "The findings that `holdfast check` lists, collected once a minute by the primary or a standby region's relay.",
        ("code", "severity", "area"),
        _count,
    ),
)
