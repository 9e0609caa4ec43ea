"""What is said to whom the gate does not let in."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

RETRY_MIN_MS: Final = 200
RETRY_MAX_MS: Final = 10_000
"""Between which bounds a refused client is told to come back, before jitter."""


@dataclass(frozen=True, slots=True)
class AdmissionRejection:
    """Why a statement is not let in, and when to come back."""

    traffic_class: str
    waiting: int
    waited_ms: int | None
    """None: it did not wait, because too many did."""
    retry_ms: int
    exceeded_quota: str | None = None
    """The quota that is used up, in words; None: it is the database that is busy."""


def compute_retry_ms(wait_ms: float, jitter: float) -> int:
    """When to come back, of one who would have to wait for so long; spread from 0.5 to 1.5 times."""
    return round(min(max(wait_ms, RETRY_MIN_MS), RETRY_MAX_MS) * (0.5 + jitter))
