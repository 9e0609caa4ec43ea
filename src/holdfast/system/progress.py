"""Timeouts that distinguish a slow operation from one that has stopped."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from holdfast.config.timeouts import MAX_TIMEOUT_PERIODS
from holdfast.system.cpu_wait import CpuAwareTimeout

WaitCondition = Callable[[], bool | Awaitable[bool]]
"""Function that returns whether a response can still be expected. It must not raise."""


@contextlib.asynccontextmanager
async def timeout_unless(should_wait: WaitCondition, timeout_s: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` after ``timeout_s``, unless ``should_wait`` then grants the same time again.

    The block gets at most `MAX_TIMEOUT_PERIODS` such periods. Unlike a retry, this keeps the work that a slow peer has
    already done, and is safe for a request that must not be repeated.
    """

    async def expire() -> None:
        try:
            for _ in range(MAX_TIMEOUT_PERIODS):
                with contextlib.suppress(TimeoutError):
                    async with CpuAwareTimeout(timeout_s):
                        await asyncio.Event().wait()
                answer = should_wait()
                if not isinstance(answer, bool):
                    answer = await answer
                if not answer:
                    return
        finally:
            if not task.cancelling():
                scope.reschedule(0)

    async with asyncio.timeout(None) as scope:
        task = asyncio.create_task(expire())
        try:
            yield
        finally:
            task.cancel()
