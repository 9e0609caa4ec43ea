"""Quotas: nobody has more than his, and nobody waits for another's."""

from __future__ import annotations

from collections import defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from holdfast.admission.limiter import TENANT_SWEEP_THRESHOLD, ConcurrencyLimiter, Permit
from holdfast.admission.quota import Quota
from holdfast.config.traffic_classes import DEFAULT_CLASS, QuotaScope, TrafficClass


def gate(limit: int | None = None, **quota: object) -> ConcurrencyLimiter:
    made = ConcurrencyLimiter({DEFAULT_CLASS: TrafficClass.model_validate(quota)})
    made.limit = limit
    return made


def enter(g: ConcurrencyLimiter, tenant: str = "", now_ms: float = 0) -> Permit:
    permit = Permit(tenant=tenant)
    assert g.try_admit(permit, now_ms)
    return permit


def queue(g: ConcurrencyLimiter, tenant: str = "", now_ms: float = 0) -> Permit:
    permit = Permit(tenant=tenant)
    assert not g.try_admit(permit, now_ms)
    assert g.enqueue(permit, now_ms, 0.5) is None
    return permit


def test_who_has_his_share_waits_and_others_pass_him() -> None:
    g = gate(quota_scope=QuotaScope.USER, max_concurrent_statements=1)
    first = enter(g, "etl")
    second = queue(g, "etl")
    other = enter(g, "shop")
    assert (g.in_flight, g.waiting, g.count_eligible(0), g.queued_total) == (2, 1, 0, 0)
    g.complete(other, 1)
    assert list(g.admit_waiting(1)) == []
    g.complete(first, 2)
    assert g.count_eligible(2) == 1
    assert list(g.admit_waiting(2)) == [second]


def test_with_a_limit_he_keeps_nobody_from_the_free_place() -> None:
    g = gate(2, quota_scope=QuotaScope.USER, max_concurrent_statements=1)
    enter(g, "etl")
    queue(g, "etl")
    shop = enter(g, "shop")
    web = queue(g, "web")
    g.complete(shop, 1)
    assert list(g.admit_waiting(1)) == [web]


def test_a_rate_lets_in_one_by_one_after_the_burst() -> None:
    g = gate(max_statements_per_s=10)
    permits = [enter(g) for _ in range(10)]
    for permit in permits:
        g.complete(permit, 0)
    late = [queue(g) for _ in range(3)]
    assert g.get_next_admission_delay_ms(0) == pytest.approx(100)
    assert list(g.admit_waiting(99)) == []
    assert list(g.admit_waiting(100)) == late[:1]
    assert list(g.admit_waiting(300)) == late[1:]
    assert g.get_next_admission_delay_ms(300) is None


def test_whoever_has_not_used_up_his_rate_does_not_wait_for_it() -> None:
    """He is let in when a place is free: to look at the clock for him would keep a processor busy."""
    g = gate(1, max_statements_per_s=10)
    first = enter(g)
    late = queue(g)
    assert g.get_next_admission_delay_ms(0) is None
    g.complete(first, 1)
    assert list(g.admit_waiting(1)) == [late]


def test_who_must_go_in_leaves_the_others_no_debt_and_takes_nothing_from_who_waits() -> None:
    """A session that keeps an advisory lock, and asks a hundred times as often as its class may."""
    g = gate(max_statements_per_s=10)
    for permit in [enter(g) for _ in range(10)]:
        g.complete(permit, 0)
    served, late = 0, queue(g)
    for now_ms in range(10_000):
        holder = Permit()
        assert g.try_admit(holder, now_ms, force=True)
        g.complete(holder, now_ms)
        for permit in g.admit_waiting(now_ms + 0.5):
            assert permit is late
            g.complete(late, now_ms + 0.5)
            served, late = served + 1, queue(g, now_ms=now_ms + 0.5)
    assert served == pytest.approx(100, abs=2)


def test_a_refusal_names_the_quota_and_when_the_rate_allows_more() -> None:
    g = ConcurrencyLimiter(
        {
            DEFAULT_CLASS: TrafficClass(
                quota_scope=QuotaScope.DATABASE, max_statements_per_s=2, max_queue_length=1, queue_timeout_ms=400
            )
        }
    )
    for _ in range(2):
        enter(g, "bi")
    queue(g, "bi")
    refusal = g.enqueue(Permit(tenant="bi"), 0, 0.5)
    assert refusal is not None
    assert (refusal.exceeded_quota, refusal.waiting, refusal.retry_ms) == (
        "database bi is limited to 2 statements per second",
        1,
        1000,
    )
    enter(g, "shop")  # another's full line is not in its way
    ((_, overdue),) = g.expire_waiting(400, 0.5)
    assert (overdue.exceeded_quota, overdue.waited_ms) == ("database bi is limited to 2 statements per second", 400)


def test_those_who_wait_when_the_quota_changes_wait_by_the_new_one() -> None:
    classes = {DEFAULT_CLASS: TrafficClass(max_concurrent_statements=1)}
    g = ConcurrencyLimiter(classes)
    first = enter(g)
    waiting = [queue(g) for _ in range(3)]
    g.update_classes({DEFAULT_CLASS: TrafficClass(max_concurrent_statements=2)})
    assert list(g.admit_waiting(1)) == waiting[:1]
    g.update_classes({DEFAULT_CLASS: TrafficClass()})
    assert list(g.admit_waiting(2)) == waiting[1:]
    for permit in (first, *waiting):
        g.complete(permit, 3)
    g.update_classes(classes)
    enter(g)
    queue(g)


def test_a_quota_that_comes_while_statements_wait_for_the_database_starves_nobody() -> None:
    g = gate(1)
    first = enter(g)
    second = queue(g)
    g.update_classes({DEFAULT_CLASS: TrafficClass(max_concurrent_statements=5, quota_scope=QuotaScope.USER)})
    g.complete(first, 1)
    assert list(g.admit_waiting(1)) == [second]


def test_users_who_are_gone_are_forgotten() -> None:
    g = gate(quota_scope=QuotaScope.USER, max_concurrent_statements=3)
    for n in range(3 * TENANT_SWEEP_THRESHOLD):
        g.complete(enter(g, f"user{n}"), 0)
    assert len(g.queues[DEFAULT_CLASS].tenants) <= TENANT_SWEEP_THRESHOLD


def test_without_bounds_there_is_no_quota() -> None:
    assert Quota.from_class(TrafficClass(quota_scope=QuotaScope.USER)) is None
    assert Quota.from_class(TrafficClass(max_concurrent_statements=3).without_quotas) is None
    for wrong in (
        {"max_concurrent_statements": 0},
        {"max_statements_per_s": 0},
        {"max_statements_per_s": float("inf")},
        {"quota_scope": "host"},
    ):
        with pytest.raises(ValidationError):
            TrafficClass.model_validate(wrong)


MOVES = st.lists(st.tuples(st.sampled_from(["ask", "end", "later", "withdraw"]), st.integers(0, 2), st.integers(0, 40)))


@given(MOVES, st.sampled_from([None, 2, 4]), st.sampled_from([None, 1, 2]), st.sampled_from([None, 0.5, 3.0]))
@settings(max_examples=200, deadline=None)
def test_nobody_has_more_and_nobody_waits_for_nothing(
    moves: list[tuple[str, int, int]], limit: int | None, at_once: int | None, per_s: float | None
) -> None:
    g = gate(
        limit,
        quota_scope=QuotaScope.USER,
        max_concurrent_statements=at_once,
        max_statements_per_s=per_s,
        queue_timeout_ms=600_000,
    )
    now_ms, inside, waiting = 0.0, list[Permit](), list[Permit]()
    begun: dict[str, list[float]] = defaultdict(list)

    def begins(permit: Permit) -> None:
        inside.append(permit)
        begun[permit.tenant].append(now_ms)

    for what, user, number in moves:
        if what == "ask":
            permit = Permit(tenant=str(user))
            if g.try_admit(permit, now_ms):
                begins(permit)
            else:
                assert g.enqueue(permit, now_ms, 0.5) is None
                waiting.append(permit)
        elif what == "end" and inside:
            g.complete(inside.pop(number % len(inside)), now_ms)
        elif what == "withdraw" and waiting:
            g.cancel_wait(waiting.pop(number % len(waiting)))
        else:
            now_ms += number * 20
        for permit in g.admit_waiting(now_ms):
            waiting.remove(permit)
            begins(permit)
        assert g.count_eligible(now_ms) == 0 or g.is_full
        assert g.waiting == len(waiting)
        for name in {p.tenant for p in inside}:
            assert at_once is None or sum(p.tenant == name for p in inside) <= at_once
    for times in begun.values():
        for i, first in enumerate(times):
            for count, last in enumerate(times[i:], 1):
                most = None if per_s is None else max(1.0, per_s) + (last - first) * per_s / 1000
                assert most is None or count <= most + 1e-3
    g.limit = None
    while waiting:  # whoever waits gets in when others end and time goes on
        now_ms += 2000
        for permit in inside:
            g.complete(permit, now_ms)
        inside.clear()
        let_in = list(g.admit_waiting(now_ms))
        assert let_in
        for permit in let_in:
            waiting.remove(permit)
            inside.append(permit)
