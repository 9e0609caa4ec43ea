"""The timeout that grows with each retry, and the one that counts only usable time."""

import pytest

from holdfast.core.model.deadline import Backoff, Deadline, WaitOutcome


def test_each_retry_gets_twice_the_time_up_to_the_limit() -> None:
    timeout = Backoff(1.0)
    allowed_s = []
    for _ in range(5):
        allowed_s.append(timeout.current_s)
        timeout.record_timeout(timeout.current_s)
    assert allowed_s == [1, 2, 4, 8, 8]


def test_concurrent_timeouts_double_the_time_once() -> None:
    timeout = Backoff(1.0)
    timeout.record_timeout(1.0)
    timeout.record_timeout(1.0)
    assert timeout.current_s == 2


def test_time_stays_long_while_responses_are_slow_and_returns_when_they_are_fast() -> None:
    timeout = Backoff(1.0)
    for _ in range(5):
        timeout.record_response(3.0)
    assert timeout.current_s == 6
    for _ in range(3):
        timeout.record_response(0.01)
    assert timeout.current_s == 1


@pytest.mark.parametrize(
    ("usable_s", "now_s", "outcome"),
    [(1.9, 12, None), (2, 12, WaitOutcome.STALLED), (9, 11, None), (1, 17.9, None), (1, 18, WaitOutcome.UNKNOWN)],
)
def test_deadline_counts_usable_time_up_to_a_limit(usable_s: float, now_s: float, outcome: WaitOutcome | None) -> None:
    deadline = Deadline(2, max_factor=4, now_s=10)
    deadline.count(usable_s, now_s)
    assert deadline.decide(now_s) is outcome
