"""Ramp of the concurrency limit after a failover."""

from collections import deque
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast.core.config.traffic_classes import BUILT_IN_CLASSES
from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.core.model.ramp import RULES, RampAction
from holdfast.proxy.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.admission.ramp import (
    MIN_CONCURRENCY,
    STEP_MIN_MS,
    Ramp,
    RampDecision,
    RampStepHealth,
    compute_baseline,
    compute_median,
    evaluate_ramp,
    start_ramp,
)
from holdfast.proxy.admission.saturation import MARGINS

GOOD = RampStepHealth(latency_ms=2, baseline_ms=2, queued=9)
UNUSED = RampStepHealth(latency_ms=None, baseline_ms=2, queued=0)
SLOW = RampStepHealth(latency_ms=20, baseline_ms=2, queued=9)
BAD = RampStepHealth(latency_ms=2000, baseline_ms=2, queued=9)
UNKNOWN = RampStepHealth(latency_ms=None, baseline_ms=None, queued=9)
NORMAL_LOAD = ServerLoad(sync_wait_ms=2, io_wait_percent=10, cache_miss_percent=30)


def make_ramp(baseline: int = 100, *, window_ms: int = 60_000, start_percent: int = 10) -> Ramp:
    ramp = start_ramp(baseline, start_percent=start_percent, window_ms=window_ms, now_ms=0)
    assert ramp is not None
    return ramp


def run_ramp(ramp: Ramp, health: RampStepHealth, clients: int = 90) -> list[tuple[float, int, str]]:
    """Run the ramp to its end in 100 ms ticks and return (time, previous limit, rule) for each change.

    `clients` is the constant demand. Clients beyond the limit are queued.
    """
    changes: list[tuple[float, int, str]] = []
    now_ms, current = 0.0, ramp
    while now_ms < 10 * ramp.window_ms:
        now_ms += 100
        decision = evaluate_ramp(current, now_ms, replace(health, queued=max(0, clients - current.limit)))
        if decision.is_change:
            changes.append((now_ms, current.limit, decision.rule))
        if decision.ramp is None:
            return changes
        current = decision.ramp
    raise AssertionError("the ramp did not end")


def test_ramp_ends_within_seconds_on_healthy_server() -> None:
    for health in (GOOD, UNUSED):
        changes = run_ramp(make_ramp(), health, clients=80)
        assert (changes[0][1], changes[-1][2]) == (10, "ramp.early")
    changes = run_ramp(make_ramp(), GOOD, clients=80)
    assert [limit for _, limit, _ in changes] == [10, 20, 40, 80]
    assert changes[-1][0] == 4 * STEP_MIN_MS
    assert run_ramp(make_ramp(), UNUSED, clients=5)[-1][0] == 4 * STEP_MIN_MS


def test_ramp_takes_full_window_on_slow_server() -> None:
    for health in (SLOW, UNKNOWN):
        changes = run_ramp(make_ramp(), health)
        assert [limit for _, limit, _ in changes] == [10, 20, 40, 80, 160]
        assert {rule for _, _, rule in changes[:-1]} == {"ramp.time"}
        assert changes[-2][0] == 60_000
        assert changes[-1] == (61_000, 160, "ramp.early")  # the queue is empty


def test_ramp_steps_back_on_degraded_server_and_still_ends() -> None:
    changes = run_ramp(make_ramp(), BAD)
    assert "ramp.step-back" in {rule for _, _, rule in changes}
    assert changes[-1][0] <= 2 * 60_000
    assert not [rule for at, _, rule in changes if at > 60_000 and rule == "ramp.step-back"]


def test_slow_server_without_queue_causes_no_step_back() -> None:
    slow = replace(BAD, queued=0)
    assert evaluate_ramp(replace(make_ramp(), step=1), 1000, slow).rule == "ramp.early"


def test_ramp_continues_while_backlog_remains() -> None:
    changes = run_ramp(make_ramp(), GOOD, clients=5000)
    limits = [limit for _, limit, _ in changes]
    assert limits == [10 << n for n in range(len(limits))]
    assert limits[-1] >= 5000


def test_ramp_ends_at_lower_static_limit() -> None:
    """The queue behind the static limit never empties, so the ramp would otherwise never end."""
    assert start_ramp(100, start_percent=10, window_ms=60_000, now_ms=0, max_limit=10) is None
    ramp = start_ramp(100, start_percent=10, window_ms=60_000, now_ms=0, max_limit=30)
    assert ramp is not None
    ramp = evaluate_ramp(ramp, 1000, GOOD, max_limit=30).ramp
    assert ramp is not None
    assert ramp.limit == 20
    assert evaluate_ramp(ramp, 2000, GOOD, max_limit=30) == RampDecision(None, "ramp.early")


def test_operator_can_hold_advance_and_end_ramp() -> None:
    held = make_ramp().apply_request(RampAction.HOLD)
    assert evaluate_ramp(held, 1e9, GOOD) == RampDecision(held, "ramp.hold")
    assert evaluate_ramp(held.apply_request(RampAction.RESUME), 1e9, GOOD).rule == "ramp.early"
    faster = evaluate_ramp(held.apply_request(RampAction.FASTER), 1, BAD)
    assert faster.ramp is not None
    assert (faster.rule, faster.ramp.limit, faster.ramp.advance_requested, faster.ramp.is_held) == (
        "ramp.faster",
        20,
        False,
        True,
    )
    assert evaluate_ramp(held.apply_request(RampAction.END), 1, BAD).ramp is None


def test_ramp_never_limits_below_minimum_concurrency() -> None:
    assert start_ramp(MIN_CONCURRENCY, start_percent=10, window_ms=60_000, now_ms=0) is None
    assert start_ramp(1000, start_percent=100, window_ms=60_000, now_ms=0) is None
    assert (make_ramp(MIN_CONCURRENCY + 1).limit, make_ramp(MIN_CONCURRENCY + 1).percent) == (MIN_CONCURRENCY, 80)
    assert (make_ramp(3 * MIN_CONCURRENCY).limit, make_ramp(3 * MIN_CONCURRENCY).percent) == (MIN_CONCURRENCY, 20)


def test_concurrency_at_most_doubles_while_backlog_drains() -> None:
    """The limiter and the ramp process 5,000 held statements of 100 ms each."""
    limiter, current = ConcurrencyLimiter(BUILT_IN_CLASSES), make_ramp(100)
    limiter.limit = current.limit
    ends: deque[tuple[int, Permit]] = deque()
    for _ in range(5000):
        permit = Permit()
        if limiter.try_admit(permit, 0):
            ends.append((100, permit))
        else:
            assert limiter.enqueue(permit, 0, 0.5) is None
    in_flight, waited = [limiter.in_flight], limiter.queued_total
    ramp: Ramp | None = current
    for now_ms in range(100, 60_000, 100):
        while ends and ends[0][0] <= now_ms:
            limiter.complete(ends.popleft()[1], now_ms)
        if ramp is not None:
            health = RampStepHealth(
                compute_median(limiter.durations_ms),
                100,
                limiter.queued_total - waited + limiter.count_eligible(now_ms),
            )
            decision = evaluate_ramp(ramp, now_ms, health)
            if decision.is_change:
                ramp, waited = decision.ramp, limiter.queued_total
                limiter.durations_ms.clear()
                limiter.limit = ramp.limit if ramp is not None else None
        ends.extend((now_ms + 100, permit) for permit in limiter.admit_waiting(now_ms))
        in_flight.append(limiter.in_flight)
        if ramp is None and not ends:
            break
    assert ramp is None
    assert limiter.waiting == limiter.in_flight == 0
    assert all(after <= max(2 * before, MIN_CONCURRENCY) for before, after in pairwise(in_flight) if after > before)


def test_ramp_ends_while_class_is_throttled() -> None:
    """Statements of a throttled class do not count as waiting for the ramp."""
    limiter = ConcurrencyLimiter(BUILT_IN_CLASSES)
    limiter.queues["background"].throttle_limit = 1
    ramp: Ramp | None = make_ramp()
    assert ramp is not None
    limiter.limit, waited = ramp.limit, 0
    in_flight: list[Permit] = []
    for now_ms in range(0, 10_000, 10):
        for permit in in_flight:
            limiter.complete(permit, now_ms)
        in_flight = [Permit("critical")]
        assert limiter.try_admit(in_flight[0], now_ms)
        late = Permit("background")
        if limiter.try_admit(late, now_ms):
            in_flight.append(late)
        else:
            assert limiter.enqueue(late, now_ms, 0.5) is None
        in_flight += limiter.admit_waiting(now_ms)
        decision = evaluate_ramp(
            ramp, now_ms, RampStepHealth(10, 10, limiter.queued_total - waited + limiter.count_eligible(now_ms))
        )
        ramp, waited = decision.ramp, limiter.queued_total if decision.is_change else waited
        if ramp is None:
            return
        limiter.limit = ramp.limit
    raise AssertionError(f"the ramp is stuck at {ramp.percent} %")


def test_baseline_ignores_short_bursts() -> None:
    assert compute_baseline([]) == 0
    assert compute_baseline([5]) == 5
    assert compute_baseline(range(1, 61)) == 54
    assert compute_baseline([10] * 56 + [500, 1000, 2000, 4000]) == 10


def test_median_requires_five_samples() -> None:
    assert compute_median([1, 2, 3, 4]) is None
    assert compute_median([1, 2, 3, 4, 100]) == 3


@pytest.mark.parametrize(
    "worse",
    [{"sync_wait_ms": 203}, {"io_wait_percent": 36}, {"cache_miss_percent": 51}],
    ids=lambda worse: next(iter(worse)),
)
def test_saturation_steps_back_once_and_then_advances_on_schedule(worse: dict[str, float]) -> None:
    """Statement latency is unchanged; only the server's load metrics get worse."""
    normal, saturated = replace(GOOD, load=NORMAL_LOAD), replace(GOOD, load=replace(NORMAL_LOAD, **worse))
    second = evaluate_ramp(make_ramp(), 1000, normal).ramp
    assert second is not None
    assert evaluate_ramp(second, 2000, normal).rule == "ramp.early"
    back = evaluate_ramp(second, 2000, saturated)
    assert back.ramp is not None
    assert (back.rule, back.ramp.limit, back.ramp.handled_signals) == ("ramp.saturated", 10, frozenset(worse))
    assert evaluate_ramp(back.ramp, 3000, saturated).rule == "ramp.stay"
    assert evaluate_ramp(back.ramp, 3000, normal).rule == "ramp.early"
    assert evaluate_ramp(back.ramp, 2000 + make_ramp().step_max_ms, saturated).rule == "ramp.time"
    assert (
        evaluate_ramp(replace(second, step_started_ms=59_000), 60_000, saturated).rule == "ramp.early"
    )  # the window has ended


def test_load_within_margin_or_without_queue_is_not_saturation() -> None:
    ramp = replace(make_ramp(), step=1, previous_load=NORMAL_LOAD)
    within_margin = ServerLoad(sync_wait_ms=202, io_wait_percent=35, cache_miss_percent=50)
    assert evaluate_ramp(ramp, 1000, replace(GOOD, load=within_margin)).rule == "ramp.early"
    assert evaluate_ramp(ramp, 1000, replace(UNUSED, load=ServerLoad(9999, 100, 100))).rule == "ramp.early"


LOADS = st.builds(
    ServerLoad,
    sync_wait_ms=st.none() | st.floats(0, 60_000),
    io_wait_percent=st.none() | st.floats(0, 100),
    cache_miss_percent=st.none() | st.floats(0, 100),
)


@given(before=LOADS, current=LOADS, at=st.integers(0, 100_000), step=st.integers(0, 4))
def test_missing_load_metric_does_not_affect_decision(
    before: ServerLoad, current: ServerLoad, at: int, step: int
) -> None:
    ramp = replace(make_ramp(), step=step, previous_load=before)
    for health in (GOOD, UNUSED, SLOW, BAD, UNKNOWN):
        plain = evaluate_ramp(replace(ramp, previous_load=UNKNOWN_LOAD), at, health).rule
        assert evaluate_ramp(ramp, at, health).rule == plain
        assert evaluate_ramp(replace(ramp, previous_load=UNKNOWN_LOAD), at, replace(health, load=current)).rule == plain


@given(loads=st.lists(LOADS, min_size=1, max_size=50), window_ms=st.integers(1000, 600_000))
@settings(max_examples=60, deadline=None)
def test_ramp_ends_under_any_server_load(loads: list[ServerLoad], window_ms: int) -> None:
    """Each metric causes at most one step back, and the ramp ends soon after the window."""
    now_ms, current, back, changes = 0.0, make_ramp(window_ms=window_ms), 0, 0
    while now_ms < 2 * window_ms + 20_000:
        now_ms += 100
        load = loads[int(now_ms // 500) % len(loads)]
        decision = evaluate_ramp(current, now_ms, RampStepHealth(2, 2, max(0, 90 - current.limit), load))
        back += decision.rule == "ramp.saturated"
        changes += decision.is_change
        if decision.ramp is None:
            break
        current = decision.ramp
    else:
        raise AssertionError("the ramp did not end")
    assert back <= len(MARGINS)
    assert changes <= 5 + 2 * len(MARGINS)


HEALTHS = st.builds(replace, st.sampled_from((GOOD, UNUSED, SLOW, BAD, UNKNOWN)), load=LOADS)
REQUESTS = st.sampled_from((None, None, None, None, RampAction.HOLD, RampAction.RESUME, RampAction.FASTER))
STEPS = st.lists(st.tuples(HEALTHS, REQUESTS, st.integers(1, 5000)), max_size=200)


@pytest.mark.parametrize("start_percent", [1, 10, 30, 99])
@given(baseline=st.integers(MIN_CONCURRENCY + 1, 5000), steps=STEPS)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_limit_at_most_doubles_per_step(
    start_percent: int, baseline: int, steps: list[tuple[RampStepHealth, RampAction | None, int]]
) -> None:
    """Every decision also has a known rule, and the ramp ends by itself only when the queue is empty."""
    now_ms, current = 0.0, make_ramp(baseline, start_percent=start_percent)
    assert current.limit <= max(MIN_CONCURRENCY, baseline * start_percent / 100 + 1)
    for health, request, elapsed_ms in steps:
        now_ms += elapsed_ms
        decision = evaluate_ramp(current if request is None else current.apply_request(request), now_ms, health)
        assert decision.rule in RULES
        if decision.ramp is None:
            assert health.queued == 0
            assert 2 * current.limit >= baseline
            return
        assert decision.ramp.limit <= max(2 * current.limit, MIN_CONCURRENCY)
        current = decision.ramp


@pytest.mark.parametrize(
    ("completed_per_s", "rule"), [(80, "ramp.step-back"), (105, "ramp.step-back"), (150, "ramp.stay")]
)
def test_slow_step_is_kept_only_if_it_raised_throughput(completed_per_s: float, rule: str) -> None:
    ramp = evaluate_ramp(make_ramp(), STEP_MIN_MS, replace(GOOD, completed_per_s=100)).ramp
    assert ramp is not None
    assert evaluate_ramp(ramp, 2 * STEP_MIN_MS, replace(BAD, completed_per_s=completed_per_s)).rule == rule


@pytest.mark.parametrize(("start_percent", "step_max_ms"), [(10, 15_000), (25, 30_000), (49, 30_000), (50, 60_000)])
def test_steps_below_the_baseline_share_the_window(start_percent: int, step_max_ms: int) -> None:
    assert make_ramp(start_percent=start_percent).step_max_ms == step_max_ms


@pytest.mark.parametrize(("start_percent", "queued", "has_ended"), [(50, 0, True), (50, 1, False), (49, 0, False)])
def test_ramp_ends_at_the_baseline_if_nothing_waited(start_percent: int, queued: int, has_ended: bool) -> None:
    decision = evaluate_ramp(make_ramp(start_percent=start_percent), STEP_MIN_MS, replace(GOOD, queued=queued))
    assert (decision.ramp is None) == has_ended


@pytest.mark.parametrize(
    ("latency_ms", "rule"), [(14, "ramp.early"), (14.1, "ramp.stay"), (28, "ramp.stay"), (28.1, "ramp.step-back")]
)
def test_latency_is_compared_with_twice_and_four_times_the_baseline(latency_ms: float, rule: str) -> None:
    assert evaluate_ramp(replace(make_ramp(), step=1), STEP_MIN_MS, RampStepHealth(latency_ms, 2, 1)).rule == rule
