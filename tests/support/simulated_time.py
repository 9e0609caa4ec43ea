"""Asynchronous tests whose sleeps and timeouts take no real time."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from holdfast_lab.sim.loop import SimulatedLoop

_LIMIT_S = 86_400


def in_simulated_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run a test on a loop whose clock starts at 0. It cannot use sockets or threads, and must end its own tasks."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
        task = loop.create_task(test(*args, **kwargs))
        try:
            loop.run_until(_LIMIT_S)
            assert task.done(), "the test waits forever"
            task.result()
        finally:
            loop.shut_down()

    return run


@contextlib.asynccontextmanager
async def running(coroutine: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a background task during the block, and raise its error if it has failed."""
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
