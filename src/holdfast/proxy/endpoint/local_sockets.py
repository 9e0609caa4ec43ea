"""Connections to the Unix socket of a server on this host, for logins that TCP would authenticate in the same way.

docs/internals/proxy.md#logins gives the reasons.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from holdfast.core.model.role_lookup import SOCKET_PATH, ServerSocket, SocketLogin
from holdfast.proxy.endpoint.role_lookup import AgentRequest, RoleLookupClient, RoleLookupError
from holdfast.proxy.net.streams import connect_unix
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system.sockets import resolve

_ANSWER_TIMEOUT_MS: Final = 500
"""Time for the agent's answer. It is short because the login can use TCP instead."""
_DELAY_MAX_S: Final = 1.0
"""Longest delay of a login, including the wait for the requests of others."""


class LocalSockets:
    """Opener of the sockets of one cluster's servers."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        # A timeout of this client must not divert the lookups of roles from the primary's agent.
        self._agents = RoleLookupClient(routing)
        self._lock = asyncio.Lock()
        self._last: tuple[AgentRequest | None, float, ServerSocket] = None, 0.0, ServerSocket()
        """The last request, the monotonic time at which it was sent, and its answer."""

    async def open(self, target: ServerTarget, user: str, database: str) -> socket.socket | None:
        """Return a connected socket, or None if the login must use TCP. An agent of 0.3.0 lacks the route."""
        url = self._routing.get_agent_urls_by_server().get((target.host, target.port))
        if url is None or self._routing.auth_token is None:
            return None
        answer = ServerSocket()
        with suppress(RoleLookupError, OSError):  # including TimeoutError
            async with asyncio.timeout(_DELAY_MAX_S):
                if hosts := await _find_source_addresses(target):
                    login = SocketLogin(role=user, database=database, hosts=hosts, is_encrypted=target.tls is not None)
                    answer = await self._ask(AgentRequest(SOCKET_PATH, body=login, agent_url=url))
        if not answer.directory:
            return None
        return connect_unix(f"{answer.directory}/.s.PGSQL.{target.port}", answer.pid, answer.uid)

    async def _ask(self, request: AgentRequest) -> ServerSocket:
        """Return the answer to a request that was sent after this call began. Waiting logins share one."""
        began_s = time.monotonic()
        async with self._lock:
            last_request, sent_s, answer = self._last
            if last_request == request and sent_s > began_s:
                return answer
            if self._agents.is_slow(request.agent_url or ""):
                return ServerSocket()
            sent_s = time.monotonic()
            token = self._routing.auth_token or ""
            answer = await self._agents.ask(request, ServerSocket, token, _ANSWER_TIMEOUT_MS, retry=False)
            self._last = request, sent_s, answer
            return answer


async def _find_source_addresses(target: ServerTarget) -> tuple[IPv4Address | IPv6Address, ...]:
    """Return the addresses from which TCP connections could come, or none for another host. Raises `OSError`."""
    sources = []
    for family, address in await resolve(target.host, target.port):
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # selects a route, and sends nothing
            source = ip_address(probe.getsockname()[0])
        if not source.is_loopback and source != ip_address(address[0]):
            return ()
        sources.append(source)
    return tuple(sources)
