"""Longer intervals for the periodic tasks of an idle process (`holdfast.ha.idle` and `holdfast.proxy.idle` decide).

Waking a sleeping process costs more than most checks, so the tasks of an idle one also wake at the same moments.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from holdfast.core.config.timeouts import Timeouts
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms


class Pacer:
    """The idle state of one agent or proxy. ``on_resume`` is called whenever that state ends."""

    def __init__(self, on_resume: Callable[[], None]) -> None:
        self._on_resume = on_resume
        self._expiry: asyncio.TimerHandle | None = None
        self._idle_since_ms = 0
        self._sleepers: dict[int, asyncio.Event] = {}
        """By the monotonic time in milliseconds at which they are due."""
        self.has_clients = True
        """False if no client has run a statement recently. A cluster with light traffic is idle too."""
        self.disturbed_ms = 0
        """Monotonic time of the last call of `resume`."""

    @property
    def is_idle(self) -> bool:
        return self._expiry is not None

    def confirm_idle(self, duration_ms: int) -> None:
        """Enter or prolong the idle state. It expires, so that a caller that hangs delays no other task."""
        if self._expiry is None:
            self._idle_since_ms = monotonic_ms()
        else:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(duration_ms / 1000, self.resume)

    def resume(self) -> None:
        """Return all tasks to their normal intervals at once."""
        self.disturbed_ms = monotonic_ms()
        if self._expiry is None:
            return
        self._expiry.cancel()
        self._expiry = None
        for due_ms in list(self._sleepers):
            self._release(due_ms)
        self._on_resume()

    def find_tick_ms(self, interval_ms: int) -> int:
        """Return the monotonic time at which the idle tasks with this interval run next."""
        now_ms = monotonic_ms() + 1  # a timer may fire within the millisecond before its time
        return now_ms + interval_ms - (now_ms - self._idle_since_ms) % interval_ms

    async def wait_for_tick(self, interval_ms: int) -> None:
        """Wait until `find_tick_ms` or `resume`."""
        due_ms = self.find_tick_ms(interval_ms)
        if due_ms not in self._sleepers:
            self._sleepers[due_ms] = asyncio.Event()
            asyncio.get_running_loop().call_at(due_ms / 1000, self._release, due_ms)
        await self._sleepers[due_ms].wait()

    def _release(self, due_ms: int) -> None:
        if (event := self._sleepers.pop(due_ms, None)) is not None:
            event.set()


current_pacer: Final[ContextVar[Pacer | None]] = ContextVar("current_pacer", default=None)
"""The pacer of the agent or proxy that has started this task. Without one, a task is never idle."""


def is_idle() -> bool:
    return (pacer := current_pacer.get()) is not None and pacer.is_idle


def is_unused() -> bool:
    """Return whether the agent is idle and its server has no traffic at all. The first statement causes a `resume`."""
    return (pacer := current_pacer.get()) is not None and pacer.is_idle and not pacer.has_clients


def resume() -> None:
    """End the idle state, because a check has found something that needs the normal intervals."""
    if (pacer := current_pacer.get()) is not None:
        pacer.resume()


async def pause(interval_ms: int, idle_interval_ms: int = Timeouts.idle_check_interval_ms) -> None:
    """Sleep for ``interval_ms`` or, as long as the agent is idle, for up to the longer of the two intervals."""
    pacer = current_pacer.get()
    if pacer is not None and pacer.is_idle:
        started_ms = monotonic_ms()
        await pacer.wait_for_tick(max(interval_ms, idle_interval_ms))
        if is_idle():
            return
        interval_ms -= monotonic_ms() - started_ms
    await schedule.delay(interval_ms / 1000)


async def wait_if_idle() -> None:
    """Wait for the next idle check or for `resume`, in a task with its own schedule. Otherwise do not yield."""
    if (pacer := current_pacer.get()) is not None and pacer.is_idle:
        await pacer.wait_for_tick(Timeouts.idle_check_interval_ms)


async def tick(interval_ms: int) -> None:
    """Sleep for at most ``interval_ms``, for a task that keeps its interval while the agent is idle."""
    await pause(interval_ms, interval_ms)
