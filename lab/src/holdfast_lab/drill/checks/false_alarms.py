"""The check that a cluster which is only slow, or is being restarted, reports no broken component."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from holdfast.api.client import ClusterClient
from holdfast.cluster.status import read_status
from holdfast.ha.repair_ladder import REPAIR_EVENT
from holdfast.system.tasks import cancel_and_wait

COMPONENT_CODES: Final = frozenset({"component_missing", "rehearsal_failed", "server_failing"})
_INTERVAL_S: Final = 2


@contextlib.asynccontextmanager
async def watch_for_false_alarms(cluster: ClusterClient, record_problem: Callable[[str], None]) -> AsyncIterator[None]:
    """Record each repair, and each such finding during the block unless it is about a host that is down."""
    seen = set()

    async def watch() -> None:
        while True:
            status = await read_status(cluster)
            down = {node.name for node in status.nodes if not node.agent_alive}
            for finding in status.list_findings():
                key = finding.subject, finding.message
                if finding.code in COMPONENT_CODES and finding.subject not in down and key not in seen:
                    seen.add(key)
                    record_problem(f"false alarm for {finding.subject}: {finding.message} ({finding.detail})")
            await asyncio.sleep(_INTERVAL_S)

    task = asyncio.create_task(watch())
    try:
        yield
        if task.done():
            task.result()
    finally:
        await cancel_and_wait(task)
    for event in await cluster.events():
        if event.kind in (REPAIR_EVENT, "proxy.sessions_ended"):
            record_problem(f"{event.source} recorded {event.kind}, although nothing was broken")
