"""Lookup of roles and HBA rules through the agents, which needs neither a database role nor a users file."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Final, TypeVar
from urllib.parse import urlencode

import aiohttp
from pydantic import BaseModel, ValidationError

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.role_lookup import NAME_BYTES_MAX, ROLE_PATH, RoleLookup
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system import schedule
from holdfast.system.waiting import Wait

_SLOW_AGENT_DELAY_S: Final = 5.0
"""Time for which an agent that did not answer in time is asked last, so that it does not delay every login."""
_HINT: Final = "set proxy.auth_token_file to a copy of the agents' api.auth_token_file"
_Answer = TypeVar("_Answer", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class AgentRequest:
    """A GET request or, with a ``body``, a POST request. With ``agent_url``, no other agent may answer."""

    path: str
    query: dict[str, str] = field(default_factory=dict)
    body: BaseModel | None = None
    agent_url: str | None = None


class RoleLookupError(Exception):
    """Failure of a lookup. The message names the agents and their errors."""


class RoleLookupClient:
    """Client that asks the primary's agent or, if that fails, the agents of the standbys."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._slow_until_s: dict[str, float] = {}
        self._last_role: tuple[bytes, RoleLookup | None] = (b"", None)
        self.last_error = ""
        """The errors of the most recent round of requests, or empty."""
        self.last_url = ""
        """The agent that gave the most recent answer."""

    def find_url(self, target: ServerTarget) -> str:
        """Return the URL of a server's agent, or an empty string."""
        return next((server.api_url for server in self._routing.list_servers() if server.is_same(target)), "")

    def is_slow(self, url: str) -> bool:
        """Return whether a request to this agent has timed out within the last `_SLOW_AGENT_DELAY_S`."""
        return self._slow_until_s.get(url, 0) > time.monotonic()

    async def fetch(self, name: str, token: str, timeout_ms: int, *, retry: bool, url: str | None = None) -> RoleLookup:
        """Look a role up by `ask`; with ``url``, only at that agent. Raises `RoleLookupError`."""
        request = AgentRequest(ROLE_PATH, {"name": name[: NAME_BYTES_MAX + 1]}, agent_url=url)
        return await self.ask(request, RoleLookup, token, timeout_ms, retry=retry)

    async def ask(
        self, request: AgentRequest, answer_type: type[_Answer], token: str, timeout_ms: int, *, retry: bool
    ) -> _Answer:
        """Return the first answer; ``timeout_ms`` applies to each request. Raises `RoleLookupError`.

        With ``retry``, keep asking until cancelled, unless the agents reject the token. A round in which a
        request has timed out doubles the time for the next one.
        """
        timeout = Backoff(timeout_ms / 1000)
        while True:
            allowed_s = timeout.current_s
            problems = []
            statuses = set[int]()
            urls = self._routing.list_agent_urls() if request.agent_url is None else [request.agent_url]
            for url in sorted(urls, key=self.is_slow):
                try:
                    status, body = await self._request(url, request, token, allowed_s)
                    if status == 200:
                        self.last_error = ""
                        self.last_url = url
                        return self._parse(body, answer_type)
                    statuses.add(status)
                    problems.append(f"{url}: HTTP {status} {body[:200].decode(errors='replace')}")
                except ValidationError:  # its text could contain the secret
                    problems.append(f"{url}: invalid response")
                except (aiohttp.ClientError, TimeoutError, OSError) as error:
                    if isinstance(error, TimeoutError):
                        timeout.record_timeout(allowed_s)
                        self._slow_until_s[url] = time.monotonic() + _SLOW_AGENT_DELAY_S
                    problems.append(f"{url}: {str(error) or 'timeout'}")
            self.last_error = "; ".join(problems) or "no node is serving"
            if statuses and statuses <= {401, 403}:
                raise RoleLookupError(f"the agents reject the token: {_HINT}")
            if not retry:
                raise RoleLookupError(self.last_error)
            await schedule.back_off(ProxyTimeouts.max_reconnect_delay_ms / 1000)

    def _parse(self, body: bytes, answer_type: type[_Answer]) -> _Answer:
        """Validate an answer. Consecutive logins mostly get the same one, whose networks are costly to parse."""
        last_body, last_role = self._last_role
        if body == last_body and isinstance(last_role, answer_type):
            return last_role
        answer = answer_type.model_validate_json(body)
        if isinstance(answer, RoleLookup):
            self._last_role = (body, answer)
        return answer

    async def _request(self, url: str, request: AgentRequest, token: str, timeout_s: float) -> tuple[int, bytes]:
        """Ask one agent. The clients of a lost host log in just before its failover, and must not keep waiting."""
        primary = self._routing.get_primary()
        sending = self._send(url, request, token, timeout_s)
        if primary is None or primary.api_url != url:
            return await sending
        response = await self._routing.run_while(lambda: self._routing.epoch == primary.epoch, sending)
        if response is None:
            raise ConnectionAbortedError("the primary is being replaced")
        return response

    async def _send(self, url: str, request: AgentRequest, token: str, timeout_s: float) -> tuple[int, bytes]:
        body = None if request.body is None else request.body.model_dump_json().encode()
        path = f"{request.path}?{urlencode(request.query)}" if request.query else request.path
        async with Wait(timeout_s):
            return await self._routing.agents.request(url, path, body, {"Authorization": f"Bearer {token}"})
