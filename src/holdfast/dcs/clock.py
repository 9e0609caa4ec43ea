"""The hybrid logical clock of a process, which timestamps its events."""

import time
from collections.abc import Callable

import structlog

from holdfast.core.model.event import HlcTimestamp
from holdfast.dcs.hlc import MAX_DRIFT_US, is_within_drift, next_timestamp

log = structlog.get_logger(__name__)


def _wall_us() -> int:
    return time.time_ns() // 1000


class HybridClock:
    """A clock as described in `holdfast.dcs.hlc`; ``wall_us`` returns Unix microseconds."""

    def __init__(self, wall_us: Callable[[], int] = _wall_us, max_drift_us: int = MAX_DRIFT_US) -> None:
        self._wall_us = wall_us
        self._max_drift_us = max_drift_us
        self.last = HlcTimestamp(0)
        self._is_skewed = False

    @property
    def wall_ms(self) -> float:
        return self._wall_us() / 1000

    def tick(self) -> HlcTimestamp:
        """Return a timestamp for a local event or an outgoing message."""
        self.last = next_timestamp(self.last, self._wall_us())
        return self.last

    def observe(self, timestamp: HlcTimestamp) -> None:
        """Advance to a received timestamp. One that is too far ahead is logged and ignored."""
        wall_us = self._wall_us()
        is_plausible = is_within_drift(timestamp, wall_us, self._max_drift_us)
        if is_plausible:
            self.last = max(self.last, timestamp)
        elif not self._is_skewed:
            log.warning("clock.skewed", ahead_s=round((timestamp.us - wall_us) / 1_000_000))
        self._is_skewed = not is_plausible
