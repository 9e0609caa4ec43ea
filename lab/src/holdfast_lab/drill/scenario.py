"""Declarative definition of a drill: its steps, its workload and the expected outcome."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import ClassVar

from holdfast.core.config.settings import PoolMode
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.cluster import ClusterUnderTest
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.volumes import Volume
from holdfast_lab.drill.load.workload import RATE_PER_S, Workload
from holdfast_lab.drill.results.measurement import Measurement


class FaultTarget(StrEnum):
    """Role that selects the node on which a step acts."""

    PRIMARY = "the primary"
    """The primary at the start of the drill."""
    STANDBY = "a standby"
    OTHER_STANDBY = "the other standby"
    CANDIDATE = "the candidate"
    """The node that is currently being promoted."""
    LEADER = "the new primary"
    """The current primary."""
    DCS_LEADER = "the node of the etcd leader"


@dataclass(frozen=True, slots=True)
class WorkloadSpec:
    """Number and behavior of the clients that run during a drill."""

    writers: int = 8
    block_writers: int = 0
    """The number of `writers` that use transaction blocks instead of single statements."""
    readers: int = 2
    primary_readers: int = 2
    long_writers: int = 2
    long_transaction_ms: float = 700.0
    idle: int = 200
    rate_per_s: float = RATE_PER_S
    ledger_clients: int = 0
    """Clients that run varied transactions and record each row change, to verify salvage."""
    has_async_writers: bool = False
    """True if steps add sessions with a lower synchronous_commit, whose losses are counted separately."""


FIRST_ASYNC_WRITER = 800
FIRST_DIRECT_WRITER = 900
"""First numbers of the writers that steps add: with a lower synchronous_commit, and bypassing the proxy."""

MAX_STALL_MS = 30_000
"""Stall beyond which the cluster has not recovered: by default, the proxy holds a client for no longer."""
MAX_UNAFFECTED_STALL_MS = 5000
"""The same limit for a fault that must not interrupt writes at all."""


@dataclass(frozen=True, slots=True)
class Expectation:
    """Pass criteria of a drill.

    `failover` is None if either outcome is acceptable. A stall above `target_stall_ms` is only reported; one above
    `max_stall_ms` fails the run.
    """

    failover: bool | None
    target_stall_ms: float
    max_stall_ms: float = MAX_STALL_MS
    allow_errors: bool = True
    """Clients may see errors, unknown outcomes and dropped connections."""
    require_healthy: bool = True
    """The cluster must become healthy again without an operator."""
    require_writes_resume: bool = True
    require_writes_before_repair: bool = True
    """Writes must be acknowledged while the fault persists."""
    allow_data_loss: bool = False
    """Acknowledged writes may be lost, provided that the cluster reports them."""
    forbid_false_alarms: bool = False
    """No component is broken, so none may be reported as such, or be repaired."""
    verify_outage: bool = False
    """The outage in the incident report must agree with the stall that the clients measured."""


@dataclass(slots=True)
class DrillContext:
    """State shared by the steps of one run. `cleanups` always run at the end, in reverse order."""

    cluster: ClusterUnderTest
    workload: Workload
    primary: str
    standbys: tuple[str, ...]
    epoch_before: int
    now_ms: Callable[[], float]
    record_evidence: Callable[[str], None]
    record_problem: Callable[[str], None]
    """Callback that records a violation and so fails the drill."""
    cleanups: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    saved: dict[str, object] = field(default_factory=dict)
    """Values that a step saves for later steps."""
    report_progress: Callable[[str], None] = lambda message: None
    record_target: Callable[[Measurement], None] = lambda target: None
    """Callback that records a measurement, which does not fail the drill."""

    @property
    def host_cluster(self) -> HostCluster:
        """The cluster, if it runs on the test bed. Raises `FaultInjectionError` otherwise."""
        if not isinstance(self.cluster, HostCluster):
            raise FaultInjectionError(
                "this drill requires network namespaces: run it without --on loopback and without --dir"
            )
        return self.cluster

    async def read_cluster_state(self) -> ClusterState:
        cluster_state = await self.cluster.read_cluster_state()
        if cluster_state is None:
            raise HoldfastError("no cluster state found in the DCS")
        return cluster_state

    async def resolve_node(self, role: FaultTarget) -> str:
        """Return the node that has a role. Raises `FaultInjectionError` if there is none."""
        if role is FaultTarget.PRIMARY:
            return self.primary
        if role is FaultTarget.STANDBY:
            return self.standbys[0]
        if role is FaultTarget.OTHER_STANDBY:
            return self.standbys[1]
        if role is FaultTarget.DCS_LEADER:
            leader = await self.host_cluster.find_dcs_leader()
            if leader is None:
                raise FaultInjectionError("etcd has no leader")
            return leader
        cluster_state = await self.read_cluster_state()
        if role is FaultTarget.CANDIDATE:
            if cluster_state.phase is not EpochPhase.PROMOTING or cluster_state.candidate is None:
                raise FaultInjectionError("no candidate is being promoted")
            return cluster_state.candidate.node
        return cluster_state.committed.leader.node

    def count_client_errors(self) -> int:
        """Return the number of failed statements, dropped connections and failed connection attempts so far."""
        counters = self.workload.counters()
        connections = self.workload.connection_counters
        failures = connections.failed_connects + connections.primary_read_errors
        return counters.errors + counters.unknown + counters.read_errors + counters.dropped + failures

    def save(self, name: str, value: object) -> None:
        self.saved[name] = value


class DrillAction(ABC):
    """An action on the cluster, with an external check that it took effect."""

    causes: ClassVar[tuple[str, ...]] = ()
    """Codes of the causes that an incident report may name because of this action."""

    @property
    @abstractmethod
    def description(self) -> str:
        """Phrase for progress output and reports, such as ``SIGKILL of one of the proxies``."""

    @abstractmethod
    async def perform(self, context: DrillContext) -> None:
        """Perform the action; its duration counts as injection time. Raises `FaultInjectionError`."""

    async def verify(self, context: DrillContext) -> str:
        """Confirm the effect and describe the observation, if any. Raises `FaultInjectionError`."""
        return ""


@dataclass(frozen=True, slots=True)
class DrillStep:
    """An action and its delay after the previous step."""

    action: DrillAction
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Drill:
    """Definition of a drill.

    `prepare` runs under load before the fault. Times are measured from the first of `steps`. The runner then waits for
    the new primary if one is expected, continues the load for `observe_s`, runs `repair`, and waits until the cluster
    is healthy.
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
    """Non-default PostgreSQL settings."""
    prepare_after_warm_up: bool = False
    """Run `prepare` immediately before the fault, because it blocks writes."""
    volumes: tuple[tuple[str, Volume], ...] = ()
    """Nodes whose directory is a separate file system. The first node is the initial primary."""
    observe_s: float = 3.0
    scenarios: tuple[str, ...] = ()
    """Identifiers of the failure scenarios that the drill covers."""
    pooling: PoolMode = "session"
    separate_proxies: bool = False
    """Run two proxies on their own hosts, so that client connections outlive the host of any node."""
    proxy_workers: int | None = None
    """The value of ``proxy.workers``, if it is not the default."""
    nodes: int = 3
    has_phases: bool = True
    """False if the first step does other work before it changes the primary, which would count as detection time."""

    @property
    def causes(self) -> set[str]:
        """Codes of the causes that the drill injects. A report that names another one fails the run."""
        return {code for step in (*self.prepare, *self.steps, *self.repair) for code in step.action.causes}

    @property
    def fault(self) -> str:
        return self.steps[0].action.description

    def describe_fault(self, primary: str) -> str:
        """Describe the first step, naming the primary."""
        return self.fault.replace(FaultTarget.PRIMARY, primary)

    @property
    def min_duration_s(self) -> float:
        pauses = sum(step.delay_s for step in (*self.prepare, *self.steps, *self.repair))
        return pauses + self.observe_s
