"""Admission, queueing and class scheduling in the concurrency limiter."""

import math
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast.core.config.traffic_classes import BUILT_IN_CLASSES, DEFAULT_CLASS, TrafficClass, classify_session
from holdfast.proxy.admission.limiter import (
    DURATIONS_MAX,
    LONG_RUNNING_MS,
    ClassQueue,
    ConcurrencyLimiter,
    DatabaseStats,
    Permit,
)
from holdfast.proxy.admission.rejection import RETRY_MAX_MS, RETRY_MIN_MS

UNCAPPED = {name: c.model_copy(update={"max_concurrency_percent": 100}) for name, c in BUILT_IN_CLASSES.items()}


def make_limiter(limit: int | None, classes: Mapping[str, TrafficClass] = UNCAPPED) -> ConcurrencyLimiter:
    limiter = ConcurrencyLimiter(classes)
    limiter.limit = limit
    return limiter


def class_limit(class_queue: ClassQueue, limit: int) -> int:
    return max(1, -(-limit * class_queue.settings.max_concurrency_percent // 100))


def admit(limiter: ConcurrencyLimiter, name: str = DEFAULT_CLASS, now_ms: float = 0) -> Permit:
    permit = Permit(name)
    assert limiter.try_admit(permit, now_ms)
    return permit


def enqueue(limiter: ConcurrencyLimiter, name: str = DEFAULT_CLASS, now_ms: float = 0) -> Permit:
    permit = Permit(name)
    assert not limiter.try_admit(permit, now_ms)
    assert limiter.enqueue(permit, now_ms, 0.5) is None
    return permit


def test_admits_everything_without_limit() -> None:
    limiter = make_limiter(None)
    permits = [admit(limiter) for _ in range(1000)]
    assert (limiter.in_flight, limiter.waiting, limiter.take_peak()) == (1000, 0, 1000)
    for permit in permits:
        limiter.complete(permit, 7)
    assert (limiter.in_flight, limiter.take_peak(), limiter.take_peak()) == (0, 1000, 0)
    assert list(limiter.durations_ms) == [7] * DURATIONS_MAX


def test_keeps_only_recent_durations() -> None:
    limiter = make_limiter(None)
    for number in range(DURATIONS_MAX + 3):
        limiter.complete(admit(limiter), number)
    assert sorted(limiter.durations_ms) == list(range(3, DURATIONS_MAX + 3))
    limiter.durations_ms.clear()
    limiter.complete(admit(limiter), 5)
    assert list(limiter.durations_ms) == [5]


def test_fast_admission_updates_same_state_as_general_admission() -> None:
    classes = {**UNCAPPED, "bounded": TrafficClass(max_concurrent_statements=1)}
    one, other = make_limiter(None, classes), make_limiter(None, classes)
    first, second = Permit(), Permit()
    assert one.try_admit(first, 3)
    assert other.try_admit_fast(second, 3)
    for limiter, permit in ((one, first), (other, second)):
        assert (
            limiter.in_flight,
            limiter.short_running,
            limiter.peak,
            list(limiter.queues[DEFAULT_CLASS].short_running),
        ) == (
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


def test_waiters_are_admitted_in_fifo_order_within_limit() -> None:
    limiter = make_limiter(2)
    first, _second = admit(limiter), admit(limiter)
    third, fourth = enqueue(limiter), enqueue(limiter)
    assert list(limiter.admit_waiting(0)) == []
    limiter.complete(first, 1)
    assert not limiter.try_admit(Permit(), 1)  # waiters cannot be overtaken
    assert list(limiter.admit_waiting(1)) == [third]
    assert third.is_admitted
    limiter.limit = None
    assert list(limiter.admit_waiting(1)) == [fourth]


def test_forced_admission_exceeds_limit_and_is_counted() -> None:
    limiter = make_limiter(1)
    admit(limiter)
    enqueue(limiter)
    assert limiter.try_admit(Permit(), 0, force=True)
    assert limiter.in_flight == 2


def test_release_records_no_duration() -> None:
    limiter = make_limiter(1)
    limiter.release(admit(limiter))
    assert (limiter.in_flight, list(limiter.durations_ms)) == (0, [])


def test_retry_hint_ignores_earlier_queueing_period() -> None:
    limiter = make_limiter(1, {DEFAULT_CLASS: TrafficClass(max_queue_length=1)})
    limiter.long_running_ms = math.inf
    now = admit(limiter)
    limiter.cancel_wait(enqueue(limiter))
    hour_ms = 3_600_000.0
    enqueue(limiter, now_ms=hour_ms)
    for step in range(20):
        limiter.complete(now, hour_ms + 5 * step)
        (now,) = limiter.admit_waiting(hour_ms + 5 * step)
        enqueue(limiter, now_ms=hour_ms + 5 * step)
    rejection = limiter.enqueue(Permit(), hour_ms + 100, 0.5)
    assert rejection is not None
    assert rejection.retry_ms == RETRY_MIN_MS


def test_cancelled_waiter_is_not_admitted() -> None:
    limiter = make_limiter(1)
    first = admit(limiter)
    second, third = enqueue(limiter), enqueue(limiter)
    limiter.cancel_wait(second)
    limiter.complete(first, 0)
    assert list(limiter.admit_waiting(0)) == [third]
    assert not second.is_admitted


def test_long_statements_free_their_slots_up_to_limit() -> None:
    limiter = make_limiter(2)
    for _ in range(2):
        admit(limiter)
    waiting = [enqueue(limiter, now_ms=LONG_RUNNING_MS - 1) for _ in range(5)]
    assert list(limiter.admit_waiting(LONG_RUNNING_MS - 1)) == []
    assert list(limiter.admit_waiting(LONG_RUNNING_MS)) == waiting[:2]
    assert list(limiter.admit_waiting(3 * LONG_RUNNING_MS)) == []  # only two long statements are exempt from the limit
    assert limiter.in_flight == 4
    limiter.complete(waiting[0], 3 * LONG_RUNNING_MS)
    assert list(limiter.admit_waiting(3 * LONG_RUNNING_MS)) == [waiting[2]]


def test_long_statement_exemption_is_capped_per_class() -> None:
    limiter = make_limiter(10, BUILT_IN_CLASSES)
    for now_ms in (0, LONG_RUNNING_MS, 2 * LONG_RUNNING_MS, 3 * LONG_RUNNING_MS):
        for _ in range(3):
            permit = Permit("background")
            if not limiter.try_admit(permit, now_ms):
                limiter.enqueue(permit, now_ms, 0.5)
    class_queue = limiter.queues["background"]
    assert (len(class_queue.short_running), len(class_queue.long_running), len(class_queue.waiting)) == (3, 3, 6)
    assert all(limiter.try_admit(Permit("critical"), 3 * LONG_RUNNING_MS) for _ in range(7))


def test_class_is_capped_at_its_percentage_but_gets_one_slot() -> None:
    classes = {**BUILT_IN_CLASSES, "background": TrafficClass(weight=10, max_concurrency_percent=30)}
    limiter = make_limiter(10, classes)
    for _ in range(3):
        admit(limiter, "background")
    late = enqueue(limiter, "background")
    assert admit(limiter, "critical").is_admitted  # the waiter belongs to another class
    assert list(limiter.admit_waiting(0)) == []
    assert not late.is_admitted
    small = make_limiter(1, classes)
    assert admit(small, "background").is_admitted


def test_slots_are_allocated_by_weight() -> None:
    """This holds even if statements of the lowest class take 100 times as long."""
    limiter = make_limiter(10)
    for _ in range(100):
        for name in UNCAPPED:
            permit = Permit(name)
            if not limiter.try_admit(permit, 0):
                limiter.enqueue(permit, 0, 0.5)
    ends: list[tuple[float, int, Permit]] = [
        (1.0, n, p)
        for n, p in enumerate(p for class_queue in limiter.queues.values() for p in class_queue.short_running)
    ]
    in_flight: Counter[str] = Counter()
    for now in range(1, 400):
        for end in [e for e in ends if e[0] <= now]:
            ends.remove(end)
            limiter.complete(end[2], now)
            limiter.enqueue(Permit(end[2].traffic_class), now, 0.5)
        for permit in limiter.admit_waiting(now):
            ends.append((now + (100 if permit.traffic_class == "background" else 1), now, permit))
        for name, class_queue in limiter.queues.items():
            in_flight[name] += len(class_queue.short_running)
    assert in_flight["critical"] > 1.5 * in_flight[DEFAULT_CLASS] > 1.5 * in_flight["background"] > 0


def test_no_class_starves_with_single_slot() -> None:
    limiter = make_limiter(1)
    now, served = admit(limiter, "critical"), Counter[str]()
    for name in UNCAPPED:
        enqueue(limiter, name)
    for step in range(1000):
        limiter.complete(now, step)
        queue_again = now.traffic_class
        (now,) = limiter.admit_waiting(step)
        served[now.traffic_class] += 1
        again = Permit(queue_again)
        assert limiter.enqueue(again, step, 0.5) is None
    assert served["critical"] > served[DEFAULT_CLASS] > served["background"] > 50


def test_idle_class_accumulates_no_credit() -> None:
    limiter = make_limiter(1)
    now = admit(limiter, "critical")
    enqueue(limiter, "critical")
    for step in range(500):
        limiter.complete(now, step)
        (now,) = limiter.admit_waiting(step)
        enqueue(limiter, "critical", step)
    for _ in range(100):
        enqueue(limiter, "background", 500)
    got = Counter[str]()
    for step in range(500, 570):
        limiter.complete(now, step)
        (now,) = limiter.admit_waiting(step)
        got[now.traffic_class] += 1
        enqueue(limiter, "critical", step)
    assert got["critical"] >= 55


def test_full_queue_rejects_with_retry_hint() -> None:
    limiter = make_limiter(1, {DEFAULT_CLASS: TrafficClass(max_queue_length=2)})
    admit(limiter)
    enqueue(limiter)
    enqueue(limiter)
    rejections = [limiter.enqueue(Permit(), 0, jitter) for jitter in (0.0, 0.5, 1.0)]
    assert all(r is not None and r.waited_ms is None and r.waiting == 2 for r in rejections)
    retries = [r.retry_ms for r in rejections if r is not None]
    assert retries == sorted(set(retries))
    assert retries[0] >= RETRY_MIN_MS / 2
    assert retries[-1] <= RETRY_MAX_MS * 1.5
    assert limiter.queues[DEFAULT_CLASS].rejected == 3


def test_waiter_is_rejected_after_queue_timeout() -> None:
    limiter = make_limiter(1, {DEFAULT_CLASS: TrafficClass(queue_timeout_ms=3000)})
    admit(limiter)
    first, second = enqueue(limiter, now_ms=0), enqueue(limiter, now_ms=1)
    assert list(limiter.expire_waiting(2999, 0.5)) == []
    ((expired, rejection),) = limiter.expire_waiting(3000, 0.5)
    assert expired is first
    assert rejection.waited_ms == 3000
    assert limiter.waiting == 1
    assert not second.is_admitted


def test_removing_class_keeps_its_running_and_waiting_permits() -> None:
    limiter = make_limiter(1, {**BUILT_IN_CLASSES, "reports": TrafficClass()})
    in_flight = admit(limiter, "reports")
    late = enqueue(limiter, "reports")
    limiter.update_classes(BUILT_IN_CLASSES)
    limiter.complete(in_flight, 0)
    assert list(limiter.admit_waiting(0)) == [late]
    limiter.complete(late, 0)
    limiter.update_classes(BUILT_IN_CLASSES)
    assert set(limiter.queues) == set(BUILT_IN_CLASSES)
    assert admit(limiter, "reports").traffic_class == DEFAULT_CLASS


def test_session_gets_most_specific_matching_class() -> None:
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


@pytest.mark.parametrize("limit", [None, 8])
def test_throttled_class_runs_few_recent_transactions(limit: int | None) -> None:
    limiter = make_limiter(limit, UNCAPPED)
    limiter.queues["background"].throttle_limit = 1
    running = admit(limiter, "background", 0)
    first, second = enqueue(limiter, "background", 30), enqueue(limiter, "background", 40)
    admit(limiter, DEFAULT_CLASS, 40)
    limiter.complete(running, 50)
    assert not limiter.try_admit(Permit("background"), 50)  # waiters cannot be overtaken
    assert list(limiter.admit_waiting(50)) == [first]
    assert list(limiter.admit_waiting(299)) == []
    assert list(limiter.admit_waiting(300)) == [second]  # the first is idle or blocked


def test_transactions_are_counted_for_their_database_and_class() -> None:
    limiter, permit, stats = make_limiter(None), Permit(), DatabaseStats()
    permit.stats = stats
    permit.excluded_until_ms = 2300
    for began_ms in (1000, 2000, 3000):
        assert limiter.try_admit_fast(permit, 0)
        assert permit.restart_timer(began_ms)
        for idle_ms in (10, 100):
            permit.mark_idle(began_ms + idle_ms, 2)
            permit.mark_active(began_ms + idle_ms + 20)
        limiter.complete(permit, began_ms + 300)
    counters = {name: value for name in stats.__slots__ if (value := getattr(stats, name))}
    assert counters == {"transactions": 3, "inner_statements": 12, "transaction_ms": 900, "idle_in_transaction_ms": 120}
    queue = limiter.queues[DEFAULT_CLASS]
    assert (queue.completed, queue.completed_ms, limiter.last_completed_ms) == (2, 500, 3300)
    assert not permit.restart_timer(4000)


@pytest.mark.parametrize(("limit", "slots"), [(10, 3), (11, 4), (1000, 300)])
@pytest.mark.parametrize("method", ["try_admit", "try_admit_fast"])
def test_class_gets_its_percentage_of_the_limit_rounded_up(limit: int, slots: int, method: str) -> None:
    limiter = make_limiter(limit, BUILT_IN_CLASSES)
    for name, expected in (("background", slots), (DEFAULT_CLASS, limit - slots)):
        assert not limiter.is_full
        assert sum(getattr(limiter, method)(Permit(name), 0) for _ in range(limit + 1)) == expected
    assert limiter.is_full


@pytest.mark.parametrize(
    ("quota", "queued_total", "retry_ms"),
    [({}, 2, 400), ({"max_statements_per_s": 9}, 2, 400), ({"max_statements_per_s": 0.5}, 0, 6000)],
)
def test_wait_is_attributed_to_the_quota_or_else_to_the_limit(
    quota: dict[str, float], queued_total: int, retry_ms: int
) -> None:
    limiter = make_limiter(1, {DEFAULT_CLASS: TrafficClass.model_validate({"max_queue_length": 2, **quota})})
    admit(limiter)
    for _ in range(2):
        enqueue(limiter)
    rejection = limiter.enqueue(Permit(), 0, 0.5)
    assert rejection is not None
    assert (limiter.queued_total, rejection.retry_ms) == (queued_total, retry_ms)
    assert (rejection.exceeded_quota is None) == bool(queued_total)


Operation = tuple[str, str, int]
ACTIONS = st.sampled_from(("ask", "end", "withdraw", "limit", "pass"))
OPERATIONS = st.lists(st.tuples(ACTIONS, st.sampled_from(tuple(BUILT_IN_CLASSES)), st.integers(0, 50)), max_size=300)


@pytest.mark.parametrize(
    ("classes", "throttle_limit"),
    [(UNCAPPED, 0), (BUILT_IN_CLASSES, 0), (UNCAPPED, 1)],
    ids=["uncapped", "capped", "throttled"],
)
@given(operations=OPERATIONS)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_invariants_hold_for_random_operations(
    classes: Mapping[str, TrafficClass], throttle_limit: int, operations: list[Operation]
) -> None:
    """The limit holds, no usable slot stays free, and no permit is lost or admitted twice."""
    limiter = make_limiter(3, classes)
    limiter.queues["background"].throttle_limit = throttle_limit
    now, in_flight, waiting = 0.0, [], []
    for action, name, number in operations:
        if action == "ask":
            permit = Permit(name)
            if limiter.try_admit(permit, now):
                in_flight.append(permit)
            elif limiter.enqueue(permit, now, 0.5) is None:
                waiting.append(permit)
        elif action == "end" and in_flight:
            limiter.complete(in_flight.pop(number % len(in_flight)), now)
        elif action == "withdraw" and waiting:
            limiter.cancel_wait(waiting.pop(number % len(waiting)))
        elif action == "limit":
            before = limiter.in_flight
            limiter.limit = 1 + number % 8
            if before > 2 * limiter.limit:
                continue
        else:
            now += number * 40
        for permit in limiter.admit_waiting(now):
            waiting.remove(permit)
            in_flight.append(permit)
        for permit, _ in limiter.expire_waiting(now, 0.5):
            waiting.remove(permit)
        assert limiter.limit is not None
        assert limiter.in_flight == len(in_flight)
        assert limiter.waiting == len(waiting)
        assert all(permit.is_admitted for permit in in_flight)
        assert not any(permit.is_admitted for permit in waiting)
        class_queues = limiter.queues.values()
        short = sum(len(class_queue.short_running) for class_queue in class_queues)
        assert limiter.in_flight - short <= 8
        free = [
            class_queue
            for class_queue in class_queues
            if short < limiter.limit and len(class_queue.short_running) < class_limit(class_queue, limiter.limit)
        ]
        assert not any(class_queue.waiting for class_queue in free if not class_queue.is_at_throttle_limit(now))
    limiter.limit = None
    admitted: list[Permit] = []
    while len(admitted) < len(waiting):
        now += 500  # each class admits at least one more in this time
        before = len(admitted)
        admitted += limiter.admit_waiting(now)
        assert len(admitted) > before
    assert sorted(map(id, admitted)) == sorted(map(id, waiting))


@given(operations=OPERATIONS)
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_fast_and_general_admission_agree_under_limit(operations: list[Operation]) -> None:
    fast, general = make_limiter(3, BUILT_IN_CLASSES), make_limiter(3, BUILT_IN_CLASSES)
    for action, name, number in operations:
        if action == "limit":
            fast.limit = general.limit = number
            continue
        is_admitted = general.try_admit(Permit(name), 0)
        assert fast.try_admit_fast(Permit(name), 0) == is_admitted
        for limiter in (fast, general) if action == "ask" and not is_admitted else ():
            limiter.enqueue(Permit(name), 0, 0.5)
