"""The reason and retry delay given for a statement that admission control rejects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

RETRY_MIN_MS: Final = 200
RETRY_MAX_MS: Final = 10_000
"""Bounds of the suggested retry delay, before jitter."""


@dataclass(frozen=True, slots=True)
class AdmissionRejection:
    """A rejected statement. `waiting` is the length of its queue."""

    traffic_class: str
    waiting: int
    waited_ms: int | None
    """None if the statement was rejected immediately because the queue was full."""
    retry_ms: int
    exceeded_quota: str | None = None
    """Description of the exceeded quota, or None if the concurrency limit was the cause."""


def compute_retry_ms(wait_ms: float, jitter: float) -> int:
    """Return the retry delay for an expected wait. `jitter` (0 to 1) scales it by 0.5 to 1.5."""
    return round(min(max(wait_ms, RETRY_MIN_MS), RETRY_MAX_MS) * (0.5 + jitter))
