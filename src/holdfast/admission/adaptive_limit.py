"""Concurrency limit that adapts to the measured latency.

A trial measures latency in three windows: at the current limit, one step away, and at the current limit again. If
higher concurrency only raises latency, statements are queueing inside the server. The limit settles at the knee, where
a step up causes queueing and a step down does not reduce it. Times are milliseconds of a monotonic clock.

See Dong et al., "PCC: Re-architecting Congestion Control for Consistent High Performance" (NSDI 2015), and Heiss and
Wagner, "Adaptive Load Control in Transaction Processing Systems" (VLDB 1991).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from holdfast.admission.ramp import MIN_CONCURRENCY

STEP_FACTOR: Final = 1.25
STEPS_MAX: Final = 2
"""After a successful trial, the next one takes this many steps at once, to converge faster."""

QUEUEING_EXPONENT: Final = 0.25
"""Threshold for the exponent of latency over concurrency, above which the server is queueing.

The exponent is 0 below the knee, and 1/n above it if n proxies load the server equally.
"""
CERTAIN_QUEUEING_EXPONENT: Final = 0.6
"""Above this exponent, a single trial lowers the limit. Below it, a second trial must agree."""

LATENCY_TOLERANCE: Final = 1.25
"""A trial is discarded if its two baseline latencies differ by more than this factor: the workload changed."""

WINDOW_MIN_MS: Final = 1000
WINDOW_MAX_MS: Final = 10_000
COMPLETED_TARGET: Final = 200
"""A window ends after this many completed statements, within `WINDOW_MIN_MS` and `WINDOW_MAX_MS`."""
COMPLETED_MIN: Final = 50
"""A window with fewer completed statements yields no measurement."""
SETTLE_FACTOR: Final = 3
"""After a change of limit, measurement starts after this multiple of the latency."""
SETTLE_MAX_MS: Final = 3000

JITTER_MAX_MS: Final = 2000
"""Random delay before a trial.

Proxies whose trials coincide distort each other's baselines, and both keep raising their limits.
"""

SATURATED_FRACTION: Final = 0.5
"""Fraction of samples in which all slots must be taken for a trial to run."""
COOLDOWN_MS: Final = 10_000
"""Pause after trials in both directions have failed, unless latency changes."""


class TrialDirection(StrEnum):
    """The direction in which a trial moves the limit."""

    UP = "up"
    DOWN = "down"

    @property
    def opposite(self) -> TrialDirection:
        return TrialDirection.DOWN if self is TrialDirection.UP else TrialDirection.UP


class _TrialStage(Enum):
    BEFORE = auto()
    TRIAL = auto()
    AFTER = auto()


@dataclass(slots=True)
class _Window:
    settled_ms: float
    """Samples before this time are ignored."""
    started_ms: float = 0
    completed_at_start: int = 0
    samples: int = 0
    saturated_samples: int = 0
    in_flight_sum: int = 0


@dataclass(frozen=True, slots=True)
class _WindowResult:
    """`latency_ms` is None if too few statements completed."""

    latency_ms: float | None
    is_saturated: bool


class AdaptiveLimit:
    """The adaptive concurrency limit of one proxy port."""

    def __init__(self, start: int, max_limit: int | None = None, random: Callable[[], float] = lambda: 0.0) -> None:
        """`random` returns a number from 0 to 1, and must differ between proxies."""
        self.base_limit = max(start, MIN_CONCURRENCY)
        """The limit between trials."""
        self.latency_ms: float | None = None
        """The last mean latency measured at `base_limit`."""
        self.trial: TrialDirection | None = None
        self._random = random
        self._max_limit: int | None = None
        self._direction = TrialDirection.UP
        self._consecutive_moves = 0
        self._rejected_trials = 0
        self._needs_confirmation = False
        self._cooldown_until_ms = -math.inf
        self._stage = _TrialStage.BEFORE
        self._before_ms = 0.0
        self._trial_ms: float | None = None
        self._measured_limit = self.base_limit
        self._window: _Window | None = None
        self.set_max_limit(max_limit)

    @property
    def min_limit(self) -> int:
        return MIN_CONCURRENCY if self._max_limit is None else min(MIN_CONCURRENCY, self._max_limit)

    @property
    def limit(self) -> int:
        """The limit in force, including a trial in progress."""
        return self.base_limit if self.trial is None else self._get_trial_limit(self.trial)

    @property
    def is_measuring(self) -> bool:
        """True if `sample` must be called even while no statement waits."""
        return self._window is not None

    def set_max_limit(self, max_limit: int | None) -> None:
        if max_limit != self._max_limit:
            self._max_limit = max_limit
            self.base_limit = self._clamp(self.base_limit)
            self.restart()

    def restart(self) -> None:
        """Discard all measurements but keep the limit, for example after a change of server."""
        self.trial, self._window, self._stage = None, None, _TrialStage.BEFORE
        self._consecutive_moves = self._rejected_trials = 0
        self._needs_confirmation = False
        self._cooldown_until_ms, self.latency_ms = -math.inf, None

    def sample(self, now_ms: float, in_flight: int, is_full: bool, completed: int) -> None:
        """Add a sample. Call about ten times per second while the limiter is full or `is_measuring` is true.

        `completed` is a cumulative count of statements.
        """
        window = self._window
        if window is None:
            if is_full:
                self._window = _Window(now_ms)
            return
        if now_ms < window.settled_ms:
            return
        if not window.samples:
            window.started_ms, window.completed_at_start = now_ms, completed
        window.samples += 1
        window.saturated_samples += is_full
        window.in_flight_sum += in_flight
        elapsed_ms, count = now_ms - window.started_ms, completed - window.completed_at_start
        if elapsed_ms < WINDOW_MIN_MS or (count < COMPLETED_TARGET and elapsed_ms < WINDOW_MAX_MS):
            return
        self._handle_window(_summarize_window(window, elapsed_ms, count), now_ms)

    def _handle_window(self, result: _WindowResult, now_ms: float) -> None:
        if self._stage is _TrialStage.TRIAL:
            self._trial_ms = result.latency_ms
            self._start_stage(_TrialStage.AFTER, None, now_ms)
        elif result.latency_ms is None or not result.is_saturated:
            self._start_stage(_TrialStage.BEFORE, None, now_ms)
            self._window = None  # until the limit is reached again
        elif self._stage is _TrialStage.BEFORE:
            self._handle_baseline(result.latency_ms, now_ms)
        else:
            self._evaluate_trial(result.latency_ms, now_ms)

    def _handle_baseline(self, latency_ms: float, now_ms: float) -> None:
        """Start a trial, unless the cooldown is running and latency has not changed."""
        previous_ms, self.latency_ms = self.latency_ms, latency_ms
        if now_ms < self._cooldown_until_ms and previous_ms is not None:
            if _are_similar(previous_ms, latency_ms):
                self.latency_ms = previous_ms  # keep the old value, so that gradual drift is detected
                self._start_stage(_TrialStage.BEFORE, None, now_ms)
                return
            self._direction = TrialDirection.DOWN if latency_ms > previous_ms else TrialDirection.UP
            self._rejected_trials = 0
        self._start_trial(now_ms)

    def _start_trial(self, now_ms: float) -> None:
        if self._get_trial_limit(self._direction) == self.base_limit:
            self._direction = self._direction.opposite
            self._consecutive_moves = 0
        self._before_ms = self.latency_ms or 0.0
        if self._get_trial_limit(self._direction) == self.base_limit:
            self._start_stage(_TrialStage.BEFORE, None, now_ms)  # the minimum equals the maximum
        else:
            self._start_stage(_TrialStage.TRIAL, self._direction, now_ms)

    def _evaluate_trial(self, after_ms: float, now_ms: float) -> None:
        trial_ms, self.latency_ms = self._trial_ms, after_ms
        if trial_ms is None or not _are_similar(self._before_ms, after_ms):
            self._consecutive_moves = 0
            if trial_ms is None:
                self._direction = self._direction.opposite  # the same trial would fail again
            self._start_trial(now_ms)
            return
        trial_limit = self._get_trial_limit(self._direction)
        baseline_ms = math.sqrt(self._before_ms * after_ms)
        exponent = math.log(trial_ms / baseline_ms) / math.log(trial_limit / self.base_limit)
        if (
            self._direction is TrialDirection.DOWN
            and QUEUEING_EXPONENT < exponent < CERTAIN_QUEUEING_EXPONENT
            and not self._needs_confirmation
        ):
            self._needs_confirmation = True
            self._start_trial(now_ms)
            return
        self._needs_confirmation = False
        if (exponent > QUEUEING_EXPONENT) is (self._direction is TrialDirection.DOWN):
            self.base_limit, self.latency_ms = trial_limit, None
            self._consecutive_moves, self._rejected_trials = self._consecutive_moves + 1, 0
            self._start_stage(_TrialStage.BEFORE, None, now_ms)
            return
        self._consecutive_moves, self._direction = 0, self._direction.opposite
        self._rejected_trials += 1
        if self._rejected_trials >= 2:
            self._rejected_trials, self._cooldown_until_ms = 0, now_ms + COOLDOWN_MS
            self._start_stage(_TrialStage.BEFORE, None, now_ms)
        else:
            self._start_trial(now_ms)

    def _start_stage(self, stage: _TrialStage, trial: TrialDirection | None, now_ms: float) -> None:
        self._stage, self.trial = stage, trial
        moved, self._measured_limit = self.limit != self._measured_limit, self.limit
        settle_ms = min(SETTLE_FACTOR * self._before_ms, SETTLE_MAX_MS) if moved else 0.0
        jitter_ms = self._random() * JITTER_MAX_MS if stage is _TrialStage.TRIAL else 0.0
        self._window = _Window(now_ms + settle_ms + jitter_ms)

    def _get_trial_limit(self, direction: TrialDirection) -> int:
        factor = STEP_FACTOR ** min(self._consecutive_moves + 1, STEPS_MAX)
        if direction is TrialDirection.UP:
            return self._clamp(max(self.base_limit + 1, round(self.base_limit * factor)))
        return self._clamp(min(self.base_limit - 1, round(self.base_limit / factor)))

    def _clamp(self, limit: int) -> int:
        return max(self.min_limit, limit if self._max_limit is None else min(limit, self._max_limit))


def _summarize_window(window: _Window, elapsed_ms: float, count: int) -> _WindowResult:
    """Derive mean latency by Little's law, so that one long statement ending in the window does not distort it."""
    in_flight = window.in_flight_sum / window.samples
    latency_ms = in_flight * elapsed_ms / count if count >= COMPLETED_MIN and in_flight > 0 else None
    return _WindowResult(latency_ms, window.saturated_samples >= SATURATED_FRACTION * window.samples)


def _are_similar(first_ms: float, second_ms: float) -> bool:
    return abs(math.log(first_ms / second_ms)) <= math.log(LATENCY_TOLERANCE)
