"""Requests to the primary's agent for the quorum LSN. None is sent while no replication connection has held output."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final

import aiohttp
from pydantic import ValidationError

from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.api_version import build_api_url
from holdfast.model.replication_progress import QUORUM_LSN_PATH, QuorumProgress
from holdfast.proxy.routing.router import Routing
from holdfast.security.http_client import create_session

_TIMEOUTS: Final = ProxyTimeouts()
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
        self.is_permanent = status in _HINT_BY_STATUS


class QuorumLsnSampler:
    """Client of the agent's route. Concurrent callers share one request, which bounds the load."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._lock = asyncio.Lock()
        self._requests = 0
        self._requested_s = -math.inf
        self._last: tuple[int, QuorumProgress] | None = None
        self._http_session: aiohttp.ClientSession | None = None

    async def sample(self) -> QuorumProgress:
        """Return a sample that the agent began after this call. Raises `QuorumLsnError`."""
        earlier = self._requests
        async with self._lock:
            if self._last is None or self._last[0] <= earlier:
                self._requests += 1
                self._requested_s = time.monotonic()
                self._last = self._requests, await self._fetch()
            return self._last[1]

    async def pace(self) -> None:
        """Wait until the next request is due, which bounds the load on the agent."""
        if (pause_s := self._requested_s + _TIMEOUTS.quorum_lsn_interval_ms / 1000 - time.monotonic()) > 0:
            await asyncio.sleep(pause_s)

    async def close(self) -> None:
        if self._http_session is not None:
            await self._http_session.close()
            self._http_session = None

    async def _fetch(self) -> QuorumProgress:
        primary, token = self._routing.get_primary(), self._routing.agent_token
        if primary is None:
            raise QuorumLsnError("The cluster has no primary.")
        if self._http_session is None:
            timeout = aiohttp.ClientTimeout(total=_TIMEOUTS.quorum_lsn_timeout_ms / 1000)
            self._http_session = create_session(self._routing.agent_tls, timeout)
        try:
            url = build_api_url(primary.api_url, QUORUM_LSN_PATH)
            async with self._http_session.get(url, headers=token.headers) as response:
                token.record_response(response.status)
                body = await response.read()
            if response.status != 200:
                text = body.decode(errors="replace")
                raise QuorumLsnError(f"The agent of {primary.node} returned {response.status}: {text}", response.status)
            return QuorumProgress.model_validate_json(body)
        except (aiohttp.ClientError, TimeoutError, OSError, ValidationError) as error:
            raise QuorumLsnError(f"The agent of {primary.node} did not answer: {str(error) or 'timeout'}") from error
