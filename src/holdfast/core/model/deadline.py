"""The rules that tell a slow operation from one that has stopped (docs/internals/waiting.md).

All times are seconds on one monotonic clock. `holdfast.system.waiting` supplies the clock and the measurements.
"""

from enum import Enum
from typing import Final

# These are not in `timeouts`, whose import of pydantic would delay the start of the lease watchdog.
MAX_TIMEOUT_PERIODS: Final = 16
"""Multiple of its timeout for which a request may wait for a process that is slow but alive."""
POLL_RANGE_S: Final = (0.05, 0.5)
"""Bounds of the interval at which a wait polls its condition, unless clients are held meanwhile."""
_HEADROOM: Final = 2
_ROUNDING_S: Final = 1e-6
_POLL_FRACTION: Final = 0.2


class WaitOutcome(Enum):
    """The end of a wait. Only `DONE` is true."""

    DONE = "done"
    STALLED = "stalled"
    """The operation had its whole timeout to run, and gave no sign of progress."""
    UNKNOWN = "unknown"
    """A limit ended the wait, although the operation may only be slow."""

    def __bool__(self) -> bool:
        return self is WaitOutcome.DONE


class Deadline:
    """A timeout that counts only the time in which an operation could run, and begins again when it advances."""

    def __init__(self, timeout_s: float, max_factor: float, now_s: float) -> None:
        """Without progress, the deadline passes after ``max_factor`` times ``timeout_s`` in any case."""
        self._timeout_s = timeout_s
        self._limit_s = max_factor * timeout_s
        self.remaining_s = timeout_s
        self.started_s = now_s

    def restart(self, now_s: float) -> None:
        """Grant the whole time again."""
        self.remaining_s = self._timeout_s
        self.started_s = now_s

    def count(self, usable_s: float, now_s: float) -> None:
        """Record that the operation could run for ``usable_s`` since the last call."""
        self.remaining_s -= min(usable_s, now_s - self.started_s)

    def decide(self, now_s: float, resolution_s: float = _ROUNDING_S) -> WaitOutcome | None:
        """Return why the wait must end, or None. A rest of up to ``resolution_s`` is not waited for."""
        if self.remaining_s <= resolution_s:
            return WaitOutcome.STALLED
        if now_s - self.started_s >= self._limit_s - _ROUNDING_S:
            return WaitOutcome.UNKNOWN
        return None


def compute_slowdown(waiting_share: float, max_factor: float) -> float:
    """Return the factor by which a `Deadline` is late if ``waiting_share`` of the time is not usable."""
    return 1 / max(1 - waiting_share, 1 / max_factor)


def choose_poll_interval_s(waited_s: float, min_s: float, max_s: float) -> float:
    """Return a pause that adds little to a short wait, and causes few polls in a long one."""
    return min(max(_POLL_FRACTION * waited_s, min_s), max_s)


class Backoff:
    """The timeout of the next attempt, or the delay before it, which doubles after a failure (compare RFC 6298, 5.5).

    ``current_s`` stays between ``base_s`` and ``max_factor`` times that. It shrinks again when responses are fast, so
    that the first failure of a responsive peer is noticed after ``base_s``.
    """

    def __init__(self, base_s: float, max_factor: float = 8) -> None:
        self._base_s = base_s
        self._max_s = base_s * max_factor
        self.current_s = base_s

    def record_timeout(self, allowed_s: float) -> None:
        """Note that ``allowed_s`` was not enough. Concurrent attempts double the time only once."""
        self.current_s = min(max(self.current_s, 2 * allowed_s), self._max_s)

    def record_response(self, duration_s: float) -> None:
        """Note that an attempt got a response after ``duration_s``."""
        needed_s = max(self._base_s, _HEADROOM * duration_s, self.current_s / 2)
        self.current_s = min(needed_s, self._max_s)

    def reset(self) -> None:
        self.current_s = self._base_s
