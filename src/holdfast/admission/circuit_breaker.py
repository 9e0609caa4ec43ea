"""Whether a server is tried at all: after failures in a row nobody goes there but one probe at a time.

closed     everybody may try; failures in a row are counted
open       nobody may try until the pause is over
half-open  one probe is under way, however many ask; what becomes of it decides

The pattern is that of Nygard (Release It!, 2007). A failure is a time-out or a connection that came to nothing. A
server that answers is alive, whatever it answers.

Pure: every call takes the time, in milliseconds of any steady clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

DOUBLINGS_MAX: Final = 3
"""The pause is doubled with each probe that fails, so many times at most."""


class BreakerState(StrEnum):
    """Who may try a server."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


class AttemptOutcome(StrEnum):
    """What a trial says of the server."""

    ALIVE = "alive"
    """It answered."""
    FAILED = "failed"
    """It did not answer in time, or the connection came to nothing."""
    UNKNOWN = "unknown"
    """The trial was given up before it could tell."""


@dataclass(frozen=True, slots=True)
class BreakerLimits:
    """``failures_max`` in a row open it, 0: never. ``open_ms`` is the first pause. A probe that is not settled after
    ``probe_ms`` does not keep others from probing any more."""

    failures_max: int
    open_ms: float
    probe_ms: float


@dataclass(slots=True, eq=False)
class BreakerAttempt:
    """Leave to try a server, to be settled in any case."""

    generation: int
    expires_ms: float | None = None
    """Of a probe."""


class CircuitBreaker:
    """The breaker of one server."""

    def __init__(self, limits: BreakerLimits) -> None:
        self.limits = limits
        self.state = BreakerState.CLOSED
        self.failures = 0
        """In a row, while it is closed; then those that opened it and the probes that failed."""
        self.opened_ms = 0.0
        """When it was opened, unless it is closed."""
        self._next_probe_ms = 0.0
        self._backoff_exponent = 0
        self._probe: BreakerAttempt | None = None
        self._generation = 0

    def allows_attempt(self, now_ms: float) -> bool:
        """Whether `ask` would say yes."""
        if self.state is BreakerState.CLOSED:
            return True
        probe = self._probe
        if probe is not None:
            return probe.expires_ms is not None and now_ms >= probe.expires_ms
        return now_ms >= self._next_probe_ms

    def try_acquire(self, now_ms: float) -> BreakerAttempt | None:
        """Leave to try the server now; None: not now."""
        if not self.allows_attempt(now_ms):
            return None
        if self.state is BreakerState.CLOSED:
            return BreakerAttempt(self._generation)
        self.state = BreakerState.HALF_OPEN
        self._probe = BreakerAttempt(self._generation, now_ms + self.limits.probe_ms)
        return self._probe

    def record_outcome(self, attempt: BreakerAttempt, outcome: AttemptOutcome, now_ms: float) -> None:
        """What became of a trial. A failure counts if nothing has been learnt since the trial began."""
        if outcome is AttemptOutcome.ALIVE:
            self._close()
        elif attempt is self._probe:
            self._probe, self.state = None, BreakerState.OPEN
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
        """Something was heard of the server: the next one who asks may probe."""
        self._next_probe_ms = min(self._next_probe_ms, now_ms)

    def set_limits(self, limits: BreakerLimits) -> None:
        """Other limits are in force."""
        self.limits = limits
        if limits.failures_max == 0 and self.state is not BreakerState.CLOSED:
            self._close()

    def _open(self, now_ms: float) -> None:
        self.state, self.opened_ms = BreakerState.OPEN, now_ms
        self._generation += 1
        self._back_off(now_ms)

    def _back_off(self, now_ms: float) -> None:
        self._next_probe_ms = now_ms + self.limits.open_ms * (1 << self._backoff_exponent)
        self._backoff_exponent = min(self._backoff_exponent + 1, DOUBLINGS_MAX)

    def _close(self) -> None:
        self.failures = self._backoff_exponent = 0
        if self.state is not BreakerState.CLOSED:
            self.state, self._probe = BreakerState.CLOSED, None
            self._generation += 1
