"""Pauses that wait for no condition: periodic work, retries and rate limits. All times are in seconds.

Use `holdfast.system.waiting` to wait for something, and `holdfast.system.pacing` for an agent's task that may run less
often while the cluster is idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from holdfast.core.model.deadline import Backoff


class _Rounds(AsyncIterator[None]):
    # Not a generator, whose finalization would start a task after each cancellation.

    def __init__(self, interval_s: float | Callable[[], float], is_due: bool) -> None:
        self._interval_s = interval_s
        self._is_due = is_due

    async def __anext__(self) -> None:
        if self._is_due:
            self._is_due = False
        else:
            await asyncio.sleep(self._interval_s() if callable(self._interval_s) else self._interval_s)


def every(interval_s: float | Callable[[], float], *, immediately: bool = False) -> AsyncIterator[None]:
    """Yield forever, after a pause before each round or, with ``immediately``, before each but the first.

    The pause begins when a round ends, so that rounds do not accumulate on a slow host.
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
