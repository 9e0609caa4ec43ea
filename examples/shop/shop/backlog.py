"""Queue lag, measured in time, as the signal for alerts, for scaling the workers and for rejecting optional work."""

import math
import time
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from holdfast_client import PRIMARY, AsyncDatabase
from shop.context import queue
from shop.pools import create_sessions
from shop.settings import enabled

ALERT_LAG_S = 2
REJECT_LAG_S = 10
MAX_WORKERS = 3
"""Each worker process adds database connections, and calls to services that may be the cause of the lag."""

# A job that waits for its scheduled time, such as a retry, is not late.
_QUEUES = text("""
    SELECT queue_name, count(*) FILTER (WHERE status = 'todo'), count(*) FILTER (WHERE status = 'failed'),
        greatest(extract(epoch FROM now() - min(coalesce(scheduled_at, at)) FILTER (WHERE status = 'todo')), 0)::float8
    FROM procrastinate_jobs j JOIN procrastinate_events e ON e.job_id = j.id AND e.type = 'deferred'
    WHERE status IN ('todo', 'failed') GROUP BY queue_name
""")


class Backlog(NamedTuple):
    """The state of one queue. `lag_s` is the time for which its oldest job has been waiting for a worker."""

    waiting: int
    failed: int
    lag_s: float


# The lag matters most when the other pools are exhausted, so it has a pool of its own.
monitoring_db = AsyncDatabase(create_sessions("monitoring", size=2, traffic_class="critical"))
_backlogs: dict[str, Backlog] = {}
_next_reading = 0.0


@monitoring_db.query(deadline=5)
async def read_backlogs(session: AsyncSession) -> dict[str, Backlog]:
    return {name: Backlog(*values) for name, *values in await session.execute(_QUEUES)}


async def reject_if_behind(queue_name: str) -> None:
    """Raise HTTP 503 if the queue is too far behind to accept optional work. The lag is read once a second."""
    global _backlogs, _next_reading
    if not enabled("queue_isolation"):
        return
    if time.monotonic() >= _next_reading:
        _next_reading = time.monotonic() + 1
        _backlogs = await read_backlogs(after=PRIMARY)
    if queue_name in _backlogs and _backlogs[queue_name].lag_s > REJECT_LAG_S:
        raise HTTPException(503, "queue_behind", {"Retry-After": str(REJECT_LAG_S)})


async def show_queues(request: Request) -> Response:
    """Report the queues to the monitoring system, and the number of worker processes to the autoscaler."""
    backlogs = await read_backlogs(after=PRIMARY)
    lag_s = max((backlog.lag_s for backlog in backlogs.values()), default=0)
    return JSONResponse(
        {
            "queues": {name: backlog._asdict() for name, backlog in backlogs.items()},
            "alert": lag_s > ALERT_LAG_S,
            "workers_needed": min(max(math.ceil(lag_s / ALERT_LAG_S), 1), MAX_WORKERS),
        }
    )


@queue.periodic(cron="17 * * * *")
@queue.task(queue="bulk")
async def delete_old_jobs(timestamp: int) -> None:
    """Delete the jobs that succeeded a day ago. Failed jobs stay for the operator, as the dead-letter queue."""
    await queue.job_manager.delete_old_jobs(nb_hours=24)


routes = [Route("/internal/queues", show_queues)]
