"""When Python looks for objects that only refer to each other.

Its look at the oldest ones takes a third of a second with ten thousand clients, in which everybody waits, and comes
just when many log in. Only clients that have gone leave something to be found, so it waits until nobody is at work.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable
from typing import Final

COLLECT_INTERVAL_S: Final = 60.0
MAX_COLLECT_INTERVAL_S: Final = 600.0
"""Whether or not there is such a moment."""
QUIET_PERIOD_S: Final = 1.0
"""Without a statement. A shorter gap is no such moment: a busy proxy has many of them in each second."""
MAX_GROWTH_FACTOR: Final = 2
"""Nor is one waited for with so many times the memory of after the last look."""
POLL_INTERVAL_S: Final = 0.5
_DISABLED_THRESHOLD: Final = 1 << 30


async def collect_garbage_when_idle(
    is_quiet: Callable[[], bool],
    interval_s: float = COLLECT_INTERVAL_S,
    max_interval_s: float = MAX_COLLECT_INTERVAL_S,
    poll_interval_s: float = POLL_INTERVAL_S,
) -> None:
    """For ever: look while ``is_quiet`` says that no statement is under way. For the whole process."""
    original_thresholds = gc.get_threshold()
    gc.set_threshold(*original_thresholds[:2], _DISABLED_THRESHOLD)
    gc.freeze()  # modules and classes stay anyway, and are most of what there is to look at with few clients
    loop = asyncio.get_running_loop()
    collected_s, pause_s, blocks = loop.time(), interval_s, sys.getallocatedblocks()
    try:
        while True:
            await asyncio.sleep(pause_s)
            pause_s = poll_interval_s
            if (
                is_quiet()
                or loop.time() - collected_s >= max_interval_s
                or sys.getallocatedblocks() > MAX_GROWTH_FACTOR * blocks
            ):
                gc.collect()
                collected_s, pause_s, blocks = loop.time(), interval_s, sys.getallocatedblocks()
    finally:
        gc.unfreeze()
        gc.set_threshold(*original_thresholds)
