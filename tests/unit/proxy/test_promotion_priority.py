"""The ramp and the priority of classes across the outage before a promotion."""

from unittest.mock import Mock

import pytest

from holdfast.core.model.ramp import RampAction
from holdfast.core.model.server_activity import ServerActivity
from holdfast.proxy.admission import throttle as throttle_module
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.ramp import start_ramp
from holdfast.proxy.admission.throttle import Throttle


@pytest.mark.parametrize(
    ("active_class", "has_backlog", "limits"),
    [("critical", False, [4, 8]), ("critical", True, [4, 4]), ("normal", False, [0, 0])],
)
def test_higher_weight_has_priority_at_once_after_a_long_outage(
    monkeypatch: pytest.MonkeyPatch, active_class: str, has_backlog: bool, limits: list[int]
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(throttle_module, "clock_ms", clock)
    admission = Admission()
    throttle = Throttle(admission, list, lambda _: False, Mock())
    queues = admission.limiter.queues

    def run_second(*, is_serving: bool) -> None:
        clock.return_value += 1000
        admission.is_server_unavailable = lambda: not is_serving
        queues[active_class].completed = 100 * is_serving
        queues[active_class].completed_ms = 200.0 * is_serving
        throttle.update(ServerActivity(4, {}) if is_serving else None)

    admission.on_primary_serving(1)
    for second in range(20):
        run_second(is_serving=second < 5)
    admission.on_primary_serving(2)
    assert queues["normal"].throttle_limit == limits[0]
    if has_backlog:
        admission.ramp = start_ramp(200, start_percent=10, window_ms=60_000, now_ms=0)
        admission.limiter.enqueue(Permit(active_class), clock(), 0)
    run_second(is_serving=True)
    assert queues["normal"].throttle_limit == limits[1]
    for _ in range(5):
        run_second(is_serving=True)
    assert not throttle.has_limits


@pytest.mark.parametrize(("is_logging_in", "step"), [(True, 0), (False, 1)])
def test_ramp_does_not_advance_while_held_clients_log_in(
    monkeypatch: pytest.MonkeyPatch, is_logging_in: bool, step: int
) -> None:
    monkeypatch.setattr("holdfast.proxy.admission.admission.clock_ms", lambda: 1500.0)
    admission = Admission()
    admission.is_server_unavailable = lambda: is_logging_in
    admission.ramp = start_ramp(200, start_percent=10, window_ms=60_000, now_ms=0)
    admission._baseline_latency_ms = 2.0
    for _ in range(10):
        admission.limiter.durations_ms.add(2.0)
    admission.apply_ramp_request(RampAction.RESUME)
    assert admission.ramp is not None
    assert admission.ramp.step == step


def test_baseline_latency_ignores_the_overload_before_a_failure() -> None:
    baseline = Admission()._baseline
    for seconds, peak, latency_ms in ((42, 2, 2.0), (15, 30, 100.0), (3, 300, 5000.0)):
        baseline.peaks.extend([peak] * seconds)
        baseline.medians_ms.extend([latency_ms] * seconds)
    assert (baseline.concurrency, baseline.latency_ms) == (30, 2.0)


@pytest.mark.parametrize("is_throttling", [True, False])
def test_successor_of_a_throttled_primary_has_a_ramp(is_throttling: bool) -> None:
    admission = Admission()
    admission.is_throttling = lambda: is_throttling
    admission.on_primary_serving(1)
    admission._sample_baseline()
    admission.on_primary_serving(2)
    assert (admission.ramp is not None) == is_throttling
