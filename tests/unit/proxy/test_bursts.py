"""Progress of burst queues. No timer fires, because the tests never yield to the event loop."""

from holdfast.proxy.admission.admission_base import SessionUsage
from holdfast.proxy.admission.bursts import BurstLimiter, Waiter

QUERY = 7


class Clients:
    """Eighty simultaneous executions of a query that the proxy has never seen."""

    def __init__(self) -> None:
        self.bursts = BurstLimiter()
        self.bursts.set_server_cpus(2)
        self.running: list[SessionUsage] = []
        self.waiting: dict[Waiter, SessionUsage] = {}
        for _ in range(80):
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
        for usage in self.take_woken():
            self.begin(usage)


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
