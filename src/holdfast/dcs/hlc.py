"""Hybrid logical clocks: an event that was caused by another one comes after it, whatever the hosts' clocks say.

Kulkarni, Demirbas, Madappa, Avva, Leone: "Logical Physical Clocks and Consistent Snapshots in Globally Distributed
Databases" (OPODIS 2014). Each host keeps the newest stamp that it gave or saw. It gives the wall clock's time if that
is newer, else the same time with a higher count. What it sends carries its newest stamp; who receives it remembers
the newer one.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast.model.event import Event, HlcTimestamp

MAX_DRIFT_US = 24 * 3600 * 1_000_000
"""A stamp further ahead of the own wall clock is not believed, or one host in the year 2100 took everybody there."""


def next_timestamp(last: HlcTimestamp, wall_us: int) -> HlcTimestamp:
    """For something that happens now: later than ``last``, at the wall clock's time if that is later, too."""
    return HlcTimestamp(wall_us) if wall_us > last.us else HlcTimestamp(last.us, last.counter + 1)


def is_within_drift(seen: HlcTimestamp, wall_us: int, max_drift_us: int = MAX_DRIFT_US) -> bool:
    """Whether a stamp from elsewhere is near enough to the own wall clock to be followed."""
    return seen.us - wall_us <= max_drift_us


def sort_causally(events: Iterable[Event]) -> list[Event]:
    """Entries of all writers, causes before what they led to; of the same time, each writer's in its own order."""
    return sorted(events, key=lambda e: (e.sort_key, e.source, e.link.number if e.link is not None else 0))
