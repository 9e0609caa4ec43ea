"""The codes of the findings that only this feature reports."""

from typing import Final

from holdfast.core.model.finding_codes import Area, CodeGroup

GROUPS: Final = (
    CodeGroup(
        1400,
        "long_query identical_queries full_scan",
        Area.NOW,
        "runbooks/findings.md",
        "Find the statements with `holdfast traffic activity`, and examine them with EXPLAIN.",
    ),
    CodeGroup(
        2500,
        "game_day region_promoted primary_degraded",
        Area.NOW,
        "runbooks/findings.md",
        "See `holdfast incident events` for that time.",
    ),
)
