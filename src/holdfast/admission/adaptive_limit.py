"""How many statements at once a server bears, found by trial: the limit follows the latency that is measured.

A trial compares the latency at the limit with that at a limit one step away, and with that at the limit again. Where
letting more in makes them slower they only queue, inside the server instead of before it: the limit is at the knee
when a step up makes such a queue and a step down does not. Trials in both directions in place of a remembered latency
are those of PCC (Dong et al., PCC: Re-architecting Congestion Control for Consistent High Performance, NSDI 2015);
moving the bound of a database step by step to where its throughput ends to grow is that of Heiss and Wagner (Adaptive
Load Control in Transaction Processing Systems, VLDB 1991). Why not a gradient against a long-term average:
docs/decisions/2026-11-26-the-limit-is-found-by-trial.md.

Pure: every call takes the time, in milliseconds of any steady clock, and what is left to chance is drawn from outside.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from holdfast.admission.ramp import MIN_CONCURRENCY

STEP_FACTOR: Final = 1.25
"""A step lets in so many times as many, or as few."""
STEPS_MAX: Final = 2
"""After a step in one direction the next trial goes so many steps at once: a limit that is far off moves faster."""

QUEUEING_EXPONENT: Final = 0.25
"""They queue where latency grows with more than this power of the number inside. Below the knee it is 0; above it 1
for a proxy that is alone, and 1/n for each of n that load the server alike, so that two of them find the knee, too."""
CERTAIN_QUEUEING_EXPONENT: Final = 0.6
"""From this power on one trial is enough to let fewer in; below it a second one must say the same."""

LATENCY_TOLERANCE: Final = 1.25
"""A trial counts only if both latencies at the limit itself differ by no more: else the work has changed meanwhile."""

WINDOW_MIN_MS: Final = 1000
WINDOW_MAX_MS: Final = 10_000
COMPLETED_TARGET: Final = 200
"""A latency is measured over at least a second, and until so many statements were done, but no longer than ten."""
COMPLETED_MIN: Final = 50
"""Fewer are no measure, and the limit stays."""
SETTLE_FACTOR: Final = 3
"""After the limit has moved so many times the latency pass before it is measured: what was inside must have left."""
SETTLE_MAX_MS: Final = 3000

JITTER_MAX_MS: Final = 2000
"""Before its window a trial waits for up to so long, at random: two proxies in step would take each other's trials for
the ground that they stand on, and each find that a step up makes nothing slower (seen: both ran away)."""

SATURATED_FRACTION: Final = 0.5
"""The limit is met, and worth a trial, if all places were taken at this share of the looks."""
COOLDOWN_MS: Final = 10_000
"""Between two rounds of trials that changed nothing, as long as the latency stays the same."""


class TrialDirection(StrEnum):
    """Where a trial goes."""

    UP = "up"
    DOWN = "down"

    @property
    def opposite(self) -> TrialDirection:
        """The other way."""
        return TrialDirection.DOWN if self is TrialDirection.UP else TrialDirection.UP


class _TrialStage(Enum):
    """Which window of a trial is being measured."""

    BEFORE = auto()
    TRIAL = auto()
    AFTER = auto()


@dataclass(slots=True)
class _Window:
    """What one window has seen so far."""

    settled_ms: float
    """Before this nothing counts: the number inside still moves."""
    started_ms: float = 0
    completed_at_start: int = 0
    samples: int = 0
    saturated_samples: int = 0
    in_flight_sum: int = 0


@dataclass(frozen=True, slots=True)
class _WindowResult:
    """What one window says. ``latency_ms`` is None where too few statements were done."""

    latency_ms: float | None
    is_saturated: bool


class AdaptiveLimit:
    """The limit of one port. `look` is told what is seen; nothing else moves it but `bound`."""

    def __init__(self, start: int, max_limit: int | None = None, random: Callable[[], float] = lambda: 0.0) -> None:
        """``draw``: a number from 0 to 1 by chance, another one in each proxy."""
        self.base_limit = max(start, MIN_CONCURRENCY)
        """The limit that trials start from and come back to."""
        self.latency_ms: float | None = None
        """The mean time inside that was last measured at that limit; None before."""
        self.trial: TrialDirection | None = None
        """The trial that is under way now."""
        self._random = random
        self._max_limit: int | None = None
        self._direction = TrialDirection.UP
        self._consecutive_moves = 0
        self._rejected_trials = 0
        self._needs_confirmation = False
        """A trial has said that fewer would do, and the next is to confirm it."""
        self._cooldown_until_ms = -math.inf
        self._stage = _TrialStage.BEFORE
        self._before_ms = 0.0
        self._trial_ms: float | None = None
        self._measured_limit = self.base_limit
        self._window: _Window | None = None
        self.set_max_limit(max_limit)

    @property
    def min_limit(self) -> int:
        """No limit is lower."""
        return MIN_CONCURRENCY if self._max_limit is None else min(MIN_CONCURRENCY, self._max_limit)

    @property
    def limit(self) -> int:
        """Statements that may be inside now, by the trial if there is one."""
        return self.base_limit if self.trial is None else self._get_trial_limit(self.trial)

    @property
    def is_measuring(self) -> bool:
        """Whether it wants to `look` also if nobody waits."""
        return self._window is not None

    def set_max_limit(self, max_limit: int | None) -> None:
        """From now on the limit is at most ``most``; None: as high as it is found."""
        if max_limit != self._max_limit:
            self._max_limit = max_limit
            self.base_limit = self._clamp(self.base_limit)
            self.restart()

    def restart(self) -> None:
        """What was seen so far says nothing any more: another server, or none. The limit stays."""
        self.trial, self._window, self._stage = None, None, _TrialStage.BEFORE
        self._consecutive_moves = self._rejected_trials = 0
        self._needs_confirmation = False
        self._cooldown_until_ms, self.latency_ms = -math.inf, None

    def sample(self, now_ms: float, in_flight: int, is_full: bool, completed: int) -> None:
        """See how things are, some ten times a second while there is something to see.

        ``inside``: statements inside now. ``is_full``: whether the limit keeps others out. ``done``: statements that
        have ended since any fixed moment.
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

    # rules

    def _handle_window(self, result: _WindowResult, now_ms: float) -> None:
        if self._stage is _TrialStage.TRIAL:
            self._trial_ms = result.latency_ms
            self._start_stage(_TrialStage.AFTER, None, now_ms)
        elif result.latency_ms is None or not result.is_saturated:
            self._start_stage(_TrialStage.BEFORE, None, now_ms)
            self._window = None  # until the limit is met again
        elif self._stage is _TrialStage.BEFORE:
            self._handle_baseline(result.latency_ms, now_ms)
        else:
            self._evaluate_trial(result.latency_ms, now_ms)

    def _handle_baseline(self, latency_ms: float, now_ms: float) -> None:
        """A latency at the limit: begin a trial, or go on resting."""
        previous_ms, self.latency_ms = self.latency_ms, latency_ms
        if now_ms < self._cooldown_until_ms and previous_ms is not None:
            if _are_similar(previous_ms, latency_ms):
                self.latency_ms = previous_ms  # slow changes add up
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
            self._start_stage(_TrialStage.BEFORE, None, now_ms)  # there is only one limit
        else:
            self._start_stage(_TrialStage.TRIAL, self._direction, now_ms)

    def _evaluate_trial(self, after_ms: float, now_ms: float) -> None:
        """The third window is over: take the step, or stay."""
        trial_ms, self.latency_ms = self._trial_ms, after_ms
        if trial_ms is None or not _are_similar(self._before_ms, after_ms):
            self._consecutive_moves = 0
            if trial_ms is None:
                self._direction = (
                    self._direction.opposite
                )  # too few were done there to say: it would end the same way for ever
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
        self._consecutive_moves, self._rejected_trials, self._direction = (
            0,
            self._rejected_trials + 1,
            self._direction.opposite,
        )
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
    """The mean time inside by Little's law (A Proof for the Queuing Formula L = λW, 1961): one report of a minute
    that ends in a window does not weigh more than the place that it had."""
    in_flight = window.in_flight_sum / window.samples
    latency_ms = in_flight * elapsed_ms / count if count >= COMPLETED_MIN and in_flight > 0 else None
    return _WindowResult(latency_ms, window.saturated_samples >= SATURATED_FRACTION * window.samples)


def _are_similar(first_ms: float, second_ms: float) -> bool:
    return abs(math.log(first_ms / second_ms)) <= math.log(LATENCY_TOLERANCE)
