"""Stepwise increase of the concurrency limit after a promotion.

A promoted standby has cold caches and receives the whole backlog at once. The limit therefore starts at a fraction of
the baseline (the normal concurrency) and doubles with each step. It steps back if the server degrades.
A *timed* ramp has a minimum duration, of which each step below the baseline takes an equal part.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.core.model.ramp import RampAction
from holdfast.proxy.admission.saturation import find_worsened_metrics, merge_load

MIN_CONCURRENCY: Final = 8
"""Lower bound of every concurrency limit."""

STEP_MIN_MS: Final = 1000

STALL_MS: Final = 2000
"""Time for which statements wait while none completes, before a timed ramp admits some beyond its limit."""

HEALTHY_FACTOR: Final = 2.0
"""Latency up to this multiple of the baseline allows the next step early."""
DEGRADED_FACTOR: Final = 4.0
"""Latency above this multiple of the baseline causes a step back."""
SLACK_MS: Final = 5.0
"""Added to the baseline latency before it is multiplied, so that noise in very short statements is ignored."""
GAIN_FACTOR: Final = 1.1
"""A step whose throughput exceeds this multiple of every lower step's is kept whatever its latency."""
SAMPLES_MIN: Final = 5


@dataclass(frozen=True, slots=True)
class RampStepHealth:
    """Measurements taken during one step."""

    latency_ms: float | None
    """Median latency, or None if there are too few samples."""
    baseline_ms: float | None
    """Median latency before the failover."""
    queued: int
    """Number of statements that had to wait during the step, including those still waiting."""
    load: ServerLoad = UNKNOWN_LOAD
    completed_per_s: float = 0.0

    @property
    def is_healthy(self) -> bool:
        return self.queued == 0 or self._is_latency_within(HEALTHY_FACTOR) is True

    @property
    def is_degraded(self) -> bool:
        """True if latency is too high and a lower limit would reduce it."""
        return self.queued > 0 and self._is_latency_within(DEGRADED_FACTOR) is False

    def _is_latency_within(self, factor: float) -> bool | None:
        if self.latency_ms is None or self.baseline_ms is None:
            return None
        return self.latency_ms <= factor * (self.baseline_ms + SLACK_MS)


@dataclass(frozen=True, slots=True)
class Ramp:
    """The state of a ramp. Times are milliseconds of a monotonic clock."""

    baseline: int
    """Normal concurrency before the failover."""
    start_percent: int
    """The first step's `percent`."""
    window_ms: int
    started_ms: float
    step: int = 0
    step_started_ms: float = 0
    is_held: bool = False
    advance_requested: bool = False
    end_requested: bool = False
    previous_load: ServerLoad = UNKNOWN_LOAD
    """Server load at the end of the previous step."""
    completed_per_s_by_step: tuple[float, ...] = ()
    """Throughput of each step when the ramp last advanced from it."""
    handled_signals: frozenset[str] = frozenset()
    """Load metrics that have already caused a step back. Each does so only once."""
    min_duration_ms: int = 0
    min_full_limit: int = 0
    """The limit at 100 %, if `baseline` is lower."""

    @property
    def percent(self) -> int:
        """The limit as a percentage of `baseline` or `min_full_limit`. It exceeds 100 while a backlog remains."""
        return self.start_percent << self.step

    @property
    def limit(self) -> int:
        return _compute_limit(max(self.baseline, self.min_full_limit), self.percent)

    @property
    def step_max_ms(self) -> float:
        """The longest duration of a step that still reaches the baseline within the window."""
        return self.window_ms / self.step_count

    @property
    def step_count(self) -> int:
        """The number of steps below the baseline."""
        return max(1, math.ceil(math.log2(100 / self.start_percent)))

    @property
    def next_step_ms(self) -> float:
        """The earliest time of the next step that the minimum duration allows."""
        return self.started_ms + self.min_duration_ms * min(1, (self.step + 1) / self.step_count)

    def apply_request(self, request: RampAction) -> Ramp:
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
    """The next state of a ramp (None if it has ended), and the key in `RULES` that decided it."""

    ramp: Ramp | None
    rule: str

    @property
    def is_change(self) -> bool:
        return self.rule not in ("ramp.hold", "ramp.stay")


def start_ramp(
    baseline: int, *, start_percent: int, window_ms: int, now_ms: float, max_limit: int | None = None
) -> Ramp | None:
    """Return a new ramp, or None if the baseline is too small or the first step would reach `max_limit`."""
    if start_percent >= 100 or baseline <= MIN_CONCURRENCY:
        return None
    while 2 * start_percent < 100 and _compute_limit(baseline, 2 * start_percent) == MIN_CONCURRENCY:
        start_percent *= 2  # skip steps that have the same limit
    ramp = Ramp(baseline, start_percent, window_ms, started_ms=now_ms, step_started_ms=now_ms)
    return ramp if max_limit is None or ramp.limit < max_limit else None


def start_timed_ramp(
    baseline: int, *, start_percent: int, window_ms: int, min_duration_ms: int, started_ms: float, now_ms: float
) -> Ramp | None:
    """Return a timed ramp at the step that is due at ``now_ms``, or None if it is disabled or its time has passed."""
    elapsed_ms = now_ms - started_ms
    if start_percent >= 100 or elapsed_ms >= min_duration_ms:
        return None
    # A proxy that was idle may have taken over all clients, and must not stay at the lowest limit throughout.
    min_full_limit = 100 * MIN_CONCURRENCY // start_percent
    ramp = Ramp(baseline, start_percent, window_ms, started_ms, step_started_ms=now_ms, min_duration_ms=min_duration_ms)
    return replace(ramp, step=int(ramp.step_count * elapsed_ms / min_duration_ms), min_full_limit=min_full_limit)


def evaluate_ramp(ramp: Ramp, now_ms: float, health: RampStepHealth, max_limit: int | None = None) -> RampDecision:
    """Decide the next step of a ramp.

    The ramp ends when it reaches `max_limit`, or when it reaches the baseline with no statement queued. It steps back
    only within its window. A step whose load metrics are worse than those of the previous step lasts its full time.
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
    # The baseline latency may come from a quiet time, and the peak load may never have met it.
    has_gained = health.completed_per_s > GAIN_FACTOR * max(ramp.completed_per_s_by_step[: ramp.step], default=math.inf)
    if health.is_degraded and not has_gained and ramp.step > 0 and may_step_back:
        return RampDecision(replace(ramp, step=ramp.step - 1, step_started_ms=now_ms), "ramp.step-back")
    signals = find_worsened_metrics(ramp.previous_load, health.load) if may_step_back else frozenset()
    if signals - ramp.handled_signals and ramp.step > 0:
        handled = ramp.handled_signals | signals
        return RampDecision(
            replace(ramp, step=ramp.step - 1, step_started_ms=now_ms, handled_signals=handled), "ramp.saturated"
        )
    if now_ms < ramp.next_step_ms:
        return RampDecision(ramp, "ramp.stay")
    if health.is_healthy and not signals:
        return RampDecision(_advance(ramp, now_ms, health, max_limit), "ramp.early")
    if elapsed_ms >= ramp.step_max_ms:
        return RampDecision(_advance(ramp, now_ms, health, max_limit), "ramp.time")
    return RampDecision(ramp, "ramp.stay")


def _advance(ramp: Ramp, now_ms: float, health: RampStepHealth, max_limit: int | None) -> Ramp | None:
    advanced = replace(
        ramp,
        step=ramp.step + 1,
        step_started_ms=now_ms,
        previous_load=merge_load(ramp.previous_load, health.load),
        completed_per_s_by_step=(*ramp.completed_per_s_by_step[: ramp.step], health.completed_per_s),
    )
    reaches_max = max_limit is not None and advanced.limit >= max_limit
    if ramp.min_duration_ms and advanced.percent < 100:
        return advanced
    return None if reaches_max or (health.queued == 0 and advanced.percent >= 100) else advanced


def _compute_limit(baseline: int, percent: int) -> int:
    return max(MIN_CONCURRENCY, math.ceil(baseline * percent / 100))


def compute_baseline(peaks: Sequence[int]) -> int:
    """Return the 90th percentile of recent per-second concurrency peaks.

    This excludes bursts, and the pile-up in the last seconds of a failing primary.
    """
    if not peaks:
        return 0
    ordered = sorted(peaks)
    return ordered[math.ceil(0.9 * len(ordered)) - 1]


def compute_median(durations_ms: Iterable[float]) -> float | None:
    """Return the median, or None for fewer than `SAMPLES_MIN` values."""
    ordered = sorted(durations_ms)
    return ordered[len(ordered) // 2] if len(ordered) >= SAMPLES_MIN else None
