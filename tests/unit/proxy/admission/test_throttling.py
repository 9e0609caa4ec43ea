"""The rules of throttling: the cost of queries, their limits, and the budget."""

import random
import zlib

import pytest

from holdfast.core.model.server_activity import ServerActivity, ThrottleReport, ThrottleRule
from holdfast.core.pgwire.headers import hash_statement
from holdfast.core.sql.fingerprint import Fingerprint
from holdfast.proxy.admission.load_sources import LoadSources
from holdfast.proxy.admission.prediction import CostHistory, Familiarity, SessionDebts
from holdfast.proxy.admission.query_cost import (
    EXPENSIVE_MS,
    CostMeter,
    Execution,
    QueryKey,
    compute_threshold_ms,
    find_expensive,
)
from holdfast.proxy.admission.query_limit import MAX_PAUSE_MS, UNNEEDED_MS, QueryLimit, ThrottlePermit
from holdfast.proxy.admission.service_level import (
    MIN_BUDGET_SHARE,
    QUIET_SHARE,
    TARGET_RATIO,
    ServiceMonitor,
    adjust_budget,
)
from holdfast.proxy.admission.throttled_queries import ThrottledQueries

SCAN, LOOKUP = QueryKey("normal", 1), QueryKey("normal", 2)


def test_cost_is_the_cpu_time_of_the_statement_and_not_its_duration() -> None:
    meter = CostMeter()
    loads = {1: 1.0, 2: 1.0, 3: 1.0}
    first = ServerActivity(1, loads, cpu_ms={1: 5000, 2: 5000, 3: 5000})
    assert meter.add_sample(first, [(1, 0), (2, 0), (3, 0)], 1000, 1000) == {1: 0, 2: 0, 3: 0}
    second = ServerActivity(1, loads, cpu_ms={1: 5050, 2: 5001, 3: 5040})
    assert meter.add_sample(second, [(1, 0), (2, 0), (3, 1095)], 1100, 1100) == {1: 50, 2: 1, 3: 2}
    third = ServerActivity(1, {1: 1.0}, cpu_ms={1: 5150})
    assert meter.add_sample(third, [(1, 0), (2, 0)], 1200, 1200) == {1: 150, 2: 1}


def test_statement_is_not_charged_from_an_old_reading() -> None:
    meter = CostMeter()
    meter.add_sample(ServerActivity(1, {1: 1.0}, cpu_ms={1: 0}), [(1, 0)], 10, 10)
    assert meter.add_sample(ServerActivity(1, {1: 1.0}, cpu_ms={1: 9000}), [(1, 59_000)], 60_000, 60_000) == {1: 0}


@pytest.mark.parametrize(("reported_load", "direct_load", "allowed_load"), [(0, 90, 9), (90, 0, 0.2)])
def test_load_is_direct_unless_a_proxy_reports_it(reported_load: int, direct_load: int, allowed_load: float) -> None:
    reports = ThrottleReport("own", load=10), ThrottleReport("other", load=reported_load)
    activity = ServerActivity(2, dict.fromkeys(range(100), 1.0), reports)
    sources = LoadSources()
    sources.add_sample(activity, "own", range(10), 0)
    assert sources.direct_load == 0
    sources.add_sample(activity, "own", (), 1000)
    assert (sources.direct_load, sources.allowed_load) == pytest.approx((direct_load, allowed_load))


def test_wait_for_storage_has_a_cost() -> None:
    meter = CostMeter()
    activity = ServerActivity(1, {1: 0.25}, cpu_ms={1: 7})
    meter.add_sample(activity, [(1, 0)], 100, 100)
    assert meter.add_sample(activity, [(1, 0)], 500, 500) == {1: 100}


def test_query_that_is_slow_only_because_of_others_is_not_expensive() -> None:
    executions = [Execution(SCAN, 1, 30)] * 40 + [Execution(LOOKUP, 1, 0.5)] * 40
    assert list(find_expensive(executions, 2)) == [SCAN]


def test_lone_statement_is_not_throttled_however_long_it_runs() -> None:
    assert find_expensive([Execution(SCAN, 4, 1e6)], 2) == {}


def test_few_expensive_executions_are_not_blamed_for_a_flood_of_cheap_ones() -> None:
    assert find_expensive([Execution(SCAN, 1, 500)] * 2 + [Execution(LOOKUP, 1, 0.5)] * 40, 4) == {}


def test_lone_executions_count_only_if_their_queries_have_never_been_cheap() -> None:
    keys = [QueryKey("normal", number) for number in range(10, 20)]
    executions = [Execution(key, 1, 30) for key in keys] + [Execution(LOOKUP, 1, 30, can_be_cheap=True)]
    assert list(find_expensive(executions, 2)) == keys


def test_threshold_is_low_only_beside_fast_transactions() -> None:
    assert [compute_threshold_ms(latency_ms) for latency_ms in (0.2, 3, 30)] == [3, 6, EXPENSIVE_MS]


def test_new_sessions_cannot_use_up_the_trials_of_familiar_ones() -> None:
    history = CostHistory()
    assert sum(history.try_take_trial(Familiarity.NEW) for _ in range(80)) == 1
    for _ in range(100):
        assert history.try_take_trial(Familiarity.FAMILIAR)
        history.return_trial(Familiarity.FAMILIAR)
    assert not history.try_take_trial(Familiarity.NEW)


def test_one_sample_does_not_make_a_cheap_session_wait() -> None:
    history = CostHistory()
    assert not history.try_excuse("session", 0)
    history.record_cheap("session", Familiarity.ESTABLISHED, is_trial=True)
    assert [history.try_excuse("session", now_ms) for now_ms in (0, 5000, 5150)] == [True, True, False]


def test_nine_cheap_executions_do_not_repay_an_expensive_one() -> None:
    debts = SessionDebts()
    debts.record_expensive("session", 20)
    for _ in range(9):
        debts.record_cheap("session")
    assert debts.get_ms("session") == 11


def throttle_queries(count: int) -> ThrottledQueries:
    queries = ThrottledQueries()
    for number in range(count):
        limit = QueryLimit(ThrottleRule.EXPENSIVE, 0, 1, 1)
        queries.add(QueryKey("normal", number), Fingerprint(str(number), ""), limit, EXPENSIVE_MS)
    return queries


def test_queries_share_a_limit_until_their_costs_differ() -> None:
    queries = throttle_queries(40)
    (shared,) = queries.list_limits()
    assert len(queries.describe()) == 9
    scan = queries.by_key[SCAN]
    permits = [ThrottlePermit(query=scan) for _ in range(2)]
    assert [shared.try_start(permit, 0) for permit in permits] == [True, False]
    scan.cost_ms = 60_000
    queries.assign_levels(0)
    assert (list(scan.limit.running), list(scan.limit.waiting)) == (permits[:1], permits[1:])
    assert shared.try_start(ThrottlePermit(), 0)


def test_hash_ignores_literals_lists_and_comments_but_not_names() -> None:
    first = hash_statement(b"SELECT a FROM t1 WHERE b IN (1, 2) AND c = 'it''s' /* trace=ab */", 0)
    assert first == hash_statement(b"select a\nfrom t1 where b in ($1) and c = $2 -- other", 0)
    assert first != hash_statement(b"SELECT a FROM t2 WHERE b IN (1, 2) AND c = 'x'", 0)


def test_hash_is_the_same_in_every_process() -> None:
    assert hash_statement(b"SELECT a FROM t", 0) == zlib.crc32(b"selectafromt") & 0x3FFFFFFF


def run_saturated(limit: QueryLimit, duration_ms: int) -> int:
    """Return the executions that ten clients complete in 100 s."""
    completed = 0
    for _ in range(10):
        limit.try_start(ThrottlePermit(), 0)
    for now_ms in range(0, 100_000, 10):
        for permit in [permit for permit in limit.running if now_ms - permit.since_ms >= duration_ms]:
            limit.remove(permit, now_ms)
            limit.try_start(permit, now_ms)
            completed += 1
        list(limit.start_waiting(now_ms))
    return completed


@pytest.mark.parametrize("share", [0.1, 0.5, 1.5, 3.0])
def test_query_uses_its_share(share: float) -> None:
    completed = run_saturated(QueryLimit(ThrottleRule.EXPENSIVE, 0, cpus=4, share=share), 200)
    assert completed * 200 / 100_000 == pytest.approx(share, rel=0.1)


def test_long_query_progresses_with_the_smallest_share() -> None:
    completed = run_saturated(QueryLimit(ThrottleRule.EXPENSIVE, 0, cpus=2, share=0.01), 5000)
    assert completed >= 100_000 // (5000 + MAX_PAUSE_MS + 10)


def test_execution_that_waits_for_a_lock_lets_the_lock_holder_run() -> None:
    limit, blocked, holder = (
        QueryLimit(ThrottleRule.EXPENSIVE, 0, 1, 1),
        ThrottlePermit(),
        ThrottlePermit(has_locks=True),
    )
    assert limit.try_start(blocked, 0)
    assert not limit.try_start(ThrottlePermit(), 0)
    assert not limit.try_start(holder, 0)
    blocked.observe(0.0)
    assert list(limit.start_waiting(150)) == [holder]


def test_limit_is_lifted_when_nothing_waits_or_the_query_causes_no_load() -> None:
    queries = throttle_queries(2)
    assert [len(queries.list_obsolete(now_ms)) for now_ms in (UNNEEDED_MS - 1, UNNEEDED_MS)] == [0, 2]
    for _ in range(30):
        queries.by_key[SCAN].observe(0.0)
    assert queries.list_obsolete(0) == [queries.by_key[SCAN]]


def settle(*, loss_per_cpu: float, is_open_loop: bool, changed_per_s: float = 200) -> tuple[float, float]:
    """Return the mean budget and relative throughput of the last 30 s of 120, on a noisy server with two CPUs."""
    monitor, noise, budget, history = ServiceMonitor(), random.Random(1), 2.0, []
    for _ in range(7):
        monitor.add(200, 400, 1, is_quiet=True, is_blocked=False)
    for _ in range(120):
        slowdown = 1 + loss_per_cpu * budget
        count = round(changed_per_s * noise.gauss(1, 0.04) / (1 if is_open_loop else slowdown))
        monitor.add(
            count, count * 2 * slowdown * 200 / changed_per_s, 1, is_quiet=budget <= 2 * QUIET_SHARE, is_blocked=False
        )
        budget = adjust_budget(budget, monitor.ratio, 2 * MIN_BUDGET_SHARE, 4)
        history.append((budget, count / changed_per_s))
    budgets, throughputs = zip(*history[-30:], strict=True)
    return sum(budgets) / 30, sum(throughputs) / 30


def test_budget_shrinks_until_closed_loop_clients_keep_their_throughput() -> None:
    assert settle(loss_per_cpu=0.5, is_open_loop=False)[1] >= 0.9


def test_budget_uses_the_capacity_that_open_loop_clients_leave() -> None:
    assert 1.5 < settle(loss_per_cpu=0.5, is_open_loop=True)[0] < 2.5


def test_unreachable_baseline_replaces_itself() -> None:
    assert settle(loss_per_cpu=0.2, is_open_loop=True, changed_per_s=100)[0] > 0.5


@pytest.mark.parametrize(("is_blocked", "ratio"), [(True, 0.0), (False, TARGET_RATIO)])
def test_class_without_completions_suffers_only_if_transactions_are_waiting(is_blocked: bool, ratio: float) -> None:
    monitor = ServiceMonitor()
    for _ in range(3):
        monitor.add(200, 400, 1, is_quiet=True, is_blocked=False)
    monitor.add(0, 0, 1, is_quiet=False, is_blocked=is_blocked)
    assert monitor.ratio == ratio


def test_many_expensive_queries_with_small_shares_are_all_found() -> None:
    keys = [QueryKey("normal", number) for number in range(20)]
    assert list(find_expensive([Execution(key, 1, 30) for key in keys * 4], 2)) == keys


def test_seconds_before_an_overload_was_noticed_do_not_become_the_baseline() -> None:
    monitor = ServiceMonitor()
    for count in (600, 600, 600, 100, 50, 50, 50):
        monitor.add(count, 3000, 1, is_quiet=True, is_blocked=False)
    monitor.on_overload()
    monitor.add(300, 3000, 1, is_quiet=False, is_blocked=False)
    assert monitor.ratio == 0.5


@pytest.mark.parametrize(("completed", "is_alone", "running"), [(30, True, 30), (1, True, 4), (30, False, 4)])
def test_lone_query_runs_as_many_executions_as_complete_in_a_second(
    completed: int, is_alone: bool, running: int
) -> None:
    limit = QueryLimit(ThrottleRule.EXPENSIVE, 0, cpus=2, share=2, completed_load=completed)
    limit.set_share(4, is_alone=is_alone)
    assert sum(limit.try_start(ThrottlePermit(), 0) for _ in range(80)) == running
