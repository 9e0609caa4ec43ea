"""Typed client for the HTTP API of one agent."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import TypeAdapter

from holdfast.model.capture import CaptureManifest
from holdfast.model.errors import ConfigurationError, HoldfastError, StoredStateError
from holdfast.model.event import Event
from holdfast.model.lost_transactions import LostTransactionReport
from holdfast.model.node_report import NodeReport
from holdfast.model.outcome import OutcomeResult

if TYPE_CHECKING:
    from aiohttp import ClientSession

T = TypeVar("T")


class AgentUnavailableError(HoldfastError):
    """An agent could not be reached, or sent an unusable response."""


class AgentTimeoutError(AgentUnavailableError):
    """An agent did not respond in time. The request may still have taken effect."""


@dataclass(frozen=True, slots=True)
class AgentReply:
    """An agent's response to an operator request, with its HTTP status."""

    status: int
    ok: bool
    message: str


@dataclass(frozen=True, slots=True)
class AgentClient:
    """The agent at ``url``. Every method raises `AgentUnavailableError` if it gets no usable response.

    The caller owns ``session``, whose timeout applies unless a method takes another.
    """

    session: ClientSession
    url: str
    headers: Mapping[str, str] | None = None

    async def fetch_report(self, timeout_ms: int | None = None) -> NodeReport:
        return await self._get("/node", NodeReport.from_json, timeout_ms)

    async def is_primary(self) -> bool:
        """Return whether the node is a primary that accepts writes."""
        status, _ = await self._request("GET", "/primary")
        return status == HTTPStatus.OK

    async def fetch_events(self) -> list[Event]:
        """Return the recent events that the agent keeps in memory."""
        return await self._get("/events", lambda body: [Event.from_json(line) for line in body.splitlines()])

    async def fetch_captures(self) -> list[CaptureManifest]:
        return await self._get("/captures", TypeAdapter(list[CaptureManifest]).validate_json)

    async def fetch_lost_reports(self) -> list[LostTransactionReport]:
        return await self._get("/lost", TypeAdapter(list[LostTransactionReport]).validate_json)

    async def fetch_outcome(self, query: Mapping[str, str], timeout_ms: int) -> OutcomeResult:
        """Look up a transaction by ``xid`` or ``token``, with an optional ``epoch`` and ``lsn``.

        Raises `ConfigurationError` for an invalid query, and `HoldfastError` if the agent cannot answer it now.
        """
        status, body = await self._request("GET", "/outcome", timeout_ms, params=query)
        if status == HTTPStatus.OK:
            return OutcomeResult.from_json(body)
        try:
            message = str(json.loads(body)["message"])
        except (ValueError, KeyError, TypeError):
            message = body.decode(errors="replace").strip()
        raise (ConfigurationError if status == HTTPStatus.BAD_REQUEST else HoldfastError)(message)

    async def submit(self, path: str, body: Mapping[str, Any], timeout_ms: int | None = None) -> AgentReply:
        """Post an operator request. A refusal is returned, not raised."""
        status, raw = await self._request("POST", path, timeout_ms, json=body)
        try:
            payload = json.loads(raw) if raw.strip() else None
        except ValueError as error:
            raise AgentUnavailableError(f"invalid response to {path}: {error}") from error
        if not isinstance(payload, dict):
            return AgentReply(status, False, str(payload))
        return AgentReply(status, bool(payload.get("ok")), str(payload.get("message")))

    async def _get(self, path: str, parse: Callable[[bytes], T], timeout_ms: int | None = None) -> T:
        status, body = await self._request("GET", path, timeout_ms)
        if status != HTTPStatus.OK:
            raise AgentUnavailableError(f"{path} returned HTTP status {status}")
        try:
            return parse(body)
        except (ValueError, StoredStateError) as error:
            raise AgentUnavailableError(f"invalid response to {path}: {error}") from error

    async def _request(
        self, method: str, path: str, timeout_ms: int | None = None, **options: Any
    ) -> tuple[int, bytes]:
        from aiohttp import ClientError, ClientTimeout

        if timeout_ms is not None:
            options["timeout"] = ClientTimeout(total=timeout_ms / 1000)
        try:
            async with self.session.request(method, self.url + path, headers=self.headers, **options) as response:
                return response.status, await response.read()
        except TimeoutError as error:
            raise AgentTimeoutError(f"timed out after {timeout_ms} ms" if timeout_ms else "timed out") from error
        except (ClientError, OSError) as error:
            raise AgentUnavailableError(str(error)) from error
