"""The route that supplies WAL positions to the proxies, so that they need no connection to a user's database.

It is a WebSocket, because a busy proxy asks up to a hundred times per second.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from aiohttp import WSCloseCode, web

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.config.timeouts import HTTP_KEEPALIVE_S
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.wal_sample import WAL_SAMPLE_PATH, AgentWalSample, WalSample
from holdfast.postgres import quorum_lsn
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms

WAL_SAMPLE_PAUSE_MS = 10
"""Pause between an agent's queries for the proxies' WAL positions, which would otherwise keep it busy."""


_QUERY: Final = """
SELECT CASE WHEN NOT standby THEN pg_walfile_name(pg_current_wal_flush_lsn()) END,
       concat(pg_postmaster_start_time(), ' ', pg_backend_pid()),
       (CASE WHEN standby THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END - '0/0')::bigint,
       CASE WHEN standby THEN 0 ELSE (pg_current_wal_flush_lsn() - '0/0')::bigint END,
       current_setting('wal_block_size')::int, pg_size_bytes(current_setting('wal_segment_size'))
  FROM pg_is_in_recovery() AS standby
"""


class WalSampleService:
    """The sampler of one server. Requests that wait at the same time share a query."""

    def __init__(self, node: str, get_session: Callable[[], SuperuserSession]) -> None:
        self._node = node
        self._get_session = get_session
        self._lock = asyncio.Lock()
        self._started_queries = 0
        self._answered_query = 0
        self._answer = b""
        self._next_query_ms = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Answer each message with an `AgentWalSample`, and close the WebSocket if the server fails."""
        socket = web.WebSocketResponse(compress=False, receive_timeout=HTTP_KEEPALIVE_S)
        with contextlib.suppress(OSError):  # the proxy has disconnected, or has been idle
            await socket.prepare(request)
            try:
                async for _ in socket:
                    await socket.send_bytes(await self._sample())
            except HoldfastError:
                await socket.close(code=WSCloseCode.TRY_AGAIN_LATER)
        return socket

    async def _sample(self) -> bytes:
        earlier_queries = self._started_queries  # they may not cover the write that has caused this request
        async with self._lock:
            if self._answered_query <= earlier_queries:
                if (pause_ms := self._next_query_ms - monotonic_ms()) > 0:
                    await schedule.delay(pause_ms / 1000)
                self._started_queries += 1
                ((wal_file, backend, *positions),) = await self._get_session().fetch(_QUERY)
                epoch = None if wal_file is None else int(wal_file[:8], 16)
                self._answer = AgentWalSample(self._node, epoch, backend, WalSample(*positions)).to_json()
                self._answered_query = self._started_queries
                self._next_query_ms = monotonic_ms() + WAL_SAMPLE_PAUSE_MS
            return self._answer


async def _refuse(request: web.Request) -> web.StreamResponse:
    return build_error_response(NotPrimaryError("a witness has no WAL: ask the agent of a node"))


def build_wal_sample_route(node: str, instance: Instance | None) -> ServiceRoute:
    """Return the route for a node's server, or for a witness if ``instance`` is None."""
    if instance is None:
        return ServiceRoute("GET", WAL_SAMPLE_PATH, _refuse)
    service = WalSampleService(node, lambda: instance.get_session(quorum_lsn.SESSION))
    return ServiceRoute("GET", WAL_SAMPLE_PATH, service.handle)
