"""Whatever the shares, the limit and the past: no class stays above its share, and none starves."""

from __future__ import annotations

from collections.abc import Iterable

from hypothesis import example, given, settings
from hypothesis import strategies as st

from holdfast.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.config.traffic_classes import TrafficClass

SHARES = st.lists(st.integers(1, 100), min_size=2, max_size=4)
PAST = st.lists(st.tuples(st.sets(st.integers(0, 3), min_size=1), st.integers(0, 300)), max_size=4)
"""Who wanted in, for so many statements."""
Past = list[tuple[set[int], int]]


class Crowded:
    """A gate before which some classes always have more to do."""

    def __init__(self, shares: list[int], limit: int, past: Past) -> None:
        self.shares = {str(number): share for number, share in enumerate(shares)}
        self.gate = ConcurrencyLimiter({name: TrafficClass(weight=share) for name, share in self.shares.items()})
        self.gate.limit = limit
        self.inside: list[Permit] = []
        for numbers, statements in past:
            self.wanted_by({str(number % len(shares)) for number in numbers})
            for _ in range(statements):
                self.end()
        self.wanted_by(self.shares)

    def wanted_by(self, names: Iterable[str]) -> None:
        for line in (line for name, line in self.gate.queues.items() if name not in names):
            for permit in list(line.waiting):
                self.gate.cancel_wait(permit)
        for name in sorted(names):
            self._ask(name)

    def end(self, which: int = 0) -> str:
        """A statement ends, the eldest unless said; returns whose comes next."""
        self.gate.complete(self.inside.pop(which % len(self.inside)), 0)
        (permit,) = self.gate.admit_waiting(0)
        self.inside.append(permit)
        self._ask(permit.traffic_class)
        return permit.traffic_class

    def _ask(self, name: str) -> None:
        while self.gate.try_admit(permit := Permit(name), 0):
            self.inside.append(permit)
        assert self.gate.enqueue(permit, 0, 0.5) is None


@given(SHARES, st.integers(1, 40), PAST, st.lists(st.integers(0, 40), min_size=1, max_size=100))
@settings(deadline=None)
def test_no_class_stays_above_its_share(shares: list[int], limit: int, past: Past, ends: list[int]) -> None:
    """Once those have ended that were inside, by less than one place: whichever statements end first."""
    crowded = Crowded(shares, limit, past)
    for _ in range(limit):
        crowded.end()
    for which in ends:
        crowded.end(which)
        for name, share in crowded.shares.items():
            assert crowded.gate.queues[name].in_flight < limit * share / sum(shares) + 1


@given(SHARES, st.integers(1, 6), PAST)
@example([1, 17, 1, 1], 3, [({0, 1}, 0)])
@example([60, 30], 1, [({0}, 300), ({1}, 1)])
@settings(deadline=None)
def test_no_class_starves(shares: list[int], limit: int, past: Past) -> None:
    """How long one waits follows from the shares alone, not from how much it had when nobody else wanted any."""
    crowded = Crowded(shares, limit, past)
    waited = dict.fromkeys(crowded.shares, 0)
    for _ in range(1000):
        waited = {name: count + 1 for name, count in waited.items()} | {crowded.end(): 0}
        for name, share in crowded.shares.items():
            assert waited[name] <= 2 * (sum(shares) / share + len(shares)) + limit
