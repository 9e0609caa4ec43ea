"""One of two workers, whose supervisor grants a fixed share of every limit."""

import itertools
import time
from collections.abc import Hashable
from functools import partial
from typing import Any, cast

import pytest

from holdfast.core.model.quarantine import QuarantineState
from holdfast.proxy.group import SharedGauges, WorkerGauge, WorkerGroup
from holdfast.proxy.net.channel import Channel
from holdfast.proxy.run import Proxy
from holdfast.proxy.workers.shares import LimitUsage
from holdfast.proxy.workers.worker import ControlState, WorkerResources, _Worker
from tests.support.proxy import simulated_proxy
from tests.support.proxy.simulated_proxy import POOLED, SimulatedClient, SimulatedProxy, sim
from tests.support.proxy.workers import ScriptedChannel

__all__ = ["sim"]

SLOW = "select 'slow'"


class Worker:
    def __init__(self, sim: SimulatedProxy, gauges: SharedGauges) -> None:
        self.sim = sim
        self.gauges = gauges
        self.share = 1
        self.usages: list[LimitUsage] = []
        """The last report."""
        self.supervisor = ScriptedChannel(shares=self._grant, relay=[])
        resources = WorkerResources(sim.proxy.users, lambda: sim.proxy.settings, gauges, {})
        self.worker = _Worker(sim.proxy, cast(Channel, self.supervisor), resources)
        sim.start(self.worker._limits.run())

    def _grant(self, usages: dict[Hashable, LimitUsage]) -> dict[Hashable, int]:
        self.usages = [usage for key, usage in usages.items() if key != ("main", "read")]
        return dict.fromkeys(usages, self.share)

    def call(self, method: str, *arguments: object) -> Any:
        return self.sim.run(self.sim.proxy.group.handlers[method](*arguments))

    def start_statements(self, count: int, duration_s: float = 0.5, database: str = "app") -> list[SimulatedClient]:
        self.sim.n1.delays_s[SLOW] = duration_s
        clients = [self.sim.connect(database=database) for _ in range(count)]
        for client in clients:
            client.send(SLOW)
        self.sim.advance(0.1)
        return clients

    def count_reports(self, duration_s: float) -> int:
        self.supervisor.take_calls()
        self.sim.advance(duration_s)
        return len(self.supervisor.take_calls())


@pytest.fixture
def worker(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Worker:
    gauges = SharedGauges(2)
    monkeypatch.setattr(simulated_proxy, "Proxy", partial(Proxy, group=WorkerGroup(1, gauges)))
    monkeypatch.setattr(time, "thread_time", lambda: 1.0)
    return Worker(request.getfixturevalue("sim"), gauges)


def test_worker_without_limits_reports_only_on_request(worker: Worker) -> None:
    assert worker.count_reports(3) == 0
    worker.call("report_shares")
    worker.sim.advance(0.003)
    assert worker.supervisor.calls == [("shares", {})]


@pytest.mark.parametrize(
    ("policy", "database", "total"),
    [
        ({"max_concurrent_statements": 4}, "app", 4),
        ({"classes": {"normal": {"max_concurrent_statements": 5}}}, "app", 5),
        ({}, POOLED, 20),
    ],
)
def test_statements_wait_for_the_share_and_the_demand_is_repeated_until_it_is_met(
    worker: Worker, policy: dict[str, Any], database: str, total: int
) -> None:
    worker.sim.change_policy(**policy)
    clients = worker.start_statements(3, database=database)
    assert (worker.sim.n1.log.count(SLOW), worker.usages) == (1, [LimitUsage(total, 1, 3, 3)])
    assert worker.count_reports(0.108) == 4
    worker.share = 3
    worker.sim.advance(0.06)
    assert (worker.sim.n1.log.count(SLOW), worker.usages) == (3, [LimitUsage(total, 3, 3, 3)])
    assert worker.count_reports(0.1) == 0
    assert [client.receive() for client in clients] == ["n1"] * 3
    worker.sim.advance(0.7)
    assert [usage.peak for usage in worker.usages] == [3]
    worker.sim.advance(0.4)
    assert not any(usage.peak for usage in worker.usages)


def test_granted_share_applies_at_once(worker: Worker) -> None:
    worker.share = 0
    worker.sim.change_policy(max_concurrent_statements=4)
    worker.start_statements(1)
    worker.share = 1
    while not worker.count_reports(0.0005):
        assert SLOW not in worker.sim.n1.log
    assert worker.sim.endpoint.admission.limiter.in_flight == 1


def test_measuring_takes_at_most_a_twentieth_of_the_time(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "thread_time", itertools.count(1, 0.01).__next__)
    worker.sim.change_policy(max_concurrent_statements=4)
    worker.start_statements(2, duration_s=60)
    assert worker.count_reports(1) in (4, 5)


def test_units_of_a_reduced_share_are_reported_as_soon_as_they_are_free(worker: Worker) -> None:
    worker.share = 2
    worker.sim.change_policy(max_concurrent_statements=4)
    clients = worker.start_statements(2, duration_s=0.11)
    worker.share = 0
    worker.call("report_shares")
    worker.sim.advance(0.003)
    assert worker.usages == [LimitUsage(4, 2, 2, 2)]
    assert [client.receive() for client in clients] == ["n1"] * 2
    worker.sim.advance(0.0021)
    assert worker.usages == [LimitUsage(4, 0, 0, 2)]


@pytest.mark.parametrize(("share", "count", "wanted"), [(0, 1, 1), (0, 2, 5), (1, 2, 5), (1, 3, 9)])
def test_class_with_a_percentage_asks_for_the_smallest_share_that_admits_its_statements(
    worker: Worker, share: int, count: int, wanted: int
) -> None:
    worker.share = share
    worker.sim.change_policy(max_concurrent_statements=20, classes={"normal": {"max_concurrency_percent": 25}})
    worker.start_statements(count)
    assert [usage.wanted for usage in worker.usages] == [wanted]


@pytest.mark.parametrize(("count", "counted"), [(2, 0), (4, 1)])
def test_long_statements_are_exempt_only_up_to_an_equal_part_of_the_limit(
    worker: Worker, count: int, counted: int
) -> None:
    worker.share = 5
    worker.sim.change_policy(max_concurrent_statements=5)
    worker.start_statements(count, duration_s=60)
    worker.sim.advance(worker.sim.endpoint.admission.limiter.long_running_ms / 1000 - 0.2)
    assert worker.usages == [LimitUsage(5, 5, count, count)]
    worker.sim.advance(1.3)
    assert worker.usages == [LimitUsage(5, 5, counted, counted)]


def test_query_on_probation_needs_a_share(worker: Worker) -> None:
    worker.share = 0
    worker.sim.quarantine(SLOW, QuarantineState.PROBATION)
    worker.start_statements(2)
    assert SLOW not in worker.sim.n1.log
    worker.share = 1
    worker.sim.advance(0.1)
    assert worker.sim.n1.log.count(SLOW) == 1
    assert [(usage.total, usage.held, usage.wanted > 1) for usage in worker.usages] == [(1, 1, True)]


def test_tokens_of_a_rate_quota_are_fetched_in_batches_one_request_at_a_time(worker: Worker) -> None:
    worker.sim.change_policy(classes={"normal": {"max_statements_per_s": 70}})
    worker.supervisor.delay_s = 0.2
    worker.start_statements(5)
    for admitted in (0, 2, 4, 5):
        assert worker.sim.n1.log.count(SLOW) == admitted
        worker.sim.advance(0.2)
        assert len(worker.supervisor.calls) == min(3, admitted // 2 + 2)
    assert [(call[0], *call[2:]) for call in worker.supervisor.calls] == [("tokens", 70, 2)] * 3


def test_worker_describes_the_result_of_a_reload_for_its_replacement(worker: Worker) -> None:
    settings = worker.sim.proxy.settings
    assert worker.call("describe") == ControlState(settings)
    assert worker.call("reload").sqlstate == "F0000"
    assert [finding.code for finding in worker.call("describe").reload_findings] == ["reload_failed"]


def test_worker_accepts_for_a_sibling_that_has_been_silent_for_a_second(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[set[int]] = []
    monkeypatch.setattr(worker.sim.proxy.ports, "accept_for", lambda numbers, count: served.append(numbers))
    worker.gauges.write(WorkerGauge.HEARTBEAT_MS, 2, 999_200)
    worker.gauges.write(WorkerGauge.BASELINE, 2, 7)
    worker.gauges.write(WorkerGauge.HELD_READ, 1, 9)
    monkeypatch.setattr(type(worker.sim.endpoint.admission), "own_baseline", 3)
    worker.sim.start(worker.worker._send_heartbeats())
    worker.sim.advance(0.5)
    assert served == [{1}, {1}, {1, 2}]
    assert worker.gauges.read(WorkerGauge.HEARTBEAT_MS) == [1_000_400, 999_200]
    assert (worker.sim.endpoint.admission.sibling_baseline, worker.gauges.read(WorkerGauge.HELD_READ)) == (7, [0, 0])


@pytest.mark.parametrize("is_immediate", [False, True])
def test_only_an_immediate_stop_interrupts_the_drain(worker: Worker, is_immediate: bool) -> None:
    worker.call("stop", is_immediate)
    events = [worker.worker._stopping, worker.worker._interrupted]
    assert [event.is_set() for event in events] == [True, is_immediate]


def test_fixed_parts_and_client_places_add_up_to_the_limit() -> None:
    gauges = SharedGauges(3)
    groups = [WorkerGroup(number, gauges) for number in (1, 2, 3)]
    assert [[group.divide(total) for group in groups] for total in (1, 6, 8)] == [[1, 0, 0], [2, 2, 2], [3, 3, 2]]
    assert [group.try_increment(WorkerGauge.CLIENTS, 1, 4) for group in groups] == [True, True, False]
    assert gauges.read(WorkerGauge.CLIENTS) == [2, 2, 1]
    assert WorkerGroup().divide(5) == 5
