"""Metrics of the cluster's findings, which the primary's agent serves."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from holdfast.api.monitoring.exposition import Metric, Samples
from holdfast.core.model.components import LossForecast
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
TOLERANCE_METRICS: Final[tuple[Metric[Sequence[LossForecast]], ...]] = (
    Metric(
        "holdfast_cluster_loss_tolerated",
        "1 if clients could write after the loss of this host or zone, collected once a minute by the primary.",
        ("scope", "name"),
        lambda losses: [(loss.scope, loss.name, int(not loss.problems)) for loss in losses],
    ),
)
