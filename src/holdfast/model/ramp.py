"""What a person says of a ramp: kept in the store, where every proxy hears it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from holdfast.model.json_record import JsonRecord


class RampAction(StrEnum):
    """How the ramp is to go on."""

    HOLD = "hold"
    """Stay at this step."""
    RESUME = "resume"
    """Go on by the rules."""
    FASTER = "faster"
    """Take the next step now."""
    END = "end"
    """Let everybody in."""


@dataclass(frozen=True, slots=True)
class RampRequest(JsonRecord):
    """An order, for the ramps of one epoch."""

    epoch: int
    action: RampAction
