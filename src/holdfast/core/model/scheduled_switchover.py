"""DCS record of a scheduled switchover, which the primary's agent starts when it is due."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.compatibility import AddedIn
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.json_record import StrictRecord, get_adapter


@dataclass(frozen=True, slots=True)
class PlannedSwitchover(StrictRecord):
    """Target (None for the best standby at that time) and start time in Unix milliseconds."""

    target: NodeName | None
    at_ms: int
    force: bool = False
    """The contents of unlogged tables may be lost."""
    lose_slots: bool = False
    """The logical slots that are not ready on the target may be lost."""
    drain: Annotated[DrainOptions, AddedIn("0.3.0")] = DEFAULT_DRAIN

    def to_json(self) -> bytes:
        """Omit the defaults, so that agents that predate a field can read the record."""
        return get_adapter(type(self)).dump_json(self, exclude_defaults=True)
