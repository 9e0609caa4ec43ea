"""Operator requests that control the admission ramp of all proxies through the DCS, and its progress."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.core.model.formatting import format_duration
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.proxy_status import RampStatus, ShedStatus

RULES: Final = {
    "ramp.end": "the operator or the policy ended the ramp",
    "ramp.faster": "the operator requested the next step",
    "ramp.hold": "the operator paused the ramp at this step",
    "ramp.step-back": "statements are queued and much slower than the baseline, with no gain in throughput: step back",
    "ramp.saturated": "replication waits, I/O waits or cache misses rose since the last step: step back, once for each",
    "ramp.early": "latency is near the baseline, or no statement is queued: advance early",
    "ramp.time": "the step has used its part of the ramp window: advance",
    "ramp.stay": "no other rule applies: stay at this step",
}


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


def format_progress(status: RampStatus | ShedStatus) -> str:
    """Return text such as ``1 min 5 s of at least 5 min 0 s``."""
    minimum_ms = 1000 * status.get("min_duration_s", 0)
    return f"{format_duration(status['since_ms'])} of at least {format_duration(minimum_ms)}"
