"""Catalog reads for `protocol.effects`, on the connection that is about to repeat interrupted work."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from functools import partial

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.protocol.effects import (
    CodeSummary,
    Effect,
    EffectGraph,
    ObjectReader,
    build_objects_query,
    summarize_routine,
)
from holdfast.proxy.protocol.inspection import InspectionSteps, run_request
from holdfast.system.cpu_budget import CpuBudget

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _SharedGraph:
    """The objects of one database on one server, all of which were read after the Unix time ``began_at_s``."""

    began_at_s: float
    graph: EffectGraph = field(default_factory=EffectGraph)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class EffectChecker:
    """The checks of one port. The sessions that a failure interrupts share their reads, to spare the next server."""

    def __init__(self) -> None:
        self._graphs: dict[tuple[str, int, str], _SharedGraph] = {}

    def rate_known(self, server: ServerConnection, code: CodeSummary) -> Effect | None:
        """Return the effect of ``code`` if the objects recently read from that server suffice, and otherwise None."""
        result = self._get_graph(server, 0).graph.rate(code)
        return result if isinstance(result, Effect) else None

    async def rate(self, server: ServerConnection, code: CodeSummary, lost_at_s: float) -> Effect:
        """Return the effect of ``code`` according to a catalog that is newer than the Unix time ``lost_at_s``.

        ``server`` must be idle. It is dropped if this is canceled or raises `ServerUnavailableError`.
        """
        shared = self._get_graph(server, lost_at_s)
        result = shared.graph.rate(code)
        if isinstance(result, Effect):
            return result
        server.detach()
        try:
            async with shared.lock:
                await server.inspect(_read_reachable(shared.graph, code, server.database))
            if not server.is_open:
                raise ServerUnavailableError("the server closed the connection")
        except BaseException:
            server.drop()
            raise
        result = shared.graph.rate(code)
        return result if isinstance(result, Effect) else Effect.UNKNOWN

    def _get_graph(self, server: ServerConnection, lost_at_s: float) -> _SharedGraph:
        key = server.target.host, server.target.port, server.database
        if key not in self._graphs:
            asyncio.get_running_loop().call_later(ProxyTimeouts.effect_cache_ms / 1000, self._graphs.pop, key)
        if key not in self._graphs or self._graphs[key].began_at_s <= lost_at_s:
            self._graphs[key] = _SharedGraph(time.time())
        return self._graphs[key]


def _read_reachable(graph: EffectGraph, code: CodeSummary, database: str) -> InspectionSteps:
    summarize = partial(CpuBudget().run, summarize_routine)
    while isinstance(keys := graph.rate(code), set):
        # Rows are analyzed as they arrive, so that large routines do not stall the proxy.
        reader = ObjectReader(keys, summarize)
        error = yield from run_request(build_objects_query(keys), reader.receive, reader.restart)
        if error is not None:
            fix = "allow the application's roles to read pg_catalog, or name them in transaction_replay"
            log.warning("catalog.unreadable", database=database, reason=error.text, fix=fix)
            return
        graph.add(reader.finish())
