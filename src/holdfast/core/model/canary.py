"""The data that a canary's command exchanges with the proxies."""

import math
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.json_record import JsonRecord

FAILED_BUCKET: Final = -1
"""The bucket of the reads that failed. The others hold the durations of those that succeeded."""
_BUCKETS_PER_DOUBLING: Final = 8
_SHORTEST_MS: Final = 0.01


@dataclass(frozen=True, slots=True)
class CanaryRoute(JsonRecord):
    """The share of the standby reads that the proxies send to ``node``. The DCS key is bound to a lease."""

    canary_id: str
    node: str
    share_percent: int
    is_changed: bool = False


def find_bucket(duration_ms: float) -> int:
    """Return the number of the histogram bucket for a duration. The buckets are logarithmic, with 8 per doubling."""
    return round(_BUCKETS_PER_DOUBLING * math.log2(max(duration_ms / _SHORTEST_MS, 1.0)))


def get_duration_ms(bucket: int) -> float:
    """Return the duration in the middle of a bucket, which is within 5 % of all others in it."""
    return _SHORTEST_MS * math.pow(2, bucket / _BUCKETS_PER_DOUBLING)
