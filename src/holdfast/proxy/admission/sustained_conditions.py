"""Detection of sustained pool and queue pressure from one sample per second. Short bursts are ignored."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.server_activity import WINDOW_SAMPLES

REJECTION_WINDOW_SAMPLES: Final = 60

NEARLY_FULL_PERCENT: Final = 70
RECOVERED_PERCENT: Final = 60
"""A pool counts as nearly full until its utilization falls below this value (hysteresis)."""


def _create_window(count: int) -> deque[int]:
    return deque(maxlen=count)


@dataclass(slots=True)
class PoolUtilization:
    """Recent utilization of one connection pool."""

    is_nearly_full: bool = False
    _percents: deque[int] = field(default_factory=lambda: _create_window(WINDOW_SAMPLES))

    @property
    def percent(self) -> int:
        """Mean utilization over the window, or 0 until the window is full."""
        return sum(self._percents) // WINDOW_SAMPLES if len(self._percents) == WINDOW_SAMPLES else 0

    def sample(self, in_use: int, capacity: int) -> bool:
        """Add a sample, and return whether `is_nearly_full` changed. A pool without capacity counts as full."""
        self._percents.append(100 * in_use // capacity if capacity else 100)
        was_nearly_full = self.is_nearly_full
        self.is_nearly_full = self.percent >= (RECOVERED_PERCENT if was_nearly_full else NEARLY_FULL_PERCENT)
        return self.is_nearly_full is not was_nearly_full


@dataclass(slots=True)
class QueuePressure:
    """Recent queueing and rejections at one concurrency limiter."""

    _waiting: deque[int] = field(default_factory=lambda: _create_window(WINDOW_SAMPLES))
    _rejected: deque[int] = field(default_factory=lambda: _create_window(REJECTION_WINDOW_SAMPLES + 1))

    def sample(self, waiting: int, rejected: int) -> None:
        """Add the current queue length and the cumulative number of rejections."""
        self._waiting.append(waiting)
        self._rejected.append(rejected)

    @property
    def waiting(self) -> int:
        """The minimum queue length over the window."""
        return min(self._waiting) if len(self._waiting) == WINDOW_SAMPLES else 0

    @property
    def rejected(self) -> int:
        """The number of rejections in the last minute."""
        return max(0, self._rejected[-1] - self._rejected[0]) if self._rejected else 0
