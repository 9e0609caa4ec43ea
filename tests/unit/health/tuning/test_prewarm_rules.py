"""Throttling of cache prewarming."""

from __future__ import annotations

from holdfast.health.tuning.prewarm.service import compute_throttle_delay_ms

MIB = 1024 * 1024


def test_delay_enforces_rate_on_fast_disk() -> None:
    assert compute_throttle_delay_ms(MIB, duration_ms=1, mib_per_s=10) == 99


def test_delay_leaves_slow_disk_idle_half_the_time() -> None:
    assert compute_throttle_delay_ms(MIB, duration_ms=500, mib_per_s=10) == 500
