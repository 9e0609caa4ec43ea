"""State transitions of the circuit breaker."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.proxy.admission.circuit_breaker import (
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
        attempt = breaker.try_acquire(now_ms)
        assert attempt is not None
        breaker.record_outcome(attempt, AttemptOutcome.FAILED, now_ms)


def open_breaker(limits: BreakerLimits = LIMITS) -> CircuitBreaker:
    breaker = CircuitBreaker(limits)
    fail(breaker, limits.failures_max)
    return breaker


def test_opens_after_consecutive_failures_only() -> None:
    breaker = CircuitBreaker(LIMITS)
    fail(breaker, 2)
    attempt = breaker.try_acquire(0)
    assert attempt is not None
    breaker.record_outcome(attempt, AttemptOutcome.ALIVE, 0)
    fail(breaker, 2)
    assert breaker.state.value == "closed"
    fail(breaker)
    assert breaker.state.value == "open"
    assert breaker.try_acquire(99) is None


@given(st.floats(100, 1e6), st.floats(0, 999))
def test_half_open_breaker_admits_exactly_one_probe(first_ms: float, within_ms: float) -> None:
    breaker = open_breaker()
    times = (first_ms + within_ms * number / 1000 for number in range(1000))
    assert [breaker.try_acquire(now_ms) is not None for now_ms in times] == [True] + 999 * [False]
    assert breaker.state.value == "half-open"


def test_successful_probe_closes_breaker() -> None:
    breaker = open_breaker()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 110)
    assert all(breaker.try_acquire(110) is not None for _ in range(1000))


def test_failed_probe_doubles_open_time_up_to_maximum() -> None:
    breaker, now_ms, pauses = open_breaker(), 0.0, []
    for _ in range(6):
        began_ms = now_ms
        while (probe := breaker.try_acquire(now_ms)) is None:
            now_ms += 1
        pauses.append(now_ms - began_ms)
        breaker.record_outcome(probe, AttemptOutcome.FAILED, now_ms)
    assert pauses == [100, 200, 400, 800, 800, 800]


def test_abandoned_probe_allows_another_probe() -> None:
    breaker = open_breaker()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.UNKNOWN, 150)
    assert breaker.try_acquire(150) is not None
    assert breaker.try_acquire(150) is None


def test_hung_probe_expires() -> None:
    breaker = open_breaker()
    hung = breaker.try_acquire(100)
    assert hung is not None
    assert breaker.try_acquire(1099) is None
    probe = breaker.try_acquire(1100)
    assert probe is not None
    breaker.record_outcome(hung, AttemptOutcome.FAILED, 1200)  # ignored: the probe has expired
    assert breaker.state.value == "half-open"
    assert breaker.try_acquire(1200) is None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 1300)
    assert breaker.state.value == "closed"


def test_failures_from_earlier_generation_are_ignored() -> None:
    breaker = CircuitBreaker(LIMITS)
    late = [breaker.try_acquire(0) for _ in range(10)]
    fail(breaker, 3)
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.ALIVE, 100)
    for attempt in late:
        assert attempt is not None
        breaker.record_outcome(attempt, AttemptOutcome.FAILED, 200)
    assert breaker.state.value == "closed"


def test_late_success_closes_breaker() -> None:
    breaker = CircuitBreaker(LIMITS)
    late = breaker.try_acquire(0)
    assert late is not None
    fail(breaker, 3)
    breaker.record_outcome(late, AttemptOutcome.ALIVE, 50)
    assert breaker.state.value == "closed"


def test_allow_probe_ends_open_time_but_admits_one_probe() -> None:
    breaker = open_breaker()
    breaker.allow_probe(10)
    assert breaker.try_acquire(10) is not None
    breaker.allow_probe(11)
    assert breaker.try_acquire(11) is None


def test_zero_failure_limit_disables_breaker() -> None:
    disabled = BreakerLimits(0, 100, 1000)
    breaker = CircuitBreaker(disabled)
    fail(breaker, 100)
    assert breaker.state.value == "closed"
    breaker = open_breaker()
    breaker.set_limits(disabled)
    assert breaker.try_acquire(0) is not None


Step = tuple[str, int]
steps = st.lists(
    st.tuples(st.sampled_from(["ask", "alive", "failed", "unknown", "wait", "hurry"]), st.integers(0, 500)), max_size=60
)


@given(steps)
def test_never_stays_open_or_admits_concurrent_probes(actions: list[Step]) -> None:
    breaker, now_ms = CircuitBreaker(LIMITS), 0.0
    pending: list[BreakerAttempt] = []
    for action, number in actions:
        if action == "wait":
            now_ms += number
        elif action == "hurry":
            breaker.allow_probe(now_ms)
        elif action == "ask":
            attempt = breaker.try_acquire(now_ms)
            if attempt is not None:
                pending.append(attempt)
        elif pending:
            breaker.record_outcome(pending.pop(number % len(pending)), AttemptOutcome(action), now_ms)
        probes = [t for t in pending if t.expires_ms is not None and t.expires_ms > now_ms]
        if breaker.state is not BreakerState.CLOSED:
            current = [t for t in probes if t.generation == breaker._generation]
            assert len(current) <= 1
    assert breaker.allows_attempt(now_ms + max(PAUSE_MAX_MS, LIMITS.probe_ms))


@pytest.mark.parametrize("outcome", list(AttemptOutcome))
def test_outcome_recorded_twice_counts_once(outcome: AttemptOutcome) -> None:
    breaker = open_breaker()
    probe = breaker.try_acquire(100)
    assert probe is not None
    breaker.record_outcome(probe, AttemptOutcome.FAILED, 100)
    breaker.record_outcome(probe, AttemptOutcome.UNKNOWN, 100)
    assert breaker.try_acquire(299) is None
    if outcome is AttemptOutcome.ALIVE:
        breaker.record_outcome(probe, outcome, 150)
        assert breaker.try_acquire(150) is not None
