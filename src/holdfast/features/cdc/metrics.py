"""Metrics of the logical slots, which the primary's agent serves."""

from collections.abc import Mapping
from typing import Final

from holdfast.api.monitoring.exposition import Metric, ms_to_seconds

SLOT_METRICS: Final[tuple[Metric[Mapping[str, int]], ...]] = (
    Metric(
        "holdfast_slot_unconfirmed_seconds",
        "Time since the consumer of a logical slot confirmed a new position, or since this agent first saw the slot.",
        ("slot",),
        lambda unconfirmed_ms: [(slot, ms_to_seconds(time_ms)) for slot, time_ms in unconfirmed_ms.items()],
    ),
)
