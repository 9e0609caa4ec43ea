"""Reloading, stopping and restarting the process of a simulated agent."""

import signal
from typing import Any

import pytest

from holdfast.agent import process_control
from holdfast.agent.process_control import RESTART_SIGNAL, ProcessControl
from holdfast.core.config.settings import NodeSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.system import daemon
from tests.support.agent.context import fake, returning
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]


class Process:
    """The process of the primary's agent, with an editable file. `ends` has the ways in which the agent has ended."""

    def __init__(self, sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        sim.start()
        self.sim = sim
        self.agent = sim.get_agent("n1")
        self.file: NodeSettings = self.agent.settings
        self.check = fake(ok=True, message="")
        self.rejection: Exception | None = None
        self.ends: list[str] = []
        self._handlers: dict[int, Any] = {}
        server = fake(reconfigure=returning(lambda settings, dry_run=False: self.rejection))
        self.control = ProcessControl(self.agent, self.file, lambda: self.file, server)
        sim.routes["n1"].append(self.control.build_route())
        monkeypatch.setattr(Timeouts, "shutdown_dcs_timeout_ms", 500)
        monkeypatch.setattr(self.agent, "stop", lambda: self.ends.append("stop"))
        monkeypatch.setattr(self.agent, "leave", lambda: self.ends.append("leave"))
        monkeypatch.setattr(process_control, "run_command", returning(lambda *args: self.check))
        monkeypatch.setattr(sim.world.loop, "add_signal_handler", self._handlers.__setitem__)
        monkeypatch.setattr(daemon, "handle_sighup", lambda handler: self._handlers.update({signal.SIGHUP: handler}))
        sim.call(returning(self.control.install_signal_handlers)())

    def edit(self, section: str, **values: object) -> None:
        self.file = self.file.model_copy(update={section: getattr(self.file, section).model_copy(update=values)})

    def send(self, *signals: int, wait_s: float = 0.01) -> None:
        self.sim.call(returning(lambda: [self._handlers[number]() for number in signals])())
        self.sim.wait(wait_s)

    def restart(self, dry_run: object) -> int:
        return self.sim.request("n1", "/restart-agent", {"dry_run": dry_run})


@pytest.fixture
def process(sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> Process:
    return Process(sim, monkeypatch)


def test_reload_applies_all_reloadable_settings_or_none(process: Process) -> None:
    def reload() -> list[tuple[str, bool]]:
        process.send(signal.SIGHUP)
        return [(finding.code, "--agent" in finding.hint) for finding in process.agent.findings.current]

    original = process.file
    process.edit("postgres", parameters={"work_mem": "1GB"})
    process.rejection = PostgresError("invalid")
    assert (reload(), process.control.settings) == ([("reload_failed", False)], original)
    process.rejection = None
    assert (reload(), process.control.settings) == ([], process.file)
    reloaded = process.file
    process.edit("timeouts", hang_timeout_ms=12_345)
    assert reload() == [("settings_need_restart", True)]
    process.edit("postgres", port=1)
    assert (reload(), process.control.settings) == ([("settings_need_restart", False)], reloaded)


def test_process_is_restarted_only_if_its_successor_would_start(process: Process) -> None:
    assert (process.restart("no"), process.restart(True)) == (400, 200)
    process.check.ok = False
    assert process.restart(False) == 409
    process.check.ok = True
    process.rejection = ConfigurationError("invalid")
    assert process.restart(False) == 409
    process.rejection = None
    process.edit("api", port=1)
    assert process.restart(False) == 409
    assert (process.ends, process.control.should_reexecute) == ([], False)
    process.file = process.agent.settings
    process.edit("postgres", parameters={"work_mem": "1GB"})
    assert (process.restart(False), process.restart(False)) == (200, 409)
    assert (process.ends, process.control.should_reexecute, process.control.settings) == (["leave"], True, process.file)
    process.send(signal.SIGTERM)
    assert (process.ends, process.control.should_reexecute) == (["leave", "stop"], False)
    assert process.restart(True) == 409


@pytest.mark.parametrize(
    ("number", "unlogged", "ends", "event"),
    [
        (signal.SIGTERM, ("cart",), ["stop"], "switchover.started"),
        (RESTART_SIGNAL, (), ["stop"], "switchover.started"),
        (RESTART_SIGNAL, ("cart",), ["leave"], "restart.refused"),
        (signal.SIGINT, (), ["stop"], None),
    ],
)
def test_only_a_stop_accepts_the_loss_of_unlogged_tables(
    process: Process, number: int, unlogged: tuple[str, ...], ends: list[str], event: str | None
) -> None:
    process.agent.control._features.check_unlogged = returning(lambda: UnloggedCheck(unlogged, unlogged))
    process.send(number)
    for _ in range(50):
        if not process.ends:
            process.sim.wait(0.2)
    recorded = [kind for kind in ("switchover.started", "restart.refused") if process.sim.list_events(kind)]
    assert (process.ends, recorded) == (ends, [event] if event else [])
