"""What lasts for some seconds is told, and what is momentary is not."""

from __future__ import annotations

from holdfast.admission.sustained_conditions import WINDOW_SAMPLES, PoolUtilization, QueuePressure


def news(use: PoolUtilization, *in_use: int) -> list[int]:
    """At which looks a pool of ten changed its state."""
    return [n for n, each in enumerate(in_use) if use.sample(each, 10)]


def test_a_pool_is_nearly_full_by_the_mean_of_ten_seconds() -> None:
    use = PoolUtilization()
    assert news(use, *[7] * WINDOW_SAMPLES) == [WINDOW_SAMPLES - 1]
    assert (use.is_nearly_full, use.percent) == (True, 70)


def test_a_burst_fills_no_pool() -> None:
    use = PoolUtilization()
    assert news(use, *[2] * WINDOW_SAMPLES, *[10] * 6, *[2] * WINDOW_SAMPLES) == []
    assert not use.is_nearly_full


def test_what_goes_up_and_down_around_the_bound_is_told_once() -> None:
    use = PoolUtilization()
    assert news(use, *[7] * WINDOW_SAMPLES, *[6, 7] * 50) == [WINDOW_SAMPLES - 1]
    assert news(use, *[0] * WINDOW_SAMPLES) == [0]
    assert not use.is_nearly_full


def test_a_pool_whose_server_lets_nobody_in_is_full() -> None:
    use = PoolUtilization()
    assert any(use.sample(0, 0) for _ in range(WINDOW_SAMPLES))


def test_who_waits_at_each_look_and_who_was_refused_in_the_last_minute() -> None:
    pressure = QueuePressure()
    assert (pressure.waiting, pressure.rejected) == (0, 0)
    for refused in range(WINDOW_SAMPLES):
        pressure.sample(3, refused)
    assert (pressure.waiting, pressure.rejected) == (3, WINDOW_SAMPLES - 1)
    pressure.sample(0, WINDOW_SAMPLES)
    assert pressure.waiting == 0
    for _ in range(60):
        pressure.sample(1, WINDOW_SAMPLES)
    assert (pressure.waiting, pressure.rejected) == (1, 0)
