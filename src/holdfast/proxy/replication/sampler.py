"""Requests to the primary's agent for the quorum LSN. None is sent while no replication connection has held output."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final

import aiohttp
from pydantic import ValidationError

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.api_version import build_api_url
from holdfast.core.model.replication_progress import CLOSE_CODE_BASE, QUORUM_LSN_PATH, QuorumProgress
from holdfast.proxy.routing.router import Routing
from holdfast.system import schedule
from holdfast.system.security.http_client import create_session
from holdfast.system.waiting import Wait

_MIN_PAUSE_S: Final = 0.0005
"""A walsender writes each message separately. The pause lets one request cover a whole transaction."""
_AGENT_HINT: Final = "Check that the primary's agent is running, and that the proxy can reach its API."
_HINT_BY_STATUS: Final = {
    401: "Set proxy.agent_token_file to a copy of the agents' api.read_token_file, and reload the proxy.",
    404: "Upgrade the agents to the version of the proxy.",
    421: "Connect again.",
}
"""The responses that a retry does not change."""


class QuorumLsnError(Exception):
    """Failure to obtain the quorum LSN."""

    def __init__(self, detail: str, status: int = 0) -> None:
        super().__init__(detail)
        self.hint = _HINT_BY_STATUS.get(status, _AGENT_HINT)
        self.is_misconfiguration = status in (401, 404)
        self.is_permanent = status in _HINT_BY_STATUS


class QuorumLsnSampler:
    """Client of the agent's route. Concurrent callers share one request, which bounds the load.

    With ``slot``, the agent answers only once it has recorded that logical slot in the DCS.
    """

    def __init__(self, routing: Routing, slot: str = "") -> None:
        self._slot = slot
        self._routing = routing
        self._lock = asyncio.Lock()
        self._requests = 0
        self._requested_s = -math.inf
        self._last: tuple[int, QuorumProgress] | None = None
        self._http_session: aiohttp.ClientSession | None = None
        self._socket: aiohttp.ClientWebSocketResponse | None = None
        self._url = ""

    async def sample(self) -> QuorumProgress:
        """Return a sample that the agent began after this call. Raises `QuorumLsnError`."""
        earlier = self._requests
        async with self._lock:
            if self._last is None or self._last[0] <= earlier:
                self._requests += 1
                self._requested_s = time.monotonic()
                self._last = self._requests, await self._fetch()
            return self._last[1]

    async def pace(self, interval_ms: int) -> None:
        """Wait until ``interval_ms`` after the last request, which bounds the load on the agent."""
        due_s = self._requested_s + interval_ms / 1000
        await schedule.delay(max(_MIN_PAUSE_S, due_s - time.monotonic()))

    async def close(self) -> None:
        session = self._http_session
        self._http_session = None
        self._socket = None
        if session is not None:
            await session.close()

    async def _fetch(self) -> QuorumProgress:
        if (primary := self._routing.get_primary()) is None:
            raise QuorumLsnError("The cluster has no primary.")
        # A socket is reused only after a complete exchange, so that a late response cannot answer another request.
        socket = self._socket
        self._socket = None
        try:
            async with Wait(
                ProxyTimeouts.quorum_lsn_timeout_ms / 1000, is_alive=lambda: self._routing.get_primary() == primary
            ):
                if socket is None or self._url != primary.api_url:
                    socket = await self._connect(primary.api_url)
                await socket.send_bytes(self._slot.encode())
                response = await socket.receive()
            if response.type is not aiohttp.WSMsgType.TEXT:
                status = (socket.close_code or 0) - CLOSE_CODE_BASE
                raise QuorumLsnError(f"The agent of {primary.node} failed: {response.extra or 'disconnected'}", status)
            self._socket = socket
            return QuorumProgress.model_validate_json(response.data)
        except aiohttp.WSServerHandshakeError as error:
            self._routing.agents.token.record_response(error.status)
            raise QuorumLsnError(f"The agent of {primary.node} returned status {error.status}.", error.status) from None
        except (aiohttp.ClientError, OSError, ValidationError) as error:
            raise QuorumLsnError(f"The agent of {primary.node} did not answer: {str(error) or 'timeout'}") from error

    async def _connect(self, api_url: str) -> aiohttp.ClientWebSocketResponse:
        await self.close()
        self._http_session = create_session(self._routing.agents.tls, aiohttp.ClientTimeout())
        self._url = api_url
        url = build_api_url(api_url, QUORUM_LSN_PATH)
        headers = self._routing.agents.token.headers
        return await self._http_session.ws_connect(url, headers=headers)
