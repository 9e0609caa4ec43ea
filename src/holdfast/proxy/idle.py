"""Recognition of a proxy without connections, as are all but one of those that share a virtual address.

Only the tasks that look after clients and server connections then run less often. The read lease, the watch and the
rehearsals keep their intervals, so that the proxy is ready for a takeover.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast.core.config.timeouts import Timeouts
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms


async def detect_idleness(pacer: pacing.Pacer, has_connections: Callable[[], bool]) -> None:
    """Keep ``pacer`` idle while there are no connections, until cancelled. The caller resumes it for each client."""
    interval_ms = Timeouts.idle_check_interval_ms
    had_connections = True
    async for _ in schedule.every(interval_ms / 1000):
        # The tasks get a whole interval to deal with the last connection.
        is_settled = not had_connections and monotonic_ms() - pacer.disturbed_ms >= interval_ms
        had_connections = has_connections()
        if had_connections:
            pacer.resume()
        elif is_settled:
            pacer.confirm_idle(2 * interval_ms)
