"""Execution of one fault plan, with invariant checks throughout and a liveness check at the end."""

import hashlib
from dataclasses import dataclass

from holdfast.core.config.timeouts import Timeouts
from holdfast_lab.sim.clients import DirectClient, SimulatedProxy
from holdfast_lab.sim.environment import TraceEntry
from holdfast_lab.sim.faults import FAULT_KINDS, Fault, Undo
from holdfast_lab.sim.invariants import BLOCKER_NOT_REPORTED, LIVELOCK, LIVENESS, InvariantViolation
from holdfast_lab.sim.liveness import RecoveryChecker
from holdfast_lab.sim.loop import LivelockError
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.repairs import RepairChecker
from holdfast_lab.sim.timeouts import SIMULATED_TIMEOUTS
from holdfast_lab.sim.wiring import ComponentFactory
from holdfast_lab.sim.world import World

LIVENESS_BOUND_MS = 90_000
"""Time after the last fault by which the cluster must be healthy. It allows several elections with backoff."""

BLOCKER_REPORT_BOUND_MS = 30_000
"""Time after the last fault by which an unrecoverable cluster must report why. It exceeds every phase timeout."""

_UNRECOVERABLE_WATCH_MS = 4000
"""Minimum time for which the invariants of an unrecoverable cluster are still checked."""

_POLL_INTERVAL_MS = 250
_SAMPLE_INTERVAL_MS = 200


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """Outcome and trace of one run."""

    plan: FaultPlan
    steps: int
    simulated_ms: float
    failovers: int
    writes: int
    acknowledged: int
    recovered: bool
    """False if the cluster was unrecoverable or an invariant was violated."""
    violation: InvariantViolation | None
    trace: tuple[TraceEntry, ...]

    @property
    def digest(self) -> str:
        """Hash of the trace."""
        return hashlib.sha256("\n".join(map(str, self.trace)).encode()).hexdigest()[:16]


def run_simulation(
    plan: FaultPlan, factory: ComponentFactory | None = None, timeouts: Timeouts = SIMULATED_TIMEOUTS
) -> SimulationResult:
    """Run a plan. The result is deterministic."""
    factory = factory if factory is not None else ComponentFactory()
    with factory.apply_patches():
        return _Simulation(plan, factory, timeouts).execute()


class _Simulation:
    def __init__(self, plan: FaultPlan, factory: ComponentFactory, timeouts: Timeouts) -> None:
        self._plan = plan
        self._world = world = World(plan.seed, plan.nodes, timeouts, factory, plan.witnesses, plan.spares)
        world.checks.eligible_members = world.eligible_members
        world.checks.existing_members = world.existing_members
        world.checks.async_allowed = lambda: world.dcs.read_policy().allows_async_commit
        self._proxy = SimulatedProxy("p1", world)
        world.proxy_names.append(self._proxy.name)
        self._recovery_checker = RecoveryChecker(world, bootstrap=plan.bootstrap)
        self._repair_checker = RepairChecker(world)
        self._recovered = False
        self._violation: InvariantViolation | None = None

    def execute(self) -> SimulationResult:
        world = self._world
        plan = self._plan
        loop = world.loop
        loop.schedule(0, self._start)
        loop.schedule(_SAMPLE_INTERVAL_MS, self._sample)
        for fault in plan.faults:
            loop.schedule(fault.at_ms, self._inject_fault, fault)
        ends_ms = [fault.at_ms + (fault.duration_ms or 0) for fault in plan.faults]
        loop.schedule(max(ends_ms, default=0) + 1, self._on_faults_ended)
        try:
            loop.run_until(3600.0)
        except (InvariantViolation, LivelockError) as error:
            self._violation = (
                error if isinstance(error, InvariantViolation) else InvariantViolation(LIVELOCK, str(error))
            )
            world.env.add_trace("checks", str(self._violation))
        finally:
            loop.shut_down()
        checks = world.checks
        return SimulationResult(
            plan=plan,
            steps=loop.steps,
            simulated_ms=loop.time() * 1000,
            failovers=world.failovers,
            writes=world.writes,
            acknowledged=len(checks.acknowledged_writes),
            recovered=self._recovered,
            violation=self._violation,
            trace=tuple(world.env.trace),
        )

    def _start(self) -> None:
        world = self._world
        if self._plan.bootstrap:
            world.bootstrap()
        else:
            world.populate()
        self._proxy.start()
        DirectClient(world).start()

    def _sample(self) -> None:
        self._world.checks.sample()
        self._repair_checker.sample()
        self._world.loop.schedule(_SAMPLE_INTERVAL_MS, self._sample)

    def _inject_fault(self, fault: Fault) -> None:
        world = self._world
        world.env.add_trace("fault", " ".join((fault.kind, *fault.args)), {"duration_ms": fault.duration_ms})
        undo = FAULT_KINDS[fault.kind](world, fault.args)
        self._repair_checker.on_fault_began(fault.kind, will_end=undo is not None and fault.duration_ms is not None)
        if undo is not None and fault.duration_ms is not None:
            world.loop.schedule(fault.duration_ms, self._undo_fault, fault, undo)

    def _undo_fault(self, fault: Fault, undo: Undo) -> None:
        self._world.env.add_trace("fault", " ".join(("ended:", fault.kind, *fault.args)))
        undo()
        self._repair_checker.on_fault_ended(fault.kind)

    def _on_faults_ended(self) -> None:
        """Start the liveness check. Only permanent faults remain."""
        world = self._world
        world.quiet_since_s = world.loop.time()
        world.env.add_trace("fault", "all faults ended")
        self._poll_recovery()

    def _poll_recovery(self) -> None:
        world = self._world
        assert world.quiet_since_s is not None
        quiet_ms = (world.loop.time() - world.quiet_since_s) * 1000
        missing = self._recovery_checker.find_unmet_condition()
        if missing is None:
            self._recovered = True
            world.env.add_trace("checks", "cluster is healthy")
            world.loop.stopping = True
        elif not self._recovery_checker.is_recoverable():
            checker = self._recovery_checker
            problem = checker.check_status_report() if quiet_ms >= _UNRECOVERABLE_WATCH_MS else "still observing"
            if problem is None:
                world.env.add_trace(
                    "checks", "cluster is unrecoverable; no invariant was violated", {"missing": missing}
                )
                world.env.add_trace(
                    "status", self._recovery_checker.format_status() or "unavailable: no agent is running"
                )
                world.loop.stopping = True
            elif quiet_ms >= BLOCKER_REPORT_BOUND_MS:
                raise InvariantViolation(
                    BLOCKER_NOT_REPORTED, f"{problem}, {BLOCKER_REPORT_BOUND_MS // 1000} s after the last fault"
                )
        elif quiet_ms >= LIVENESS_BOUND_MS:
            raise InvariantViolation(LIVENESS, f"{missing}, {LIVENESS_BOUND_MS // 1000} s after the last fault")
        if not world.loop.stopping:
            world.loop.schedule(_POLL_INTERVAL_MS, self._poll_recovery)
