"""Pauses that wait for no condition: periodic work, retries and rate limits. All times are in seconds.

Use `holdfast.system.waiting` to wait for something, and `holdfast.system.pacing` for an agent's task that may run less
often while the cluster is idle.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable

from holdfast.core.model.deadline import Backoff

_TICK_S = 0.1
_MAX_ALIGNED_TICKS = 20


def _align(interval_s: float) -> float:
    """Return a pause that ends at the nearest common tick, because a wake-up costs more than most frequent tasks."""
    ticks = interval_s / _TICK_S
    if not 1 <= ticks <= _MAX_ALIGNED_TICKS or not math.isclose(ticks, round(ticks)):
        return interval_s
    return interval_s - math.remainder(asyncio.get_running_loop().time(), _TICK_S)


class _Rounds(AsyncIterator[None]):
    # Not a generator, whose finalization would start a task after each cancellation.

    def __init__(self, interval_s: float | Callable[[], float], is_due: bool) -> None:
        self._interval_s = interval_s
        self._is_due = is_due

    async def __anext__(self) -> None:
        if self._is_due:
            self._is_due = False
        else:
            await asyncio.sleep(_align(self._interval_s() if callable(self._interval_s) else self._interval_s))


def every(interval_s: float | Callable[[], float], *, immediately: bool = False) -> AsyncIterator[None]:
    """Yield forever, after a pause before each round or, with ``immediately``, before each but the first.

    The pause begins when a round ends, so that rounds do not accumulate on a slow host. One of up to 2 s can
    deviate by 50 ms, so that the tasks of a process wake together.
    """
    return _Rounds(interval_s, immediately)


async def back_off(delay_s: float | Backoff) -> None:
    """Pause after a failed attempt. A `Backoff` is doubled for the next one."""
    if isinstance(delay_s, Backoff):
        backoff = delay_s
        delay_s = backoff.current_s
        backoff.record_timeout(delay_s)
    await asyncio.sleep(delay_s)


async def delay(duration_s: float) -> None:
    """Let time pass where that is the purpose: a rate limit, a period of notice, or the spacing of samples."""
    await asyncio.sleep(duration_s)


async def yield_now() -> None:
    """Let the other tasks that are ready run once."""
    await asyncio.sleep(0)
