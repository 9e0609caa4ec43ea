"""Causal ordering by the hybrid logical clock under clock skew."""

from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.hlc import sort_causally

START_US = 1_795_260_000_000_000
DRIFT_MAX_US = 5_000_000
HOSTS = 4


@dataclass
class Host:
    """Host with a skewed wall clock and the set of events that it knows of."""

    offset_us: int
    now_us: list[int]
    clock: HybridClock = field(init=False)
    known: frozenset[int] = frozenset()

    def __post_init__(self) -> None:
        self.clock = HybridClock(lambda: max(0, self.now_us[0] + self.offset_us), DRIFT_MAX_US)


Action = tuple[int, int | None, int, int]

steps = st.lists(
    st.tuples(
        st.integers(0, HOSTS - 1),  # acting host
        st.one_of(st.none(), st.integers(0, HOSTS - 1)),  # recipient of a message, if any
        st.integers(0, 3_000),  # delay in microseconds
        st.integers(-100, 100),  # step of the acting host's wall clock, in microseconds
    ),
    max_size=60,
)


def run(offsets: list[int], actions: list[Action]) -> tuple[list[Event], list[frozenset[int]]]:
    """Return the events in real-time order, and the causes of each."""
    now_us = [START_US]
    hosts = [Host(offset, now_us) for offset in offsets]
    events: list[Event] = []
    causes: list[frozenset[int]] = []
    for actor, recipient, later_us, moved_us in actions:
        now_us[0] += later_us
        host = hosts[actor]
        host.offset_us += moved_us
        timestamp = host.clock.tick()
        events.append(Event(timestamp.ms, f"n{actor}", "test", 1, detail={"i": len(events)}, timestamp=timestamp))
        causes.append(host.known)
        host.known |= {len(events) - 1}
        if recipient is not None:
            hosts[recipient].clock.observe(host.clock.tick())
            hosts[recipient].known |= host.known
    return events, causes


near = st.lists(st.integers(-DRIFT_MAX_US // 4, DRIFT_MAX_US // 4), min_size=HOSTS, max_size=HOSTS)


@settings(deadline=None)
@given(near, steps)
def test_event_sorts_after_its_causes(offsets: list[int], actions: list[Action]) -> None:
    events, causes = run(offsets, actions)
    position = {event.detail["i"]: n for n, event in enumerate(sort_causally(reversed(events)))}
    for i, before in enumerate(causes):
        assert all(position[cause] < position[i] for cause in before)
        assert all(events[cause].sort_key < events[i].sort_key for cause in before)


@settings(deadline=None)
@given(near, steps)
def test_timestamp_never_exceeds_fastest_wall_clock(offsets: list[int], actions: list[Action]) -> None:
    events, _ = run(offsets, actions)
    now_us, highest = START_US, [0] * HOSTS
    moved = list(offsets)
    for event, (actor, _, later_us, moved_us) in zip(events, actions, strict=True):
        now_us += later_us
        moved[actor] += moved_us
        highest[actor] = max(highest[actor], moved[actor])
        assert event.timestamp is not None
        assert event.timestamp.us <= now_us + max(*highest, *moved)
        assert event.timestamp.us >= now_us + moved[actor]


@settings(deadline=None)
@given(st.integers(DRIFT_MAX_US + 10_000, 10**15), steps)
def test_clock_beyond_drift_limit_does_not_advance_others(ahead_us: int, actions: list[Action]) -> None:
    events, _ = run([ahead_us] + [0] * (HOSTS - 1), actions)
    for event in events:
        assert event.timestamp is not None
        assert event.source == "n0" or event.timestamp.us < START_US + 60 * 3_100 + 60 * 100


def test_clock_is_monotonic_when_wall_clock_steps_back() -> None:
    wall = [2_000_000]
    clock = HybridClock(lambda: wall[0])
    first = clock.tick()
    wall[0] = 1_000_000
    assert [clock.tick(), clock.tick()] == [HlcTimestamp(first.us, 1), HlcTimestamp(first.us, 2)]
    wall[0] = 3_000_000
    assert clock.tick() == HlcTimestamp(3_000_000)


def test_timestamp_round_trips_and_rejects_malformed_text() -> None:
    assert HlcTimestamp.parse(str(HlcTimestamp(START_US, 7))) == HlcTimestamp(START_US, 7)
    for wrong in ("", "1", "+1", "1+", "-1+0", "1+x", "1" * 50 + "+0", "\u0661+0"):
        with pytest.raises(StoredStateError, match="hybrid logical clock"):
            HlcTimestamp.parse(wrong)


def test_events_without_timestamp_sort_by_wall_clock() -> None:
    old = [Event(at, "n1", "test", 1) for at in (3.0, 1.0, 2.0)]
    new = Event(0.0, "n2", "test", 1, timestamp=HlcTimestamp(2_500))
    assert [e.time_ms for e in sort_causally([*old, new])] == [1.0, 2.0, 2.5, 3.0]
