"""The status pages and the admin console of a service with several workers."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.reload import describe_failed_reload
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.pgwire import messages as m
from holdfast.proxy.group import SharedGauges, WorkerGauge
from holdfast.proxy.workers.service_console import ServiceConsole
from holdfast.proxy.workers.service_status import ServiceStatus
from holdfast.proxy.workers.worker import ControlState
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim
from tests.support.proxy.workers import ScriptedChannel, build_slots

__all__ = ["sim"]

ERROR = m.error("55000", "failed")
POLICY = DEFAULT_POLICY.to_json()


class Service:
    def __init__(self, sim: SimulatedProxy) -> None:
        self.sim = sim
        self.workers = [ScriptedChannel(), ScriptedChannel()]
        self.slots = build_slots(*self.workers)
        self.gauges = SharedGauges(2)
        self.status = ServiceStatus(self.slots, self.gauges, None)
        self.console = ServiceConsole(self.slots, ControlState(sim.proxy.settings), sim.proxy.users)

    def answer(self, method: str, *answers: object) -> None:
        for worker, answer in zip(self.workers, answers, strict=True):
            worker.answers[method] = answer

    def describe(self, *changes: dict[str, Any]) -> None:
        base = {**self.sim.proxy.status(), "dcs_connected": True, "read_lease_lapse_ms": None, "findings": []}
        self.answer("status", *((json.dumps(base | change).encode(), POLICY) for change in changes))

    def request(self, path: str = "/status") -> float:
        """Return the seconds that a request waits for the workers."""
        started_s = time.monotonic()
        self.sim.run(asyncio.wait([self.status.prepare(path)]))
        return round(time.monotonic() - started_s, 3)

    def read(self, *keys: str) -> list[Any]:
        status: Any = self.status.status()
        return [status[key] for key in keys]

    def retire(self, number: int) -> None:
        self.workers[number - 1].close()
        self.slots[number - 1].channel = None
        self.slots[number - 1].has_started = False
        self.status.retire(number)
        self.console.retire(number)

    def replace(self, number: int) -> None:
        self.slots[number - 1] = build_slots(*self.workers)[number - 1]


@pytest.fixture
def service(sim: SimulatedProxy) -> Service:
    return Service(sim)


def test_service_is_healthy_if_all_informed_workers_are_and_serves_if_one_does(service: Service) -> None:
    for answers, is_stopping, expected in (
        (((True, True), (True, False)), False, (True, True)),
        (((True, False), (False, False)), False, (False, False)),
        (((True, True), None), False, (True, True)),
        ((None, None), False, (False, False)),
        (((True, True), (True, True)), True, (False, False)),
    ):
        service.answer("health", *answers)
        service.status.is_stopping = is_stopping
        service.request("/v1/health")
        assert (service.status.is_healthy(), service.status.is_serving()) == expected, answers


def test_readiness_needs_every_worker_once_and_probes_then_wait_for_none(service: Service) -> None:
    for worker in service.workers:
        worker.delay_s = 1
    assert service.request("/live") == 0
    service.status.is_stopping = True
    assert service.request("/ready") == 0
    service.status.is_stopping = False
    service.describe({}, {"dcs_connected": False, "phase": None})
    service.slots[1].has_started = False
    assert (service.request("/ready"), service.status.has_synced()) == (1, False)
    service.slots[1].has_started = True
    assert (service.request("/ready"), service.status.has_synced()) == (1, False)
    service.describe({"phase": None}, {"dcs_connected": False})
    assert (service.request("/ready"), service.status.has_synced()) == (1, True)
    service.describe({}, {"dcs_connected": False, "phase": None})
    assert (service.request("/ready"), service.request(), service.status.has_synced()) == (0, 1, True)
    assert service.status.prepare("/status") is service.status.prepare("/metrics")


def test_status_has_the_newest_state_and_the_worst_condition(service: Service) -> None:
    keys = "epoch", "primary", "serving", "dcs_connected", "dcs_outage_ms", "clients"
    broken = {"serving": False, "dcs_connected": False, "dcs_outage_ms": 7, "clients": 2}
    for changes, expected in (
        (({"clients": 1}, {"epoch": 2, "primary": None, **broken}), [2, None, False, False, 7, 3]),
        (({"dcs_outage_ms": 9}, broken), [1, "n1", False, False, 9, 2]),
        (({}, {"epoch": 0, "phase": None, **broken}), [1, "n1", True, True, None, 2]),
        (({"phase": None, **broken}, {"phase": None}), [1, "n1", False, False, 7, 2]),
        (({"clients": 1}, {"cluster": "other", "clients": 2}), [1, "n1", True, True, None, 1]),
        (({"clients": 1}, {"cluster": "zone", "clients": 2}), [1, "n1", True, True, None, 1]),
    ):
        service.describe(*changes)
        service.request()
        assert service.read(*keys) == expected, changes


def test_late_worker_is_asked_once_and_contributes_only_its_previous_numbers(service: Service) -> None:
    service.describe({"primary": "n2", "serving": False, "clients": 1}, {"clients": 2})
    service.request()
    service.workers[0].delay_s = 100
    assert [service.request(), service.request()] == [0.3, 0]
    assert len(service.workers[0].calls) == 2
    assert service.read("primary", "serving", "clients") == ["n1", True, 3]


def test_request_is_answered_by_the_replacement_of_a_worker_when_all_others_hang(service: Service) -> None:
    service.describe({}, {})
    service.workers[0].delay_s = 100
    service.retire(2)
    service.sim.after(1, lambda: service.replace(2))
    assert service.request() == 5


def test_request_waits_while_no_worker_runs_and_counters_outlast_the_workers(service: Service) -> None:
    service.describe({"breakers_opened": 1, "clients": 1}, {"breakers_opened": 2, "clients": 2})
    service.request()
    service.retire(1)
    service.retire(2)
    service.sim.after(1, lambda: service.replace(2))
    assert 1 <= service.request() < 2
    assert service.read("breakers_opened", "clients") == [5, 2]
    assert service.status.metrics()


def test_workers_that_are_down_or_silent_for_five_seconds_are_reported(service: Service) -> None:
    service.describe({"clients": 1}, {"clients": 2})
    service.request()
    service.gauges.write(WorkerGauge.HEARTBEAT_MS, 1, 995_001)
    service.gauges.write(WorkerGauge.HEARTBEAT_MS, 2, 995_000)
    workers, findings = service.read("workers", "findings")
    assert [(w["pid"], w["clients"], w["responsive"]) for w in workers] == [(101, 1, True), (102, 2, False)]
    assert [finding["code"] for finding in findings] == ["worker_unresponsive"]
    service.retire(1)
    workers, findings = service.read("workers", "findings")
    assert [(w["clients"], w["responsive"]) for w in workers] == [(0, False), (2, False)]
    assert [finding["code"] for finding in findings] == ["worker_down", "worker_unresponsive"]


def test_databases_keep_their_order_whichever_worker_uses_them(service: Service) -> None:
    for first in ({}, {"a": {"transactions": 1}}):
        service.describe({"databases": first}, {"databases": {"b": {"transactions": 1}}})
        service.request()
        assert list(service.read("databases")[0]) == ["b", *first]


@pytest.mark.parametrize(
    ("answers", "delay_s", "expected"),
    [
        ((["a"], ["a", "b"]), 1, ["a", "b"]),
        ((["a"], ERROR), 1, ERROR),
        ((["a"], ["b"]), 100, ["b", "worker 1 does not respond, and has not reloaded yet"]),
    ],
)
def test_reload_waits_for_all_responsive_workers_but_its_state_only_for_the_fastest(
    service: Service, answers: tuple[object, object], delay_s: float, expected: object
) -> None:
    state = ControlState(service.sim.proxy.settings, tuple(describe_failed_reload(ConfigurationError("invalid"))))
    service.answer("reload", *answers)
    service.answer("describe", None, state)
    service.workers[0].delay_s = delay_s
    command = asyncio.create_task(service.console.reload())
    service.sim.advance(0)
    assert (service.console.state, service.console.lock.locked(), command.done()) == (state, False, False)
    service.sim.advance(10)
    assert command.result() == expected


def test_users_of_future_workers_change_only_with_a_successful_reload(service: Service, tmp_path: Path) -> None:
    path = tmp_path / "users.txt"
    path.write_text('"alice" "secret"\n')
    path.chmod(0o600)
    settings = service.sim.proxy.settings
    settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update={"users_file": path})})
    failure = tuple(describe_failed_reload(ConfigurationError("invalid")))
    service.answer("reload", [], [])
    for findings, users in ((failure, []), ((), ["alice"])):
        service.answer("describe", *[ControlState(settings, findings)] * 2)
        assert service.sim.run(service.console.reload()) == []
        assert list(service.sim.proxy.users) == users


def test_reload_fails_without_workers(service: Service) -> None:
    service.retire(1)
    service.retire(2)
    result = service.sim.run(service.console.reload())
    assert isinstance(result, m.ErrorReport)
    assert result.sqlstate == "57P03"
    with capture_logs() as logs:
        service.sim.run(service.console.reload_and_log())
    assert [entry["event"] for entry in logs] == ["proxy.reload_failed"]


def test_totals_never_decrease_when_workers_hang_or_exit(service: Service) -> None:
    def show() -> tuple[list[Any], int]:
        rows, notices = service.sim.run(service.console.show("stats_totals"))
        return [row[1] for row in rows], len(notices)

    service.answer("show", [("app", *[1] * 7)], [("app", *[10] * 7)])
    assert show() == ([11], 0)
    service.workers[1].delay_s = 100
    assert (show(), time.monotonic()) == (([11], 1), 1005)
    service.sim.after(1, lambda: service.retire(2))
    assert show() == ([11], 0)
    service.retire(1)
    assert show() == ([], 0)
    service.replace(1)
    assert show() == ([12], 0)
