"""The gate: nobody beyond the limit, no class above its share for ever, nobody waits for ever."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast.admission.limiter import DURATIONS_MAX, LONG_RUNNING_MS, ClassQueue, ConcurrencyLimiter, Permit
from holdfast.admission.rejection import RETRY_MAX_MS, RETRY_MIN_MS
from holdfast.config.traffic_classes import BUILT_IN_CLASSES, DEFAULT_CLASS, TrafficClass, classify_session

WIDE = {name: c.model_copy(update={"max_concurrency_percent": 100}) for name, c in BUILT_IN_CLASSES.items()}


def gate(limit: int | None, classes: Mapping[str, TrafficClass] = WIDE) -> ConcurrencyLimiter:
    made = ConcurrencyLimiter(classes)
    made.limit = limit
    return made


def most(line: ClassQueue, limit: int) -> int:
    return max(1, -(-limit * line.settings.max_concurrency_percent // 100))


def enter(g: ConcurrencyLimiter, name: str = DEFAULT_CLASS, now_ms: float = 0) -> Permit:
    permit = Permit(name)
    assert g.try_admit(permit, now_ms)
    return permit


def queue(g: ConcurrencyLimiter, name: str = DEFAULT_CLASS, now_ms: float = 0) -> Permit:
    permit = Permit(name)
    assert not g.try_admit(permit, now_ms)
    assert g.enqueue(permit, now_ms, 0.5) is None
    return permit


def test_without_a_limit_everybody_goes_in() -> None:
    g = gate(None)
    permits = [enter(g) for _ in range(1000)]
    assert (g.in_flight, g.waiting, g.take_peak()) == (1000, 0, 1000)
    for permit in permits:
        g.complete(permit, 7)
    assert (g.in_flight, g.take_peak(), g.take_peak()) == (0, 1000, 0)
    assert list(g.durations_ms) == [7] * DURATIONS_MAX


def test_of_durations_the_last_are_known() -> None:
    g = gate(None)
    for number in range(DURATIONS_MAX + 3):
        g.complete(enter(g), number)
    assert sorted(g.durations_ms) == list(range(3, DURATIONS_MAX + 3))
    g.durations_ms.clear()
    g.complete(enter(g), 5)
    assert list(g.durations_ms) == [5]


def test_going_in_freely_is_going_in() -> None:
    classes = {**WIDE, "bounded": TrafficClass(max_concurrent_statements=1)}
    one, other = gate(None, classes), gate(None, classes)
    first, second = Permit(), Permit()
    assert one.try_admit(first, 3)
    assert other.try_admit_fast(second, 3)
    for g, permit in ((one, first), (other, second)):
        assert (g.in_flight, g.short_running, g.peak, list(g.queues[DEFAULT_CLASS].short_running)) == (
            1,
            1,
            1,
            [permit],
        )
        assert permit.is_admitted
        assert permit.since_ms == 3
    bounded = Permit("bounded")
    assert not other.try_admit_fast(bounded, 4)  # the class has a quota
    assert not bounded.is_admitted
    other.limit = 1
    assert not other.try_admit_fast(Permit(), 4)
    other.complete(second, 5)
    assert (other.in_flight, other.completed, list(other.durations_ms)) == (0, 1, [2])


def test_a_limit_holds_and_those_who_wait_go_in_as_they_came() -> None:
    g = gate(2)
    first, _second = enter(g), enter(g)
    third, fourth = queue(g), queue(g)
    assert list(g.admit_waiting(0)) == []
    g.complete(first, 1)
    assert not g.try_admit(Permit(), 1)  # nobody passes those who wait
    assert list(g.admit_waiting(1)) == [third]
    assert third.is_admitted
    g.limit = None
    assert list(g.admit_waiting(1)) == [fourth]


def test_who_must_go_in_does_and_counts() -> None:
    g = gate(1)
    enter(g)
    queue(g)
    assert g.try_admit(Permit(), 0, force=True)
    assert g.in_flight == 2


def test_a_place_that_is_given_back_says_nothing_of_the_server() -> None:
    g = gate(1)
    g.release(enter(g))
    assert (g.in_flight, list(g.durations_ms)) == (0, [])


def test_when_to_come_back_follows_from_this_crowd_not_from_an_old_one() -> None:
    g = gate(1, {DEFAULT_CLASS: TrafficClass(max_queue_length=1)})
    g.long_running_ms = math.inf
    now = enter(g)
    g.cancel_wait(queue(g))
    hour_ms = 3_600_000.0
    queue(g, now_ms=hour_ms)
    for step in range(20):
        g.complete(now, hour_ms + 5 * step)
        (now,) = g.admit_waiting(hour_ms + 5 * step)
        queue(g, now_ms=hour_ms + 5 * step)
    refusal = g.enqueue(Permit(), hour_ms + 100, 0.5)
    assert refusal is not None
    assert refusal.retry_ms == RETRY_MIN_MS


def test_a_permit_that_is_withdrawn_gets_nothing() -> None:
    g = gate(1)
    first = enter(g)
    second, third = queue(g), queue(g)
    g.cancel_wait(second)
    g.complete(first, 0)
    assert list(g.admit_waiting(0)) == [third]
    assert not second.is_admitted


def test_long_ones_give_their_places_to_others_but_never_more_than_the_limit() -> None:
    g = gate(2)
    for _ in range(2):
        enter(g)
    waiting = [queue(g, now_ms=LONG_RUNNING_MS - 1) for _ in range(5)]
    assert list(g.admit_waiting(LONG_RUNNING_MS - 1)) == []
    assert list(g.admit_waiting(LONG_RUNNING_MS)) == waiting[:2]
    assert list(g.admit_waiting(3 * LONG_RUNNING_MS)) == []  # two long ones are aside, and two more are inside
    assert g.in_flight == 4
    g.complete(waiting[0], 3 * LONG_RUNNING_MS)
    assert list(g.admit_waiting(3 * LONG_RUNNING_MS)) == [waiting[2]]


def test_long_ones_of_a_class_have_no_more_than_its_part_either() -> None:
    g = gate(10, BUILT_IN_CLASSES)
    for now_ms in (0, LONG_RUNNING_MS, 2 * LONG_RUNNING_MS, 3 * LONG_RUNNING_MS):
        for _ in range(3):
            permit = Permit("background")
            if not g.try_admit(permit, now_ms):
                g.enqueue(permit, now_ms, 0.5)
    line = g.queues["background"]
    assert (len(line.short_running), len(line.long_running), len(line.waiting)) == (3, 3, 6)
    assert all(g.try_admit(Permit("critical"), 3 * LONG_RUNNING_MS) for _ in range(7))


def test_a_class_has_at_most_its_part_and_always_one() -> None:
    classes = {**BUILT_IN_CLASSES, "background": TrafficClass(weight=10, max_concurrency_percent=30)}
    g = gate(10, classes)
    for _ in range(3):
        enter(g, "background")
    late = queue(g, "background")
    assert enter(g, "critical").is_admitted  # there is room, though somebody waits
    assert list(g.admit_waiting(0)) == []
    assert not late.is_admitted
    small = gate(1, classes)
    assert enter(small, "background").is_admitted


def test_places_are_given_in_proportion_to_shares() -> None:
    """Also when the statements of the class with the smallest share take a hundred times as long."""
    g = gate(10)
    for _ in range(100):
        for name in WIDE:
            permit = Permit(name)
            if not g.try_admit(permit, 0):
                g.enqueue(permit, 0, 0.5)
    ends: list[tuple[float, int, Permit]] = [
        (1.0, n, p) for n, p in enumerate(p for line in g.queues.values() for p in line.short_running)
    ]
    inside: Counter[str] = Counter()
    for now in range(1, 400):
        for end in [e for e in ends if e[0] <= now]:
            ends.remove(end)
            g.complete(end[2], now)
            g.enqueue(Permit(end[2].traffic_class), now, 0.5)
        for permit in g.admit_waiting(now):
            ends.append((now + (100 if permit.traffic_class == "background" else 1), now, permit))
        for name, line in g.queues.items():
            inside[name] += len(line.short_running)
    assert inside["critical"] > 1.5 * inside[DEFAULT_CLASS] > 1.5 * inside["background"] > 0


def test_nobody_starves_even_at_one_place() -> None:
    g = gate(1)
    now, served = enter(g, "critical"), Counter[str]()
    for name in WIDE:
        queue(g, name)
    for step in range(1000):
        g.complete(now, step)
        queue_again = now.traffic_class
        (now,) = g.admit_waiting(step)
        served[now.traffic_class] += 1
        again = Permit(queue_again)
        assert g.enqueue(again, step, 0.5) is None
    assert served["critical"] > served[DEFAULT_CLASS] > served["background"] > 50


def test_a_class_that_was_silent_is_not_owed_the_past() -> None:
    g = gate(1)
    now = enter(g, "critical")
    queue(g, "critical")
    for step in range(500):
        g.complete(now, step)
        (now,) = g.admit_waiting(step)
        queue(g, "critical", step)
    for _ in range(100):
        queue(g, "background", 500)
    got = Counter[str]()
    for step in range(500, 570):
        g.complete(now, step)
        (now,) = g.admit_waiting(step)
        got[now.traffic_class] += 1
        queue(g, "critical", step)
    assert got["critical"] >= 55


def test_too_many_are_refused_at_once_and_told_when_to_come_back() -> None:
    g = gate(1, {DEFAULT_CLASS: TrafficClass(max_queue_length=2)})
    enter(g)
    queue(g)
    queue(g)
    refused = [g.enqueue(Permit(), 0, jitter) for jitter in (0.0, 0.5, 1.0)]
    assert all(r is not None and r.waited_ms is None and r.waiting == 2 for r in refused)
    retries = [r.retry_ms for r in refused if r is not None]
    assert retries == sorted(set(retries))
    assert retries[0] >= RETRY_MIN_MS / 2
    assert retries[-1] <= RETRY_MAX_MS * 1.5
    assert g.queues[DEFAULT_CLASS].rejected == 3


def test_who_waited_long_enough_is_refused() -> None:
    g = gate(1, {DEFAULT_CLASS: TrafficClass(queue_timeout_ms=3000)})
    enter(g)
    first, second = queue(g, now_ms=0), queue(g, now_ms=1)
    assert list(g.expire_waiting(2999, 0.5)) == []
    ((who, refusal),) = g.expire_waiting(3000, 0.5)
    assert who is first
    assert refusal.waited_ms == 3000
    assert g.waiting == 1
    assert not second.is_admitted


def test_other_classes_at_run_time_lose_nobody() -> None:
    g = gate(1, {**BUILT_IN_CLASSES, "reports": TrafficClass()})
    inside = enter(g, "reports")
    late = queue(g, "reports")
    g.update_classes(BUILT_IN_CLASSES)
    g.complete(inside, 0)
    assert list(g.admit_waiting(0)) == [late]
    g.complete(late, 0)
    g.update_classes(BUILT_IN_CLASSES)
    assert set(g.queues) == set(BUILT_IN_CLASSES)
    assert enter(g, "reports").traffic_class == DEFAULT_CLASS


def test_the_class_of_a_session_is_the_most_particular_that_takes_it() -> None:
    classes = {
        **BUILT_IN_CLASSES,
        "critical": TrafficClass(weight=60, users=("pay",)),
        "background": TrafficClass(weight=10, users=("pay", "etl"), application_names=("nightly",)),
        "reports": TrafficClass(weight=5, databases=("stats",)),
    }
    assert classify_session(classes, "pay", "shop", "web") == "critical"
    assert classify_session(classes, "pay", "shop", "nightly") == "background"
    assert classify_session(classes, "pay", "stats", "web") == "reports"
    assert classify_session(classes, "etl", "shop", "psql") == DEFAULT_CLASS
    assert classify_session(BUILT_IN_CLASSES, "anyone", "any", "any") == DEFAULT_CLASS


POLITE = {**WIDE, "background": TrafficClass(weight=10, max_yield_ms=500)}


@pytest.mark.parametrize("limit", [None, 8])
def test_who_yields_waits_for_more_important_ones_to_come_out(limit: int | None) -> None:
    g = gate(limit, POLITE)
    assert g.try_admit(Permit("background"), 0)  # nobody is there
    important, other = enter(g, "critical", 10), enter(g, DEFAULT_CLASS, 20)
    first, second = queue(g, "background", 30), queue(g, "background", 40)
    g.complete(important, 50)
    assert list(g.admit_waiting(50)) == []
    g.complete(other, 60)
    assert list(g.admit_waiting(60)) == [first, second]
    enter(g, "critical", 70)
    enter(g, DEFAULT_CLASS, 70)  # it yields to nobody


def test_who_yields_does_not_do_so_for_ever() -> None:
    """One after the other goes in, however many important ones come; and it is known when."""
    g = gate(None, POLITE)
    enter(g, "background", 0)
    enter(g, "critical", 10)
    waiting = [queue(g, "background", 100 + number) for number in range(3)]
    assert g.get_next_admission_delay_ms(100) == 400
    assert list(g.admit_waiting(499)) == []
    assert list(g.admit_waiting(500)) == waiting[:1]
    assert g.get_next_admission_delay_ms(600) == 400
    assert not g.try_admit(Permit("background"), 2000)  # nobody passes those who wait
    assert list(g.admit_waiting(2000)) == waiting[1:2]
    assert list(g.admit_waiting(2500)) == waiting[2:]
    assert g.get_next_admission_delay_ms(2500) is None


Move = tuple[str, str, int]
ACTS = st.sampled_from(("ask", "end", "withdraw", "limit", "pass"))
MOVES = st.lists(st.tuples(ACTS, st.sampled_from(tuple(BUILT_IN_CLASSES)), st.integers(0, 50)), max_size=300)


@pytest.mark.parametrize("classes", [WIDE, BUILT_IN_CLASSES, POLITE], ids=["wide", "capped", "polite"])
@given(moves=MOVES)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_whatever_happens(classes: Mapping[str, TrafficClass], moves: list[Move]) -> None:
    """No place beyond the limit, no place unused while somebody may have it, nobody lost, nobody twice."""
    g = gate(3, classes)
    now, inside, waiting = 0.0, [], []
    for what, name, number in moves:
        if what == "ask":
            permit = Permit(name)
            if g.try_admit(permit, now):
                inside.append(permit)
            elif g.enqueue(permit, now, 0.5) is None:
                waiting.append(permit)
        elif what == "end" and inside:
            g.complete(inside.pop(number % len(inside)), now)
        elif what == "withdraw" and waiting:
            g.cancel_wait(waiting.pop(number % len(waiting)))
        elif what == "limit":
            before = g.in_flight
            g.limit = 1 + number % 8
            if before > 2 * g.limit:
                continue
        else:
            now += number * 40
        for permit in g.admit_waiting(now):
            waiting.remove(permit)
            inside.append(permit)
        for permit, _ in g.expire_waiting(now, 0.5):
            waiting.remove(permit)
        assert g.limit is not None
        assert g.in_flight == len(inside)
        assert g.waiting == len(waiting)
        assert all(permit.is_admitted for permit in inside)
        assert not any(permit.is_admitted for permit in waiting)
        lines = g.queues.values()
        short = sum(len(line.short_running) for line in lines)
        assert g.in_flight - short <= 8
        free = [line for line in lines if short < g.limit and len(line.short_running) < most(line, g.limit)]
        assert not any(line.waiting for line in free if not _yields(g, line, now))
    g.limit = None
    let_in: list[Permit] = []
    while len(let_in) < len(waiting):
        now += 500  # by then each class has one more at least
        before = len(let_in)
        let_in += g.admit_waiting(now)
        assert len(let_in) > before
    assert sorted(map(id, let_in)) == sorted(map(id, waiting))


def _yields(g: ConcurrencyLimiter, line: ClassQueue, now_ms: float) -> bool:
    above = [other for other in g.queues.values() if other.settings.weight > line.settings.weight]
    return any(other.short_running for other in above) and now_ms - line.last_admitted_ms < line.settings.max_yield_ms


@given(moves=MOVES)
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_below_a_limit_the_cheap_way_lets_in_whom_the_full_one_does(moves: list[Move]) -> None:
    cheap, full = gate(3, BUILT_IN_CLASSES), gate(3, BUILT_IN_CLASSES)
    for what, name, number in moves:
        if what == "limit":
            cheap.limit = full.limit = number
            continue
        is_in = full.try_admit(Permit(name), 0)
        assert cheap.try_admit_fast(Permit(name), 0) == is_in
        for g in (cheap, full) if what == "ask" and not is_in else ():
            g.enqueue(Permit(name), 0, 0.5)
