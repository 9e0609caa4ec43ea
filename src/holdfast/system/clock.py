"""The agent's clock. Timeouts and timestamps both use the event loop's, so that they agree."""

import asyncio
import math
import time
from collections.abc import Callable
from contextvars import Context
from typing import Final, TypeVarTuple

from holdfast.system.resolver import ResolvingLoop

Ts = TypeVarTuple("Ts")

_GRIDS_S: Final = (1.0, 0.5)
_EARLY_FRACTION: Final = 0.1


class BootTimeLoop(ResolvingLoop):
    """Event loop with a monotonic clock that includes the time for which the host was suspended."""

    def time(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)


class CoalescingLoop(BootTimeLoop):
    """Event loop that runs periodic tasks on one schedule, because waking a process costs more than most of them.

    A timer of a second or more fires at a whole second, and one of half a second at a half. It can be early by a tenth
    of that unit, so that a task keeps its period in spite of its own duration. It must therefore not bound a lease.
    """

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        delay_s = when - self.time()
        for grid_s in _GRIDS_S:
            if grid_s * (1 - _EARLY_FRACTION) <= delay_s < math.inf:
                when = grid_s * math.ceil(when / grid_s - _EARLY_FRACTION)
                break
        return super().call_at(when, callback, *args, context=context)


def monotonic_ms() -> int:
    """Return the running loop's time in milliseconds."""
    return int(asyncio.get_running_loop().time() * 1000)
