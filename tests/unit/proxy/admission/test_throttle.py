"""The throttle of a port, with given samples of its server and in simulated time (docs/internals/overload.md)."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Self

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.core.pgwire.messages import ErrorReport
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.admission_base import SHARED_BUCKET, UNLIMITED, SessionUsage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.prediction import Familiarity
from holdfast.proxy.admission.query_limit import ThrottlePermit
from holdfast.proxy.admission.sampling import PRIMARY, SampledServer
from holdfast.proxy.admission.throttle import Throttle, describe_throttling
from holdfast.proxy.admission.throttled_queries import Prediction
from holdfast.proxy.group import SharedGauges, WorkerGroup
from tests.support.simulated_time import in_simulated_time

pytestmark = pytest.mark.usefixtures("loop_clock")

SCAN = b"select from scan"
SCAN_ID = fingerprint(SCAN).id
TICK_S = 1 / 64
"""A duration whose sums have no rounding errors."""
STARTED, ENDED = "throttle.started", "throttle.ended"


def now_ms() -> float:
    return 1000 * asyncio.get_running_loop().time()


class Client:
    """A session whose statements use the CPU time that the test specifies."""

    is_closed = False
    is_interrupted = False

    def __init__(self, port: Port, traffic_class: str = "normal") -> None:
        self.port = port
        self.permit = Permit(traffic_class)
        self.permit.holder = self
        self.usage = SessionUsage()
        self.throttle_permit = ThrottlePermit(self)
        self.prediction: Prediction | None = None
        self.server: Any = SimpleNamespace(process_id=len(port.clients), target=SimpleNamespace(is_primary=True))
        self.sql = b""
        self.cpu_ms = 0.0
        self.outcomes: list[ErrorReport | None] = []
        port.clients.append(self)

    def get_running_statement(self) -> tuple[bytes, float] | None:
        return (self.sql, self.usage.began_ms) if self.usage.running_hash >= 0 else None

    def get_throttling(self) -> Self:
        return self

    def on_wait_ended(self, error: ErrorReport | None) -> None:
        self.outcomes.append(error)

    def on_adopted(self, prediction: Prediction) -> None:
        self.prediction = prediction
        self.permit.is_throttled = True

    def predict(self, sql: bytes = SCAN) -> Prediction | None:
        return self.port.throttle.predict(self.permit, self.usage, sql)

    def request(self, sql: bytes = SCAN) -> ErrorReport | bool:
        self.prediction = self.predict(sql)
        assert self.prediction is not None
        return self.port.throttle.request(self, self.prediction)

    def begin(self, sql: bytes = SCAN) -> Self:
        counter = self.port.throttle.counter
        self.sql = sql
        assert self.port.admission.try_admit(self.permit, force=True)
        counter.begin(self.usage, counter.hash_statement(sql, 0, self.usage), True, now_ms())
        return self

    def end(self) -> Self:
        self.port.throttle.counter.end(self.usage, now_ms())
        self.port.admission.release_unused(self.permit)
        return self

    def complete(self, cost_ms: float) -> None:
        self.port.throttle.complete(self, self.permit, "unsampled", cost_ms)
        self.port.throttle.release(self.throttle_permit)


class Port:
    """A throttle whose server has two CPUs."""

    def __init__(self, group: WorkerGroup | None = None, **policy: object) -> None:
        self.clients: list[Client] = []
        self.events: list[tuple[str, str | None]] = []
        self.requeued: list[list[Client]] = []
        self.has_pool_waiters = False
        self.admission = Admission(lambda kind, rule, _: self.events.append((kind, rule)), group)
        self.throttle = Throttle(self.admission, list, lambda _: self.has_pool_waiters, self._requeue)
        self.apply_policy(**policy)

    def apply_policy(self, **changes: object) -> None:
        self.admission.apply_policy(DEFAULT_POLICY.with_changes(changes))
        self.throttle.apply_policy(DEFAULT_POLICY.with_changes(changes))

    async def _requeue(self, clients: list[Client]) -> int:
        self.requeued.append(clients)
        await asyncio.sleep(1.5)
        return len(clients)

    def begin(self, count: int, sql: bytes | None = SCAN, traffic_class: str = "normal") -> list[Client]:
        """Begin executions of one query, or with None, of different ones."""
        return [Client(self, traffic_class).begin(sql or b"select from t%d" % len(self.clients)) for _ in range(count)]

    async def sample(self, cost_ms: float = 0, delay_s: float = TICK_S, reports: Sequence[ThrottleReport] = ()) -> None:
        await asyncio.sleep(delay_s)
        cpu_ms = {}
        for client in self.clients:
            if client.usage.running_hash >= 0:
                client.cpu_ms += cost_ms
                cpu_ms[client.server.process_id] = client.cpu_ms
        self.throttle.update(ServerActivity(2, dict.fromkeys(cpu_ms, 1.0), tuple(reports), cpu_ms=cpu_ms))

    async def measure(self, cost_ms: float) -> None:
        await self.sample()
        await self.sample(cost_ms)

    async def overload(self, sql: bytes | None = SCAN) -> list[Client]:
        clients = self.begin(6, sql)
        await self.measure(100)
        return clients

    async def tick(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self.throttle.update(None)

    def serve(self, traffic_class: str, latency_ms: float) -> None:
        for _ in range(10):
            self.admission.limiter.record_service(Permit(traffic_class), latency_ms, now_ms())

    @property
    def limits(self) -> list[tuple[str | None, int, int]]:
        return [(each["query"], each["running"], each["waiting"]) for each in self.throttle.status()["limits"]]


@pytest.mark.parametrize(
    ("count", "sql", "traffic_class", "cost_ms", "limits"),
    [
        (4, SCAN, "normal", 10, [(SCAN_ID, 4, 0)]),
        (4, SCAN, "normal", 9.9, []),
        (3, SCAN, "normal", 500, []),
        (4, SCAN, "critical", 50, [(SCAN_ID, 4, 0)]),
        (4, SCAN, "critical", 49, []),
        (4, b"commit", "normal", 500, []),
        (6, None, "normal", 10, [("infrequent", 6, 0)]),
        (5, None, "normal", 500, []),
    ],
)
@in_simulated_time
async def test_expensive_executions_of_a_saturated_server_are_put_under_a_limit(
    count: int, sql: bytes | None, traffic_class: str, cost_ms: float, limits: list[object]
) -> None:
    port = Port()
    clients = port.begin(count, sql, traffic_class)
    await port.measure(cost_ms)
    assert (port.limits, port.events) == (limits, [(STARTED, "throttle.expensive")] * len(limits))
    assert port.throttle.counter.is_enforcing == port.admission.is_throttling() == bool(limits)
    assert {client.permit.excluded_until_ms for client in clients} == {now_ms() + 10_000 if limits else 0}
    assert {client.usage.is_suspect for client in clients} == {bool(limits) and sql is None}


@pytest.mark.parametrize(
    ("has_been_cheap", "cost_ms", "is_throttled"),
    [(False, 3.9, False), (False, 4, True), (True, 9, False), (True, 10, True)],
)
@in_simulated_time
async def test_threshold_is_twice_the_usual_latency_unless_the_query_has_been_cheaper(
    has_been_cheap: bool, cost_ms: float, is_throttled: bool
) -> None:
    port = Port()
    port.serve("normal", 2)
    await port.tick(1)
    if has_been_cheap:
        Client(port).begin().end()
    port.begin(4)
    await port.measure(cost_ms)
    assert port.throttle.has_limits == is_throttled


@pytest.mark.parametrize(
    ("policy", "mode", "limits"),
    [
        ({"throttling": "observe"}, "observe", [(SCAN_ID, 0, 0)]),
        ({"first_response_disabled": "high-latency"}, "observe", [(SCAN_ID, 0, 0)]),
        ({"throttling": "off", "first_response_disabled": "high-latency"}, "off", []),
        ({"admission": False}, "off", []),
    ],
)
@in_simulated_time
async def test_other_mode_ends_all_waits(policy: dict[str, Any], mode: str, limits: list[object]) -> None:
    port = Port()
    clients = await port.overload()
    assert [Client(port).request() for _ in range(2)] == [True, False]
    port.serve("normal", 2)
    port.apply_policy(**policy)
    assert (port.limits, port.clients[-1].outcomes, port.events[-1][0]) == ([], [None], ENDED)
    assert [(queue.completed, queue.completed_ms) for queue in port.admission.limiter.queues.values()] == [(0, 0)] * 3
    for client in clients:
        client.permit.is_throttled = False
    await port.measure(100)
    assert (port.throttle.status()["mode"], port.limits, clients[0].predict()) == (mode, limits, None)
    assert not port.throttle.may_delay_any


@pytest.mark.parametrize(
    ("sql", "age_s", "familiarity"),
    [(SCAN, 1, Familiarity.ESTABLISHED), (SCAN, 0.9995, Familiarity.FAMILIAR), (b"select 1", 1, Familiarity.NEW)],
)
@in_simulated_time
async def test_session_is_established_a_second_before_the_limit(sql: bytes, age_s: float, familiarity: int) -> None:
    port = Port()
    client = Client(port).begin(sql).end()
    await asyncio.sleep(age_s - 2 * TICK_S)
    await port.overload()
    prediction = client.predict()
    assert prediction is not None
    assert (prediction.familiarity, client.predict(b"select from other")) == (familiarity, None)


@in_simulated_time
async def test_suspect_session_waits_with_statements_that_have_never_been_quick() -> None:
    port = Port()
    Client(port).begin(b"select 1").end()
    suspect, *_ = await port.overload(None)
    statements = b"select from new", b"select 1", b"commit"
    assert [suspect.predict(sql) is not None for sql in statements] == [True, False, False]
    assert Client(port).predict(statements[0]) is None
    await port.tick(11)
    assert (suspect.predict(statements[0]), suspect.usage.is_suspect) == (None, False)


@pytest.mark.parametrize(
    ("sql", "cost_ms", "has_debt", "is_adopted"),
    [(SCAN, 4, False, False), (SCAN, 4, True, True), (SCAN, 10, False, True), (b"commit", 99, False, False)],
)
@in_simulated_time
async def test_overload_by_many_queries_extends_to_each_that_it_reveals(
    sql: bytes, cost_ms: int, has_debt: bool, is_adopted: bool
) -> None:
    port = Port()
    port.serve("normal", 2)
    await port.tick(1)
    indebted, *_ = await port.overload(None)
    port.throttle.release(indebted.end().throttle_permit)
    client = (indebted if has_debt else Client(port)).begin(sql)
    await port.measure(cost_ms)
    assert (client.throttle_permit.limit is not None) == is_adopted


@pytest.mark.parametrize(
    ("is_established", "cost_ms", "excluded_ms", "next_runs"),
    [(True, 1, 0, True), (False, 1, 100, True), (False, 90, 10_000, False)],
)
@in_simulated_time
async def test_only_cheap_trial_allows_the_next(
    is_established: bool, cost_ms: int, excluded_ms: int, next_runs: bool
) -> None:
    port = Port()
    trial, following = (Client(port).begin().end() if is_established else Client(port) for _ in range(2))
    await asyncio.sleep(1)
    await port.overload()
    assert trial.request() is True
    trial.usage.is_suspect = True
    trial.complete(cost_ms)
    assert trial.permit.excluded_until_ms == (excluded_ms and now_ms() + excluded_ms)
    assert (following.request(), trial.usage.is_suspect) == (next_runs, not next_runs)
    assert (trial.predict() is None) == is_established


@in_simulated_time
async def test_session_with_a_debt_gets_no_trial_and_is_not_protected_after_a_cheap_execution() -> None:
    port = Port()
    client, *_ = await port.overload()
    client.complete(100)
    assert client.request() is False
    await asyncio.sleep(1)
    client.complete(1)
    assert client.permit.excluded_until_ms == now_ms() + 10_000
    port.throttle.forget_session(client)
    assert client.request() is True


@pytest.mark.parametrize(("waited_s", "outcomes"), [(1, [[], [None]]), (1.0005, [[], []])])
@in_simulated_time
async def test_newest_waiting_session_gets_the_next_trial_within_a_second(waited_s: float, outcomes: object) -> None:
    port = Port()
    await port.overload()
    trial, *waiting = (Client(port) for _ in range(3))
    assert [client.request() for client in (trial, *waiting)] == [True, False, False]
    await asyncio.sleep(waited_s)
    trial.complete(1)
    assert [client.outcomes for client in waiting] == outcomes


@in_simulated_time
async def test_all_established_sessions_get_their_trial_after_two_cheap_ones() -> None:
    port = Port()
    clients = [Client(port).begin().end() for _ in range(8)]
    await asyncio.sleep(1)
    await port.overload()
    for client in clients:
        client.request()
    for client, expected in zip(clients, [(SCAN_ID, 8, 5), (SCAN_ID, 12, 0)], strict=False):
        client.complete(1)
        assert port.limits == [expected]


@pytest.mark.parametrize(("costs_ms", "is_adopted"), [([49], False), ([50], True), ([30, 1], True)])
@in_simulated_time
async def test_free_session_gets_a_debt_after_two_samples_or_a_certain_one(
    costs_ms: list[int], is_adopted: bool
) -> None:
    port = Port()
    client = Client(port).begin().end()
    await asyncio.sleep(1)
    port.begin(4)
    await port.measure(10)
    client.request()
    client.complete(1)
    client.begin()
    for cost_ms in (0, *costs_ms):
        await port.sample(cost_ms)
    assert (client.permit.is_throttled, client.predict() is not None) == (is_adopted, is_adopted)


@in_simulated_time
async def test_established_session_gets_another_trial_when_its_debt_turns_out_small() -> None:
    port = Port()
    client, other = (Client(port).begin().end() for _ in range(2))
    await asyncio.sleep(1)
    port.begin(6)
    await port.measure(10)
    client.request()
    client.complete(30)
    assert [each.request() for each in (other, client)] == [True, False]
    for cost_ms, outcomes in ((1, []), (500, [None])):
        await port.sample(cost_ms)
        assert client.outcomes == outcomes


@pytest.mark.parametrize("has_locks", [True, False])
@in_simulated_time
async def test_opening_statement_of_a_transaction_with_locks_leaves_the_fast_path(has_locks: bool) -> None:
    port = Port()
    await port.overload()
    client, counter, opening = Client(port), port.throttle.counter, b"update t set a = 1"
    client.usage.opening_hash = counter.hash_statement(opening, 0, client.usage)
    client.throttle_permit.has_locks = has_locks
    client.request()
    assert (Client(port).predict(opening) is not None) == has_locks
    assert counter.may_delay(SessionUsage(), client.usage.opening_hash) == has_locks
    assert port.throttle.is_query_of(client.throttle_permit.query, client.usage, opening) is False


@in_simulated_time
async def test_report_has_the_throughput_of_the_last_interval() -> None:
    port = Port()
    for delay_s, per_s in ((2, 5), (1, 10), (0.9995, 10)):
        port.serve("normal", 1)
        await port.tick(delay_s)
        assert port.throttle.report.protected_per_s == per_s


@in_simulated_time
async def test_full_queue_rejects_only_sessions_without_locks() -> None:
    port = Port(classes={"normal": {"max_queue_length": 1}})
    await port.overload()
    trial, waiting, rejected, holder = (Client(port) for _ in range(4))
    holder.throttle_permit.has_locks = True
    assert [client.request() for client in (trial, waiting)] == [True, False]
    error = rejected.request()
    assert isinstance(error, ErrorReport)
    assert (error.sqlstate, error.detail) == ("53300", f"class=normal query={SCAN_ID} retry_after_ms=10000")
    assert (holder.request(), port.limits) == (False, [(SCAN_ID, 7, 2)])
    assert port.admission.limiter.queues["normal"].rejected == 1


@in_simulated_time
async def test_wait_ends_at_its_timeout() -> None:
    port = Port()
    port.has_pool_waiters = True
    await port.tick(100)
    client, *_ = await port.overload()
    client.complete(100)
    client.request()
    for _ in range(30):
        assert client.outcomes == []
        await port.sample(100, 4)
    assert [error and error.sqlstate for error in client.outcomes] == ["53400"]


@in_simulated_time
async def test_pause_ends_without_a_sample() -> None:
    port = Port()
    clients = await port.overload()
    limit = clients[0].throttle_permit.limit
    assert limit is not None
    limit.share = 1
    await asyncio.sleep(0.25)
    for client in clients:
        client.complete(100)
    assert clients[0].request() is False
    for delay_s, outcomes in ((0.2505, []), (0.001, [None])):
        await asyncio.sleep(delay_s)
        assert clients[0].outcomes == outcomes


@pytest.mark.parametrize(("is_idle", "delay_s", "load"), [(True, 0.0995, 1), (True, 0.1005, 0.5), (False, 0.5, 1)])
@in_simulated_time
async def test_permit_of_an_idle_transaction_stops_counting(is_idle: bool, delay_s: float, load: float) -> None:
    port = Port()
    client, *_ = await port.overload()
    if is_idle:
        client.end()
    await port.sample(1, delay_s)
    assert client.throttle_permit.load == load


@in_simulated_time
async def test_limit_is_lifted_when_no_agent_has_answered_for_ten_seconds() -> None:
    port = Port()
    await port.overload()
    for _ in range(10):
        await port.tick(1)
    assert port.throttle.report.queries == {SCAN_ID: fingerprint(SCAN).text}
    assert port.throttle.has_limits
    await port.tick(1)
    assert port.events == [(STARTED, "throttle.expensive"), (ENDED, "throttle.expensive")]


@pytest.mark.parametrize(("ratio", "requeues"), [(0.49, 1), (0.5, 0)])
@in_simulated_time
async def test_excess_is_requeued_once_at_a_time_while_others_get_less_than_half(ratio: float, requeues: int) -> None:
    port = Port()
    clients = await port.overload()
    reports = [ThrottleReport("other", 0, 0, 30, 100, ratio)]
    await asyncio.sleep(0.6875)
    for young in port.begin(1):
        young.request()
    await port.sample(0, 0.2995, reports)
    await port.sample(0, 1, reports)
    await asyncio.sleep(1)
    assert (port.requeued, port.throttle.status()["requeues"]) == ([clients[1:]] * requeues, 5 * requeues)
    await port.throttle.close()


@pytest.mark.parametrize(
    ("obstacle", "is_open"),
    [("none", True), ("excluded", True), ("running", False), ("waiting", False), ("pool", False)],
)
@in_simulated_time
async def test_query_stops_waiting_only_if_no_other_transaction_is_blocked(obstacle: str, is_open: bool) -> None:
    port = Port()
    client, *_ = await port.overload()
    other = Permit()
    other.excluded_until_ms = 9000 if obstacle == "excluded" else 0
    port.has_pool_waiters = obstacle == "pool"
    if obstacle in ("running", "excluded"):
        port.admission.try_admit(other)
    if obstacle == "waiting":
        port.admission.enqueue(other)
    await port.sample(0, 5)
    assert client.throttle_permit.query.limit.is_open == is_open


@pytest.mark.parametrize(
    ("executions", "delay_s", "mode", "limits"),
    [(0, 9, "on", 1), (0, 10, "on", 0), (30, 0, "on", 1), (31, 0, "on", 0), (0, 0, "off", 0)],
)
@in_simulated_time
async def test_three_frequent_deadlocks_in_ten_seconds_serialize_a_query(
    executions: int, delay_s: int, mode: str, limits: int
) -> None:
    port = Port(throttling=mode)
    client, *_ = port.begin(2)
    port.begin(1, b"select 1")
    for _ in range(2):
        port.throttle.record_deadlock(client.permit, client.usage, SCAN)
        for _ in range(executions):
            Client(port).begin().end()
    await port.tick(delay_s)
    assert port.limits == []
    port.throttle.record_deadlock(client.permit, client.usage, SCAN)
    assert (port.limits, port.events) == ([(SCAN_ID, 2, 0)] * limits, [(STARTED, "throttle.deadlocks")] * limits)
    if limits:
        assert Client(port).request() is False
        for _ in range(11):
            await port.tick(1)
        assert port.limits == [(SCAN_ID, 2, 1)]


@pytest.mark.parametrize(("earlier_s", "earlier_executions"), [(0, 0), (2, 0), (0, 1000)])
@in_simulated_time
async def test_frequent_deadlocks_count_whenever_they_begin(earlier_s: int, earlier_executions: int) -> None:
    port = Port()
    (client,) = port.begin(1)
    if earlier_executions:
        port.throttle.record_deadlock(client.permit, client.usage, SCAN)
    for _ in range(earlier_executions):
        Client(port).begin().end()
    await port.tick(earlier_s)
    for _ in range(2):
        port.throttle.record_deadlock(client.permit, client.usage, SCAN)
        await port.tick(4)
    assert port.limits == []
    port.throttle.record_deadlock(client.permit, client.usage, SCAN)
    assert port.events == [(STARTED, "throttle.deadlocks")]


@in_simulated_time
async def test_cluster_among_rare_deadlocks_does_not_serialize_a_query() -> None:
    port = Port()
    (client,) = port.begin(1)
    for executions in (200, 200, 200, 0, 0, 0):
        port.throttle.record_deadlock(client.permit, client.usage, SCAN)
        for _ in range(executions):
            Client(port).begin().end()
    assert port.events == []


@in_simulated_time
async def test_deadlocks_of_another_login_do_not_hide_a_query() -> None:
    port = Port()
    (client,) = port.begin(1)
    other = SessionUsage(salt=1)
    for attempt in range(3):
        for index in range(100):
            port.throttle.record_deadlock(client.permit, other, b"call raise_%b()" % (b"x" * (100 * attempt + index)))
        port.throttle.record_deadlock(client.permit, client.usage, SCAN)
    assert port.limits == [(SCAN_ID, 1, 0)]


@in_simulated_time
async def test_lower_class_is_limited_after_a_promotion_until_that_is_unneeded() -> None:
    port = Port()
    port.serve("critical", 1)
    await port.tick(1)
    port.throttle.on_promotion()
    assert not port.throttle.has_limits
    await port.sample()
    port.begin(1)
    port.throttle.on_promotion()
    queues = port.admission.limiter.queues
    assert [queue.throttle_limit for queue in queues.values()] == [0, 2, 0]
    limit = {"query": None, "class": "normal", "rule": "throttle.priority", "cost_ms": None, "limit": 2}
    other = Port().throttle
    other.requeued_count, other.bursts.wait_count = 3, 4
    assert describe_throttling({"read": other, "write": port.throttle}) == {
        "mode": "on",
        "cpus": 2,
        "requeues": 3,
        "burst_waits": 4,
        "limits": [{**limit, "running": 1, "waiting": 0, "port": "write"}],
    }
    await port.tick(5)
    assert [queue.throttle_limit for queue in queues.values()] == [0, 0, 0]
    assert port.events == [(STARTED, "throttle.priority"), (ENDED, "throttle.priority")]


@pytest.mark.parametrize(("delay_s", "epoch", "applies"), [(10, 0, True), (10.001, 0, False), (0, 1, False)])
@in_simulated_time
async def test_write_restriction_lapses(delay_s: float, epoch: int, applies: bool) -> None:
    port = Port()
    await asyncio.sleep(1)
    port.throttle.restrict_writes(WriteRestriction("disk"), epoch)
    await port.tick(delay_s)
    assert port.throttle.counter.may_delay(SessionUsage(), 1) == port.throttle.may_delay_any == applies


@pytest.mark.parametrize(("count", "cost_ms", "is_frequent"), [(4, 2, True), (4, 1.9, False), (3, 9, False)])
@in_simulated_time
async def test_samples_are_frequent_if_a_saturated_server_runs_costly_statements(
    count: int, cost_ms: float, is_frequent: bool
) -> None:
    port = Port()
    port.begin(count)
    await port.measure(cost_ms)
    assert (port.throttle.needs_frequent_samples, port.throttle.needs_sample(PRIMARY)) == (is_frequent, True)
    assert port.throttle.build_report(PRIMARY).load == (4 if count == 4 else 0)


@pytest.mark.parametrize(("workers", "direct_load", "window"), [(1, 0, 12), (2, 0, 7), (2, 24, 22)])
@in_simulated_time
async def test_burst_window_saturates_the_workers_part_of_the_server(
    workers: int, direct_load: int, window: int
) -> None:
    throttle = Port(WorkerGroup(1, SharedGauges(workers))).throttle
    for _ in range(2):
        await asyncio.sleep(1)
        throttle.update(ServerActivity(8, {99: direct_load}))
    assert throttle.counter.min_window == window
    throttle.forget_server(PRIMARY)
    assert throttle.counter.min_window == UNLIMITED


@pytest.mark.parametrize(
    ("running", "waiting", "cost_ms", "is_throttled"), [(4, 4, 10, True), (4, 3, 10, False), (4, 4, 9, False)]
)
@in_simulated_time
async def test_unknown_statements_of_a_burst_are_presumed_as_expensive_as_the_first(
    running: int, waiting: int, cost_ms: int, is_throttled: bool
) -> None:
    port = Port()
    await port.sample()
    port.begin(running, None)
    assert port.throttle.may_delay_any
    assert port.throttle.join_burst(SessionUsage(), b"commit") is None
    usages = [SessionUsage() for _ in range(waiting)]
    waiters = [port.throttle.join_burst(usage, SCAN) for usage in usages]
    await port.measure(cost_ms)
    assert {waiter and waiter.done() for waiter in waiters} == {usage.is_suspect for usage in usages} == {is_throttled}
    assert port.limits == [("infrequent", running, 0)] * is_throttled


@in_simulated_time
async def test_throttled_query_leaves_the_shared_window_to_others() -> None:
    port = Port()
    await port.overload()
    assert port.throttle.counter.windows[SHARED_BUCKET] == 6
    assert port.throttle.join_burst(SessionUsage(), b"select 1") is None


@pytest.mark.parametrize(
    ("is_running", "idle_s", "is_kept"), [(False, 9.5, True), (False, 10, False), (True, 10, True)]
)
@in_simulated_time
async def test_session_on_a_standby_is_sampled_until_it_has_been_idle(
    is_running: bool, idle_s: float, is_kept: bool
) -> None:
    port = Port()
    await asyncio.sleep(1)
    client = Client(port).begin() if is_running else Client(port).begin().end()
    client.server.target = SimpleNamespace(is_primary=False, node="n2")
    port.throttle.routed_sessions[client] = None
    await port.tick(idle_s)
    assert (port.throttle.is_using("n2"), port.throttle.is_using(PRIMARY)) == (is_kept, False)
    assert bool(port.throttle.routed_sessions) == is_kept


@in_simulated_time
async def test_budget_follows_the_busiest_server_and_the_recent_reports_of_other_proxies() -> None:
    port = Port()
    sampler, report = port.throttle._sampler, ThrottleReport("other")
    busy = ServerActivity(2, {1: 3}, (report, port.throttle.report))
    for name, activity in (("n1", ServerActivity(8, {1: 8})), ("n1", ServerActivity(8, {1: 8})), ("n2", busy)):
        sampler.add_sample(name, activity, 400, 500, needs_costs=False)
    assert [sampler.list_other_reports(at_ms) for at_ms in (10_499, 10_500)] == [[report], []]
    assert (sampler.servers["n2"].round_trip_ms, sampler.cpus) == (100, 8)
    sampler.servers["n2"].is_throttled = True
    assert (sampler.take_samples(has_queries=True), sampler.cpus) == ([(busy, {})], 2)
    assert (sampler.take_samples(has_queries=False), sampler.cpus) == ([], 8)


@pytest.mark.parametrize(
    ("sampled_ms", "load", "is_preferred", "running", "cost_ms"),
    [
        (50, 3, False, 1, 50 + 30),
        (49, 3, False, 1, 49),
        (None, 3, False, 8, 40),
        (None, 0.5, False, 8, 20),
        (None, 1, True, 1, 32),
        (None, 1, True, 8, 16),
    ],
)
def test_unsampled_part_of_a_cost_follows_from_its_time(
    sampled_ms: int | None, load: float, is_preferred: bool, running: int, cost_ms: int
) -> None:
    usage, permit = SessionUsage(), ThrottlePermit(load=load, is_preferred=is_preferred)
    server = SampledServer(ServerActivity(2, {1: 4}), 1000, 16, costs_ms={usage: sampled_ms} if sampled_ms else {})
    assert server.take_cost_ms(usage, 80, permit, running, 1020) == cost_ms
