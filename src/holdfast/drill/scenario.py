"""A drill as a value: what is broken, step by step, under which load, and what must come of it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from holdfast.config.settings import PoolMode
from holdfast.drill.cluster import ClusterUnderTest
from holdfast.drill.load.workload import RATE_PER_S, Workload
from holdfast.model.cluster_state import ClusterState, EpochPhase
from holdfast.model.errors import HoldfastError

if TYPE_CHECKING:
    from holdfast.drill.hosts.cluster import NamespaceCluster
    from holdfast.drill.hosts.volumes import Volume


class FaultInjectionError(HoldfastError):
    """The fault was not there: the drill was not run, and proves nothing."""


class FaultTarget(StrEnum):
    """Which of the nodes a step is about."""

    PRIMARY = "the primary"
    """That of the beginning."""
    STANDBY = "a standby"
    OTHER_STANDBY = "the other standby"
    CANDIDATE = "the candidate"
    """Of the epoch that is promoting now."""
    LEADER = "the new primary"
    """Who leads now."""
    DCS_LEADER = "the node beside the store's leader"


@dataclass(frozen=True, slots=True)
class WorkloadSpec:
    """What the clients do meanwhile. Long writers keep each transaction open for ``long_ms``."""

    writers: int = 8
    readers: int = 2
    primary_readers: int = 2
    long_writers: int = 2
    long_transaction_ms: float = 700.0
    idle: int = 200
    rate_per_s: float = RATE_PER_S
    ledger_clients: int = 0
    """Clients that keep books: transactions of every kind, whose rows are looked for among the lost ones."""
    has_async_writers: bool = False
    """Whether steps add sessions with a lower synchronous_commit, whose losses are their own choice."""


FIRST_ASYNC_WRITER = 800
FIRST_DIRECT_WRITER = 900
"""Numbers of writers that steps add: with a lower synchronous_commit, and past the proxy."""


@dataclass(frozen=True, slots=True)
class Expectation:
    """What must be seen. ``failover`` None: either is right. Stalls: the median to aim at, and the worst allowed."""

    failover: bool | None
    target_stall_ms: float
    max_stall_ms: float
    allow_errors: bool = True
    """Whether clients may be told of errors, unknown outcomes or lost connections."""
    require_healthy: bool = True
    """Whether the cluster must be whole again by itself."""
    require_writes_resume: bool = True
    """Whether writing must go on before the load is stopped."""
    allow_data_loss: bool = False
    """Whether acknowledged rows may be missing, if they are counted."""


@dataclass(slots=True)
class DrillContext:
    """What the steps of one run work on. ``undo`` holds what must be put back, whatever happens; last in, first out."""

    cluster: ClusterUnderTest
    workload: Workload
    primary: str
    standbys: tuple[str, ...]
    epoch_before: int
    now_ms: Callable[[], float]
    record_evidence: Callable[[str], None]
    record_problem: Callable[[str], None]
    """Tells of something that the product must not do, and did."""
    cleanups: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    saved: dict[str, object] = field(default_factory=dict)
    """What one step leaves for a later one."""
    report_progress: Callable[[str], None] = lambda message: None
    """Tells whoever watches what is being done."""

    @property
    def namespace_cluster(self) -> NamespaceCluster:
        """The cluster, if it has hosts of its own; raises NotInjected."""
        from holdfast.drill.hosts.cluster import NamespaceCluster

        if not isinstance(self.cluster, NamespaceCluster):
            raise FaultInjectionError(
                "this drill needs hosts of its own: run it without --on loopback and without --dir"
            )
        return self.cluster

    async def read_cluster_state(self) -> ClusterState:
        """The register; raises StoreUnavailable, HoldfastError."""
        cluster_state = await self.cluster.read_cluster_state()
        if cluster_state is None:
            raise HoldfastError("the store holds no register")
        return cluster_state

    async def resolve_node(self, role: FaultTarget) -> str:
        """The node that has a role now; raises NotInjected if nobody has it."""
        if role is FaultTarget.PRIMARY:
            return self.primary
        if role is FaultTarget.STANDBY:
            return self.standbys[0]
        if role is FaultTarget.OTHER_STANDBY:
            return self.standbys[1]
        if role is FaultTarget.DCS_LEADER:
            leader = await self.namespace_cluster.find_dcs_leader()
            if leader is None:
                raise FaultInjectionError("the store has no leader")
            return leader
        cluster_state = await self.read_cluster_state()
        if role is FaultTarget.CANDIDATE:
            if cluster_state.phase is not EpochPhase.PROMOTING or cluster_state.candidate is None:
                raise FaultInjectionError("no candidate is promoting")
            return cluster_state.candidate.node
        return cluster_state.committed.leader.node

    def save(self, name: str, value: object) -> None:
        """Leave something for a later step."""
        self.saved[name] = value


class DrillAction(ABC):
    """One thing done to the cluster, with the proof from outside that it took effect."""

    @property
    @abstractmethod
    def description(self) -> str:
        """What it does, as the rest of a sentence: ``SIGKILL every process of the primary's host``."""

    @abstractmethod
    async def perform(self, context: DrillContext) -> None:
        """Do it; raises NotInjected if it cannot be done. Time spent here counts as the injection."""

    async def verify(self, context: DrillContext) -> str:
        """What was seen from outside; raises NotInjected if it was not. For steps that are no fault: nothing."""
        return ""


@dataclass(frozen=True, slots=True)
class DrillStep:
    """An action, some time after the one before it."""

    action: DrillAction
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Drill:
    """One drill. The clock of the figures starts with the first of ``steps``; ``prepare`` comes before, under load.

    After the last step the runner waits for the new primary if one is expected, lets the load go on, does ``heal``,
    and waits until the cluster is whole.
    """

    name: str
    title: str
    proves: str
    steps: tuple[DrillStep, ...]
    expect: Expectation
    prepare: tuple[DrillStep, ...] = ()
    repair: tuple[DrillStep, ...] = ()
    load: WorkloadSpec = WorkloadSpec()
    parameters: tuple[tuple[str, str], ...] = ()
    """PostgreSQL settings that differ from the default."""
    prepare_after_warm_up: bool = False
    """Whether ``prepare`` ends with writes that wait: the fault follows at once."""
    volumes: tuple[tuple[str, Volume], ...] = ()
    """Nodes whose directory is a file system of its own; the primary is the first node, and the only one that leads."""
    observe_s: float = 3.0
    """Load between the last step (or the new primary) and the first of ``heal``."""
    scenarios: tuple[str, ...] = ()
    """Ids of what the product promises to survive."""
    pooling: PoolMode = "session"
    """How the proxies share server connections."""

    @property
    def fault(self) -> str:
        """What is broken, as the rest of a sentence."""
        return self.steps[0].action.description

    def describe_fault(self, primary: str) -> str:
        """The same with the name of the primary."""
        return self.fault.replace(FaultTarget.PRIMARY, primary)

    @property
    def min_duration_s(self) -> float:
        """How long a run takes at least; for estimates."""
        pauses = sum(step.delay_s for step in (*self.prepare, *self.steps, *self.repair))
        return pauses + self.observe_s
