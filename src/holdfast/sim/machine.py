"""A simulated machine: its power, and the process of the voter that runs on it."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Protocol

from holdfast.model.cluster_state import Member
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.model.node_report import NodeReport
from holdfast.sim.dcs import SimulatedDcsClient
from holdfast.sim.invariants import AGENT_CRASHED, InvariantViolation
from holdfast.sim.loop import SimulatedProcess

if TYPE_CHECKING:
    from holdfast.sim.world import World

_RESTART_DELAY_MS = 1000.0


class VoterProcess(Protocol):
    """What peers ask of a voter's process: an agent, or a witness."""

    def has_polled(self) -> bool: ...  # noqa: D102

    def build_report(self) -> NodeReport: ...  # noqa: D102

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool: ...  # noqa: D102


class SimulatedMachine(ABC):
    """One voter's machine. The process of the voter comes and goes; a supervisor starts it again."""

    def __init__(self, name: str, world: World) -> None:
        self.name = name
        self.world = world
        self.up = True
        self.destroyed = False
        """Gone for good."""
        self.process: SimulatedProcess | None = None
        self.dcs: SimulatedDcsClient | None = None
        """The way of the process to the store."""

    @property
    @abstractmethod
    def voter(self) -> VoterProcess | None:
        """What runs in the process; None while there is none."""

    @abstractmethod
    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        """Make the voter; what is returned is its life."""

    @abstractmethod
    def _clear_voter(self) -> None:
        """The process is gone, and the voter with it."""

    # ---- the process ------------------------------------------------------------------------------------------

    def start_agent(self, *, bootstrap: bool = False) -> None:
        """Start the process, unless it runs or the machine is down."""
        if self.process is not None or not self.up:
            return
        self.process = process = SimulatedProcess(self.name)
        self.dcs = SimulatedDcsClient(self.name, self.world.dcs)
        task = self.world.loop.spawn(process, self._create_voter(self.dcs, bootstrap=bootstrap))
        task.add_done_callback(lambda finished: self._on_process_exit(process, finished))

    def _on_process_exit(self, process: SimulatedProcess, task: asyncio.Task[None]) -> None:
        if not process.alive or self.process is not process:
            return
        error = None if task.cancelled() else task.exception()
        cause = _first_leaf_exception(error)
        if isinstance(cause, InvariantViolation):
            raise cause  # what the agent did was looked at while it did it
        if error is not None and not isinstance(cause, ConfigurationError | HostEnvironmentError):
            raise InvariantViolation(
                AGENT_CRASHED, f"the agent of {self.name} ended with {type(cause).__name__}: {cause}"
            ) from error
        self.world.add_trace(self.name, "agent ended", {"because": str(cause)})
        self.kill_agent()
        self.world.loop.schedule(_RESTART_DELAY_MS, self.start_agent)

    def kill_agent(self) -> None:
        """The process dies by SIGKILL; PostgreSQL, where there is one, runs on."""
        if self.process is not None:
            self.world.loop.kill(self.process)
            self.process = None
            self._clear_voter()
        if self.dcs is not None:
            self.dcs.disconnect()

    # ---- the machine ------------------------------------------------------------------------------------------

    def power_off(self) -> None:
        """Everything stops."""
        self.kill_agent()
        self.up = False

    def power_on(self) -> None:
        """The machine is back, and a supervisor starts the process."""
        if not self.up and not self.destroyed:
            self.up = True
            self.start_agent()


def _first_leaf_exception(error: BaseException | None) -> BaseException | None:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
