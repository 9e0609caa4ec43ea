"""The one way to wait: a condition, a sign of progress and a deadline (docs/internals/waiting.md).

A `Wait` is used once, in one of three forms::

    outcome = await Wait(timeout_s).until(condition)      # or until_sync, without an event loop

    wait = Wait(timeout_s)                                # a loop with a result or an error of its own
    while (position := await read_position()) < target:
        wait.observe(position)
        if not await wait.pause():
            raise ...

    async with Wait(timeout_s):                           # cancels the block, and raises TimeoutError
        await request()
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Final, Self

from holdfast.core.model.deadline import (
    MAX_TIMEOUT_PERIODS,
    POLL_RANGE_S,
    Backoff,
    Deadline,
    WaitOutcome,
    choose_poll_interval_s,
)
from holdfast.system.cpu_wait import CpuWaitMeter, PidSource, cpu_wait_listener

_MIN_SAMPLES: Final = 4
_MAX_SAMPLE_INTERVAL_S: Final = 1.0
_TIMER_RESOLUTION_S: Final = 0.005
_NOT_OBSERVED: Final = object()

WaitCondition = Callable[[], bool | Awaitable[bool]]
PollInterval = float | tuple[float, float]
"""Seconds between two polls, or the bounds of an interval that grows with the time already waited."""


class WaitClock:
    """The time of the running event loop or else of the system, and the part of it spent waiting for a CPU."""

    def __init__(self, list_pids: PidSource = tuple) -> None:
        try:
            self._loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        except RuntimeError:
            self._loop = None
        self._meter = CpuWaitMeter(list_pids)

    def now_s(self) -> float:
        return time.monotonic() if self._loop is None else self._loop.time()

    def measure_cpu_wait_s(self, elapsed_s: float) -> float:
        """Return the wait since the previous call. The kernel's counters say nothing about simulated time."""
        return 0.0 if getattr(self._loop, "is_simulated", False) else self._meter.measure_wait_s(elapsed_s)

    def block(self, duration_s: float) -> None:
        time.sleep(duration_s)


class Wait:
    """A wait that lasts while the operation advances or lacks a CPU. Use `fixed` for a lease or any other promise.

    An operation that ends within a quarter of its timeout, and within a second, causes no system call.
    """

    def __init__(
        self,
        timeout_s: float | Backoff | None,
        list_pids: PidSource = tuple,
        *,
        progress: Callable[[], object] | None = None,
        is_alive: WaitCondition | None = None,
        alive_limit_s: float = math.inf,
        max_factor: float = 30,
        poll_s: PollInterval = POLL_RANGE_S,
        clock: WaitClock | None = None,
    ) -> None:
        """Begin to wait.

        Args:
            timeout_s: Time without progress; None for no limit. A block adjusts a `Backoff` for the next attempt.
            list_pids: The local processes, besides this one, whose waiting for a CPU does not count.
            progress: Source of values for `observe`, sampled a few times per timeout. It must not raise.
            is_alive: For a block, independent evidence that a response can still be expected. It is consulted when the
                timeout expires, and grants it again, for at most `MAX_TIMEOUT_PERIODS` periods. Unlike a retry, this
                keeps the work that a slow peer has done.
            alive_limit_s: Sum of those periods at which no further one is granted.
            max_factor: Multiple of the timeout at which waiting for a CPU no longer extends it.
            poll_s: Duration of `pause`.
            clock: Replacement for the clock of the event loop or the system.
        """
        self._backoff = None
        if isinstance(timeout_s, Backoff):
            self._backoff = timeout_s
            timeout_s = timeout_s.current_s
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        self.outcome: WaitOutcome | None = None
        """None while the wait lasts."""
        self._clock = clock or WaitClock(list_pids)
        self._is_local = list_pids is not tuple
        self._is_fixed = max_factor == 1
        self._progress = progress
        self._is_alive = is_alive
        self._alive_limit_s = min(alive_limit_s, MAX_TIMEOUT_PERIODS * self.timeout_s)
        self._periods = 1
        self._poll_range_s = poll_s if isinstance(poll_s, tuple) else (poll_s, poll_s)
        self._sample_interval_s = min(self.timeout_s / _MIN_SAMPLES, _MAX_SAMPLE_INTERVAL_S)
        self._began_s = self._clock.now_s()
        self._sampled_s = self._began_s
        self._deadline = Deadline(self.timeout_s, max_factor, self._began_s)
        self._position = _NOT_OBSERVED
        self._has_advanced = False
        self._pending: asyncio.TimerHandle | asyncio.Future[bool] | None = None

    @classmethod
    def fixed(cls, timeout_s: float, *, poll_s: PollInterval = POLL_RANGE_S) -> Self:
        """Return a wait that nothing extends. Its expiry is no evidence of a stall."""
        return cls(timeout_s, max_factor=1, poll_s=poll_s)

    def restart(self) -> None:
        """Grant the whole time again, because the operation has advanced. This has no effect after expiry."""
        if not self._is_fixed:
            self._deadline.restart(self._clock.now_s())

    def observe(self, position: object) -> None:
        """Call `restart` unless ``position`` equals the previous one."""
        if position != self._position:
            self._position = position
            self._has_advanced = not self._is_fixed
            self.restart()

    async def until(self, condition: WaitCondition) -> WaitOutcome:
        """Poll ``condition``, at least once. It is never cancelled, and its exceptions are propagated."""
        while self.outcome is None:
            if await _evaluate(condition):
                self.outcome = WaitOutcome.DONE
            else:
                await self.pause()
        return self.outcome

    def until_sync(self, condition: Callable[[], bool]) -> WaitOutcome:
        """Poll like `until`, but block the thread."""
        while self.outcome is None:
            if condition():
                self.outcome = WaitOutcome.DONE
            elif not self.has_expired():
                self._clock.block(self._choose_pause_s())
        return self.outcome

    async def pause(self) -> bool:
        """Return True when the next poll is due, or False at once if the wait has expired."""
        if self.has_expired():
            return False
        await asyncio.sleep(self._choose_pause_s())
        return True

    def has_expired(self) -> bool:
        """Return whether the time is used up. With ``list_pids``, call this four times in it, and once a second."""
        if self.outcome is None and self.timeout_s < math.inf:
            now_s = self._clock.now_s()
            if now_s - self._sampled_s >= min(self._sample_interval_s, self._deadline.remaining_s):
                # A long poll of a remote process has waited for that process. One of a local process was itself
                # extended, possibly for a process that the meter has not seen.
                self._sample(now_s, self._sample_interval_s if self._is_local else math.inf)
            if not self._has_advanced:  # however short the timeout, a poll that found progress is not the last
                self.outcome = self._deadline.decide(now_s)
            self._has_advanced = False
        return self.outcome not in (None, WaitOutcome.DONE)

    def _choose_pause_s(self) -> float:
        return choose_poll_interval_s(self._clock.now_s() - self._began_s, *self._poll_range_s)

    def _sample(self, now_s: float, max_usable_s: float) -> None:
        if self._is_fixed:
            return
        elapsed_s = now_s - self._sampled_s
        self._sampled_s = now_s
        usable_s = min(elapsed_s - self._clock.measure_cpu_wait_s(elapsed_s), max_usable_s)
        self._deadline.count(usable_s, now_s)
        if (listener := cpu_wait_listener.get()) is not None:
            listener(elapsed_s - usable_s)
        if self._progress is not None:
            self.observe(self._progress())

    async def __aenter__(self) -> Self:
        rest_s = self._began_s + self.timeout_s - self._clock.now_s() if self._is_fixed else None
        self._scope = asyncio.timeout(rest_s)
        await self._scope.__aenter__()
        if not self._is_fixed and self.timeout_s < math.inf:
            self._begin_period()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pending is not None:
            self._pending.cancel()
            self._pending = None
        if error is None:
            self.outcome = WaitOutcome.DONE
        elif self.outcome is None:
            self.outcome = WaitOutcome.UNKNOWN
        if self._backoff is not None:
            if error is None:
                self._backoff.record_response(self._clock.now_s() - self._deadline.started_s)
            elif self._scope.expired() or isinstance(error, TimeoutError):
                self._backoff.record_timeout(self.timeout_s)
        await self._scope.__aexit__(kind, error, trace)

    def _begin_period(self) -> None:
        self._sampled_s = self._clock.now_s()
        self._deadline.restart(self._sampled_s)
        self._set_timer()

    def _set_timer(self) -> None:
        step_s = min(self._sample_interval_s, self._deadline.remaining_s)
        self._pending = asyncio.get_running_loop().call_later(step_s, self._on_timer, step_s)

    def _on_timer(self, step_s: float) -> None:
        now_s = self._clock.now_s()
        self._sample(now_s, step_s)  # a timer is late only if this process could not run
        outcome = self._deadline.decide(now_s, _TIMER_RESOLUTION_S)
        if outcome is None:
            self._set_timer()
        elif self._is_alive is None:
            self._cancel_block(outcome)
        elif self._periods * self.timeout_s >= self._alive_limit_s:
            self._cancel_block(WaitOutcome.UNKNOWN)
        else:
            self._pending = asyncio.create_task(_evaluate(self._is_alive))
            self._pending.add_done_callback(self._on_evidence)

    def _on_evidence(self, answer: asyncio.Future[bool]) -> None:
        has_failed = answer.cancelled() or answer.exception() is not None
        if answer is not self._pending:  # the block has ended
            return
        if has_failed:
            self._cancel_block(WaitOutcome.UNKNOWN)
        elif answer.result():
            self._periods += 1
            self._begin_period()
        else:
            self._cancel_block(WaitOutcome.STALLED)

    def _cancel_block(self, outcome: WaitOutcome) -> None:
        self.outcome = outcome
        # This takes effect in a later iteration of the loop, so that a response that has already arrived counts.
        rest_s = min(self._deadline.remaining_s, _TIMER_RESOLUTION_S)
        self._scope.reschedule(asyncio.get_running_loop().time() + rest_s)


async def _evaluate(condition: WaitCondition) -> bool:
    answer = condition()
    return await answer if isinstance(answer, Awaitable) else answer
