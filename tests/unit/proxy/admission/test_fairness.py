"""Fairness of the concurrency limiter across traffic classes."""

from collections.abc import Iterable

from hypothesis import example, given, settings
from hypothesis import strategies as st

from holdfast.core.config.traffic_classes import TrafficClass
from holdfast.proxy.admission.limiter import ConcurrencyLimiter, Permit

WEIGHTS = st.lists(st.integers(1, 100), min_size=2, max_size=4)
PAST = st.lists(st.tuples(st.sets(st.integers(0, 3), min_size=1), st.integers(0, 300)), max_size=4)
"""Earlier load phases: the active classes and the number of statements."""
Past = list[tuple[set[int], int]]


class SaturatedLimiter:
    """Limiter whose active classes always have a statement waiting."""

    def __init__(self, weights: list[int], limit: int, past: Past) -> None:
        self.weights = {str(number): weight for number, weight in enumerate(weights)}
        self.limiter = ConcurrencyLimiter({name: TrafficClass(weight=weight) for name, weight in self.weights.items()})
        self.limiter.limit = limit
        self.in_flight: list[Permit] = []
        for numbers, statements in past:
            self.set_active({str(number % len(weights)) for number in numbers})
            for _ in range(statements):
                self.complete()
        self.set_active(self.weights)

    def set_active(self, names: Iterable[str]) -> None:
        for queue in (queue for name, queue in self.limiter.queues.items() if name not in names):
            for permit in list(queue.waiting):
                self.limiter.cancel_wait(permit)
        for name in sorted(names):
            self._fill(name)

    def complete(self, index: int = 0) -> str:
        """Complete a statement (by default the oldest) and return the class admitted next."""
        self.limiter.complete(self.in_flight.pop(index % len(self.in_flight)), 0)
        (permit,) = self.limiter.admit_waiting(0)
        self.in_flight.append(permit)
        self._fill(permit.traffic_class)
        return permit.traffic_class

    def _fill(self, name: str) -> None:
        while self.limiter.try_admit(permit := Permit(name), 0):
            self.in_flight.append(permit)
        assert self.limiter.enqueue(permit, 0, 0.5) is None


@given(WEIGHTS, st.integers(1, 40), PAST, st.lists(st.integers(0, 40), min_size=1, max_size=100))
@settings(deadline=None)
def test_no_class_stays_above_its_weighted_share(weights: list[int], limit: int, past: Past, ends: list[int]) -> None:
    """After the initial statements complete, the excess is below one slot, in any completion order."""
    saturated = SaturatedLimiter(weights, limit, past)
    for _ in range(limit):
        saturated.complete()
    for index in ends:
        saturated.complete(index)
        for name, weight in saturated.weights.items():
            assert saturated.limiter.queues[name].in_flight < limit * weight / sum(weights) + 1


@given(WEIGHTS, st.integers(1, 6), PAST)
@example([1, 17, 1, 1], 3, [({0, 1}, 0)])
@example([60, 30], 1, [({0}, 300), ({1}, 1)])
@settings(deadline=None)
def test_no_class_starves(weights: list[int], limit: int, past: Past) -> None:
    """The wait depends on the weights only, not on a class's usage while the others were idle."""
    saturated = SaturatedLimiter(weights, limit, past)
    waited = dict.fromkeys(saturated.weights, 0)
    for _ in range(1000):
        waited = {name: count + 1 for name, count in waited.items()} | {saturated.complete(): 0}
        for name, weight in saturated.weights.items():
            assert waited[name] <= 2 * (sum(weights) / weight + len(weights)) + limit
