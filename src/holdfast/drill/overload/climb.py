"""A ramp as others see it: the limits that the proxy names, held against the count of the new primary itself."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import cast

from holdfast.core.admission.gate import LONG_MS
from holdfast.drill.overload.crowd import Answer
from holdfast.drill.overload.server_count import Look
from holdfast.drill.result import Climb, RampStep
from holdfast.model.event import Event

PEAK_S = 15.0
"""Before the primary is lost: long enough to be what is usual for a proxy."""
BACK_S, BACK_RATIO = 60.0, 0.9
"""Within so long after that all clients together must have so much of the throughput of before,"""
STEADY_S = 5.0
"""for so long."""
CLOSE_LOOK_S = 0.05
"""Between two counts: a step may last for a second only."""


def steps_of(events: Iterable[Event], looks: Sequence[Look], lost_ms: float) -> tuple[RampStep, ...]:
    """The steps of the first ramp after the loss of a primary; ``looks`` are those at the new one."""
    told = sorted((e for e in events if e.kind.startswith("ramp.") and e.at_ms > lost_ms), key=lambda e: e.at_ms)
    told = [event for event in told if event.source == told[0].source]
    steps: list[RampStep] = []
    for event, until_ms in zip(told, [*(e.at_ms for e in told[1:]), math.inf], strict=False):
        if event.kind == "ramp.ended":
            break
        limit = cast(int, event.detail["limit"])
        from_ms = event.at_ms if steps else lost_ms  # nothing may come in before the ramp has begun, either
        if steps and limit < steps[-1].limit:
            from_ms += LONG_MS  # a step back throws nobody out
        counts = [look.active - look.long for look in looks if from_ms <= look.at_ms < until_ms]
        steps.append(RampStep(after_ms=round(event.at_ms - lost_ms), limit=limit, counted=max(counts, default=None)))
    return tuple(steps)


def throughput_back(answers: Iterable[Answer], lost_ms: float) -> tuple[float, float | None]:
    """Statements a second before the loss; and how long after it the first `STEADY_S` ended that had enough again."""
    done_ms = sorted(answer.at_ms for answer in answers if not answer.error)

    def tps(until_ms: float, lasts_s: float) -> float:
        return (bisect_left(done_ms, until_ms) - bisect_left(done_ms, until_ms - 1000 * lasts_s)) / lasts_s

    peak_tps = tps(lost_ms, 2 * STEADY_S)
    moments_ms = range(round(1000 * STEADY_S), round(1000 * BACK_S) + 1, 100)
    return peak_tps, next((ms for ms in moments_ms if tps(lost_ms + ms, STEADY_S) >= BACK_RATIO * peak_tps > 0), None)


def problems_of(climb: Climb) -> list[str]:
    """What the ramp did not keep, or what was not seen of it."""
    found = [
        f"the new primary ran {step.counted} statements at once while the ramp let in {step.limit}"
        for step in climb.steps
        if step.counted is not None and step.counted > step.limit
    ]
    if not climb.steps:
        found.append("the new primary got its load without a ramp")
    elif (climb.steps[0].counted or 0) < climb.steps[0].limit:
        found.append("the new primary was not seen at the limit of the ramp's first step: that proves nothing")
    if climb.failovers != 1:
        found.append(f"at the peak the cluster failed over {climb.failovers} times, not once")
    if climb.servers.is_full:
        found.append(f"at the peak {climb.servers}")
    if climb.back_ms is None:
        found.append(f"{BACK_RATIO:.0%} of the throughput were not back within {BACK_S:g} s")
    if climb.critical_refused:
        found.append(f"at the peak {climb.critical_refused} statements of critical clients were refused")
    return found
