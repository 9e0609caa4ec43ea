"""The costs of queries, the executions that wait, and their queues (docs/internals/overload.md)."""

import math
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.server_activity import ServerActivity, ThrottleRule
from holdfast.core.sql.fingerprint import Fingerprint
from holdfast.proxy.admission.load_sources import LoadSources
from holdfast.proxy.admission.prediction import CostHistory, Familiarity, SessionDebts
from holdfast.proxy.admission.query_cost import INFREQUENT, CostMeter, Execution, QueryKey, find_expensive
from holdfast.proxy.admission.query_limit import QueryLimit, ThrottlePermit
from holdfast.proxy.admission.throttled_queries import UNNAMED, Prediction, ThrottledQueries, ThrottledQuery

EXPENSIVE, DEADLOCKS = ThrottleRule.EXPENSIVE, ThrottleRule.DEADLOCKS
NEW, FAMILIAR, ESTABLISHED = Familiarity


def add(
    queries: ThrottledQueries, number: int = 1, rule: ThrottleRule = EXPENSIVE, name: Fingerprint | None = None
) -> ThrottledQuery:
    key = QueryKey("normal", number)
    queries.add(key, name or Fingerprint(str(number), ""), QueryLimit(rule, 0, 2, 1 / 3), 10)
    return queries.by_key[key]


def start(limit: QueryLimit, count: int, **fields: Any) -> list[ThrottlePermit]:
    permits = [ThrottlePermit(**fields) for _ in range(count)]
    for permit in permits:
        limit.start(permit, 0)
    return permits


@pytest.mark.parametrize(
    ("load", "before_ms", "after_ms", "began_ms", "now_ms", "cost_ms"),
    [
        (4, 100, 130, 0, 1100, 30),
        (4, 100, 90, 0, 1100, 0),
        (4, None, 130, 0, 1100, 200),
        (4, 100, None, 0, 1100, 200),
        (4, 100, 130, 500, 1100, 30),
        (4, 100, 130, 1050, 1300, 5),
        (4, 100, 2099, 1050, 2999, 50),
        (4, 100, 2099, 1050, 3000, 0),
    ],
)
def test_cost_is_underestimated_in_doubt(
    load: int, before_ms: int | None, after_ms: int | None, began_ms: int, now_ms: int, cost_ms: int
) -> None:
    meter = CostMeter()
    before, after = (ServerActivity(2, {1: load}, cpu_ms={1: ms} if ms else {}) for ms in (before_ms, after_ms))
    meter.add_sample(before, [(1, 0)], 1000, 1000)
    assert meter.add_sample(after, [(1, began_ms)], 1100, now_ms) == pytest.approx({1: cost_ms})


@pytest.mark.parametrize(("absent_ms", "cost_ms"), [(1999, 30), (2000, 0)])
def test_reading_is_forgotten_after_two_seconds(absent_ms: int, cost_ms: int) -> None:
    meter = CostMeter()
    for now_ms, cpu_ms, statements in ((0, 0, [(1, 0)]), (absent_ms, 0, []), (3000, 30, [(1, 0)])):
        activity = ServerActivity(1, {1: 1}, cpu_ms={1: cpu_ms})
        costs_ms = meter.add_sample(activity, statements, 1000 + now_ms, 1000 + now_ms)
    assert costs_ms == {1: cost_ms}


@pytest.mark.parametrize(
    ("queries", "sessions", "cost_ms", "can_be_cheap", "found"),
    [
        *[(1, 3, 10, False, 0), (1, 4, 10, True, 1), (1, 4, 9.9, False, 0), (2, 2, 10, False, 2)],
        *[(7, 1, 10, False, 0), (8, 1, 10, False, 8), (8, 1, 49, True, 0), (8, 1, 50, True, 8)],
    ],
)
def test_expensive_queries_on_three_cpus(
    queries: int, sessions: int, cost_ms: float, can_be_cheap: bool, found: int
) -> None:
    executions = [Execution(QueryKey("normal", number), 1, cost_ms, 10, can_be_cheap) for number in range(queries)]
    assert len(find_expensive(executions * sessions, 3)) == found


@pytest.mark.parametrize(
    ("loads", "direct_load"),
    [
        ({0: 50, 999: 50}, 0),
        ({0: 7, 1000: 50}, 7),
        ({0: 6, 1000: 50}, 0),
        ({0: 7, 1: 40, 1000: 50}, 7),
        ({0: 7, 1: 40, 1001: 50}, 40),
    ],
)
def test_direct_load_exceeds_twice_the_cpus_for_a_second(loads: dict[int, int], direct_load: int) -> None:
    sources = LoadSources()
    assert (sources.own_load, sources.direct_load, sources.allowed_load) == (0, 0, 0)
    for now_ms, load in loads.items():
        sources.add_sample(ServerActivity(3, {1: load}), "own", (), 5000 + now_ms)
    assert (sources.direct_load, sources.allowed_load) == (direct_load, max(3, direct_load / 10))


@pytest.mark.parametrize(("later_ms", "own_load"), [(9999, 1), (10_000, 0)])
def test_backend_counts_as_the_proxys_for_ten_seconds(later_ms: int, own_load: int) -> None:
    sources = LoadSources()
    sources.add_sample(ServerActivity(3, {}), "own", [1], 500)
    sources.add_sample(ServerActivity(3, {1: 1}), "own", [], 500 + later_ms)
    assert sources.own_load == own_load


@pytest.mark.parametrize(
    ("costs_ms", "debt_ms"),
    [([20, 30], 50), ([600, 600], 1000), ([5000], 5000), ([5000, 0], 999), ([1.5, 0], 0.5), ([1.5, 0, 0], 0), ([0], 0)],
)
def test_debt_is_the_cost_up_to_a_second_less_the_cheap_executions(costs_ms: list[float], debt_ms: float) -> None:
    debts = SessionDebts()
    for cost_ms in costs_ms:
        debts.record_running("s")
        assert debts.get_ms("s") == math.inf
        if cost_ms:
            debts.record_expensive("s", cost_ms)
        else:
            debts.record_cheap("s")
    assert debts.get_ms("s") == debt_ms


def count_trials(history: CostHistory, familiarity: Familiarity) -> int:
    return sum(history.try_take_trial(familiarity) for _ in range(9))


@pytest.mark.parametrize(
    ("familiarity", "passed", "trials"),
    [
        *[(NEW, 0, 1), (NEW, 127, 1), (NEW, 128, 2), (FAMILIAR, 0, 2), (FAMILIAR, 400, 4)],
        *[(ESTABLISHED, 0, 2), (ESTABLISHED, 1, 3), (ESTABLISHED, 2, 9)],
    ],
)
def test_cheap_trials_allow_more(familiarity: Familiarity, passed: int, trials: int) -> None:
    history = CostHistory()
    for _ in range(passed):
        assert history.try_take_trial(familiarity)
        history.return_trial(familiarity)
    assert count_trials(history, familiarity) == trials


def test_expensive_trial_withdraws_the_trust() -> None:
    history = CostHistory()
    for _ in range(2):
        for _ in range(64):
            assert not history.is_usually_cheap(NEW)
            history.return_trial(NEW)
        assert history.is_usually_cheap(NEW)
        history.fail_trial(NEW)
    assert history.is_usually_cheap(ESTABLISHED)


@pytest.mark.parametrize(("familiarity", "count"), [(NEW, 128), (FAMILIAR, 128), (ESTABLISHED, 1)])
@pytest.mark.parametrize(("is_trial", "trials"), [(True, 0), (False, 1)])
def test_session_runs_freely_after_cheap_executions(
    familiarity: Familiarity, count: int, is_trial: bool, trials: int
) -> None:
    queries = ThrottledQueries()
    query = add(queries)
    history = query.histories[query.key]
    count_trials(history, familiarity)
    query.limit.takes_newest = False
    for _ in range(count):
        prediction = queries.predict(query.key, "s", familiarity)
        assert prediction is not None
        assert not queries.record_completed(prediction, "s", 1, 0, is_trial=is_trial)
    assert queries.predict(query.key, "s", familiarity) is None
    assert (count_trials(history, familiarity), query.limit.takes_newest) == (trials, not is_trial)
    assert query.cheap_count == count
    queries.forget_session("s")
    assert queries.predict(query.key, "s", familiarity) is not None


@pytest.mark.parametrize(
    ("rule", "mean_ms", "familiarity", "debt_ms", "cost_ms", "expected"),
    [
        (EXPENSIVE, 100, NEW, 0, 19, (False, 100, 0)),
        (EXPENSIVE, 100, NEW, 0, 20, (True, 80, 20)),
        (EXPENSIVE, 13, NEW, 0, 4.9, (False, 13, 0)),
        (EXPENSIVE, 13, NEW, 0, 5, (True, 11, 5)),
        (EXPENSIVE, 13, ESTABLISHED, 4, 9, (False, 13, 3)),
        (EXPENSIVE, 13, ESTABLISHED, 5, 9, (True, 12, 14)),
        (DEADLOCKS, 0, NEW, 0, 4, (True, 1, 0)),
    ],
)
def test_execution_is_cheap_below_a_fifth_of_the_mean_cost(
    rule: ThrottleRule,
    mean_ms: int,
    familiarity: Familiarity,
    debt_ms: int,
    cost_ms: float,
    expected: tuple[bool, int, int],
) -> None:
    queries = ThrottledQueries()
    query = add(queries, rule=rule)
    query.cost_ms = mean_ms
    query.cheap_count = 7
    queries.debts.record_expensive("s", debt_ms)
    prediction = Prediction(query, query.histories[query.key], familiarity)
    is_expensive = queries.record_completed(prediction, "s", cost_ms, 99, is_trial=False)
    assert (is_expensive, query.cost_ms, queries.debts.get_ms("s")) == expected
    state = query.cheap_count, query.expensive_at_ms, query.limit.completed_load
    assert state == ((0, 99, 1) if is_expensive else (8, 0, 0))


@pytest.mark.parametrize(
    ("familiarity", "debt_ms", "waits"), [(ESTABLISHED, 0, False), (ESTABLISHED, 1, True), (FAMILIAR, 0, True)]
)
def test_opening_statement_waits_unless_the_session_is_established(
    familiarity: Familiarity, debt_ms: int, waits: bool
) -> None:
    queries, opening = ThrottledQueries(), QueryKey("normal", 2)
    query = add(queries)
    queries.add_statement(query, opening)
    queries.debts.record_expensive("s", debt_ms)
    assert (queries.predict(opening, "s", familiarity) is not None) == waits
    queries.record_running(query, "s")
    assert queries.predict(opening, "s", familiarity) is not None


@pytest.mark.parametrize(
    ("rule", "familiarity", "debt_ms", "expected"),
    [
        (EXPENSIVE, ESTABLISHED, 4, (True, True)),
        (EXPENSIVE, FAMILIAR, 0, (True, False)),
        (EXPENSIVE, ESTABLISHED, 5, (False, False)),
        (DEADLOCKS, ESTABLISHED, 0, (False, False)),
    ],
)
def test_rank_of_an_execution(
    rule: ThrottleRule, familiarity: Familiarity, debt_ms: int, expected: tuple[bool, bool]
) -> None:
    queries, permit = ThrottledQueries(), ThrottlePermit()
    queries.debts.record_expensive("s", debt_ms)
    queries.rank(permit, "s", Prediction(add(queries, rule=rule), CostHistory(), familiarity))
    assert (permit.may_be_cheap, permit.is_preferred) == expected


@pytest.mark.parametrize(("load", "expected"), [(17, (3, 40)), (0, (0.875, 120))])
def test_permit_expects_the_smoothed_load(load: int, expected: tuple[float, int]) -> None:
    query, permit = add(ThrottledQueries()), ThrottlePermit()
    query.cost_ms = 120
    query.observe(load)
    query.prepare(permit)
    assert (permit.load, permit.expected_ms) == expected


@pytest.mark.parametrize(
    ("rule", "changes", "now_ms", "waited_ms", "is_obsolete"),
    [
        (EXPENSIVE, {}, 59_999, None, False),
        (EXPENSIVE, {}, 60_000, None, True),
        (EXPENSIVE, {}, 60_000, 0, False),
        (EXPENSIVE, {"load_per_execution": 0.02}, 0, None, False),
        (EXPENSIVE, {"cheap_count": 200}, 5000, 999, True),
        (EXPENSIVE, {"cheap_count": 200}, 5000, 1000, False),
        (EXPENSIVE, {"cheap_count": 199}, 5000, None, False),
        (EXPENSIVE, {"cheap_count": 200, "expensive_at_ms": 1}, 5000, None, False),
        (DEADLOCKS, {}, 299_999, None, False),
        (DEADLOCKS, {}, 300_000, None, True),
        (EXPENSIVE, {}, 300_000, 0, False),
    ],
)
def test_query_leaves_a_limit_that_is_still_needed(
    rule: ThrottleRule, changes: dict[str, Any], now_ms: int, waited_ms: int | None, is_obsolete: bool
) -> None:
    query = replace(add(ThrottledQueries(), rule=rule), **changes)
    if waited_ms is not None:
        query.limit.start(ThrottlePermit(query=query), now_ms - waited_ms)
    query.limit.needed_ms = now_ms
    assert query.is_obsolete(now_ms) == is_obsolete


def test_unknown_statements_are_limited_as_long_as_any_unnamed_query() -> None:
    queries = ThrottledQueries()
    add(queries, 1)
    unnamed = add(queries, 2, name=UNNAMED)
    unknown = queries.by_key[QueryKey("normal", INFREQUENT)]
    unknown.load_per_execution = 0
    assert queries.list_obsolete(0) == []
    unnamed.load_per_execution = 0
    assert queries.list_obsolete(0) == [unknown, unnamed]


def test_number_of_queries_is_bounded() -> None:
    queries = ThrottledQueries()
    query = add(queries, 0)
    for size, name, is_added in ((511, UNNAMED, True), (512, UNNAMED, False), (1023, query.name, True)):
        while len(queries.by_key) < size:
            queries.add_statement(query, QueryKey("other", len(queries.by_key)))
        queries.add(QueryKey("normal", size), name, QueryLimit(DEADLOCKS, 0, 1, 1), 10)
        assert len(queries.by_key) == size + is_added
    queries.add_statement(query, QueryKey("normal", 5000))
    assert len(queries.by_key) == 1024


def test_removal_of_the_last_query_forgets_everything() -> None:
    queries = ThrottledQueries()
    first, second = add(queries, 1), add(queries, 2)
    queries.add_statement(first, QueryKey("normal", 3))
    queries.add_statement(first, second.key)
    queries.debts.record_expensive("s", 7)
    queries.remove([first])
    assert (queries.by_key, queries.cheap_sessions, queries.debts.get_ms("s")) == ({second.key: second}, {2: {}}, 7)
    queries.remove([second])
    assert (queries.by_key, queries.cheap_sessions, queries.debts.get_ms("s")) == ({}, {}, 0)
    assert add(queries).limit is not second.limit


def test_queue_changes_with_the_order_of_magnitude_of_the_cost() -> None:
    queries = ThrottledQueries()
    serial, cheap, query = add(queries, 0, DEADLOCKS), add(queries, 1), add(queries, 2)
    for cost_ms, level in ((99, 0), (100, 1), (32, 1), (31, 0), (2000, 2), (0, 0)):
        serial.cost_ms = query.cost_ms = cost_ms
        queries.assign_levels(0)
        assert (serial.level, query.level, query.limit is cheap.limit) == (0, level, level == 0)


def test_status_counts_the_executions_of_each_query() -> None:
    queries = ThrottledQueries()
    first, second, serial = add(queries, 1), add(queries, 2), add(queries, 3, DEADLOCKS)
    first.cost_ms = 12.4
    for query in (first, first, first, second, serial):
        query.limit.try_start(ThrottlePermit(query=query), 0)
    assert [tuple(entry.values()) for entry in queries.describe()] == [
        ("1", "normal", EXPENSIVE, 12, 0.33, 1, 2),
        ("2", "normal", EXPENSIVE, 0, 0.33, 0, 1),
        ("3", "normal", DEADLOCKS, 0, 1, 1, 0),
    ]


@pytest.mark.parametrize(
    ("duration_ms", "pause_ms"), [(50, 950), (1000, 6000), (2000, 6000), (5000, 15_000), (30_000, 60_000)]
)
def test_pause_keeps_the_share_within_bounds(duration_ms: int, pause_ms: int) -> None:
    limit = QueryLimit(EXPENSIVE, 0, 1, 0.05)
    (running,) = start(limit, 1, load=3, expected_ms=duration_ms)
    limit.advance(duration_ms)
    limit.remove(running, duration_ms)
    assert limit.get_pause_ms() is None
    assert not limit.try_start(ThrottlePermit(), duration_ms)
    assert limit.get_pause_ms() == pytest.approx(pause_ms)
    assert (limit.take_used_ms(), limit.take_used_ms()) == (duration_ms, 0)
    assert limit.try_start(ThrottlePermit(has_locks=True), duration_ms)
    assert limit.get_pause_ms() is None


@pytest.mark.parametrize(("duration_ms", "pause_ms"), [(100, None), (100.5, 0.5)])
def test_idle_limit_saves_its_share_of_100_ms(duration_ms: float, pause_ms: float | None) -> None:
    limit, running = QueryLimit(EXPENSIVE, 0, 1, 0.5), ThrottlePermit()
    limit.start(running, 9000)
    limit.try_start(ThrottlePermit(), 9000)
    limit.remove(running, 9000 + duration_ms)
    assert limit.get_pause_ms() == pause_ms


@pytest.mark.parametrize(("running", "needed_ms"), [(6, 0), (7, 50)])
def test_limit_is_needed_while_twice_the_cpus_are_exceeded(running: int, needed_ms: int) -> None:
    limit = QueryLimit(EXPENSIVE, 0, 3, 1)
    start(limit, running)
    limit.advance(50)
    assert limit.needed_ms == needed_ms


def test_turns_go_to_lock_holders_then_the_preferred_then_the_newest_and_the_oldest_in_turn() -> None:
    limit = QueryLimit(EXPENSIVE, 0, 1, 1)
    start(limit, 1)
    permits = [ThrottlePermit(number, may_be_cheap=number < 4) for number in range(5)]
    for permit in (*permits, ThrottlePermit("preferred", is_preferred=True), ThrottlePermit("locks", has_locks=True)):
        assert not limit.try_start(permit, 0)
    assert limit.waiting_count == 7
    limit.is_open = True
    assert not limit.try_start(ThrottlePermit("late"), 0)
    assert [permit.holder for permit in limit.start_waiting(0)] == ["locks", "preferred", 3, 0, 2, 1, 4, "late"]


@pytest.mark.parametrize(
    ("rule", "share", "load", "before_ms", "excess"),
    [
        (EXPENSIVE, 0.1, 1, 9, [1, 2, 3]),
        (EXPENSIVE, 0.1, 1, 2, [1, 2]),
        (EXPENSIVE, 2, 0.5, 9, [2, 3]),
        (EXPENSIVE, 6, 2, 9, [3]),
        (DEADLOCKS, 6, 1, 9, [1, 2, 3]),
    ],
)
def test_newest_executions_exceed_the_share(
    rule: ThrottleRule, share: float, load: float, before_ms: int, excess: list[int]
) -> None:
    limit = QueryLimit(rule, 0, 4, share)
    for now_ms in range(4):
        limit.start(ThrottlePermit(load=load), now_ms)
    assert [permit.since_ms for permit in limit.list_excess(before_ms)] == excess


def test_sampled_load_and_completed_load_decay() -> None:
    limit, permit = QueryLimit(EXPENSIVE, 0, 1, 1, completed_load=9), ThrottlePermit(load=4)
    permit.observe(1)
    limit.set_share(0.5, is_alone=True)
    limit.set_share(0.5, is_alone=True)
    assert (permit.load, limit.share) == (2.5, 0.5)
