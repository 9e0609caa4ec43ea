"""Detection of sustained pool utilization and queue pressure."""

from holdfast.core.model.server_activity import WINDOW_SAMPLES
from holdfast.proxy.admission.sustained_conditions import PoolUtilization, QueuePressure


def state_changes(utilization: PoolUtilization, *in_use: int) -> list[int]:
    """Feed samples for a pool of 10 and return the indexes at which the state changed."""
    return [n for n, each in enumerate(in_use) if utilization.sample(each, 10)]


def test_pool_is_nearly_full_by_mean_over_window() -> None:
    utilization = PoolUtilization()
    assert state_changes(utilization, *[7] * WINDOW_SAMPLES) == [WINDOW_SAMPLES - 1]
    assert (utilization.is_nearly_full, utilization.percent) == (True, 70)


def test_burst_does_not_mark_pool_nearly_full() -> None:
    utilization = PoolUtilization()
    assert state_changes(utilization, *[2] * WINDOW_SAMPLES, *[10] * 6, *[2] * WINDOW_SAMPLES) == []
    assert not utilization.is_nearly_full


def test_oscillation_around_threshold_is_reported_once() -> None:
    utilization = PoolUtilization()
    assert state_changes(utilization, *[7] * WINDOW_SAMPLES, *[6, 7] * 50) == [WINDOW_SAMPLES - 1]
    assert state_changes(utilization, *[0] * WINDOW_SAMPLES) == [0]
    assert not utilization.is_nearly_full


def test_pool_with_zero_capacity_is_full() -> None:
    utilization = PoolUtilization()
    assert any(utilization.sample(0, 0) for _ in range(WINDOW_SAMPLES))


def test_queue_pressure_reports_sustained_waiters_and_recent_rejections() -> None:
    pressure = QueuePressure()
    assert (pressure.waiting, pressure.rejected) == (0, 0)
    for rejected in range(WINDOW_SAMPLES):
        pressure.sample(3, rejected)
    assert (pressure.waiting, pressure.rejected) == (3, WINDOW_SAMPLES - 1)
    pressure.sample(0, WINDOW_SAMPLES)
    assert pressure.waiting == 0
    for _ in range(60):
        pressure.sample(1, WINDOW_SAMPLES)
    assert (pressure.waiting, pressure.rejected) == (1, 0)
