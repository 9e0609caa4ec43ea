"""The timeout of a command that waits for nodes to start, stop or replay WAL."""

from contextlib import AbstractAsyncContextManager

from holdfast.api.client import ClusterClient
from holdfast.system.waiting import Wait


def timeout_when_stalled(cluster: ClusterClient, *nodes: str) -> AbstractAsyncContextManager[object]:
    """Raise `TimeoutError` after ``local_start_timeout_ms``, or later while the reports of ``nodes`` show progress."""
    previous: object = None

    async def has_advanced() -> bool:
        nonlocal previous
        reports = await cluster.fetch_required_reports(*nodes)
        current = [(r.observed_state, r.progress, r.replay_lsn) for r in reports.values() if r is not None]
        has_changed = current != previous
        previous = current
        return has_changed

    # The first of two periods ends with the first sample, so a short wait causes no request.
    return Wait(cluster.timeouts.local_start_timeout_ms / 2 / 1000, is_alive=has_advanced)
