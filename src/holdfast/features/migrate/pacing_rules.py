"""The size of batches and the pauses between them."""

import math
from collections.abc import Sequence
from typing import Final

from holdfast.core.model.latency import LATENCY_BOUNDS_S

MIN_BATCH_ROWS: Final = 100
_MAX_BATCH_ROWS: Final = 50_000
_MIN_SAMPLES: Final = 20
_MIN_PAUSE_RATIO: Final = 0.25
_MAX_PAUSE_RATIO: Final = 16.0
"""The work continues slowly at a high latency, because the cause may be another one."""
_PAUSE_DECAY: Final = 0.97
"""The factor per sample, which halves the pause in about 12 s. Written pages delay clients only at the next sync."""


def choose_batch_rows(rows: int, work_s: float, overhead_s: float, target_s: float) -> int:
    """Return the size of the next batch, so that its statement takes about ``target_s``.

    ``overhead_s`` is the time of the batch's other round trips and its commit. A smaller batch would not shorten them,
    so the statement may take as long as they do.
    """
    wanted = math.ceil(rows * max(target_s, overhead_s) / max(work_s, 1e-6))
    return max(MIN_BATCH_ROWS, rows // 2, min(_MAX_BATCH_ROWS, 2 * rows, wanted))


def estimate_p99_ms(counts: Sequence[int], own_count: int = 0) -> float | None:
    """Return the lower bound of the bucket of the 99th percentile, or None for too few samples.

    The slowest ``own_count`` samples are attributed to the migration.
    """
    total = sum(counts) - own_count
    if total < _MIN_SAMPLES:
        return None
    remaining = math.ceil(0.99 * total)
    for count, bound_s in zip(counts, (0.0, *LATENCY_BOUNDS_S), strict=False):
        if (remaining := remaining - count) <= 0:
            return 1000 * bound_s
    return None


def choose_pause_ratio(ratio: float, p99_ms: float | None, baseline_ms: float | None, limit_ms: float) -> float:
    """Return the pause as a multiple of a batch's duration. It grows while clients are slower than both limits."""
    if p99_ms is not None and p99_ms >= limit_ms and p99_ms > (baseline_ms or 0):
        return min(_MAX_PAUSE_RATIO, max(1.0, 2 * ratio))
    return max(_MIN_PAUSE_RATIO, ratio * _PAUSE_DECAY)
