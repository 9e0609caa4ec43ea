"""The breaker: one probe however many ask, failures in a row, no late word that undoes a newer one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.admission.circuit_breaker import (
    DOUBLINGS_MAX,
    AttemptOutcome,
    BreakerAttempt,
    BreakerLimits,
    BreakerState,
    CircuitBreaker,
)

LIMITS = BreakerLimits(failures_max=3, open_ms=100, probe_ms=1000)
PAUSE_MAX_MS = LIMITS.open_ms * (1 << DOUBLINGS_MAX)


def fail(breaker: CircuitBreaker, times: int = 1, now_ms: float = 0) -> None:
    for _ in range(times):
        trial = breaker.try_acquire(now_ms)
        assert trial is not None
        breaker.record_outcome(trial, AttemptOutcome.FAILED, now_ms)


def opened(limits: BreakerLimits = LIMITS) -> CircuitBreaker:
    breaker = CircuitBreaker(limits)
    fail(breaker, limits.failures_max)
    return breaker


def test_failures_in_a_row_open_it_and_an_answer_begins_the_count_anew() -> None:
    breaker = CircuitBreaker(LIMITS)
    fail(breaker, 2)
    trial = breaker.try_acquire(0)
    assert trial is not None
    breaker.record_outcome(trial, AttemptOutcome.ALIVE, 0)
    fail(breaker, 2)
    assert breaker.state.value == "closed"
    fail(breaker)
    assert breaker.state.value == "open"
    assert breaker.try_acquire(99) is None


@given(st.floats(100, 1e6), st.floats(0, 999))
def test_of_a_thousand_who_ask_exactly_one_probes(first_ms: float, within_ms: float) -> None:
    breaker = opened()
    times = (first_ms + within_ms * number / 1000 for number in range(1000))
    assert [breaker.try_acquire(now_ms) is not None for now_ms in times] == [True] + 999 * [False]
    assert breaker.state.value == "half-open"


def test_a_probe_that_is_answered_lets_everybody_in() -> None:
    breaker = opened()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 110)
    assert all(breaker.try_acquire(110) is not None for _ in range(1000))


def test_each_probe_that_fails_doubles_the_pause_up_to_a_bound() -> None:
    breaker, now_ms, pauses = opened(), 0.0, []
    for _ in range(6):
        began_ms = now_ms
        while (probe := breaker.try_acquire(now_ms)) is None:
            now_ms += 1
        pauses.append(now_ms - began_ms)
        breaker.record_outcome(probe, AttemptOutcome.FAILED, now_ms)
    assert pauses == [100, 200, 400, 800, 800, 800]


def test_a_probe_that_was_given_up_leaves_its_place_to_the_next() -> None:
    breaker = opened()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.UNKNOWN, 150)
    assert breaker.try_acquire(150) is not None
    assert breaker.try_acquire(150) is None


def test_a_probe_that_hangs_does_not_keep_its_place_for_ever() -> None:
    breaker = opened()
    hung = breaker.try_acquire(100)
    assert hung is not None
    assert breaker.try_acquire(1099) is None
    probe = breaker.try_acquire(1100)
    assert probe is not None
    breaker.record_outcome(hung, AttemptOutcome.FAILED, 1200)  # says nothing any more
    assert breaker.state.value == "half-open"
    assert breaker.try_acquire(1200) is None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 1300)
    assert breaker.state.value == "closed"


def test_failures_of_before_do_not_count_after_it_was_closed_again() -> None:
    breaker = CircuitBreaker(LIMITS)
    late = [breaker.try_acquire(0) for _ in range(10)]
    fail(breaker, 3)
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 100)
    for trial in late:
        assert trial is not None
        breaker.record_outcome(trial, AttemptOutcome.FAILED, 200)
    assert breaker.state.value == "closed"


def test_an_answer_that_comes_late_closes_it() -> None:
    breaker = CircuitBreaker(LIMITS)
    late = breaker.try_acquire(0)
    assert late is not None
    fail(breaker, 3)
    breaker.record_outcome(late, AttemptOutcome.ALIVE, 50)
    assert breaker.state.value == "closed"


def test_news_of_the_server_ends_the_pause_but_makes_no_second_probe() -> None:
    breaker = opened()
    breaker.allow_probe(10)
    assert breaker.try_acquire(10) is not None
    breaker.allow_probe(11)
    assert breaker.try_acquire(11) is None


def test_without_a_bound_it_never_opens_and_an_open_one_closes() -> None:
    off = BreakerLimits(0, 100, 1000)
    breaker = CircuitBreaker(off)
    fail(breaker, 100)
    assert breaker.state.value == "closed"
    breaker = opened()
    breaker.set_limits(off)
    assert breaker.try_acquire(0) is not None


Step = tuple[str, int]
steps = st.lists(
    st.tuples(st.sampled_from(["ask", "alive", "failed", "unknown", "wait", "hurry"]), st.integers(0, 500)), max_size=60
)


@given(steps)
def test_it_is_never_stuck_and_never_lets_two_probes_out(happened: list[Step]) -> None:
    breaker, now_ms = CircuitBreaker(LIMITS), 0.0
    out: list[BreakerAttempt] = []
    for what, number in happened:
        if what == "wait":
            now_ms += number
        elif what == "hurry":
            breaker.allow_probe(now_ms)
        elif what == "ask":
            trial = breaker.try_acquire(now_ms)
            if trial is not None:
                out.append(trial)
        elif out:
            breaker.record_outcome(out.pop(number % len(out)), AttemptOutcome(what), now_ms)
        probes = [t for t in out if t.expires_ms is not None and t.expires_ms > now_ms]
        if breaker.state is not BreakerState.CLOSED:
            current = [t for t in probes if t.generation == breaker._generation]
            assert len(current) <= 1
    assert breaker.allows_attempt(now_ms + max(PAUSE_MAX_MS, LIMITS.probe_ms))


@pytest.mark.parametrize("outcome", list(AttemptOutcome))
def test_what_is_settled_twice_counts_once(outcome: AttemptOutcome) -> None:
    breaker = opened()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.FAILED, 100)
    breaker.record_outcome(probe, AttemptOutcome.UNKNOWN, 100)
    assert breaker.try_acquire(299) is None
    if outcome is AttemptOutcome.ALIVE:
        breaker.record_outcome(probe, outcome, 150)
        assert breaker.try_acquire(150) is not None
