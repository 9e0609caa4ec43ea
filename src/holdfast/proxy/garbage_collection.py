"""Scheduling of full garbage collections.

With 10,000 clients, a full collection blocks the proxy for about 0.3 s, and Python would start one just when many
clients log in. Only disconnected clients leave cyclic garbage, so collections are postponed until the proxy is idle.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable
from typing import Final

from holdfast.system import schedule

COLLECT_INTERVAL_S: Final = 60.0
MAX_COLLECT_INTERVAL_S: Final = 600.0
"""The interval after which a collection runs even under load."""
QUIET_PERIOD_S: Final = 1.0
"""Time without statements after which the proxy counts as idle. Even a busy proxy has many shorter gaps."""
MAX_GROWTH_FACTOR: Final = 2
"""Memory growth since the last collection that forces one under load."""
POLL_INTERVAL_S: Final = 0.5
_DISABLED_THRESHOLD: Final = 1 << 30


async def collect_garbage_when_idle(
    is_quiet: Callable[[], bool],
    interval_s: float = COLLECT_INTERVAL_S,
    max_interval_s: float = MAX_COLLECT_INTERVAL_S,
    poll_interval_s: float = POLL_INTERVAL_S,
) -> None:
    """Disable automatic full collections in this process, and run them when ``is_quiet`` returns True."""
    original_thresholds = gc.get_threshold()
    gc.set_threshold(*original_thresholds[:2], _DISABLED_THRESHOLD)
    gc.freeze()  # modules and classes are permanent, and with few clients they are most of the heap
    loop = asyncio.get_running_loop()
    collected_s = loop.time()
    pause_s = interval_s
    blocks = sys.getallocatedblocks()
    try:
        while True:
            await schedule.delay(pause_s)
            pause_s = poll_interval_s
            if (
                is_quiet()
                or loop.time() - collected_s >= max_interval_s
                or sys.getallocatedblocks() > MAX_GROWTH_FACTOR * blocks
            ):
                gc.collect()
                collected_s = loop.time()
                pause_s = interval_s
                blocks = sys.getallocatedblocks()
    finally:
        gc.unfreeze()
        gc.set_threshold(*original_thresholds)
