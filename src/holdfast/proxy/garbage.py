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

EVERY_S: Final = 60.0
LATEST_S: Final = 600.0
"""Whether or not there is such a moment."""
QUIET_S: Final = 1.0
"""Without a statement. A shorter gap is no such moment: a busy proxy has many of them in each second."""
GROWTH_MAX: Final = 2
"""Nor is one waited for with so many times the memory of after the last look."""
LOOK_S: Final = 0.5
_NEVER: Final = 1 << 30


async def collect_in_pauses(
    is_quiet: Callable[[], bool], every_s: float = EVERY_S, latest_s: float = LATEST_S, look_s: float = LOOK_S
) -> None:
    """For ever: look while ``is_quiet`` says that no statement is under way. For the whole process."""
    before = gc.get_threshold()
    gc.set_threshold(*before[:2], _NEVER)
    gc.freeze()  # modules and classes stay anyway, and are most of what there is to look at with few clients
    loop = asyncio.get_running_loop()
    since_s, pause_s, blocks = loop.time(), every_s, sys.getallocatedblocks()
    try:
        while True:
            await asyncio.sleep(pause_s)
            pause_s = look_s
            if is_quiet() or loop.time() - since_s >= latest_s or sys.getallocatedblocks() > GROWTH_MAX * blocks:
                gc.collect()
                since_s, pause_s, blocks = loop.time(), every_s, sys.getallocatedblocks()
    finally:
        gc.unfreeze()
        gc.set_threshold(*before)
