"""The supervisor, with scripted worker processes and signals."""

import asyncio
import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.proxy.group import SharedGauges, WorkerGauge
from holdfast.proxy.net.channel import CallHandler
from holdfast.proxy.workers import supervisor
from holdfast.proxy.workers.shares import LimitUsage
from holdfast.proxy.workers.worker import WorkerResources
from holdfast.system import daemon, systemd
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim
from tests.support.proxy.workers import ScriptedChannel, record_to

__all__ = ["sim"]


class Process(ScriptedChannel):
    def __init__(self, handlers: Mapping[str, CallHandler]) -> None:
        super().__init__()
        self.handlers = handlers
        self.wait_status: int | None = None

    def exit(self, wait_status: int = 0) -> None:
        self.wait_status = wait_status
        self.close()


class Service:
    """Three workers. The PID of a process is its position in `processes`, from 1."""

    def __init__(self, sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sim = sim
        self.processes: list[Process] = []
        self.notifications: list[Any] = []
        self.signals: dict[int, Callable[[], object]] = {}
        self.can_fork = True
        self.port = Mock()
        self.server = AsyncMock()
        self.gauges = SharedGauges(3)
        system = {"WNOHANG": os.WNOHANG, "waitstatus_to_exitcode": os.waitstatus_to_exitcode}
        monkeypatch.setattr(supervisor, "os", SimpleNamespace(kill=self._kill, waitpid=self._wait, **system))
        monkeypatch.setattr(supervisor, "fork_child", self._fork)
        monkeypatch.setattr(supervisor, "Channel", self._connect)
        monkeypatch.setattr(supervisor, "create_status_server", lambda *arguments: self.server)
        ends = Mock(), MagicMock()
        monkeypatch.setattr(socket, "socketpair", lambda: ends)
        monkeypatch.setattr(sim.loop, "add_signal_handler", self.signals.__setitem__)
        monkeypatch.setattr(daemon, "handle_sighup", lambda handler: self.signals.update({signal.SIGHUP: handler}))
        for name in ("notify_ready", "notify_stopping", "store_sockets", "set_status", "set_watchdog"):
            monkeypatch.setattr(systemd, name, record_to(self.notifications, name))
        settings = sim.proxy.settings
        settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update={"workers": 3})})
        resources = WorkerResources(sim.proxy.users, lambda: settings, self.gauges, {"write_port": [self.port]})
        self.supervisor = supervisor._WorkerSupervisor(settings, resources)
        self.slots = self.supervisor._slots
        self.task = asyncio.create_task(self.supervisor.run([]))
        sim.advance(0)

    def _fork(self, *arguments: object) -> int:
        if not self.can_fork:
            raise OSError(errno.EAGAIN, "no processes")
        return len(self.processes) + 1

    def _connect(self, sock: object, handlers: Mapping[str, CallHandler]) -> Process:
        self.processes.append(Process(handlers))
        return self.processes[-1]

    def _kill(self, pid: int, number: int) -> None:
        self.processes[pid - 1].exit(number)

    def _wait(self, pid: int, options: int) -> tuple[int, int]:
        status = self.processes[pid - 1].wait_status
        return (0, 0) if status is None else (pid, status)

    def call(self, pid: int, method: str, *arguments: object) -> Any:
        result = self.sim.run(self.processes[pid - 1].handlers[method](*arguments))
        self.sim.advance(0)
        return result

    def start(self) -> None:
        for pid in (1, 2, 3):
            assert not self.notifications
            self.call(pid, "started", None)
        assert self.notifications.pop() == "notify_ready"

    def send(self, number: int) -> None:
        self.signals[number]()
        self.sim.advance(0)

    def exit_all(self) -> None:
        for process in self.processes:
            process.exit()
        self.sim.advance(0)

    def take_calls(self) -> list[list[tuple[Any, ...]]]:
        return [process.take_calls() for process in self.processes]


@pytest.fixture
def service(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> Service:
    return Service(sim, monkeypatch)


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize(("number", "kill_s"), [(signal.SIGTERM, 80), (signal.SIGINT, 60)])
def test_signal_stops_the_workers_and_kills_those_that_remain(
    service: Service, has_started: bool, number: int, kill_s: int
) -> None:
    if has_started:
        service.start()
    service.send(number)
    assert service.take_calls() == [[("stop", number == signal.SIGINT)]] * 3
    assert service.notifications == [("store_sockets", [service.port]), "notify_stopping"]
    assert service.port.close.called
    assert service.supervisor._status.is_stopping
    service.processes[0].exit()
    service.sim.advance(kill_s - 0.01)
    assert not service.task.done()
    service.sim.advance(0.02)
    assert service.task.result() is None
    assert [process.wait_status for process in service.processes] == [0, signal.SIGKILL, signal.SIGKILL]
    assert (service.server.start.called, service.server.stop.called) == (has_started, True)


@pytest.mark.parametrize("numbers", [(signal.SIGTERM, signal.SIGINT), (signal.SIGINT, signal.SIGTERM)])
def test_second_signal_does_not_store_the_closed_ports(service: Service, numbers: tuple[int, int]) -> None:
    service.start()
    for number in numbers:
        service.send(number)
    assert service.notifications == [("store_sockets", [service.port]), "notify_stopping"]
    assert service.processes[0].calls[-1] == ("stop", True)
    service.exit_all()
    assert service.task.result() is None


@pytest.mark.parametrize("error", [ConfigurationError("invalid"), None])
def test_worker_that_fails_at_the_start_fails_the_service(service: Service, error: Exception | None) -> None:
    service.call(1, "started", None)
    if error is not None:
        service.call(2, "started", error)
    service.processes[1].exit(1 << 8)
    service.sim.advance(5)
    assert service.processes[0].calls == [("stop", True)]
    service.exit_all()
    assert isinstance(service.task.exception(), ConfigurationError if error else HostEnvironmentError)
    assert (service.notifications, len(service.processes)) == ([], 3)


def test_lost_worker_is_replaced_at_most_once_a_second(service: Service) -> None:
    service.start()
    assert service.gauges.read(WorkerGauge.HEARTBEAT_MS) == [1_000_000] * 3
    slot = service.slots[1]
    service.processes[1].close()
    service.sim.advance(0.5)
    assert (slot.pid, slot.channel, slot.has_started, slot.restarts) == (2, None, False, 0)
    assert service.gauges.read(WorkerGauge.HEARTBEAT_MS) == [1_000_000, 0, 1_000_000]
    service.processes[1].exit(signal.SIGKILL)
    service.sim.advance(0.49)
    assert (slot.pid, slot.restarts, slot.problem.split()[-2:]) == (None, 1, ["signal", "9"])
    service.sim.advance(0.02)
    assert (slot.pid, slot.has_started) == (4, False)

    service.call(4, "started", ConfigurationError("invalid"))
    service.processes[3].exit()
    service.can_fork = False
    service.sim.advance(0.5)
    assert (slot.restarts, slot.problem.split()[-1]) == (2, "invalid")
    service.sim.advance(1)
    assert (slot.restarts, slot.problem.split()[-1]) == (3, "processes")

    service.can_fork = True
    service.sim.advance(1)
    service.processes[4].exit()  # before it has started
    service.sim.advance(0)
    assert slot.problem.split()[-2:] == ["status", "0"]
    assert service.processes[0].calls == []


def test_calls_are_relayed_to_the_other_workers_that_keep_up(service: Service) -> None:
    for number, process in enumerate(service.processes, 1):
        process.answers.update(echo=number, peer=PeerReply(found=frozenset((number,)), has_released=number == 2))
    assert service.call(2, "relay", None, "echo", ()) == [1, 3]
    assert service.call(2, "relay", 3, "echo", ()) == [3]
    ask = service.supervisor._answer_peer
    assert [service.sim.run(ask(worker, PeerRequest())).found for worker in (2, 4)] == [{2}, set()]
    everyone = service.sim.run(service.supervisor._ask_all_workers(PeerRequest()))
    assert (set(everyone.found), everyone.has_released) == ({1, 2, 3}, True)
    service.processes[0].unanswered_count = supervisor.MAX_UNANSWERED_CALLS
    service.processes[2].unanswered_count = supervisor.MAX_UNANSWERED_CALLS - 1
    assert service.call(2, "relay", None, "echo", ()) == [3]


def test_holder_of_a_contested_share_is_asked_once_and_loses_it_when_unresponsive(service: Service) -> None:
    service.start()
    wanting = {"key": LimitUsage(6, 0, 6, 6)}
    assert service.call(1, "shares", wanting) == {"key": 6}
    for _ in range(2):
        assert service.call(2, "shares", wanting) == {"key": 0}
    assert service.take_calls() == [[("report_shares",)], [], []]
    service.sim.advance(5)
    assert service.call(2, "shares", wanting) == {"key": 4}
    service.processes[0].exit()
    service.sim.advance(0)
    assert service.call(2, "shares", wanting) == {"key": 6}


def test_tokens_are_granted_at_the_rate_of_the_quota(service: Service) -> None:
    for pid, elapsed_s in ((1, 0), (2, 1), (1, 2)):
        service.call(pid, "tokens", "key", 10, 10)
        assert time.monotonic() == 1000 + elapsed_s
