"""The codes of the findings that only this feature reports."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import SERVICE_FAILURE, Area, CodeGroup

GROUPS: Final = (
    replace(SERVICE_FAILURE, rank=1620, codes="slot_lost"),
    CodeGroup(
        3100,
        "consumer_direct",
        Area.SETUP,
        "admin/cdc.md",
        "Let the consumer use a replication connection to a proxy's read-write port (`holdfast status --verbose`).",
    ),
    CodeGroup(
        3200,
        "consumer_stalled slot_not_ready",
        Area.SETUP,
        "admin/cdc.md",
        "See `holdfast status slots`, and make the consumer catch up.",
    ),
)
