"""Progress callbacks of a drill. The terminal displays are in `holdfast_lab.drill.progress`."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from holdfast.core.model.event import Event
from holdfast_lab.drill.load.workload import WorkloadCounters
from holdfast_lab.drill.results.result import DrillResult


class DrillStage(StrEnum):
    """Stage of a drill. The value is the text shown to the operator."""

    WAITING = "waiting until the cluster is healthy"
    PREPARING = "preparing tables and sessions"
    WARM_UP = "warming up under load"
    FAULT = "injecting the fault"
    FAILING_OVER = "failing over"
    SETTLING = "writes resumed, load continues"
    REJOINING = "waiting for the old primary to rejoin as a standby"
    CHECKING = "checking every acknowledged row"
    DONE = "done"


@dataclass(frozen=True, slots=True)
class DrillPlan:
    """Parameters of a run, shown when it starts."""

    drill: str
    title: str
    cluster: str
    nodes: tuple[str, ...]
    primary: str
    durability: str
    writers: int
    readers: int
    idle: int
    rate_per_s: float
    seed: int
    variants: tuple[str, ...] = ()


class DrillObserver(Protocol):
    """Callbacks that run in the drill's event loop. They must not block or raise. Times are Unix milliseconds."""

    def on_start(self, plan: DrillPlan) -> None: ...

    def on_stage(self, stage: DrillStage, detail: str = "") -> None: ...

    def on_fault(self, at_ms: float, detail: str, epoch_before: int) -> None: ...

    def on_event(self, event: Event) -> None:
        """Handle an event that the cluster recorded after the fault."""

    def on_first_write(self, at_ms: float) -> None:
        """Handle the first write that the new primary acknowledged."""

    def on_sample(self, counters: WorkloadCounters) -> None:
        """Handle a sample of the workload counters, taken about ten times per second."""

    def on_end(self, result: DrillResult) -> None: ...

    def close(self) -> None:
        """Restore the terminal. Always called, even after `on_end` or an error."""


class NullObserver:
    """Observer that displays nothing."""

    def on_start(self, plan: DrillPlan) -> None: ...

    def on_stage(self, stage: DrillStage, detail: str = "") -> None: ...

    def on_fault(self, at_ms: float, detail: str, epoch_before: int) -> None: ...

    def on_event(self, event: Event) -> None: ...

    def on_first_write(self, at_ms: float) -> None: ...

    def on_sample(self, counters: WorkloadCounters) -> None: ...

    def on_end(self, result: DrillResult) -> None: ...

    def close(self) -> None: ...
