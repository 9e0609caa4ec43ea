"""Metrics of the first response, which every agent serves."""

from typing import Final

from holdfast.api.monitoring.exposition import Metric, Samples
from holdfast.features.monitoring.response.types import NodeEvidence


def _sample_restriction(evidence: NodeEvidence) -> Samples:
    is_delaying = any(rule.endswith(".delay-writes") for rule in evidence.actions)
    return [(2 if "disk.reject-writes" in evidence.actions else int(is_delaying),)]


RESPONSE_METRICS: Final[tuple[Metric[NodeEvidence], ...]] = (
    Metric(
        "holdfast_node_disk_full_in_seconds",
        "Forecast time until the `data` or a separate `wal` volume has no bytes or no inodes left. It is present only "
        "while the volume fills steadily.",
        ("volume",),
        lambda evidence: [(volume.name, volume.full_in_s) for volume in evidence.volumes],
    ),
    Metric(
        "holdfast_node_write_restriction",
        "1 if the primary asks the proxies to delay writes, 2 if it asks them to reject writes, and otherwise 0.",
        (),
        _sample_restriction,
    ),
)
