"""Blocking calls that must finish before their caller is cancelled."""

import asyncio
from collections.abc import Callable


async def run_in_thread[**P, T](function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """Run ``function`` in a thread, delaying cancellation until it ends so that cleanup cannot race with it."""
    task = asyncio.ensure_future(asyncio.to_thread(function, *arguments, **keywords))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
