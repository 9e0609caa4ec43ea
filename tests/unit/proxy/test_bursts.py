"""Progress of burst queues (docs/internals/overload.md). Timers fire only in the tests that use simulated time."""

import asyncio

import pytest

from holdfast.proxy.admission.admission_base import HASH_BUCKETS, SHARED_BUCKET, SessionUsage, StatementCounter
from holdfast.proxy.admission.bursts import BurstLimiter, Waiter
from tests.support.simulated_time import in_simulated_time

QUERY = 7


def execute(counter: StatementCounter, statement_hash: int, duration_ms: float) -> None:
    usage = SessionUsage()
    counter.begin(usage, statement_hash, True, 500)
    counter.end(usage, 500 + duration_ms)


class Clients:
    """Simultaneous executions of a query that the proxy has never seen, or that took ``known_ms``."""

    def __init__(self, known_ms: float | None = None, count: int = 80) -> None:
        self.bursts = BurstLimiter()
        if known_ms is not None:
            execute(self.bursts.counter, QUERY, known_ms)
        self.bursts.set_server_cpus(2)
        self.running: list[SessionUsage] = []
        self.waiting: dict[Waiter, SessionUsage] = {}
        for _ in range(count):
            usage = SessionUsage()
            if self.bursts.counter.is_window_full(QUERY):
                self.waiting[self.bursts.join(QUERY, usage)] = usage
            else:
                self.begin(usage)

    def begin(self, usage: SessionUsage) -> None:
        self.bursts.counter.begin(usage, QUERY, True, 0)
        self.running.append(usage)

    def take_woken(self) -> list[SessionUsage]:
        return [self.waiting.pop(waiter) for waiter in list(self.waiting) if waiter.done()]

    def end_one(self, duration_ms: float) -> None:
        self.bursts.counter.end(self.running.pop(0), duration_ms)
        self.begin_woken()

    def begin_woken(self) -> int:
        """Return the number of running executions."""
        for usage in self.take_woken():
            self.begin(usage)
        return len(self.running)


async def test_queue_keeps_moving_when_its_query_turns_out_quick() -> None:
    clients = Clients()
    while clients.running:
        clients.end_one(1)
    assert len(clients.waiting) == 0
    assert not clients.bursts.waiting


async def test_one_quick_execution_does_not_release_the_expensive_ones() -> None:
    clients = Clients()
    clients.end_one(1)
    while clients.running:
        assert len(clients.running) <= 2 * clients.bursts.counter.min_window
        clients.end_one(5000)
    assert len(clients.waiting) == 0


async def test_queue_keeps_moving_when_the_woken_statements_never_run() -> None:
    clients = Clients()
    clients.bursts.wake_stalled()
    assert not clients.take_woken()
    for usage in clients.running:
        clients.bursts.counter.end(usage, 5000)
    while clients.waiting:
        assert 0 < len(clients.take_woken()) <= clients.bursts.counter.min_window
        clients.bursts.wake_stalled()


async def test_saturating_query_is_released_once_no_execution_outlasts_a_sample() -> None:
    clients = Clients()
    clients.end_one(1)
    clients.bursts.apply_sample([], is_saturated=True)
    for loads in ([(QUERY, 1.0)], []):
        for _ in range(12):
            clients.end_one(5)
        assert clients.waiting
        clients.bursts.apply_sample(loads, is_saturated=True)
    assert not clients.bursts.waiting


async def test_brief_excess_of_a_cheap_query_widens_its_window() -> None:
    bursts = BurstLimiter()
    bursts.set_server_cpus(2)
    counter = bursts.counter
    usage = SessionUsage()
    counter.begin(usage, QUERY, True, 0)
    counter.end(usage, 1)
    while not counter.is_window_full(QUERY):
        usage = SessionUsage()
        counter.begin(usage, QUERY, True, 0)
    bursts.join(QUERY, SessionUsage())
    counter.end(usage, 1)
    counter.begin(usage, QUERY, True, 1)
    assert not counter.is_window_full(QUERY)


@pytest.mark.parametrize(
    ("loads", "is_saturated", "running"),
    [
        pytest.param([[0.0] * 3], False, [80], id="sleep"),
        pytest.param([[0.0] * 2, [0.0]], False, [4, 80], id="few observations"),
        pytest.param([[0.49] * 4, [0.24] * 3, [0.2] * 3], True, [8, 16, 16], id="light"),
        pytest.param([[0.5] * 4] * 4, True, [4, 4, 4, 4], id="saturating"),
        pytest.param([[1.0] * 4] * 4, False, [4, 4, 8, 8], id="server keeps up"),
    ],
)
async def test_window_doubles_while_samples_show_unused_capacity(
    loads: list[list[float]], is_saturated: bool, running: list[int]
) -> None:
    clients = Clients(5)
    for sample, expected in zip(loads, running, strict=True):
        clients.bursts.apply_sample([(QUERY, load) for load in sample], is_saturated=is_saturated)
        assert clients.begin_woken() == expected == 4 + clients.bursts.counter.windows[QUERY]


@pytest.mark.parametrize(("known_ms", "completed", "running"), [(1.9, 4, 76), (1.9, 3, 4), (2, 4, 4), (None, 4, 4)])
async def test_moving_queue_of_a_cheap_query_follows_after_a_sample(
    known_ms: float | None, completed: int, running: int
) -> None:
    clients = Clients(known_ms)
    for _ in range(2):
        for _ in range(completed if clients.waiting else 0):
            clients.end_one(30)
        clients.bursts.apply_sample([], is_saturated=True)
        assert clients.begin_woken() == running


@pytest.mark.parametrize(
    ("duration_ms", "is_saturated", "completed", "running"),
    [(9, False, 7, 4), (9, False, 8, 5), (9, False, 16, 6), (10, False, 8, 4), (9, True, 8, 4)],
)
async def test_eight_quick_executions_widen_the_window(
    duration_ms: int, is_saturated: bool, completed: int, running: int
) -> None:
    clients = Clients(5)
    clients.bursts.apply_sample([], is_saturated=is_saturated)
    for _ in range(completed):
        clients.end_one(duration_ms)
    assert len(clients.running) == running


@pytest.mark.parametrize(("count", "duration_ms", "gain"), [(5, 14, 1), (5, 15, 0), (6, 1, 0)])
async def test_single_waiter_widens_the_window_if_the_cpu_time_is_small(
    count: int, duration_ms: int, gain: int
) -> None:
    clients = Clients(5, count)
    clients.end_one(duration_ms)
    assert clients.bursts.counter.windows[QUERY] == gain


@pytest.mark.parametrize(("is_saturated", "running"), [(False, [4, 8, 16, 32, 64, 80]), (True, [4, 4, 4, 4, 4, 80])])
@in_simulated_time
async def test_unmeasured_burst_follows_within_five_seconds(is_saturated: bool, running: list[int]) -> None:
    clients = Clients()
    clients.bursts.apply_sample([], is_saturated=is_saturated)
    await asyncio.sleep(0.9995)
    for expected in running:
        assert clients.begin_woken() == expected
        await asyncio.sleep(1)
    assert clients.bursts.wait_count == 76


@pytest.mark.parametrize(
    ("completed", "duration_ms", "is_saturated", "cost_ms", "is_waiting"),
    [
        (4, 167, True, 500, True),
        (4, 166, True, 0, False),
        (4, 500, False, 0, False),
        (3, 500, True, 0, True),
        (1000, 25, True, 2, True),
        (1001, 25, True, 0, False),
    ],
)
@in_simulated_time
async def test_executions_of_similar_cost_take_turns_while_they_saturate_the_server(
    completed: int, duration_ms: int, is_saturated: bool, cost_ms: int, is_waiting: bool
) -> None:
    bursts = Clients().bursts
    for _ in range(completed):
        execute(bursts.counter, QUERY, duration_ms)
    bursts.apply_sample([], is_saturated=is_saturated)
    await asyncio.sleep(1.5)
    assert (bursts.get_shared_cost_ms(), bool(bursts.list_sharing())) == (cost_ms, is_waiting)
    assert bursts.needs_sample == (is_waiting and not cost_ms)


async def test_only_the_throttled_query_leaves_the_shared_window() -> None:
    clients = Clients()
    other = clients.bursts.join(QUERY + 1, SessionUsage())
    clients.bursts.transfer(QUERY)
    assert (clients.begin_woken(), other.done()) == (80, False)
    clients.bursts.set_server_cpus(None)
    assert (other.done(), clients.bursts.waiting) == (True, {})


async def test_windows_halve_but_keep_the_concurrency_in_use() -> None:
    clients = Clients(5)
    bursts, windows = clients.bursts, clients.bursts.counter.windows
    bursts.exempt(QUERY)
    bursts.exempt(QUERY + 1)
    assert (windows[QUERY], windows[SHARED_BUCKET]) == (4, 0)
    windows[QUERY] = windows[SHARED_BUCKET] = 12
    for _ in range(5):
        bursts.counter.begin(SessionUsage(), QUERY + 1, True, 0)
    for is_sampled, expected in ((True, (6, 6)), (True, (4, 5)), (False, (2, 5)), (False, (1, 5)), (False, (0, 5))):
        if is_sampled:
            bursts.apply_sample([], is_saturated=False)
        bursts.shrink_windows()
        bursts.shrink_shared_window()
        assert (windows[QUERY], windows[SHARED_BUCKET]) == expected


def test_counter_remembers_the_fastest_quick_execution_of_the_latest_query_in_a_bucket() -> None:
    counter, colliding = StatementCounter(print), QUERY + HASH_BUCKETS
    for statement_hash, duration_ms in ((QUERY, 9), (QUERY, 5), (QUERY, 7), (colliding, 25)):
        execute(counter, statement_hash, duration_ms)
    assert [counter.has_completed_within(QUERY, limit_ms) for limit_ms in (5, 6)] == [False, True]
    execute(counter, colliding, 24)
    assert [counter.get_bucket(each) for each in (QUERY, colliding)] == [SHARED_BUCKET, QUERY]
    assert (counter.executions[QUERY], counter.running_count, any(counter.running)) == (5, 0, False)


def test_pipeline_counts_as_one_execution_and_a_transaction_opens_with_its_second_statement() -> None:
    counter, usage = StatementCounter(print), SessionUsage(salt=9)
    for now_ms in (100, 200):
        for position, opening_hash in ((1, 0), (2, 2), (3, 2)):
            counter.begin(usage, position, position == 1, now_ms + position)
            assert (usage.position, usage.opening_hash) == (position, opening_hash)
            assert (counter.running_count, counter.running[SHARED_BUCKET]) == (1, 1)
        counter.end(usage, now_ms + 50)
        counter.end(usage, now_ms + 60)
        assert (usage.first_ms, usage.transaction_began_ms, counter.running_count) == (150, now_ms + 1, 0)
    assert [each for each in range(32) if usage.is_familiar_with(each)] == [3]
