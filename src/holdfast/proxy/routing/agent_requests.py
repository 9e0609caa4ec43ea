"""The HTTP requests of a proxy to the agents, on one pool of connections.

A TLS handshake costs both sides several times as much as a request. Closing the connection of every late request would
therefore add load exactly when an agent is short of CPU time, and make the next request late as well.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

import aiohttp
import structlog

from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.api_version import build_api_url, describe_version_mismatch
from holdfast.core.model.errors import ConfigurationError
from holdfast.proxy.routing.agent_token import AgentToken
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.security.http_client import create_session
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

REQUEST_ERRORS: Final = (aiohttp.ClientError, OSError, ValueError, ConfigurationError)
"""The errors of a request, including its caller's timeout and the validation of the response."""
ABANDONED_MAX: Final = 8
"""The number of requests that continue without a caller, so that their connections can be used again."""


class AgentResponse(NamedTuple):
    """The HTTP status and the body of a response."""

    status: int
    body: bytes


class AgentRequests:
    """The proxy's HTTP client for all agents. It sets no timeout, so every caller must limit its own wait."""

    def __init__(self) -> None:
        self.token = AgentToken()
        self.tls: TlsSettings | None = None
        self._sessions: dict[TlsSettings | None, aiohttp.ClientSession] = {}
        self._abandoned: dict[asyncio.Task[AgentResponse], None] = {}
        self._log_limit = LogRateLimiter(lines=1)

    @property
    def session(self) -> aiohttp.ClientSession:
        """The pool for the current TLS settings. Raises `ConfigurationError`."""
        if self.tls not in self._sessions:
            self._sessions[self.tls] = create_session(self.tls, aiohttp.ClientTimeout(), max_connections=0)
        return self._sessions[self.tls]

    async def fetch(self, api_url: str, path: str, body: bytes | None = None, *, rates_token: bool = False) -> bytes:
        """Call `request`, and return the body if the status is 200. Raises `REQUEST_ERRORS`, also for another status.

        With ``rates_token``, the status is passed to `AgentToken.record_response`. That is optional because one agent
        may accept a token that another rejects.
        """
        response = await self.request(api_url, path, body)
        if rates_token:
            self.token.record_response(response.status)
        if response.status != 200:
            raise aiohttp.ClientError(f"HTTP status {response.status}: {response.body[:200].decode(errors='replace')}")
        return response.body

    async def request(
        self, api_url: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> AgentResponse:
        """Send a GET request or, with a ``body``, a POST request. ``headers`` replace those of the token.

        ``path`` may have a query. Raises `REQUEST_ERRORS`.
        """
        task = asyncio.create_task(self._send(api_url, path, body, headers or self.token.headers))
        try:
            await asyncio.wait([task])  # asyncio.shield would log the error of an abandoned task
        except asyncio.CancelledError:
            self._abandon(task)
            raise
        return task.result()

    async def close(self) -> None:
        await cancel_and_wait(*self._abandoned)
        while self._sessions:
            await self._sessions.popitem()[1].close()

    async def _send(self, api_url: str, path: str, body: bytes | None, headers: Mapping[str, str]) -> AgentResponse:
        method = "GET" if body is None else "POST"
        async with self.session.request(method, build_api_url(api_url, path), data=body, headers=headers) as response:
            if mismatch := describe_version_mismatch(api_url, response.status, response.headers):
                self._log_limit.write(log.error, "agent.incompatible", error=mismatch)
            return AgentResponse(response.status, await response.read())

    def _abandon(self, task: asyncio.Task[AgentResponse]) -> None:
        if len(self._abandoned) >= ABANDONED_MAX:
            oldest = next(iter(self._abandoned))
            del self._abandoned[oldest]
            oldest.cancel()
        self._abandoned[task] = None
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[AgentResponse]) -> None:
        self._abandoned.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.debug("agent.request_failed", reason=str(error))
