"""Gradual readmission of a quarantined query.

The query first runs alone. Its concurrency limit doubles each time that `limit` executions complete about as fast as it
did alone. Probation ends when the limit exceeds the query's concurrency at the time of the crash.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.proxy.admission.ramp import DEGRADED_FACTOR, MIN_CONCURRENCY, SLACK_MS

STEP_MIN_MS: Final = 500
"""Minimum duration of a step, because a crash may occur shortly after the statement completes."""
SUSPENSION_MS: Final = 5000
"""Time without executions after a crash or a termination, in which a failover ends or the agent's evidence arrives."""


@dataclass(slots=True)
class Probation:
    """The probation of one query at one proxy. Times are milliseconds of a monotonic clock."""

    sessions: int
    """Number of sessions that were running the query at the time of the crash."""
    step_started_ms: float
    limit: int = 1
    in_flight: int = 0
    completed: int = 0
    """Consecutive normal completions in this step."""
    solo_duration_ms: float | None = None
    """Duration of the fastest execution that ran alone."""
    suspended_until_ms: float | None = None
    share: int | None = None
    """In one of several workers, the part of `limit` that it has been granted."""

    @property
    def has_capacity(self) -> bool:
        limit = self.limit if self.share is None else min(self.limit, self.share)
        return self.suspended_until_ms is None and self.in_flight < limit

    def suspend(self, now_ms: float) -> None:
        self.suspended_until_ms = now_ms + SUSPENSION_MS

    def extend_suspension(self, now_ms: float) -> None:
        if self.suspended_until_ms is not None:
            self.suspend(now_ms)

    def resume_if_due(self, now_ms: float) -> None:
        if self.suspended_until_ms is not None and now_ms >= self.suspended_until_ms:
            self.suspended_until_ms = None

    def admit(self) -> None:
        self.in_flight += 1

    def release(self) -> None:
        """End an execution that does not count: it failed, was canceled, or lost its server."""
        self.in_flight -= 1

    def complete(self, duration_ms: float, now_ms: float) -> bool:
        """Record a successful execution, and return whether the query has passed probation."""
        self.in_flight -= 1
        if self.limit == 1 and (self.solo_duration_ms is None or duration_ms < self.solo_duration_ms):
            self.solo_duration_ms = duration_ms
        if self.solo_duration_ms is not None and duration_ms > DEGRADED_FACTOR * (self.solo_duration_ms + SLACK_MS):
            self.completed = 0
            return False
        self.completed += 1
        if self.completed < self.limit or now_ms - self.step_started_ms < STEP_MIN_MS:
            return False
        self.limit = 2 * self.limit
        self.completed = 0
        self.step_started_ms = now_ms
        return self.limit > max(MIN_CONCURRENCY, self.sessions)
