"""The results of the scheduled checks."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.findings import Finding
from holdfast.core.model.json_record import JsonRecord

SCHEDULED_CHECKS_PATH: Final = "/checks"


@dataclass(frozen=True, slots=True)
class ScheduledResults(JsonRecord):
    """The last results of the setup and tuning checks."""

    findings: tuple[Finding, ...] = ()
    omitted: Mapping[str, int] = field(default_factory=dict)
    """By area, the number of results that only its own command lists."""
    age_s: float | None = None
    """None if the checks have not run."""
    is_running: bool = False
    """True if the request has asked for a run, which has not ended in time."""
