"""How the limit climbs after a promotion: from a tenth of what was usual to all of it, in steps, and back if it hurts.

A promoted standby has cold caches and meets all of the backlog at once. `evaluate_ramp` looks at one step and says what the next
is, by the first rule of `RULES` that applies.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.admission.saturation import find_worsened_metrics, merge_load
from holdfast.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.model.ramp import RampAction

MIN_CONCURRENCY: Final = 8
"""Statements at once that crush nobody: no limit is lower."""

STEP_MIN_MS: Final = 1000
"""No step is judged before: a second of statements says something."""

HEALTHY_FACTOR: Final = 2.0
"""Statements that take at most so many times as long as usual are healthy: the next step comes early."""
DEGRADED_FACTOR: Final = 4.0
"""Statements that take more than so many times as long as usual are a reason to step back."""
SLACK_MS: Final = 5.0
"""Added to what is usual before it is multiplied: statements of microseconds prove nothing by taking milliseconds."""
SAMPLES_MIN: Final = 5
"""Fewer statements in a step are no measure."""

RULES: Final = {
    "ramp.end": "a person said that it is over, or the policy does",
    "ramp.faster": "a person said to take the next step now",
    "ramp.hold": "a person said to stay at this step",
    "ramp.step-back": "statements wait, and are far slower than usual: one step back",
    "ramp.saturated": "standbys confirm later, more waits for the disk, or less is in the cache than a step before: one "
    "step back, once for each of these",
    "ramp.early": "statements are as fast as usual, or nobody has to wait: the next step need not wait either",
    "ramp.time": "this step has lasted for its part of the window",
    "ramp.stay": "neither healthy nor worse: wait for this step's time",
}
"""What each rule is for."""


@dataclass(frozen=True, slots=True)
class RampStepHealth:
    """How the statements of one step went."""

    latency_ms: float | None
    """The median time inside; None: too few to say."""
    baseline_ms: float | None
    """The same before the incident."""
    queued: int
    """Statements that had to wait in this step, those included that still do."""
    load: ServerLoad = UNKNOWN_LOAD
    """What the server says itself, in this step."""

    @property
    def is_healthy(self) -> bool:
        """Whether the server bears this step well."""
        return self.queued == 0 or self._is_latency_within(HEALTHY_FACTOR) is True

    @property
    def is_degraded(self) -> bool:
        """Whether the server bears it badly, and letting fewer in would change that."""
        return self.queued > 0 and self._is_latency_within(DEGRADED_FACTOR) is False

    def _is_latency_within(self, factor: float) -> bool | None:
        if self.latency_ms is None or self.baseline_ms is None:
            return None
        return self.latency_ms <= factor * (self.baseline_ms + SLACK_MS)


@dataclass(frozen=True, slots=True)
class Ramp:
    """One climb. Times are milliseconds of the caller's clock."""

    baseline: int
    """Statements at once before the incident."""
    start_percent: int
    """Of what was usual, in the first step; each further step is twice the one before."""
    window_ms: int
    started_ms: float
    step: int = 0
    step_started_ms: float = 0
    """When this step began."""
    is_held: bool = False
    advance_requested: bool = False
    """A person wants the next step now."""
    end_requested: bool = False
    """A person wants no more of it."""
    previous_load: ServerLoad = UNKNOWN_LOAD
    """What the server said at the end of the step before: with fewer inside."""
    handled_signals: frozenset[str] = frozenset()
    """The readings by which it has stepped back: none does so twice."""

    @property
    def percent(self) -> int:
        """Of what was usual; beyond 100 while a backlog is left."""
        return self.start_percent << self.step

    @property
    def limit(self) -> int:
        """Statements at once in this step."""
        return _compute_limit(self.baseline, self.percent)

    @property
    def step_max_ms(self) -> float:
        """How long a step may last: by the end of the window what was usual is let in."""
        return self.window_ms / max(1, math.ceil(math.log2(100 / self.start_percent)))

    def apply_request(self, request: RampAction) -> Ramp:
        """With a person's word."""
        match request:
            case RampAction.HOLD:
                return replace(self, is_held=True)
            case RampAction.RESUME:
                return replace(self, is_held=False)
            case RampAction.FASTER:
                return replace(self, advance_requested=True)
            case RampAction.END:
                return replace(self, end_requested=True)


@dataclass(frozen=True, slots=True)
class RampDecision:
    """What comes next. ``ramp`` is None when it is over."""

    ramp: Ramp | None
    rule: str

    @property
    def is_change(self) -> bool:
        """Whether something changes."""
        return self.rule not in ("ramp.hold", "ramp.stay")


def start_ramp(
    baseline: int, *, start_percent: int, window_ms: int, now_ms: float, max_limit: int | None = None
) -> Ramp | None:
    """The climb after a promotion; None if there is nothing to climb, because so few statements crush nobody.

    ``most`` statements may be inside in any case, and a step that lets in as many is none.
    """
    if start_percent >= 100 or baseline <= MIN_CONCURRENCY:
        return None
    while 2 * start_percent < 100 and _compute_limit(baseline, 2 * start_percent) == MIN_CONCURRENCY:
        start_percent *= 2  # the next step lets in as many
    ramp = Ramp(baseline, start_percent, window_ms, started_ms=now_ms, step_started_ms=now_ms)
    return ramp if max_limit is None or ramp.limit < max_limit else None


def evaluate_ramp(ramp: Ramp, now_ms: float, health: RampStepHealth, max_limit: int | None = None) -> RampDecision:
    """The next step of a ramp; the first rule that applies counts. ``most`` as in `start_ramp`.

    It ends when what is usual was let in and nobody had to wait any more: no crowd is left before the gate when it is
    opened. Until then each step lets in twice as many. Nothing steps back once the window is over; until then a step
    that the server bears worse than the one before, by its own readings, lasts for its whole time.
    """
    elapsed_ms = now_ms - ramp.step_started_ms
    if ramp.end_requested:
        return RampDecision(None, "ramp.end")
    if ramp.advance_requested:
        return RampDecision(_advance(replace(ramp, advance_requested=False), now_ms, health, max_limit), "ramp.faster")
    if ramp.is_held:
        return RampDecision(ramp, "ramp.hold")
    if elapsed_ms < STEP_MIN_MS:
        return RampDecision(ramp, "ramp.stay")
    may_step_back = health.queued > 0 and now_ms - ramp.started_ms < ramp.window_ms
    if health.is_degraded and ramp.step > 0 and may_step_back:
        return RampDecision(replace(ramp, step=ramp.step - 1, step_started_ms=now_ms), "ramp.step-back")
    signals = find_worsened_metrics(ramp.previous_load, health.load) if may_step_back else frozenset()
    if signals - ramp.handled_signals and ramp.step > 0:
        handled = ramp.handled_signals | signals
        return RampDecision(
            replace(ramp, step=ramp.step - 1, step_started_ms=now_ms, handled_signals=handled), "ramp.saturated"
        )
    if health.is_healthy and not signals:
        return RampDecision(_advance(ramp, now_ms, health, max_limit), "ramp.early")
    if elapsed_ms >= ramp.step_max_ms:
        return RampDecision(_advance(ramp, now_ms, health, max_limit), "ramp.time")
    return RampDecision(ramp, "ramp.stay")


def _advance(ramp: Ramp, now_ms: float, health: RampStepHealth, max_limit: int | None) -> Ramp | None:
    advanced = replace(
        ramp, step=ramp.step + 1, step_started_ms=now_ms, previous_load=merge_load(ramp.previous_load, health.load)
    )
    reaches_max = max_limit is not None and advanced.limit >= max_limit
    return None if reaches_max or (health.queued == 0 and advanced.percent >= 100) else advanced


def _compute_limit(baseline: int, percent: int) -> int:
    return max(MIN_CONCURRENCY, math.ceil(baseline * percent / 100))


def compute_baseline(peaks: Sequence[int]) -> int:
    """What is usual, from the most statements that were inside at once in each of the last seconds.

    The ninth decile: a burst is not usual, and neither are the last seconds of a primary on which everything piles up.
    """
    if not peaks:
        return 0
    ordered = sorted(peaks)
    return ordered[math.ceil(0.9 * len(ordered)) - 1]


def compute_median(durations_ms: Iterable[float]) -> float | None:
    """The median; None if there are too few to say."""
    ordered = sorted(durations_ms)
    return ordered[len(ordered) // 2] if len(ordered) >= SAMPLES_MIN else None
