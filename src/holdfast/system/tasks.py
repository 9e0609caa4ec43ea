"""Cancellation and joining of asyncio tasks."""

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Any


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks that are not None and wait for them to end, discarding their results and exceptions."""
    present = [task for task in tasks if task is not None]
    for task in present:
        task.cancel()
    await asyncio.gather(*present, return_exceptions=True)


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run ``calls`` concurrently. The first exception is raised only once all have ended."""
    results: list[T] = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
