"""Evaluation of the observations, without I/O. Times are those of `time.monotonic`."""

import itertools
import statistics
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from holdfast.core.model.errors import HoldfastError
from shop_drills.load import Replies

SHED_S: Final = 20
RAMP_S: Final = 48
"""In place of the 5 and 15 minutes in the cluster file."""
RAMP_CLIENTS: Final = 80
_RAMP_PERCENTS: Final = (10, 20, 40, 80)
FULL_LOAD: Final = 72
"""A concurrency that no step of the ramp allows. Some clients are always between two statements."""
_MIN_REFUSALS: Final = 3


class MissingResponseError(HoldfastError):
    """The observations do not show that a response took place."""


class ServerSample(NamedTuple):
    """The state of a server at some time between ``started_s`` and ``ended_s``."""

    started_s: float
    ended_s: float
    is_primary: bool
    running: int
    """The number of the `RAMP_CLIENTS` whose statement is running."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise MissingResponseError(problem)


def find_promotion_s(samples: Sequence[ServerSample]) -> float:
    """Return the last time at which a server was a standby. No minimum time can have begun before it."""
    return max(sample.started_s for sample in samples if not sample.is_primary)


def check_ramp(samples: Sequence[ServerSample]) -> str:
    """Describe the load of the new primary in each quarter of `RAMP_S`. Raises `MissingResponseError`."""
    promoted_s = find_promotion_s(samples)
    loaded = list(itertools.dropwhile(lambda sample: not sample.running, samples))
    full_s = next((sample.ended_s - promoted_s for sample in loaded if sample.running >= FULL_LOAD), None)
    if full_s is None:
        raise MissingResponseError("the new primary never received the full load")
    step_s = RAMP_S / len(_RAMP_PERCENTS)
    steps = [[s.running for s in loaded if (s.ended_s - promoted_s) // step_s == n] for n in range(len(_RAMP_PERCENTS))]
    # A single sample can exceed the limit, because statements that take more than a second have their own allowance.
    medians = [statistics.median_low(counts or [0]) for counts in steps]
    observed = (
        f"the server ran {', '.join(map(str, medians))} of {RAMP_CLIENTS} clients; full load after {full_s:.0f} s"
    )
    for median, percent in zip(medians, _RAMP_PERCENTS, strict=True):
        # Holdfast's own probes can add one to the usual concurrency, and the limit is rounded up.
        require(0 < median <= RAMP_CLIENTS * percent // 100 + 1, f"no step of {percent} %: {observed}")
    require(medians[-1] > medians[0], f"the load did not rise: {observed}")
    require(full_s >= RAMP_S, f"the ramp ended early: {observed}")
    return observed


def check_shedding(
    updates: Replies, stored: Collection[int], checkouts: Replies, resumed_s: float, promoted_s: float
) -> str:
    """Describe the non-essential ``updates``, of which the database has those with an index in ``stored``.

    Only requests between ``resumed_s`` and the earliest end of the shedding count. Raises `MissingResponseError`.
    """
    end_s = promoted_s + SHED_S
    during = {n: reply for n, reply in enumerate(updates) if resumed_s <= reply.started_s and reply.ended_s < end_s}
    executed = sum(number in stored for number in during)
    require(not executed, f"{executed} of {len(during)} catalogue updates ran in the first {SHED_S} s")
    outcomes = {reply.outcome for reply in during.values()}
    require(len(during) >= _MIN_REFUSALS, f"only {len(during)} catalogue updates were answered in the first {SHED_S} s")
    require(outcomes == {"503 overloaded"}, f"catalogue updates were answered with {', '.join(sorted(outcomes))}")
    orders = len(checkouts.ok.between(resumed_s).where(lambda reply: reply.ended_s < end_s))
    require(orders, f"no checkout succeeded in the first {SHED_S} s")
    require(updates.ok.between(end_s), "catalogue updates never resumed")
    return f"{len(during)} of {len(during)} catalogue updates refused in {SHED_S} s, while {orders} checkouts passed"
