"""How a suspect is let in on trial at one proxy: alone first, then with others, until it is seen to do no harm.

A step is over when as many as it lets in have run to their ends, each about as fast as the first did alone, and it has
lasted for a while. Each step lets in twice as many as the one before. When more are let in than were in flight when the
primary was lost, the suspect is harmless.

Pure: every call takes the time, in milliseconds of any steady clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.admission.ramp import DEGRADED_FACTOR, MIN_CONCURRENCY, SLACK_MS

STEP_MIN_MS: Final = 500
"""A step lasts so long at least: the harm may show a little after the statement's end."""


@dataclass(slots=True)
class Probation:
    """One suspect at one proxy."""

    sessions: int
    """In which it was in flight when the primary was lost."""
    step_started_ms: float
    """When this step began."""
    limit: int = 1
    in_flight: int = 0
    completed: int = 0
    """Ran to their ends in this step, with no harm."""
    solo_duration_ms: float | None = None
    """How long the quickest of those took that ran alone."""

    @property
    def has_capacity(self) -> bool:
        """Whether one more may go in."""
        return self.in_flight < self.limit

    def admit(self) -> None:
        """One goes in."""
        self.in_flight += 1

    def release(self) -> None:
        """One is out that proves nothing: it failed, was cancelled, or its server was lost."""
        self.in_flight -= 1

    def complete(self, duration_ms: float, now_ms: float) -> bool:
        """One ran to its end; whether the suspect is harmless by that."""
        self.in_flight -= 1
        if self.limit == 1 and (self.solo_duration_ms is None or duration_ms < self.solo_duration_ms):
            self.solo_duration_ms = duration_ms
        if self.solo_duration_ms is not None and duration_ms > DEGRADED_FACTOR * (self.solo_duration_ms + SLACK_MS):
            self.completed = 0
            return False
        self.completed += 1
        if self.completed < self.limit or now_ms - self.step_started_ms < STEP_MIN_MS:
            return False
        self.limit, self.completed, self.step_started_ms = 2 * self.limit, 0, now_ms
        return self.limit > max(MIN_CONCURRENCY, self.sessions)
