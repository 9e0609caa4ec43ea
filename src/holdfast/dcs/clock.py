"""The clock of one process: what it stamps its entries of the journal with, and what it has seen of others' clocks."""

from __future__ import annotations

import time
from collections.abc import Callable

import structlog

from holdfast.dcs.hlc import MAX_DRIFT_US, is_within_drift, next_timestamp
from holdfast.model.event import HlcTimestamp

log = structlog.get_logger(__name__)


def _wall_us() -> int:
    return time.time_ns() // 1000


class HybridClock:
    """A hybrid logical clock (see `holdfast.dcs.hlc`); ``wall_us`` is Unix time in microseconds."""

    def __init__(self, wall_us: Callable[[], int] = _wall_us, max_drift_us: int = MAX_DRIFT_US) -> None:
        self._wall_us = wall_us
        self._max_drift_us = max_drift_us
        self.last = HlcTimestamp(0)
        """The newest stamp given or seen."""
        self._is_skewed = False

    @property
    def wall_ms(self) -> float:
        """The wall clock: Unix time, milliseconds."""
        return self._wall_us() / 1000

    def tick(self) -> HlcTimestamp:
        """For something that happens, or is sent, now."""
        self.last = next_timestamp(self.last, self._wall_us())
        return self.last

    def observe(self, timestamp: HlcTimestamp) -> None:
        """Something that carried this stamp arrived. One that is too far ahead is not followed; that is logged."""
        wall_us = self._wall_us()
        is_plausible = is_within_drift(timestamp, wall_us, self._max_drift_us)
        if is_plausible:
            self.last = max(self.last, timestamp)
        elif not self._is_skewed:
            log.warning("clock.skewed", ahead_s=round((timestamp.us - wall_us) / 1_000_000))
        self._is_skewed = not is_plausible
