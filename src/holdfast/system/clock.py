"""The agent's clock. Timeouts and timestamps both use the event loop's, so that they agree."""

from __future__ import annotations

import asyncio
import time

from holdfast.system.resolver import ResolvingLoop


class BootTimeLoop(ResolvingLoop):
    """Event loop with a monotonic clock that includes the time for which the host was suspended."""

    def time(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)


def monotonic_ms() -> int:
    """Return the running loop's time in milliseconds."""
    return int(asyncio.get_running_loop().time() * 1000)
