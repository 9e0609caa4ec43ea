"""Minimization of a failing plan to fewer, shorter and earlier faults on fewer nodes."""

from collections.abc import Iterator
from dataclasses import replace

from holdfast_lab.sim.plan import FIRST_FAULT_MS, FaultPlan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.wiring import ComponentFactory

_MAX_RUNS = 400


def shrink(result: SimulationResult, factory: ComponentFactory) -> SimulationResult:
    """Return the result of the smallest plan found that violates the same invariant."""
    if result.violation is None:
        return result
    kind = result.violation.kind
    runs = 0
    improved = True
    while improved:
        improved = False
        for plan in _generate_smaller_plans(result.plan):
            if runs >= _MAX_RUNS:
                return result
            runs += 1
            attempt = run_simulation(plan, factory)
            if attempt.violation is not None and attempt.violation.kind == kind:
                result = attempt
                improved = True
                break
    return result


def _generate_smaller_plans(plan: FaultPlan) -> Iterator[FaultPlan]:
    for index in range(len(plan.faults)):
        yield plan.without_fault(index)
    mentioned = {int(a[1:]) for fault in plan.faults for a in fault.args if a[0] == "n" and a[1:].isdigit()}
    if plan.nodes > max((3, *mentioned)) and not plan.spares:
        yield replace(plan, nodes=plan.nodes - 1)
    if plan.witnesses and not any(a.startswith("w") for fault in plan.faults for a in fault.args):
        yield replace(plan, witnesses=0)
    if plan.bootstrap:
        yield replace(plan, bootstrap=False)
    for index, fault in enumerate(plan.faults):
        if fault.duration_ms is not None and fault.duration_ms > 100:
            shorter = replace(fault, duration_ms=max(100, fault.duration_ms // 200 * 100))
            if shorter != fault:
                yield replace(plan, faults=(*plan.faults[:index], shorter, *plan.faults[index + 1 :]))
    shift_ms = min((fault.at_ms for fault in plan.faults), default=0) - FIRST_FAULT_MS
    if shift_ms > 0:
        yield replace(plan, faults=tuple(replace(f, at_ms=f.at_ms - shift_ms) for f in plan.faults))
