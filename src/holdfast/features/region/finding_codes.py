"""The codes of the findings that only this feature reports."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import CONFIGURATION, DURABILITY, Area, CodeGroup

GROUPS: Final = (
    CodeGroup(
        400,
        "region_fenced region_promotion_pending region_diverged region_unpaired region_unreachable "
        "region_slot_lost region_not_streaming region_lag",
        Area.NOW,
        "runbooks/findings.md",
        "Run `holdfast region status` in both regions.",
    ),
    replace(DURABILITY, rank=2610, codes="region_asynchronous"),
    replace(CONFIGURATION, rank=2710, codes="config_not_copied"),
)
