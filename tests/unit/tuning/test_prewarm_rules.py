"""How fast a cold cache is filled."""

from __future__ import annotations

from holdfast.tuning.prewarm.service import compute_throttle_delay_ms

MIB = 1024 * 1024


def test_the_rate_is_kept_however_fast_the_disk_is() -> None:
    assert compute_throttle_delay_ms(MIB, duration_ms=1, mib_per_s=10) == 99


def test_a_slow_disk_is_left_to_others_for_half_of_the_time() -> None:
    assert compute_throttle_delay_ms(MIB, duration_ms=500, mib_per_s=10) == 500
