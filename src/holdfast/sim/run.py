"""One run: a plan is carried out, everything is checked, and in the end the cluster must serve again."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from holdfast.config.timeouts import Timeouts
from holdfast.sim.clients import DirectClient, SimulatedProxy
from holdfast.sim.faults import FAULT_KINDS, Fault, Undo
from holdfast.sim.invariants import BLOCKER_NOT_REPORTED, LIVELOCK, LIVENESS, InvariantViolation
from holdfast.sim.liveness import RecoveryChecker
from holdfast.sim.loop import LivelockError
from holdfast.sim.plan import FaultPlan
from holdfast.sim.timeouts import SIMULATED_TIMEOUTS
from holdfast.sim.wiring import ComponentFactory
from holdfast.sim.world import TraceEntry, World

LIVENESS_BOUND_MS = 90_000
"""How long after the last fault everybody must be back: several replaced epochs with doubled time-outs fit in it."""

BLOCKER_REPORT_BOUND_MS = 30_000
"""How long after the last fault a cluster that cannot go on must say why: longer than any phase lasts."""

_UNRECOVERABLE_WATCH_MS = 4000
"""How long a cluster that has lost too much is watched: it must do no harm either."""

_POLL_INTERVAL_MS = 250
_SAMPLE_INTERVAL_MS = 200


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """What came of a run."""

    plan: FaultPlan
    steps: int
    simulated_ms: float
    failovers: int
    writes: int
    acknowledged: int
    recovered: bool
    """Whether it serves again; otherwise too much was lost, or a property was violated."""
    violation: InvariantViolation | None
    trace: tuple[TraceEntry, ...]

    @property
    def digest(self) -> str:
        """A hash of everything that happened."""
        return hashlib.sha256("\n".join(map(str, self.trace)).encode()).hexdigest()[:16]


def run_simulation(
    plan: FaultPlan, factory: ComponentFactory | None = None, timeouts: Timeouts = SIMULATED_TIMEOUTS
) -> SimulationResult:
    """Carry a plan out; deterministic."""
    factory = factory if factory is not None else ComponentFactory()
    with factory.apply_patches():
        return _Simulation(plan, factory, timeouts).execute()


class _Simulation:
    def __init__(self, plan: FaultPlan, factory: ComponentFactory, timeouts: Timeouts) -> None:
        self._plan = plan
        self._world = world = World(plan.seed, plan.nodes, timeouts, factory, plan.witnesses)
        world.checks.eligible_members = world.eligible_members
        world.checks.existing_members = world.existing_members
        world.checks.async_allowed = lambda: world.dcs.read_policy().allows_async_commit
        world.proxies["p1"] = SimulatedProxy("p1", world)
        self._recovery_checker = RecoveryChecker(world, bootstrap=plan.bootstrap)
        self._recovered = False
        self._violation: InvariantViolation | None = None

    def execute(self) -> SimulationResult:
        world, plan = self._world, self._plan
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
            world.add_trace("checks", str(self._violation))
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
            trace=tuple(world.trace),
        )

    def _start(self) -> None:
        world = self._world
        if self._plan.bootstrap:
            world.bootstrap()
        else:
            world.populate()
        for proxy in world.proxies.values():
            proxy.start()
        DirectClient(world).start()

    def _sample(self) -> None:
        self._world.checks.sample()
        self._world.loop.schedule(_SAMPLE_INTERVAL_MS, self._sample)

    def _inject_fault(self, fault: Fault) -> None:
        world = self._world
        world.add_trace("fault", " ".join((fault.kind, *fault.args)), {"duration_ms": fault.duration_ms})
        undo = FAULT_KINDS[fault.kind](world, fault.args)
        if undo is not None and fault.duration_ms is not None:
            world.loop.schedule(fault.duration_ms, self._undo_fault, fault, undo)

    def _undo_fault(self, fault: Fault, undo: Undo) -> None:
        self._world.add_trace("fault", " ".join(("over:", fault.kind, *fault.args)))
        undo()

    def _on_faults_ended(self) -> None:
        """No fault is in force from here on but those that are for good."""
        world = self._world
        world.quiet_since_s = world.loop.time()
        world.add_trace("fault", "no more")
        self._poll_recovery()

    def _poll_recovery(self) -> None:
        world = self._world
        assert world.quiet_since_s is not None
        quiet_ms = (world.loop.time() - world.quiet_since_s) * 1000
        missing = self._recovery_checker.find_unmet_condition()
        if missing is None:
            self._recovered = True
            world.add_trace("checks", "everybody is back")
            world.loop.stopping = True
        elif not self._recovery_checker.is_recoverable():
            report_problem = (
                self._recovery_checker.check_status_report()
                if quiet_ms >= _UNRECOVERABLE_WATCH_MS
                else "it is too early to say"
            )
            if report_problem is None:
                world.add_trace("checks", "too much was lost to go on, and nothing was harmed", {"missing": missing})
                world.add_trace("status", self._recovery_checker.format_status() or "nothing: nobody is left to ask")
                world.loop.stopping = True
            elif quiet_ms >= BLOCKER_REPORT_BOUND_MS:
                raise InvariantViolation(
                    BLOCKER_NOT_REPORTED, f"{report_problem}, {BLOCKER_REPORT_BOUND_MS // 1000} s after the last fault"
                )
        elif quiet_ms >= LIVENESS_BOUND_MS:
            raise InvariantViolation(LIVENESS, f"{missing}, {LIVENESS_BOUND_MS // 1000} s after the last fault")
        if not world.loop.stopping:
            world.loop.schedule(_POLL_INTERVAL_MS, self._poll_recovery)
