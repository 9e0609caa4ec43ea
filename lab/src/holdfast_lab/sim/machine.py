"""Base class of simulated hosts: power state and the supervised agent or witness process."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Mapping
from typing import Any, Protocol

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.growth import MemberAnnouncement
from holdfast_lab.sim.dcs import SimulatedDcsClient
from holdfast_lab.sim.environment import Environment
from holdfast_lab.sim.invariants import AGENT_CRASHED, InvariantViolation
from holdfast_lab.sim.loop import SimulatedProcess

_RESTART_DELAY_MS = 1000.0


class VoterProcess(Protocol):
    """Requests that an agent or a witness serves to its peers."""

    def has_polled(self) -> bool: ...

    def build_report(self) -> NodeReport: ...

    def receive_announcement(self, announcement: MemberAnnouncement) -> None: ...

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool: ...


class SimulatedMachine(ABC):
    """Host of one voter, with a supervisor that restarts the voter's process when it exits."""

    def __init__(self, name: str, env: Environment, peers: Mapping[str, SimulatedMachine]) -> None:
        self.name = name
        self.env = env
        self.peers = peers
        self.up = True
        self.destroyed = False
        """True if the host will never return."""
        self.process: SimulatedProcess | None = None
        self.dcs: SimulatedDcsClient | None = None

    @property
    @abstractmethod
    def voter(self) -> VoterProcess | None:
        """The agent or witness, or None while its process is not running."""

    @abstractmethod
    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        """Create the voter and return its main coroutine."""

    @abstractmethod
    def _clear_voter(self) -> None: ...

    def start_agent(self, *, bootstrap: bool = False) -> None:
        if self.process is not None or not self.up:
            return
        self.process = process = SimulatedProcess(self.name)
        self.dcs = SimulatedDcsClient(self.name, self.env.dcs)
        task = self.env.loop.spawn(process, self._create_voter(self.dcs, bootstrap=bootstrap))
        task.add_done_callback(lambda finished: self._on_process_exit(process, finished))

    def _on_process_exit(self, process: SimulatedProcess, task: asyncio.Task[None]) -> None:
        if not process.alive or self.process is not process:
            return
        error = None if task.cancelled() else task.exception()
        cause = _first_leaf_exception(error)
        if isinstance(cause, InvariantViolation):
            raise cause  # raised by a check that ran inside the agent's task
        if error is not None and not isinstance(cause, ConfigurationError | HostEnvironmentError):
            raise InvariantViolation(
                AGENT_CRASHED, f"the agent of {self.name} exited with {type(cause).__name__}: {cause}"
            ) from error
        self.env.add_trace(self.name, "agent exited", {"reason": str(cause)})
        self.kill_agent()
        self.env.loop.schedule(_RESTART_DELAY_MS, self.start_agent)

    def kill_agent(self) -> None:
        """Kill the voter's process. PostgreSQL keeps running."""
        if self.process is not None:
            self.env.loop.kill(self.process)
            self.process = None
            self._clear_voter()
        if self.dcs is not None:
            self.dcs.disconnect()

    def power_off(self) -> None:
        self.kill_agent()
        self.up = False

    def power_on(self) -> None:
        if not self.up and not self.destroyed:
            self.up = True
            self.start_agent()


def _first_leaf_exception(error: BaseException | None) -> BaseException | None:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
