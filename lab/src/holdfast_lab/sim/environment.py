"""Infrastructure shared by all simulated hosts: event loop, random source, network, DCS and trace."""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from pydantic import JsonValue

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sim.dcs import SimulatedDcsServer
from holdfast_lab.sim.invariants import InvariantChecker
from holdfast_lab.sim.loop import ScheduledCall, SimulatedLoop, SimulatedProcess
from holdfast_lab.sim.network import SimulatedNetwork
from holdfast_lab.sim.postgres import SimulatedPostgres

CLUSTER = "main"


@dataclass(frozen=True, slots=True)
class TraceEntry:
    """One line of a run's trace."""

    at_ms: float
    source: str
    message: str
    detail: Mapping[str, JsonValue]

    def __str__(self) -> str:
        detail = " ".join(f"{key}={value}" for key, value in self.detail.items() if value is not None)
        return f"{self.at_ms / 1000:8.3f}  {self.source:6}  {self.message}{'  ' if detail else ''}{detail}"


class Environment:
    """Shared state of one run. All randomness derives from the seed."""

    def __init__(self, seed: int, timeouts: Timeouts) -> None:
        self.loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
        self.random = random.Random(seed)
        self.network = SimulatedNetwork(self.loop, self.random)
        self.checks = InvariantChecker(self.loop)
        self.timeouts = timeouts
        self.dcs = SimulatedDcsServer(CLUSTER, timeouts, self.loop, self.network, self.random, self.checks)
        self.servers: dict[str, SimulatedPostgres] = {}
        self.checks.servers = self.servers
        self.trace: list[TraceEntry] = []
        self.incarnation_count = 0
        self.event_listeners: list[Callable[[str, str, Mapping[str, JsonValue]], None]] = []
        """Functions that receive the node, kind and detail of each event."""

    def add_trace(self, source: str, message: str, detail: Mapping[str, JsonValue] | None = None) -> None:
        self.trace.append(TraceEntry(self.loop.time() * 1000, source, message, detail or {}))

    def on_event(self, node: str, kind: str, epoch: int, rule: str | None, detail: dict[str, JsonValue]) -> None:
        detail.pop("readings", None)  # too long for a trace line
        detail.pop("previous", None)
        self.add_trace(node, f"{kind} [{epoch}]" + (f" ({rule})" if rule else ""), detail)
        for listener in self.event_listeners:
            listener(node, kind, detail)

    def call_when_thawed(self, process: SimulatedProcess, callback: Callable[..., object], *args: Any) -> None:
        """Run `callback` when a frozen process resumes, or never if it is killed first."""
        process.backlog.append(ScheduledCall(callback, args, None, self.loop.time()))
