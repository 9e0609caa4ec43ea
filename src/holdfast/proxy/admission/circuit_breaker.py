"""Circuit breaker for connections to one server (Nygard, Release It!, 2007).

Consecutive timeouts or connection failures open the breaker. After a pause, it becomes half-open and allows one probe.
Any response, including an error, closes it. Times are milliseconds of a monotonic clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

DOUBLINGS_MAX: Final = 3
"""Maximum number of times that failed probes double the pause."""


class BreakerState(StrEnum):
    """Closed allows all attempts, open none, and half-open a single probe."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


class AttemptOutcome(StrEnum):
    """The result of an attempt to contact the server."""

    ALIVE = "alive"
    FAILED = "failed"
    """The attempt timed out, or the connection failed."""
    UNKNOWN = "unknown"
    """The caller gave up on the connection attempt, which says nothing about the server."""


@dataclass(frozen=True, slots=True)
class BreakerLimits:
    """Circuit breaker settings."""

    failures_max: int
    """Consecutive failures that open the breaker; 0 disables it."""
    open_ms: float
    """The initial pause."""
    probe_ms: float
    """Time after which an unfinished probe no longer blocks another."""


@dataclass(slots=True, eq=False)
class BreakerAttempt:
    """Permission to contact the server. It must always be passed to `record_outcome`."""

    generation: int
    expires_ms: float | None = None
    """Set only for a probe."""


class CircuitBreaker:
    """The circuit breaker of one server."""

    def __init__(self, limits: BreakerLimits) -> None:
        self.limits = limits
        self.state = BreakerState.CLOSED
        self.failures = 0
        """Consecutive failures, including failed probes."""
        self.opened_ms = 0.0
        self._next_probe_ms = 0.0
        self._backoff_exponent = 0
        self._probe: BreakerAttempt | None = None
        self._generation = 0

    def allows_attempt(self, now_ms: float) -> bool:
        if self.state is BreakerState.CLOSED:
            return True
        probe = self._probe
        if probe is not None:
            return probe.expires_ms is not None and now_ms >= probe.expires_ms
        return now_ms >= self._next_probe_ms

    def try_acquire(self, now_ms: float) -> BreakerAttempt | None:
        """Return permission to contact the server, or None if the breaker forbids it."""
        if not self.allows_attempt(now_ms):
            return None
        if self.state is BreakerState.CLOSED:
            return BreakerAttempt(self._generation)
        self.state = BreakerState.HALF_OPEN
        self._probe = BreakerAttempt(self._generation, now_ms + self.limits.probe_ms)
        return self._probe

    def record_outcome(self, attempt: BreakerAttempt, outcome: AttemptOutcome, now_ms: float) -> None:
        """Record the result of an attempt. A failure is ignored if the breaker changed state since it began."""
        if outcome is AttemptOutcome.ALIVE:
            self._close()
        elif attempt is self._probe:
            self._probe = None
            self.state = BreakerState.OPEN
            if outcome is AttemptOutcome.FAILED:
                self.failures += 1
                self._back_off(now_ms)
            else:
                self._next_probe_ms = now_ms
        elif (
            outcome is AttemptOutcome.FAILED
            and self.state is BreakerState.CLOSED
            and attempt.generation == self._generation
        ):
            self.failures += 1
            if 0 < self.limits.failures_max <= self.failures:
                self._open(now_ms)

    def allow_probe(self, now_ms: float) -> None:
        """End the current pause, because there is other evidence that the server is alive."""
        self._next_probe_ms = min(self._next_probe_ms, now_ms)

    def set_limits(self, limits: BreakerLimits) -> None:
        self.limits = limits
        if limits.failures_max == 0 and self.state is not BreakerState.CLOSED:
            self._close()

    def _open(self, now_ms: float) -> None:
        self.state = BreakerState.OPEN
        self.opened_ms = now_ms
        self._generation += 1
        self._back_off(now_ms)

    def _back_off(self, now_ms: float) -> None:
        self._next_probe_ms = now_ms + self.limits.open_ms * (1 << self._backoff_exponent)
        self._backoff_exponent = min(self._backoff_exponent + 1, DOUBLINGS_MAX)

    def _close(self) -> None:
        self.failures = self._backoff_exponent = 0
        if self.state is not BreakerState.CLOSED:
            self.state = BreakerState.CLOSED
            self._probe = None
            self._generation += 1
