"""Per-tenant concurrency and rate quotas."""

from collections import defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from holdfast.core.config.traffic_classes import DEFAULT_CLASS, QuotaScope, TrafficClass
from holdfast.proxy.admission.limiter import TENANT_SWEEP_THRESHOLD, ConcurrencyLimiter, Permit
from holdfast.proxy.admission.quota import Quota, Tenant


def make_limiter(limit: int | None = None, **quota: object) -> ConcurrencyLimiter:
    limiter = ConcurrencyLimiter({DEFAULT_CLASS: TrafficClass.model_validate(quota)})
    limiter.limit = limit
    return limiter


def admit(limiter: ConcurrencyLimiter, tenant: str = "", now_ms: float = 0) -> Permit:
    permit = Permit(tenant=tenant)
    assert limiter.try_admit(permit, now_ms)
    return permit


def enqueue(limiter: ConcurrencyLimiter, tenant: str = "", now_ms: float = 0) -> Permit:
    permit = Permit(tenant=tenant)
    assert not limiter.try_admit(permit, now_ms)
    assert limiter.enqueue(permit, now_ms, 0.5) is None
    return permit


def test_tenant_at_quota_waits_without_blocking_others() -> None:
    limiter = make_limiter(quota_scope=QuotaScope.USER, max_concurrent_statements=1)
    first = admit(limiter, "etl")
    second = enqueue(limiter, "etl")
    other = admit(limiter, "shop")
    assert (limiter.in_flight, limiter.waiting, limiter.count_eligible(0), limiter.queued_total) == (2, 1, 0, 0)
    limiter.complete(other, 1)
    assert list(limiter.admit_waiting(1)) == []
    limiter.complete(first, 2)
    assert limiter.count_eligible(2) == 1
    assert list(limiter.admit_waiting(2)) == [second]


def test_tenant_at_quota_does_not_reserve_free_slot() -> None:
    limiter = make_limiter(2, quota_scope=QuotaScope.USER, max_concurrent_statements=1)
    admit(limiter, "etl")
    enqueue(limiter, "etl")
    shop = admit(limiter, "shop")
    web = enqueue(limiter, "web")
    limiter.complete(shop, 1)
    assert list(limiter.admit_waiting(1)) == [web]


def test_rate_quota_spaces_admissions_after_burst() -> None:
    limiter = make_limiter(max_statements_per_s=10)
    permits = [admit(limiter) for _ in range(10)]
    for permit in permits:
        limiter.complete(permit, 0)
    late = [enqueue(limiter) for _ in range(3)]
    assert limiter.get_next_admission_delay_ms(0) == pytest.approx(100)
    assert list(limiter.admit_waiting(99)) == []
    assert list(limiter.admit_waiting(100)) == late[:1]
    assert list(limiter.admit_waiting(300)) == late[1:]
    assert limiter.get_next_admission_delay_ms(300) is None


def test_no_admission_delay_while_rate_quota_has_tokens() -> None:
    """The waiter needs a free slot, so a timer for it would cause a busy loop."""
    limiter = make_limiter(1, max_statements_per_s=10)
    first = admit(limiter)
    late = enqueue(limiter)
    assert limiter.get_next_admission_delay_ms(0) is None
    limiter.complete(first, 1)
    assert list(limiter.admit_waiting(1)) == [late]


def test_forced_admissions_do_not_consume_rate_of_waiters() -> None:
    """A session holds an advisory lock and sends statements at 100 times the rate of its class."""
    limiter = make_limiter(max_statements_per_s=10)
    for permit in [admit(limiter) for _ in range(10)]:
        limiter.complete(permit, 0)
    served, late = 0, enqueue(limiter)
    for now_ms in range(10_000):
        holder = Permit()
        assert limiter.try_admit(holder, now_ms, force=True)
        limiter.complete(holder, now_ms)
        for permit in limiter.admit_waiting(now_ms + 0.5):
            assert permit is late
            limiter.complete(late, now_ms + 0.5)
            served, late = served + 1, enqueue(limiter, now_ms=now_ms + 0.5)
    assert served == pytest.approx(100, abs=2)


def test_rejection_names_quota_and_retry_time() -> None:
    limiter = ConcurrencyLimiter(
        {
            DEFAULT_CLASS: TrafficClass(
                quota_scope=QuotaScope.DATABASE, max_statements_per_s=2, max_queue_length=1, queue_timeout_ms=400
            )
        }
    )
    for _ in range(2):
        admit(limiter, "bi")
    enqueue(limiter, "bi")
    rejection = limiter.enqueue(Permit(tenant="bi"), 0, 0.5)
    assert rejection is not None
    assert (rejection.exceeded_quota, rejection.waiting, rejection.retry_ms) == (
        "database bi is limited to 2 statements per second",
        1,
        1000,
    )
    admit(limiter, "shop")  # queues are limited per tenant
    ((_, overdue),) = limiter.expire_waiting(400, 0.5)
    assert (overdue.exceeded_quota, overdue.waited_ms) == ("database bi is limited to 2 statements per second", 400)


def test_changed_quota_applies_to_waiters() -> None:
    classes = {DEFAULT_CLASS: TrafficClass(max_concurrent_statements=1)}
    limiter = ConcurrencyLimiter(classes)
    first = admit(limiter)
    waiting = [enqueue(limiter) for _ in range(3)]
    limiter.update_classes({DEFAULT_CLASS: TrafficClass(max_concurrent_statements=2)})
    assert list(limiter.admit_waiting(1)) == waiting[:1]
    limiter.update_classes({DEFAULT_CLASS: TrafficClass()})
    assert list(limiter.admit_waiting(2)) == waiting[1:]
    for permit in (first, *waiting):
        limiter.complete(permit, 3)
    limiter.update_classes(classes)
    admit(limiter)
    enqueue(limiter)


def test_adding_quota_does_not_starve_waiters() -> None:
    limiter = make_limiter(1)
    first = admit(limiter)
    second = enqueue(limiter)
    limiter.update_classes({DEFAULT_CLASS: TrafficClass(max_concurrent_statements=5, quota_scope=QuotaScope.USER)})
    limiter.complete(first, 1)
    assert list(limiter.admit_waiting(1)) == [second]


def test_idle_tenants_are_evicted() -> None:
    limiter = make_limiter(quota_scope=QuotaScope.USER, max_concurrent_statements=3)
    for n in range(3 * TENANT_SWEEP_THRESHOLD):
        limiter.complete(admit(limiter, f"user{n}"), 0)
    assert len(limiter.queues[DEFAULT_CLASS].tenants) <= TENANT_SWEEP_THRESHOLD


def test_quota_requires_valid_limit() -> None:
    assert Quota.from_class(TrafficClass(quota_scope=QuotaScope.USER)) is None
    assert Quota.from_class(TrafficClass(max_concurrent_statements=3).without_quotas) is None
    for invalid in (
        {"max_concurrent_statements": 0},
        {"max_statements_per_s": 0},
        {"max_statements_per_s": float("inf")},
        {"quota_scope": "host"},
    ):
        with pytest.raises(ValidationError):
            TrafficClass.model_validate(invalid)


OPERATIONS = st.lists(
    st.tuples(st.sampled_from(["ask", "end", "later", "withdraw"]), st.integers(0, 2), st.integers(0, 40))
)


@given(OPERATIONS, st.sampled_from([None, 2, 4]), st.sampled_from([None, 1, 2]), st.sampled_from([None, 0.5, 3.0]))
@settings(max_examples=200, deadline=None)
def test_quota_invariants_hold_for_random_operations(
    operations: list[tuple[str, int, int]], limit: int | None, max_concurrent: int | None, per_s: float | None
) -> None:
    limiter = make_limiter(
        limit,
        quota_scope=QuotaScope.USER,
        max_concurrent_statements=max_concurrent,
        max_statements_per_s=per_s,
        queue_timeout_ms=600_000,
    )
    now_ms, in_flight, waiting = 0.0, list[Permit](), list[Permit]()
    starts: dict[str, list[float]] = defaultdict(list)

    def record_start(permit: Permit) -> None:
        in_flight.append(permit)
        starts[permit.tenant].append(now_ms)

    for action, user, number in operations:
        if action == "ask":
            permit = Permit(tenant=str(user))
            if limiter.try_admit(permit, now_ms):
                record_start(permit)
            else:
                assert limiter.enqueue(permit, now_ms, 0.5) is None
                waiting.append(permit)
        elif action == "end" and in_flight:
            limiter.complete(in_flight.pop(number % len(in_flight)), now_ms)
        elif action == "withdraw" and waiting:
            limiter.cancel_wait(waiting.pop(number % len(waiting)))
        else:
            now_ms += number * 20
        for permit in limiter.admit_waiting(now_ms):
            waiting.remove(permit)
            record_start(permit)
        assert limiter.count_eligible(now_ms) == 0 or limiter.is_full
        assert limiter.waiting == len(waiting)
        for name in {p.tenant for p in in_flight}:
            assert max_concurrent is None or sum(p.tenant == name for p in in_flight) <= max_concurrent
    for times in starts.values():
        for i, first in enumerate(times):
            for count, last in enumerate(times[i:], 1):
                allowed = None if per_s is None else max(1.0, per_s) + (last - first) * per_s / 1000
                assert allowed is None or count <= allowed + 1e-3
    limiter.limit = None
    while waiting:  # every waiter is eventually admitted
        now_ms += 2000
        for permit in in_flight:
            limiter.complete(permit, now_ms)
        in_flight.clear()
        admitted = list(limiter.admit_waiting(now_ms))
        assert admitted
        for permit in admitted:
            waiting.remove(permit)
            in_flight.append(permit)


@pytest.mark.parametrize(
    ("per_s", "in_flight", "now_ms", "is_idle"),
    [(None, 0, 0, True), (None, 1, 0, False), (4, 0, 1499, False), (4, 0, 1500, True)],
)
def test_tenant_is_idle_when_its_bucket_is_full(per_s: int | None, in_flight: int, now_ms: int, is_idle: bool) -> None:
    assert Tenant[Permit]("a", 0, 500, in_flight).is_idle(Quota(QuotaScope.USER, 9, per_s), now_ms) == is_idle
