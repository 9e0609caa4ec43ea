"""How fast a cold cache is filled beside those who work."""

from __future__ import annotations


def compute_throttle_delay_ms(read_bytes: int, duration_ms: float, mib_per_s: int) -> float:
    """How long to wait after so much was read in ``duration_ms``, to stay below the rate.

    At least as long as reading took: a disk that is slow is needed by others, and they have it half of the time.
    """
    return max(duration_ms, 1000 * read_bytes / (mib_per_s * 1024 * 1024) - duration_ms)
