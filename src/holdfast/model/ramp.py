"""Operator requests that control the admission ramp of all proxies through the DCS."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from holdfast.model.json_record import JsonRecord


class RampAction(StrEnum):
    """Change to a running ramp."""

    HOLD = "hold"
    RESUME = "resume"
    FASTER = "faster"
    END = "end"


@dataclass(frozen=True, slots=True)
class RampRequest(JsonRecord):
    """A request that applies to the ramps of one epoch."""

    epoch: int
    action: RampAction
