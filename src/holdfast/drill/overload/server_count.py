"""What the servers themselves say of how much was let in: no proxy counts here."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import psycopg

from holdfast.core.admission.gate import LONG_MS
from holdfast.drill.result import ServerCount
from holdfast.drill.scenario import Scene
from holdfast.model.errors import HoldfastError
from holdfast.proxy.server import CHECK

LOOK_S = 0.2
CONNECT_S = 2
_COUNT = f"""
SELECT count(*) FILTER (WHERE runs), count(*) FILTER (WHERE runs AND query_start < now() - interval '{LONG_MS} ms'),
       count(*), current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
  FROM pg_stat_activity, LATERAL (SELECT state = 'active' AND application_name = ANY(%s) AND query <> %s AS runs) AS r
 WHERE backend_type = 'client backend'
"""


class Look(NamedTuple):
    """What one server said at one moment (Unix milliseconds)."""

    at_ms: float
    node: str
    active: int
    """Statements of the crowds that ran,"""
    long: int
    """and those of them that a gate counts apart by now."""
    connections: int
    connections_max: int
    """So many there may be, but for superusers."""


def most_of(looks: Sequence[Look]) -> ServerCount:
    """The most that any server had at once."""
    return ServerCount(
        active=max((look.active for look in looks), default=0),
        connections=max((look.connections for look in looks), default=0),
        connections_max=min((look.connections_max for look in looks), default=0),
    )


@asynccontextmanager
async def counted(scene: Scene, crowds: Sequence[str], every_s: float = LOOK_S) -> AsyncIterator[list[Look]]:
    """Ask every server until the block ends, standbys too: the first moment of a new primary is not missed."""
    looks: list[Look] = []

    async def ask(node: str) -> None:
        while True:
            with suppress(psycopg.Error, HoldfastError):  # it is lost, or on its way back
                dsn = await scene.cluster.direct_dsn(node)
                own = await psycopg.AsyncConnection.connect(dsn, autocommit=True, connect_timeout=CONNECT_S)
                async with own:
                    while True:
                        rows = await (await own.execute(_COUNT, (list(crowds), CHECK), prepare=True)).fetchall()
                        looks.append(Look(time.time() * 1000, node, *rows[0]))
                        await asyncio.sleep(every_s)
            await asyncio.sleep(LOOK_S)

    tasks = [asyncio.create_task(ask(node)) for node in scene.cluster.nodes]
    try:
        yield looks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
