"""The ramp: it never jumps, it always ends, and it steps back only while that makes sense."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.admission.ramp import (
    MIN_CONCURRENCY,
    RULES,
    STEP_MIN_MS,
    Ramp,
    RampDecision,
    RampStepHealth,
    compute_baseline,
    compute_median,
    evaluate_ramp,
    start_ramp,
)
from holdfast.admission.saturation import MARGINS
from holdfast.config.traffic_classes import BUILT_IN_CLASSES, TrafficClass
from holdfast.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.model.ramp import RampAction

GOOD = RampStepHealth(latency_ms=2, baseline_ms=2, queued=9)
UNUSED = RampStepHealth(latency_ms=None, baseline_ms=2, queued=0)
SO_SO = RampStepHealth(latency_ms=20, baseline_ms=2, queued=9)
BAD = RampStepHealth(latency_ms=2000, baseline_ms=2, queued=9)
UNKNOWN = RampStepHealth(latency_ms=None, baseline_ms=None, queued=9)
CALM = ServerLoad(sync_wait_ms=2, io_wait_percent=10, cache_miss_percent=30)


def ramp(usual: int = 100, *, window_ms: int = 60_000, start_percent: int = 10) -> Ramp:
    made = start_ramp(usual, start_percent=start_percent, window_ms=window_ms, now_ms=0)
    assert made is not None
    return made


def climb(made: Ramp, health: RampStepHealth, clients: int = 90) -> list[tuple[float, int, str]]:
    """(when, limit before, rule) of each move until the end, judged ten times a second.

    ``clients`` want in without a pause, so that somebody waits while fewer may.
    """
    moves: list[tuple[float, int, str]] = []
    now_ms, now = 0.0, made
    while now_ms < 10 * made.window_ms:
        now_ms += 100
        next_turn = evaluate_ramp(now, now_ms, replace(health, queued=max(0, clients - now.limit)))
        if next_turn.is_change:
            moves.append((now_ms, now.limit, next_turn.rule))
        if next_turn.ramp is None:
            return moves
        now = next_turn.ramp
    raise AssertionError("it does not end")


def test_a_healthy_server_has_everything_back_within_seconds() -> None:
    for health in (GOOD, UNUSED):
        moves = climb(ramp(), health, clients=80)
        assert (moves[0][1], moves[-1][2]) == (10, "ramp.early")
    moves = climb(ramp(), GOOD, clients=80)
    assert [limit for _, limit, _ in moves] == [10, 20, 40, 80]
    assert moves[-1][0] == 4 * STEP_MIN_MS
    assert climb(ramp(), UNUSED, clients=5)[-1][0] == 4 * STEP_MIN_MS


def test_a_slow_one_takes_the_window() -> None:
    for health in (SO_SO, UNKNOWN):
        moves = climb(ramp(), health)
        assert [limit for _, limit, _ in moves] == [10, 20, 40, 80, 160]
        assert {rule for _, _, rule in moves[:-1]} == {"ramp.time"}
        assert moves[-2][0] == 60_000
        assert moves[-1] == (61_000, 160, "ramp.early")  # nobody waits any more


def test_one_that_gets_worse_steps_back_and_still_ends() -> None:
    moves = climb(ramp(), BAD)
    assert "ramp.step-back" in {rule for _, _, rule in moves}
    assert moves[-1][0] <= 2 * 60_000
    assert not [rule for at, _, rule in moves if at > 60_000 and rule == "ramp.step-back"]


def test_a_slow_server_before_which_nobody_waits_is_no_reason_to_step_back() -> None:
    slow = replace(BAD, queued=0)
    assert evaluate_ramp(replace(ramp(), step=1), 1000, slow).rule == "ramp.early"


def test_it_is_not_over_while_a_backlog_is_left() -> None:
    moves = climb(ramp(), GOOD, clients=5000)
    limits = [limit for _, limit, _ in moves]
    assert limits == [10 << n for n in range(len(limits))]
    assert limits[-1] >= 5000


def test_it_is_over_where_another_bound_is_narrower() -> None:
    """Else it would go on for ever: somebody always waits before that one."""
    assert start_ramp(100, start_percent=10, window_ms=60_000, now_ms=0, max_limit=10) is None
    going = start_ramp(100, start_percent=10, window_ms=60_000, now_ms=0, max_limit=30)
    assert going is not None
    going = evaluate_ramp(going, 1000, GOOD, max_limit=30).ramp
    assert going is not None
    assert going.limit == 20
    assert evaluate_ramp(going, 2000, GOOD, max_limit=30) == RampDecision(None, "ramp.early")


def test_a_person_may_hold_it_speed_it_up_and_end_it() -> None:
    held = ramp().apply_request(RampAction.HOLD)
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


def test_few_statements_are_not_limited() -> None:
    assert start_ramp(MIN_CONCURRENCY, start_percent=10, window_ms=60_000, now_ms=0) is None
    assert start_ramp(1000, start_percent=100, window_ms=60_000, now_ms=0) is None
    assert (ramp(MIN_CONCURRENCY + 1).limit, ramp(MIN_CONCURRENCY + 1).percent) == (MIN_CONCURRENCY, 80)
    assert (ramp(3 * MIN_CONCURRENCY).limit, ramp(3 * MIN_CONCURRENCY).percent) == (MIN_CONCURRENCY, 20)


def test_the_server_meets_the_backlog_as_the_ramp_says() -> None:
    """Gate and ramp together: 5,000 held statements of 100 ms each; what is inside never more than doubles."""
    gate, now = ConcurrencyLimiter(BUILT_IN_CLASSES), ramp(100)
    gate.limit = now.limit
    ends: deque[tuple[int, Permit]] = deque()
    for _ in range(5000):
        permit = Permit()
        if gate.try_admit(permit, 0):
            ends.append((100, permit))
        else:
            assert gate.enqueue(permit, 0, 0.5) is None
    inside, waited = [gate.in_flight], gate.queued_total
    going: Ramp | None = now
    for now_ms in range(100, 60_000, 100):
        while ends and ends[0][0] <= now_ms:
            gate.complete(ends.popleft()[1], now_ms)
        if going is not None:
            health = RampStepHealth(
                compute_median(gate.durations_ms), 100, gate.queued_total - waited + gate.count_eligible(now_ms)
            )
            turned = evaluate_ramp(going, now_ms, health)
            if turned.is_change:
                going, waited = turned.ramp, gate.queued_total
                gate.durations_ms.clear()
                gate.limit = going.limit if going is not None else None
        ends.extend((now_ms + 100, permit) for permit in gate.admit_waiting(now_ms))
        inside.append(gate.in_flight)
        if going is None and not ends:
            break
    assert going is None
    assert gate.waiting == gate.in_flight == 0
    assert all(after <= max(2 * before, MIN_CONCURRENCY) for before, after in pairwise(inside) if after > before)


def test_it_ends_although_a_class_goes_on_yielding_to_another() -> None:
    """Whoever waits for that does not wait for the ramp's next step."""
    gate = ConcurrencyLimiter({**BUILT_IN_CLASSES, "background": TrafficClass(weight=10, max_yield_ms=500)})
    going: Ramp | None = ramp()
    assert going is not None
    gate.limit, waited = going.limit, 0
    inside: list[Permit] = []
    for now_ms in range(0, 10_000, 10):
        for permit in inside:
            gate.complete(permit, now_ms)
        inside = [Permit("critical")]
        assert gate.try_admit(inside[0], now_ms)
        late = Permit("background")
        if gate.try_admit(late, now_ms):
            inside.append(late)
        else:
            assert gate.enqueue(late, now_ms, 0.5) is None
        inside += gate.admit_waiting(now_ms)
        turned = evaluate_ramp(
            going, now_ms, RampStepHealth(10, 10, gate.queued_total - waited + gate.count_eligible(now_ms))
        )
        going, waited = turned.ramp, gate.queued_total if turned.is_change else waited
        if going is None:
            return
        gate.limit = going.limit
    raise AssertionError(f"it lets in {going.percent} %, and does not end")


def test_a_burst_is_not_usual_and_neither_are_the_last_seconds_of_a_hung_primary() -> None:
    assert compute_baseline([]) == 0
    assert compute_baseline([5]) == 5
    assert compute_baseline([10] * 56 + [500, 1000, 2000, 4000]) == 10


def test_a_few_statements_are_no_measure() -> None:
    assert compute_median([1, 2, 3, 4]) is None
    assert compute_median([1, 2, 3, 4, 100]) == 3


@pytest.mark.parametrize(
    "worse",
    [{"sync_wait_ms": 203}, {"io_wait_percent": 36}, {"cache_miss_percent": 51}],
    ids=lambda worse: next(iter(worse)),
)
def test_one_whose_own_readings_get_worse_steps_back_once_and_then_takes_its_time(worse: dict[str, float]) -> None:
    """Although its statements are as fast as ever."""
    calm, strained = replace(GOOD, load=CALM), replace(GOOD, load=replace(CALM, **worse))
    second = evaluate_ramp(ramp(), 1000, calm).ramp
    assert second is not None
    assert evaluate_ramp(second, 2000, calm).rule == "ramp.early"
    back = evaluate_ramp(second, 2000, strained)
    assert back.ramp is not None
    assert (back.rule, back.ramp.limit, back.ramp.handled_signals) == ("ramp.saturated", 10, frozenset(worse))
    assert evaluate_ramp(back.ramp, 3000, strained).rule == "ramp.stay"
    assert evaluate_ramp(back.ramp, 3000, calm).rule == "ramp.early"
    assert evaluate_ramp(back.ramp, 2000 + ramp().step_max_ms, strained).rule == "ramp.time"
    assert (
        evaluate_ramp(replace(second, step_started_ms=59_000), 60_000, strained).rule == "ramp.early"
    )  # the window is over


def test_readings_a_little_worse_or_before_which_nobody_waits_are_no_reason() -> None:
    going = replace(ramp(), step=1, previous_load=CALM)
    a_little = ServerLoad(sync_wait_ms=202, io_wait_percent=35, cache_miss_percent=50)
    assert evaluate_ramp(going, 1000, replace(GOOD, load=a_little)).rule == "ramp.early"
    assert evaluate_ramp(going, 1000, replace(UNUSED, load=ServerLoad(9999, 100, 100))).rule == "ramp.early"


LOADS = st.builds(
    ServerLoad,
    sync_wait_ms=st.none() | st.floats(0, 60_000),
    io_wait_percent=st.none() | st.floats(0, 100),
    cache_miss_percent=st.none() | st.floats(0, 100),
)


@given(before=LOADS, now=LOADS, at=st.integers(0, 100_000), step=st.integers(0, 4))
def test_a_reading_that_is_missing_changes_nothing(before: ServerLoad, now: ServerLoad, at: int, step: int) -> None:
    going = replace(ramp(), step=step, previous_load=before)
    for health in (GOOD, UNUSED, SO_SO, BAD, UNKNOWN):
        plain = evaluate_ramp(replace(going, previous_load=UNKNOWN_LOAD), at, health).rule
        assert evaluate_ramp(going, at, health).rule == plain
        assert evaluate_ramp(replace(going, previous_load=UNKNOWN_LOAD), at, replace(health, load=now)).rule == plain


@given(loads=st.lists(LOADS, min_size=1, max_size=50), window_ms=st.integers(1000, 600_000))
@settings(max_examples=60, deadline=None)
def test_no_reading_keeps_it_from_its_end(loads: list[ServerLoad], window_ms: int) -> None:
    """Whatever the server says: each reading steps back once at most, and all are in soon after the window."""
    now_ms, now, back, moves = 0.0, ramp(window_ms=window_ms), 0, 0
    while now_ms < 2 * window_ms + 20_000:
        now_ms += 100
        load = loads[int(now_ms // 500) % len(loads)]
        turned = evaluate_ramp(now, now_ms, RampStepHealth(2, 2, max(0, 90 - now.limit), load))
        back += turned.rule == "ramp.saturated"
        moves += turned.is_change
        if turned.ramp is None:
            break
        now = turned.ramp
    else:
        raise AssertionError("it does not end")
    assert back <= len(MARGINS)
    assert moves <= 5 + 2 * len(MARGINS)


HEALTHS = st.builds(replace, st.sampled_from((GOOD, UNUSED, SO_SO, BAD, UNKNOWN)), load=LOADS)
ORDERS = st.sampled_from((None, None, None, None, RampAction.HOLD, RampAction.RESUME, RampAction.FASTER))
STEPS = st.lists(st.tuples(HEALTHS, ORDERS, st.integers(1, 5000)), max_size=200)


@pytest.mark.parametrize("start_percent", [1, 10, 30, 99])
@given(usual=st.integers(MIN_CONCURRENCY + 1, 5000), steps=STEPS)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_it_never_jumps(
    start_percent: int, usual: int, steps: list[tuple[RampStepHealth, RampAction | None, int]]
) -> None:
    """No step more than doubles what was let in, whatever the server does and people say; each has a rule.

    It ends by itself only when nobody waits.
    """
    now_ms, now = 0.0, ramp(usual, start_percent=start_percent)
    assert now.limit <= max(MIN_CONCURRENCY, usual * start_percent / 100 + 1)
    for health, order, passes_ms in steps:
        now_ms += passes_ms
        moved = evaluate_ramp(now if order is None else now.apply_request(order), now_ms, health)
        assert moved.rule in RULES
        if moved.ramp is None:
            assert health.queued == 0
            assert 2 * now.limit >= usual
            return
        assert moved.ramp.limit <= max(2 * now.limit, MIN_CONCURRENCY)
        now = moved.ramp
