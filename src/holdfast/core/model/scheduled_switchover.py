"""DCS record of a scheduled switchover, which the primary's agent starts when it is due."""

from dataclasses import dataclass

from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.json_record import StrictRecord


@dataclass(frozen=True, slots=True)
class PlannedSwitchover(StrictRecord):
    """Target (None for the best standby at that time) and start time in Unix milliseconds."""

    target: NodeName | None
    at_ms: int
    force: bool = False
    """The contents of unlogged tables may be lost."""
    lose_slots: bool = False
    """The logical slots that are not ready on the target may be lost."""
    drain: DrainOptions = DEFAULT_DRAIN
