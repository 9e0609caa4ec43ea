"""The clock of the proxy's limits and circuit breakers. Unlike the agent's, it needs no running event loop."""

import time


def clock_ms() -> float:
    """Return `time.monotonic` in milliseconds."""
    return time.monotonic() * 1000
