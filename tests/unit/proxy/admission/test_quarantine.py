"""Quarantine records and probation."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.quarantine import QuarantineDecision, QuarantinedQuery, QuarantineState
from holdfast.core.quarantine_rules import add_crash, apply_operator_decision, is_expired, pass_probation
from holdfast.proxy.admission.probation import STEP_MIN_MS, Probation
from holdfast.proxy.admission.ramp import MIN_CONCURRENCY


def crash(epoch: int, state: QuarantineState, known: QuarantinedQuery | None = None) -> QuarantinedQuery:
    new = QuarantinedQuery(
        "death", "select", (epoch,), state, "quarantine.crashed", 3, 100, 1000.0 * epoch, (f"crash {epoch}",)
    )
    return add_crash(known, new)


def test_second_crash_during_probation_bans_until_expiry_or_release() -> None:
    again = crash(3, QuarantineState.PROBATION, crash(1, QuarantineState.PROBATION))
    assert (again.state, again.rule, again.epochs) == (QuarantineState.REFUSED, "quarantine.repeat-crash", (1, 3))
    assert pass_probation(again, 1e9).state is QuarantineState.REFUSED
    assert not is_expired(again, 3999, 1000)
    assert is_expired(again, 4000, 1000)
    assert crash(4, QuarantineState.PROBATION, again).state is QuarantineState.REFUSED
    released = apply_operator_decision(again, QuarantineDecision.RELEASE, 1e9)
    assert not released.is_restricted
    assert crash(3, QuarantineState.REFUSED, released).state is QuarantineState.RELEASED  # late report from a proxy
    assert crash(5, QuarantineState.PROBATION, released).state is QuarantineState.PROBATION


def test_crash_reported_twice_counts_once() -> None:
    assert crash(1, QuarantineState.PROBATION, crash(1, QuarantineState.PROBATION)) == crash(
        1, QuarantineState.PROBATION
    )


def test_ban_by_the_operator_does_not_expire_even_after_another_crash() -> None:
    kept = apply_operator_decision(crash(1, QuarantineState.PROBATION), QuarantineDecision.KEEP, 5)
    assert not is_expired(kept, 1e18, 1)
    assert not is_expired(crash(2, QuarantineState.PROBATION, kept), 1e18, 1)


def test_operator_can_ban_and_passed_probation_releases_and_expires() -> None:
    query = crash(1, QuarantineState.PROBATION)
    assert apply_operator_decision(query, QuarantineDecision.KEEP, 5).state is QuarantineState.REFUSED
    passed = pass_probation(query, 2000)
    assert (passed.state, passed.rule) == (QuarantineState.RELEASED, "quarantine.probation-passed")
    assert is_expired(passed, 3000, 1000)
    assert not is_expired(passed, 2999, 1000)


@given(
    st.lists(
        st.tuples(st.integers(1, 3), st.sampled_from([QuarantineState.PROBATION, QuarantineState.REFUSED])), max_size=4
    )
)
def test_crash_reports_merge_in_any_order(reports: list[tuple[int, QuarantineState]]) -> None:
    seen = set()
    for order in permutations(reports):
        known: QuarantinedQuery | None = None
        for epoch, state in order:
            known = crash(epoch, state, known)
        seen.add(None if known is None else (known.epochs, known.state))
    assert len(seen) == 1


def test_probation_passes_if_query_stays_fast_under_concurrency() -> None:
    probation, now_ms, peak = Probation(20, 0), 0.0, 0
    for _ in range(1000):
        now_ms += 100
        while probation.has_capacity:
            probation.admit()
        peak = max(peak, probation.in_flight)
        if sum(probation.complete(10, now_ms) for _ in range(probation.in_flight)):
            break
    assert peak == 16  # the next step, 32, exceeds 20
    assert now_ms >= 5 * STEP_MIN_MS


def test_probation_limit_stops_growing_if_query_slows_down() -> None:
    probation, now_ms = Probation(20, 0), 0.0
    for _ in range(1000):
        now_ms += 100
        while probation.has_capacity:
            probation.admit()
        duration_ms = 10 if probation.in_flight == 1 else 500
        assert sum(probation.complete(duration_ms, now_ms) for _ in range(probation.in_flight)) == 0
    assert probation.limit == 2


@given(st.lists(st.sampled_from(["enter", "end", "leave", "wait"]), max_size=300), st.integers(0, 100))
def test_probation_limit_holds_and_at_most_doubles(actions: list[str], target: int) -> None:
    probation, now_ms, passed = Probation(target, 0), 0.0, False
    for action in actions:
        before = probation.limit
        if action == "wait":
            now_ms += STEP_MIN_MS
        elif action == "enter" and probation.has_capacity:
            probation.admit()
        elif action == "end" and probation.in_flight:
            passed |= probation.complete(10, now_ms)
        elif action == "leave" and probation.in_flight:
            probation.release()
        assert 0 <= probation.in_flight <= probation.limit
        assert probation.limit in (before, 2 * before)
        assert passed == (probation.limit > max(MIN_CONCURRENCY, target))


@pytest.mark.parametrize(
    ("durations_ms", "limit"), [([10, 60, 60], 4), ([10, 60, 61, 60], 2), ([10, 60, 61, 60, 60], 4)]
)
def test_step_needs_consecutive_executions_within_four_times_the_solo_duration(
    durations_ms: list[int], limit: int
) -> None:
    probation = Probation(20, 0)
    for number, duration_ms in enumerate(durations_ms, 1):
        probation.admit()
        probation.complete(duration_ms, number * STEP_MIN_MS)
    assert (probation.limit, probation.in_flight) == (limit, 0)
