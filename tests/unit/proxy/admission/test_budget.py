"""The share of throttled queries and the limit of throttled classes (docs/internals/overload.md)."""

import math
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.traffic_classes import BUILT_IN_CLASSES
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport, ThrottleRule
from holdfast.proxy.admission.budget import Budget, ClassPriority, ControlInterval, LoadSample
from holdfast.proxy.admission.limiter import ClassQueue, Permit
from holdfast.proxy.admission.query_limit import QueryLimit, ThrottlePermit
from holdfast.proxy.admission.service_level import TARGET_RATIO, ServiceMonitor, ServiceSample, compute_service_ratio

CPUS = 20
NOW_MS = 50_000
CRITICAL, NORMAL = 60, 30
GROWTH = math.exp(3 * (1 - TARGET_RATIO))
"""About an eighth per second, while the service equals the baseline."""


def sample(load: float, **class_loads: int) -> LoadSample:
    return ServerActivity(CPUS, {1: load}), Counter(class_loads)


def interval(completed: dict[str, int] | None = None, latency_ms: float = 10, **changes: Any) -> ControlInterval:
    """Return a second of a saturated server, in which each class has ``completed`` some transactions."""
    queues = {name: ClassQueue(settings) for name, settings in BUILT_IN_CLASSES.items()}
    for name, count in (completed or {}).items():
        queues[name].completed = count
        queues[name].completed_ms = count * latency_ms
    return replace(ControlInterval(NOW_MS, 1000, CPUS, 0, [sample(80)] * 2, (), queues, (), False, False), **changes)


def other(ratio: float = TARGET_RATIO, **changes: Any) -> ThrottleReport:
    return replace(ThrottleReport("other", 0, 0, NORMAL, 100, ratio), **changes)


def make_limit(rule: ThrottleRule = ThrottleRule.EXPENSIVE) -> QueryLimit:
    return QueryLimit(rule, 0, 1, 1)


@pytest.mark.parametrize(
    ("reports", "changes", "share"),
    [
        pytest.param([other()], {}, 10, id="at the target"),
        pytest.param([other(1, throttled_load=10)], {}, 10 * GROWTH, id="grows"),
        pytest.param([other(1, throttled_load=5.25)], {}, 10.5, id="at most twice the use"),
        pytest.param([other(1)], {}, 10, id="unused"),
        pytest.param([other(2, throttled_load=99)], {}, 2 * CPUS, id="at most the whole server"),
        pytest.param([other(0)], {}, 0.03 * CPUS, id="floor"),
        pytest.param([other(0)], {"negligible_load": 7}, 7, id="direct load"),
        pytest.param([other(0)], {"samples": [sample(1)]}, 10, id="others wait for locks"),
        pytest.param([other(0.01)], {"samples": [sample(1)]}, 0.03 * CPUS, id="others are slow"),
        pytest.param([other(0)], {"samples": []}, 1, id="no sample"),
        pytest.param([other(protected_per_s=5)], {}, 10, id="five others"),
        pytest.param([other(protected_per_s=4.9)], {}, 2 * CPUS, id="fewer others"),
        pytest.param([other(protected_per_s=1), other(protected_weight=10)], {}, 2 * CPUS, id="many of low weight"),
        pytest.param([other(protected_weight=CRITICAL), other(0)], {}, 10, id="highest weight decides"),
        pytest.param([other(), other(0)], {}, 0.03 * CPUS, id="worst proxy decides"),
        pytest.param([other(0, protected_weight=10)], {}, 2 * CPUS, id="query has priority"),
        pytest.param([other(backlogged_queries=4)], {}, 2.5, id="equal parts"),
    ],
)
def test_share_follows_the_service(reports: list[ThrottleReport], changes: dict[str, Any], share: float) -> None:
    budget, limit = Budget("own"), make_limit()
    budget.on_overload(10)
    budget.adjust(interval(other_reports=reports, **changes), {limit: "normal"})
    assert limit.share == pytest.approx(share)


def test_unused_budget_grows_to_a_part_of_the_cpus() -> None:
    budget = Budget("own")
    assert budget.cpus == 1
    budget.adjust(interval(other_reports=[other(2)]), {make_limit(): "removed"})
    assert budget.cpus == pytest.approx(0.15 * CPUS)


@pytest.mark.parametrize(("running", "later_ms", "share"), [(7, 0, 0.03), (8, 3499, 0.15), (8, 3500, 0.03)])
def test_floor_is_higher_after_executions_from_before_the_limit(running: int, later_ms: int, share: float) -> None:
    budget, limit = Budget("own"), QueryLimit(ThrottleRule.EXPENSIVE, 0, 3, 1)
    for _ in range(running):
        limit.start(ThrottlePermit(), 0)
    budget.adjust(interval(other_reports=[other()]), {limit: "normal"})
    budget.adjust(interval(other_reports=[other(0)], now_ms=NOW_MS + later_ms), {})
    assert budget.cpus == pytest.approx(share * CPUS)


@pytest.mark.parametrize(
    ("changes", "is_open"),
    [
        ({}, True),
        ({"other_reports": [other(protected_per_s=1.9)]}, True),
        ({"other_reports": [other(protected_per_s=2)]}, False),
        ({"blocked_classes": ["normal"]}, False),
        ({"is_outage": True}, False),
    ],
)
def test_query_that_is_alone_for_five_seconds_no_longer_waits(changes: dict[str, Any], is_open: bool) -> None:
    budget = Budget("own")
    limits = {make_limit(): "normal", make_limit(ThrottleRule.DEADLOCKS): "normal"}
    for _ in range(2):
        for duration_ms, expected in ((4999, False), (1, is_open)):
            budget.adjust(interval(duration_ms=duration_ms, **changes), limits)
            assert [limit.is_open for limit in limits] == [expected, False]
        budget.adjust(interval(), {})


@pytest.mark.parametrize(("completed", "share"), [(9, 70), (10, 2 * CPUS)])
def test_query_is_not_alone_beside_a_class_of_lower_weight(completed: int, share: int) -> None:
    limit = make_limit()
    limit.completed_load = 70
    Budget("own").adjust(interval({"critical": 5, "background": completed}, duration_ms=5000), {limit: "normal"})
    assert limit.share == share


def test_report_describes_the_class_of_highest_weight_and_the_load_that_gives_way_to_it() -> None:
    budget = Budget("own")
    budget.adjust(interval({"normal": 100, "background": 50}), {})
    busy, idle = QueryLimit(ThrottleRule.EXPENSIVE, NOW_MS - 1999, 4, 4), make_limit()
    idle.needed_ms = NOW_MS - 2000
    busy.start(ThrottlePermit(load=3), 0)
    busy.take_used_ms()
    busy.advance(1000)
    samples = [sample(80, background=8, normal=30), sample(1, background=100)]
    second = interval({"normal": 100, "background": 6}, 20, samples=samples, duration_ms=2000)
    budget.adjust(second, {busy: "normal", idle: "normal"})
    assert budget.report == ThrottleReport("own", 1.5 + 4, 1, NORMAL, 50, 0.5)
    assert {(queue.completed, queue.completed_ms) for queue in second.queues.values()} == {(0, 0)}


def test_load_of_a_limited_class_counts_on_an_unsaturated_server() -> None:
    budget, second = Budget("own"), interval(samples=[sample(9, background=8)], other_reports=[other()])
    second.queues["background"].throttle_limit = 8
    budget.adjust(second, {})
    assert budget.report == ThrottleReport("own", 8, service_ratio=TARGET_RATIO)


def test_report_describes_the_worst_of_the_classes_of_equal_weight() -> None:
    budget = Budget("own")
    for completed in (
        {"critical": 100, "normal": 100, "background": 100},
        {"critical": 90, "normal": 70, "background": 80},
    ):
        second = interval(completed, 10 if completed["normal"] == 100 else 15)
        for queue in second.queues.values():
            queue.settings = BUILT_IN_CLASSES["normal"]
        budget.adjust(second, {})
    assert budget.report == ThrottleReport("own", 0, 0, NORMAL, 70, 0.7)


@pytest.mark.parametrize(
    ("throttled_load", "changes", "is_baseline"),
    [
        (1.0, {}, True),
        (1.1, {}, False),
        (1.1, {"samples": [sample(9), sample(9.8)]}, True),
        (1.1, {"samples": [sample(9), sample(10)]}, False),
        (1.1, {"samples": []}, False),
        (0.0, {"is_outage": True}, False),
    ],
)
def test_baseline_needs_negligible_throttled_work_or_an_idle_server(
    throttled_load: float, changes: dict[str, Any], is_baseline: bool
) -> None:
    budget = Budget("own")
    budget.adjust(interval({"normal": 100}, other_reports=[other(throttled_load=throttled_load)], **changes), {})
    assert budget.monitors["normal"].best_latency_ms == (10 if is_baseline else math.inf)


@pytest.mark.parametrize(("is_outage", "weight"), [(True, NORMAL), (False, 0)])
def test_class_keeps_its_priority_without_traffic_only_during_an_outage(is_outage: bool, weight: int) -> None:
    budget = Budget("own")
    budget.adjust(interval({"normal": 100}), {})
    budget.adjust(interval(duration_ms=5000, is_outage=is_outage), {})
    assert budget.protected_weight == weight


def test_overload_excludes_the_current_second_from_the_baseline() -> None:
    budget = Budget("own")
    budget.adjust(interval({"normal": 100}), {})
    budget.on_overload(1)
    budget.adjust(interval({"normal": 100}, 5), {})
    assert budget.monitors["normal"].best_latency_ms == 10


@pytest.mark.parametrize(
    ("before", "ratio", "changes", "limit"),
    [
        (None, 0, {}, 2 * CPUS),
        (None, 0, {"other_reports": [other()] * 3}, CPUS / 2),
        (None, 0, {"other_reports": [other()], "cpus": 0.5}, 1),
        (30, 1, {}, 30 * GROWTH),
        (30, 0, {}, CPUS / 2),
        (30, 0, {"other_reports": [other()]}, CPUS / 4),
        (3, 0, {"cpus": 1}, 1),
        (30, 0, {"negligible_load": 50, "other_reports": [other()]}, 25),
        (30, 0, {"samples": []}, 30),
        (30, 0, {"samples": [sample(9.9)] * 2}, 60),
        (30, 0, {"samples": [sample(10)] * 2}, CPUS / 2),
        (30, 0, {"samples": [sample(0)], "is_outage": True}, CPUS / 2),
        (1200, 0, {"samples": [sample(0)]}, 64 * CPUS),
        (1200, 1, {}, 64 * CPUS),
    ],
)
def test_limit_of_a_class(before: int | None, ratio: float, changes: dict[str, Any], limit: float) -> None:
    classes = ClassPriority()
    if before is not None:
        classes.limit = before
        classes.needed_ms["background"] = NOW_MS
    classes.adjust(interval(**changes), NORMAL, ratio)
    assert classes.limit == pytest.approx(limit)


@pytest.mark.parametrize(
    ("has_ramp", "waiting", "limit"), [(True, "normal", 30), (True, "background", 60), (False, "normal", 60)]
)
def test_limit_does_not_grow_while_protected_work_waits_for_the_ramp(has_ramp: bool, waiting: str, limit: int) -> None:
    classes, second = ClassPriority(), interval(samples=[sample(0)], has_ramp=has_ramp)
    classes.limit = 30
    classes.needed_ms["background"] = NOW_MS
    second.queues[waiting].waiting[Permit(waiting)] = None
    classes.adjust(second, NORMAL, 1.1)
    assert classes.limit == limit


HEAVY = sample(80, background=CPUS, normal=50)


@pytest.mark.parametrize(
    ("age_ms", "ratio", "changes", "expected_age_ms"),
    [
        (None, 0.89, {"samples": [HEAVY] * 2}, 0),
        (None, 0.9, {"samples": [HEAVY] * 2}, None),
        (None, 0, {"samples": [HEAVY, sample(80, background=CPUS - 1)]}, None),
        (None, 0, {"samples": [HEAVY, sample(80)], "other_reports": [other()]}, 0),
        (None, 0, {"samples": [HEAVY, sample(80), sample(80)], "other_reports": [other()]}, None),
        (None, 0, {"samples": [HEAVY], "negligible_load": CPUS + 1}, None),
        (None, 0, {"samples": [HEAVY, sample(CPUS, background=CPUS)]}, None),
        (9000, 1, {"samples": [HEAVY]}, 0),
        (4999, 0, {}, 4999),
        (5000, 0, {}, None),
    ],
)
def test_class_is_limited_while_it_saturates_the_server_at_the_expense_of_a_higher_one(
    age_ms: int | None, ratio: float, changes: dict[str, Any], expected_age_ms: int | None
) -> None:
    classes = ClassPriority()
    classes.needed_ms = {} if age_ms is None else {"background": NOW_MS - age_ms, "normal": NOW_MS}
    classes.adjust(interval(**changes), NORMAL, ratio)
    assert classes.needed_ms == ({} if expected_age_ms is None else {"background": NOW_MS - expected_age_ms})


def test_limit_lasts_while_statements_of_the_class_wait() -> None:
    classes, second = ClassPriority(), interval()
    classes.needed_ms["background"] = 0
    for name in ("background", "normal"):
        second.queues[name].waiting[Permit(name)] = None
    classes.adjust(second, CRITICAL, 1)
    assert classes.needed_ms == {"background": NOW_MS}


@pytest.mark.parametrize(
    ("active", "limited"),
    [([], []), (["normal"], []), (["critical"], ["normal"]), (["normal", "background"], ["background"])],
)
@pytest.mark.parametrize(("cpus", "limit"), [(0.5, 1), (4, 4)])
def test_promotion_limits_the_lower_classes(active: list[str], limited: list[str], cpus: float, limit: int) -> None:
    classes = ClassPriority()
    classes.on_promotion(interval().queues, active, cpus, 7)
    assert (classes.needed_ms, classes.limit) == (dict.fromkeys(limited, 7), limit)


@pytest.mark.parametrize(
    ("per_s", "latency_ms", "ratio"), [(100, 2, 1), (10, 2, 1), (50, 4, 0.5), (100, 16, 0.5), (100, 0, 1.15)]
)
def test_service_degrades_only_with_latency(per_s: int, latency_ms: int, ratio: float) -> None:
    assert compute_service_ratio(ServiceSample(per_s, latency_ms), ServiceSample(100, 2)) == pytest.approx(ratio)


@pytest.mark.parametrize(
    ("baseline", "intervals", "per_s", "ratio", "latency_ms"),
    [
        pytest.param([], [(5, 0.5)], 10, 0.6, math.inf, id="no baseline"),
        pytest.param([], [(4, 1)], 0, TARGET_RATIO, math.inf, id="too few"),
        pytest.param([100], [(5, 1)], 50, 0.5, 1, id="throughput halves at most"),
        pytest.param([100], [(0, 2)], 0.5, TARGET_RATIO, 1, id="pause"),
        pytest.param([100], [(1, 1), (2, 3.9)], 3 / 4.9, TARGET_RATIO, 1, id="almost inactive"),
        pytest.param([100], [(1, 1), (2, 4)], 0, TARGET_RATIO, math.inf, id="inactive"),
        pytest.param([100] * 2, [(0, 1)], 1, TARGET_RATIO, 1, id="not established"),
        pytest.param([10, 5, 5], [(0, 2)], 0.5, TARGET_RATIO, 1, id="not overdue"),
        pytest.param([10, 5, 5], [(0, 2.1)], 5, 0, 1, id="overdue"),
        pytest.param([100] * 3, [(0, 1), (0, 28.9)], 100, 0, 1, id="blocked"),
        pytest.param([100] * 3, [(0, 1), (0, 29)], 0, TARGET_RATIO, math.inf, id="blocked for too long"),
    ],
)
def test_service_of_a_class_whose_transactions_wait(
    baseline: list[int], intervals: list[tuple[int, float]], per_s: float, ratio: float, latency_ms: float
) -> None:
    monitor = ServiceMonitor()
    for count in baseline:
        monitor.add(count, count, 1, is_quiet=True, is_blocked=False)
    for count, interval_s in intervals:
        monitor.add(count, 2 * count, interval_s, is_quiet=False, is_blocked=True)
    assert (monitor.per_s, monitor.ratio, monitor.best_latency_ms) == pytest.approx((per_s, ratio, latency_ms))
