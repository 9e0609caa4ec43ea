"""Quarantine records and probation."""

from __future__ import annotations

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.admission.probation import STEP_MIN_MS, Probation
from holdfast.admission.quarantine import add_crash, apply_operator_decision, is_expired, pass_probation
from holdfast.admission.ramp import MIN_CONCURRENCY
from holdfast.model.quarantine import QuarantineDecision, QuarantinedQuery, QuarantineState


def of(epoch: int, standing: QuarantineState, known: QuarantinedQuery | None = None) -> QuarantinedQuery:
    new = QuarantinedQuery(
        "death", "select", (epoch,), standing, "quarantine.crashed", 3, 100, 1000.0 * epoch, (f"crash {epoch}",)
    )
    return add_crash(known, new)


def test_second_crash_during_probation_bans_until_expiry_or_release() -> None:
    again = of(3, QuarantineState.PROBATION, of(1, QuarantineState.PROBATION))
    assert (again.state, again.rule, again.epochs) == (QuarantineState.REFUSED, "quarantine.repeat-crash", (1, 3))
    assert pass_probation(again, 1e9).state is QuarantineState.REFUSED
    assert not is_expired(again, 3999, 1000)
    assert is_expired(again, 4000, 1000)
    assert of(4, QuarantineState.PROBATION, again).state is QuarantineState.REFUSED
    released = apply_operator_decision(again, QuarantineDecision.RELEASE, 1e9)
    assert not released.is_restricted
    assert of(3, QuarantineState.REFUSED, released).state is QuarantineState.RELEASED  # a proxy that is late
    assert of(5, QuarantineState.PROBATION, released).state is QuarantineState.PROBATION


def test_crash_reported_twice_counts_once() -> None:
    assert of(1, QuarantineState.PROBATION, of(1, QuarantineState.PROBATION)) == of(1, QuarantineState.PROBATION)


def test_ban_by_the_operator_does_not_expire_even_after_another_crash() -> None:
    kept = apply_operator_decision(of(1, QuarantineState.PROBATION), QuarantineDecision.KEEP, 5)
    assert not is_expired(kept, 1e18, 1)
    assert not is_expired(of(2, QuarantineState.PROBATION, kept), 1e18, 1)


def test_a_person_may_keep_one_and_one_that_is_proven_is_released_and_forgotten() -> None:
    suspect = of(1, QuarantineState.PROBATION)
    assert apply_operator_decision(suspect, QuarantineDecision.KEEP, 5).state is QuarantineState.REFUSED
    harmless = pass_probation(suspect, 2000)
    assert (harmless.state, harmless.rule) == (QuarantineState.RELEASED, "quarantine.probation-passed")
    assert is_expired(harmless, 3000, 1000)
    assert not is_expired(harmless, 2999, 1000)


@given(
    st.lists(
        st.tuples(st.integers(1, 3), st.sampled_from([QuarantineState.PROBATION, QuarantineState.REFUSED])), max_size=4
    )
)
def test_proxies_may_accuse_in_any_order(said: list[tuple[int, QuarantineState]]) -> None:
    seen = set()
    for order in permutations(said):
        known: QuarantinedQuery | None = None
        for epoch, standing in order:
            known = of(epoch, standing, known)
        seen.add(None if known is None else (known.epochs, known.state))
    assert len(seen) == 1


# trials


def test_one_that_does_no_harm_alone_and_then_with_others_is_harmless() -> None:
    trial, now_ms, most = Probation(20, 0), 0.0, 0
    for _ in range(1000):
        now_ms += 100
        while trial.has_capacity:
            trial.admit()
        most = max(most, trial.in_flight)
        if sum(trial.complete(10, now_ms) for _ in range(trial.in_flight)):
            break
    assert most == 16  # 32 are more than 20
    assert now_ms >= 5 * STEP_MIN_MS


def test_one_that_is_slow_with_others_is_never_let_in_with_more() -> None:
    trial, now_ms = Probation(20, 0), 0.0
    for _ in range(1000):
        now_ms += 100
        while trial.has_capacity:
            trial.admit()
        duration_ms = 10 if trial.in_flight == 1 else 500
        assert sum(trial.complete(duration_ms, now_ms) for _ in range(trial.in_flight)) == 0
    assert trial.limit == 2


@given(st.lists(st.sampled_from(["enter", "end", "leave", "wait"]), max_size=300), st.integers(0, 100))
def test_never_are_more_inside_than_the_step_allows_and_a_step_at_most_doubles(happened: list[str], few: int) -> None:
    trial, now_ms, harmless = Probation(few, 0), 0.0, False
    for what in happened:
        before = trial.limit
        if what == "wait":
            now_ms += STEP_MIN_MS
        elif what == "enter" and trial.has_capacity:
            trial.admit()
        elif what == "end" and trial.in_flight:
            harmless |= trial.complete(10, now_ms)
        elif what == "leave" and trial.in_flight:
            trial.release()
        assert 0 <= trial.in_flight <= trial.limit
        assert trial.limit in (before, 2 * before)
        assert harmless == (trial.limit > max(MIN_CONCURRENCY, few))
