"""Quarantine records and probation."""

from __future__ import annotations

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.admission.quarantine import STEP_MIN_MS, Trial
from holdfast.core.admission.ramp import FLOOR
from holdfast.core.admission.suspicion import add_crash, is_over, judged, proven
from holdfast.model.suspect import Standing, Suspect, Verdict


def of(epoch: int, standing: Standing, known: Suspect | None = None) -> Suspect:
    new = Suspect("death", "select", (epoch,), standing, "suspect.crashed", 3, 100, 1000.0 * epoch, (f"crash {epoch}",))
    return add_crash(known, new)


def test_second_crash_during_probation_bans_until_expiry_or_release() -> None:
    again = of(3, Standing.ALONE, of(1, Standing.ALONE))
    assert (again.standing, again.rule, again.epochs) == (Standing.REFUSED, "suspect.again", (1, 3))
    assert proven(again, 1e9).standing is Standing.REFUSED
    assert not is_over(again, 3999, 1000)
    assert is_over(again, 4000, 1000)
    assert of(4, Standing.ALONE, again).standing is Standing.REFUSED
    released = judged(again, Verdict.RELEASE, 1e9)
    assert not released.is_held
    assert of(3, Standing.REFUSED, released).standing is Standing.RELEASED  # a proxy that is late
    assert of(5, Standing.ALONE, released).standing is Standing.ALONE


def test_crash_reported_twice_counts_once() -> None:
    assert of(1, Standing.ALONE, of(1, Standing.ALONE)) == of(1, Standing.ALONE)


def test_ban_by_the_operator_does_not_expire_even_after_another_crash() -> None:
    kept = judged(of(1, Standing.ALONE), Verdict.KEEP, 5)
    assert not is_over(kept, 1e18, 1)
    assert not is_over(of(2, Standing.ALONE, kept), 1e18, 1)


def test_a_person_may_keep_one_and_one_that_is_proven_is_released_and_forgotten() -> None:
    suspect = of(1, Standing.ALONE)
    assert judged(suspect, Verdict.KEEP, 5).standing is Standing.REFUSED
    harmless = proven(suspect, 2000)
    assert (harmless.standing, harmless.rule) == (Standing.RELEASED, "suspect.harmless")
    assert is_over(harmless, 3000, 1000)
    assert not is_over(harmless, 2999, 1000)


@given(st.lists(st.tuples(st.integers(1, 3), st.sampled_from([Standing.ALONE, Standing.REFUSED])), max_size=4))
def test_proxies_may_accuse_in_any_order(said: list[tuple[int, Standing]]) -> None:
    seen = set()
    for order in permutations(said):
        known: Suspect | None = None
        for epoch, standing in order:
            known = of(epoch, standing, known)
        seen.add(None if known is None else (known.epochs, known.standing))
    assert len(seen) == 1


# trials


def test_one_that_does_no_harm_alone_and_then_with_others_is_harmless() -> None:
    trial, now_ms, most = Trial(20, 0), 0.0, 0
    for _ in range(1000):
        now_ms += 100
        while trial.has_room:
            trial.enter()
        most = max(most, trial.inside)
        if sum(trial.ended(10, now_ms) for _ in range(trial.inside)):
            break
    assert most == 16  # 32 are more than 20
    assert now_ms >= 5 * STEP_MIN_MS


def test_one_that_is_slow_with_others_is_never_let_in_with_more() -> None:
    trial, now_ms = Trial(20, 0), 0.0
    for _ in range(1000):
        now_ms += 100
        while trial.has_room:
            trial.enter()
        took_ms = 10 if trial.inside == 1 else 500
        assert sum(trial.ended(took_ms, now_ms) for _ in range(trial.inside)) == 0
    assert trial.limit == 2


@given(st.lists(st.sampled_from(["enter", "end", "leave", "wait"]), max_size=300), st.integers(0, 100))
def test_never_are_more_inside_than_the_step_allows_and_a_step_at_most_doubles(happened: list[str], few: int) -> None:
    trial, now_ms, harmless = Trial(few, 0), 0.0, False
    for what in happened:
        before = trial.limit
        if what == "wait":
            now_ms += STEP_MIN_MS
        elif what == "enter" and trial.has_room:
            trial.enter()
        elif what == "end" and trial.inside:
            harmless |= trial.ended(10, now_ms)
        elif what == "leave" and trial.inside:
            trial.left()
        assert 0 <= trial.inside <= trial.limit
        assert trial.limit in (before, 2 * before)
        assert harmless == (trial.limit > max(FLOOR, few))
