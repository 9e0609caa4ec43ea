"""Check of the ramp-up: the proxy's reported limits are compared with the concurrency seen on the new primary."""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import cast

from holdfast.core.model.event import Event
from holdfast.proxy.admission.limiter import LONG_RUNNING_MS
from holdfast_lab.drill.load.client_group import StatementResult
from holdfast_lab.drill.overload.server_load import ServerLoadSample
from holdfast_lab.drill.results.result import RampResult, RampStepResult

PEAK_S = 15.0
"""Time at peak load before the failure, long enough for the proxy to learn it as the baseline."""
TARGET_RECOVERY_S = 60.0
RECOVERY_TIMEOUT_S = 180.0
RECOVERY_RATIO = 0.9
"""Time within which total throughput must return to this fraction of its earlier value."""
STEADY_S = 5.0
"""Window over which the recovered throughput is measured."""
FAST_POLL_INTERVAL_S = 0.05
"""Sampling interval, chosen because a ramp step may last only one second."""


def build_ramp_steps(
    events: Iterable[Event], samples: Sequence[ServerLoadSample], failure_ms: float
) -> tuple[RampStepResult, ...]:
    """Return the steps of the first ramp after the failure. `samples` must be from the new primary."""
    kinds = ("ramp.started", "ramp.step", "ramp.ended")
    ramp_events = sorted((e for e in events if e.kind in kinds and e.at_ms > failure_ms), key=lambda e: e.at_ms)
    ramp_events = [event for event in ramp_events if event.source == ramp_events[0].source]
    steps: list[RampStepResult] = []
    for event, until_ms in zip(ramp_events, [*(e.at_ms for e in ramp_events[1:]), math.inf], strict=False):
        if event.kind == "ramp.ended":
            break
        limit = cast(int, event.detail["limit"])
        from_ms = event.at_ms if steps else failure_ms  # the first limit also applies before the ramp starts
        if steps and limit < steps[-1].limit:
            from_ms += LONG_RUNNING_MS  # lowering the limit does not cancel running statements
        long_max = max([limit, *(step.limit for step in steps)])  # the limiter's allowance for long transactions
        step_samples = [sample for sample in samples if from_ms <= sample.at_ms < until_ms]
        counts = [sample.active - min(sample.possibly_long, long_max) for sample in step_samples]
        steps.append(
            RampStepResult(after_ms=round(event.at_ms - failure_ms), limit=limit, peak_active=max(counts, default=None))
        )
    return tuple(steps)


def measure_recovery(results: Iterable[StatementResult], failure_ms: float) -> tuple[float, float | None]:
    """Return the throughput before the failure, and the time in milliseconds until it recovered (None if never)."""
    done_ms = sorted(result.at_ms for result in results if not result.error)

    def tps(until_ms: float, duration_s: float) -> float:
        return (bisect_left(done_ms, until_ms) - bisect_left(done_ms, until_ms - 1000 * duration_s)) / duration_s

    peak_tps = tps(failure_ms, 2 * STEADY_S)
    offsets_ms = range(round(1000 * STEADY_S), round(1000 * RECOVERY_TIMEOUT_S) + 1, 100)
    return peak_tps, next(
        (ms for ms in offsets_ms if tps(failure_ms + ms, STEADY_S) >= RECOVERY_RATIO * peak_tps > 0), None
    )


def check_ramp(ramp: RampResult) -> list[str]:
    problems = [
        f"the new primary ran {step.peak_active} statements concurrently while the ramp limit was {step.limit}"
        for step in ramp.steps
        if step.peak_active is not None and step.peak_active > step.limit
    ]
    if not ramp.steps:
        problems.append("the new primary received its load without a ramp")
    elif (ramp.steps[0].peak_active or 0) < ramp.steps[0].limit:
        problems.append("the new primary never reached the ramp's first limit, so the run is inconclusive")
    if ramp.failovers != 1:
        problems.append(f"at peak load, the cluster failed over {ramp.failovers} times, not once")
    if ramp.servers.is_full:
        problems.append(f"in the ramp trial, {ramp.servers}")
    if ramp.recovery_ms is None:
        problems.append(f"throughput did not recover to {RECOVERY_RATIO:.0%} within {RECOVERY_TIMEOUT_S:g} s")
    if ramp.critical_refused:
        problems.append(f"at peak load, {ramp.critical_refused} statements of critical clients were rejected")
    return problems
