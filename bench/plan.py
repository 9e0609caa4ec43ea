"""Order of the measurements in `proxy.py`."""

from collections.abc import Iterator
from dataclasses import dataclass

from results import UNPOOLED, BenchCase


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """The cases and poolers to measure."""

    cases: list[BenchCase]
    poolers: list[str]
    rounds: int
    max_sessions: int

    def supports(self, case: BenchCase, pooler: str) -> bool:
        is_without_pool = pooler in UNPOOLED
        needs_sessions = is_without_pool or case.pooling == "session"
        return not (is_without_pool and case.tls) and not (needs_sessions and case.clients > self.max_sessions)

    def runs(self) -> Iterator[tuple[int, BenchCase, list[str]]]:
        """Yield (round, case, poolers). The poolers are rotated so that each round begins with a different one."""
        for round_number in range(self.rounds):
            first = round_number % len(self.poolers)
            for case in self.cases:
                poolers = [p for p in self.poolers[first:] + self.poolers[:first] if self.supports(case, p)]
                if poolers:
                    yield round_number, case, poolers
