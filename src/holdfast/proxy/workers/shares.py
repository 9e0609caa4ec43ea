"""Division of the service's limits among its workers. Times are seconds of a monotonic clock.

A worker admits statements within its *share* of a limit without asking. A unit is granted to another worker only after
its holder has reported it free, so the shares never add up to more than the limit. Contested units are divided by
max-min fairness, and workers take turns if there are more of them than units.

The exception is a worker that does not respond. At most an equal part is reserved for it, because the clients of all
other workers would otherwise wait while the service appears healthy.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

TURN_S: Final = 0.05
"""Time for which a busy worker keeps its only unit while another has none."""
DEMAND_EXPIRY_S: Final = 1.0
"""A waiting worker repeats its report. Nothing more is set aside for one that has not done so for this long."""
_BUCKET_SWEEP_THRESHOLD: Final = 1000


class LimitUsage(NamedTuple):
    """A worker's report on one limit."""

    total: int
    held: int
    """The worker's share, or the units in use if those are more."""
    wanted: int
    """Units that are in use or waited for."""
    peak: int
    """The highest recent value of ``wanted``."""


@dataclass(slots=True)
class _ShareClaim:
    usage: LimitUsage
    reported_s: float
    share: int = 0
    turn_started_s: float = -math.inf

    @property
    def held(self) -> int:
        return max(self.usage.held, self.share)

    def count_missing(self, now_s: float) -> int:
        return max(0, self.usage.wanted - self.held) if now_s - self.reported_s < DEMAND_EXPIRY_S else 0


class ShareLedger:
    """The supervisor's record of the shares."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self.unresponsive: Collection[int] = ()
        """The numbers of the workers that cannot be expected to give up a share."""
        self._limits: dict[Hashable, dict[int, _ShareClaim]] = {}

    def report(self, number: int, usages: Mapping[Hashable, LimitUsage], now_s: float) -> dict[Hashable, int]:
        """Return a worker's new shares, which it must apply before its next report. Omitted limits are given up."""
        for key in self._limits.keys() - usages.keys():
            self._limits[key].pop(number, None)
            if not self._limits[key]:
                del self._limits[key]
        shares = {}
        for key, usage in usages.items():
            claims = self._limits.setdefault(key, {})
            claim = claims.setdefault(number, _ShareClaim(usage, now_s))
            claim.usage = usage
            claim.reported_s = now_s
            shares[key] = self._compute_share(claims, number, now_s)
            if shares[key] and not claim.share:
                claim.turn_started_s = now_s
            claim.share = shares[key]
        return shares

    def list_outdated(self, now_s: float) -> set[int]:
        """Return the workers whose share of a contested limit would change if they reported now."""
        return {
            number
            for claims in self._limits.values()
            if any(claim.count_missing(now_s) for claim in claims.values())
            for number, claim in claims.items()
            if self._compute_share(claims, number, now_s) != claim.share
        }

    def _count_reserved(self, number: int, claim: _ShareClaim, total: int) -> int:
        return min(claim.held, total // self._workers) if number in self.unresponsive else claim.held

    def _compute_share(self, claims: Mapping[int, _ShareClaim], number: int, now_s: float) -> int:
        own = claims[number]
        waiting = {n: other for n, other in claims.items() if n != number and other.count_missing(now_s)}
        # The totals differ while a change spreads, and between the steps of two ramps.
        total = min(claim.usage.total for claim in (own, *waiting.values()))
        available = total - sum(self._count_reserved(n, other, total) for n, other in claims.items() if n != number)
        has_turn = own.usage.wanted > 0 and now_s - own.turn_started_s < TURN_S

        def is_denied(unit: int) -> bool:
            """Return whether the available units run out before this worker, having ``unit``, gets another."""
            keeps_unit = unit < own.share and (unit > 0 or has_turn)
            ahead = 0
            for other_number, other in waiting.items():
                is_earlier = (other.turn_started_s, other_number) < (own.turn_started_s, number)
                wins_tie = not keeps_unit and (is_earlier or unit < own.share)
                ahead += min(other.count_missing(now_s), max(0, unit + wins_tie - other.held))
            return unit + ahead >= available

        demand = max(own.usage.wanted, min(own.usage.peak, own.share))
        contested = bisect_left(range(demand), True, key=is_denied)
        unwanted = available - sum(other.count_missing(now_s) for other in waiting.values())
        return max(contested, min(unwanted, max(own.share, total // self._workers)))


class RateLedger:
    """The token buckets of the rate quotas, as in `holdfast.proxy.admission.quota`. Requests are served in order."""

    def __init__(self) -> None:
        self._full_at_s: dict[Hashable, float] = {}

    def reserve(self, key: Hashable, rate_per_s: float, tokens: int, now_s: float) -> float:
        """Take tokens, and return the seconds until they may be used."""
        if key not in self._full_at_s and len(self._full_at_s) >= _BUCKET_SWEEP_THRESHOLD:
            self._full_at_s = {other: at_s for other, at_s in self._full_at_s.items() if at_s > now_s}
        self._full_at_s[key] = max(now_s, self._full_at_s.get(key, now_s)) + tokens / rate_per_s
        return max(0.0, self._full_at_s[key] - max(1.0, rate_per_s) / rate_per_s - now_s)
