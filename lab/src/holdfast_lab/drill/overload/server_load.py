"""Sampling of server load from pg_stat_activity, independent of the proxy's counters."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.proxy.admission.limiter import LONG_RUNNING_MS
from holdfast_lab.drill.results.result import PeakServerLoad
from holdfast_lab.drill.scenario import DrillContext

POLL_INTERVAL_S = 0.2
CONNECT_TIMEOUT_S = 2
TRANSIT_MS = 250
"""Allowance for the time from the proxy's admission to the start of the transaction on a saturated server."""
_LOGIN_PATTERN = "begin %isolation level read committed; %"
"""The proxy's queries on a new connection, which precede admission."""
# On a saturated server, now() can be much earlier than the moment at which the activity is read.
_ACTIVITY_QUERY = f"""
SELECT count(*) FILTER (WHERE runs),
       count(*) FILTER (WHERE runs AND age > interval '{LONG_RUNNING_MS - TRANSIT_MS} ms'),
       count(*), current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
  FROM pg_stat_activity,
       LATERAL (SELECT state = 'active' AND application_name = ANY(%s) AND query NOT LIKE %s AS runs,
                       clock_timestamp() - least(xact_start, query_start) AS age) AS r
 WHERE backend_type = 'client backend'
"""
_TERMINATE_QUERY = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
 WHERE backend_type = 'client backend' AND state <> 'idle' AND application_name = ANY(%s)
"""


class ServerLoadSample(NamedTuple):
    """Load of one server at `at_ms` (Unix milliseconds)."""

    at_ms: float
    node: str
    active: int
    """Running statements of the drill's client groups, including the proxy's catalog checks for them."""
    possibly_long: int
    """Those of `active` whose transaction is so old that the concurrency limiter may count it separately."""
    connections: int
    max_connections: int
    """Connection limit for roles other than superusers."""


def compute_peak_load(samples: Sequence[ServerLoadSample]) -> PeakServerLoad:
    return PeakServerLoad(
        active=max((sample.active for sample in samples), default=0),
        connections=max((sample.connections for sample in samples), default=0),
        max_connections=min((sample.max_connections for sample in samples), default=0),
    )


async def terminate_leftovers(context: DrillContext, application_names: Sequence[str]) -> None:
    """Terminate the backends that still work for clients that have disconnected."""
    await asyncio.gather(*(_terminate_on(context, node, application_names) for node in context.cluster.nodes))


async def _terminate_on(context: DrillContext, node: str, application_names: Sequence[str]) -> None:
    with suppress(psycopg.OperationalError, HoldfastError):  # a crashed server has no backends
        dsn = await context.cluster.direct_dsn(node)
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            while (await connection.execute(_TERMINATE_QUERY, [list(application_names)])).rowcount:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)


@asynccontextmanager
async def sample_server_load(
    context: DrillContext, application_names: Sequence[str], interval_s: float = POLL_INTERVAL_S
) -> AsyncIterator[list[ServerLoadSample]]:
    """Sample all servers during the block. Standbys are included to capture the first moments after a promotion."""
    samples: list[ServerLoadSample] = []

    async def ask(node: str) -> None:
        while True:
            with suppress(psycopg.Error, HoldfastError):  # the server is down or restarting
                dsn = await context.cluster.direct_dsn(node)
                connection = await psycopg.AsyncConnection.connect(
                    dsn, autocommit=True, connect_timeout=CONNECT_TIMEOUT_S
                )
                async with connection:
                    while True:
                        parameters = (list(application_names), _LOGIN_PATTERN)
                        rows = await (await connection.execute(_ACTIVITY_QUERY, parameters, prepare=True)).fetchall()
                        samples.append(ServerLoadSample(time.time() * 1000, node, *rows[0]))
                        await asyncio.sleep(interval_s)
            await asyncio.sleep(POLL_INTERVAL_S)

    tasks = [asyncio.create_task(ask(node)) for node in context.cluster.nodes]
    try:
        yield samples
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
