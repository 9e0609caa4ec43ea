"""What has been so for some seconds, by one look a second: what is over before a person could read it is not told."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

WINDOW_SAMPLES: Final = 10
"""What was so at all of these, or in their mean, is not just a moment."""
REJECTION_WINDOW_SAMPLES: Final = 60
"""Refusals are told for a minute."""

NEARLY_FULL_PERCENT: Final = 70
"""From here on a pool is nearly full; a burst, or a server that is slower for a while, fills it."""
RECOVERED_PERCENT: Final = 60
"""Below it is not any more; what lies between them changes nothing."""


def _create_window(count: int) -> deque[int]:
    return deque(maxlen=count)


@dataclass(slots=True)
class PoolUtilization:
    """How much of a pool's connections was in use."""

    is_nearly_full: bool = False
    _percents: deque[int] = field(default_factory=lambda: _create_window(WINDOW_SAMPLES))

    @property
    def percent(self) -> int:
        """The mean of the last looks; 0 before there were enough."""
        return sum(self._percents) // WINDOW_SAMPLES if len(self._percents) == WINDOW_SAMPLES else 0

    def sample(self, in_use: int, capacity: int) -> bool:
        """Whether `is_nearly_full` is another now; without places everybody waits."""
        self._percents.append(100 * in_use // capacity if capacity else 100)
        was_nearly_full = self.is_nearly_full
        self.is_nearly_full = self.percent >= (RECOVERED_PERCENT if was_nearly_full else NEARLY_FULL_PERCENT)
        return self.is_nearly_full is not was_nearly_full


@dataclass(slots=True)
class QueuePressure:
    """Who waited at a gate, and was refused there."""

    _waiting: deque[int] = field(default_factory=lambda: _create_window(WINDOW_SAMPLES))
    _rejected: deque[int] = field(default_factory=lambda: _create_window(REJECTION_WINDOW_SAMPLES + 1))

    def sample(self, waiting: int, rejected: int) -> None:
        """So many wait, and so many have been refused since the start."""
        self._waiting.append(waiting)
        self._rejected.append(rejected)

    @property
    def waiting(self) -> int:
        """How many waited at each look, at least; not who: others may have come in their place."""
        return min(self._waiting) if len(self._waiting) == WINDOW_SAMPLES else 0

    @property
    def rejected(self) -> int:
        """In the last minute."""
        return max(0, self._rejected[-1] - self._rejected[0]) if self._rejected else 0
