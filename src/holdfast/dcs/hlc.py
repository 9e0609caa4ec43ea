"""Hybrid logical clocks, which order an event after its causes despite clock skew.

See Kulkarni et al., "Logical Physical Clocks and Consistent Snapshots in Globally Distributed Databases" (OPODIS 2014).
"""

from collections.abc import Iterable

from holdfast.core.model.event import Event, HlcTimestamp

MAX_DRIFT_US = 24 * 3600 * 1_000_000
"""Timestamps further ahead are ignored, so that one wrong clock cannot advance all others."""


def next_timestamp(last: HlcTimestamp, wall_us: int) -> HlcTimestamp:
    """Return a timestamp later than ``last``, using the wall clock if that is later."""
    return HlcTimestamp(wall_us) if wall_us > last.us else HlcTimestamp(last.us, last.counter + 1)


def is_within_drift(seen: HlcTimestamp, wall_us: int, max_drift_us: int = MAX_DRIFT_US) -> bool:
    return seen.us - wall_us <= max_drift_us


def sort_causally(events: Iterable[Event]) -> list[Event]:
    """Sort events so that causes precede effects. A writer's events with equal timestamps keep their order."""
    return sorted(events, key=lambda e: (e.sort_key, e.source))
