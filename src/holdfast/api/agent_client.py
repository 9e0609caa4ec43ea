"""Typed client for the HTTP API of one agent. Every request of a command to an agent or a proxy is sent here."""

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast

from pydantic import TypeAdapter

from holdfast.api.refusals import read_refusal_code
from holdfast.core.config.timeouts import COMMAND_REQUEST_TIMEOUT_S, Timeouts
from holdfast.core.model.api_version import build_api_url, describe_version_mismatch
from holdfast.core.model.cluster_config import NodeConfigStatus
from holdfast.core.model.errors import (
    ConfigurationError,
    FileAbsentError,
    HoldfastError,
    HostEnvironmentError,
    IncompatibleVersionError,
    StoredStateError,
)
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransactionReport, parse_reports
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.outcome import OutcomeResult
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.core.model.topology import ClusterTopology
from holdfast.system.waiting import Wait, WaitCondition

if TYPE_CHECKING:
    from aiohttp import ClientSession, ClientWebSocketResponse

PROXY_STATUS_TIMEOUT_MS = 5000
COMMAND_RETRY_TIMEOUT_S = 60.0
"""Time for which a long command repeats a request that times out."""
STREAM_IDLE_TIMEOUT_S = 60.0
"""Time for which a command waits for the next data of a worker or a download."""


WORKER_PATH: Final = "/worker"
READ_ONLY_WORKER_PATH: Final = "/worker/read-only"
CHUNK_BYTES: Final = 64 * 1024
"""Unit in which files and a worker's messages are transferred, so that no single step delays the agent's HA loop."""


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
    code: str = ""
    """The `RefusalCode`, if the refusal has one."""


class WorkerChannel:
    """A stream of lines to and from a worker process. Reading and writing raise `AgentUnavailableError`."""

    def __init__(self, socket: ClientWebSocketResponse[Any]) -> None:
        self._socket = socket
        self._received = bytearray()

    async def write_line(self, line: bytes) -> None:
        line += b"\n"
        with _translate_errors():
            for start in range(0, len(line), CHUNK_BYTES):
                await self._socket.send_bytes(line[start : start + CHUNK_BYTES])

    async def read_line(self) -> bytearray:
        searched = 0
        while (end := self._received.find(b"\n", searched)) < 0:
            searched = len(self._received)
            with _translate_errors():
                message = await self._socket.receive(STREAM_IDLE_TIMEOUT_S)
            if not isinstance(message.data, bytes):
                raise AgentUnavailableError("the agent or its worker process has exited")
            self._received += message.data
        line = self._received[:end]
        self._received = self._received[end + 1 :]
        return line

    async def close(self) -> None:
        await self._socket.close()


@dataclass(frozen=True, slots=True)
class AgentClient:
    """The agent at ``url``. Every method raises `AgentUnavailableError` if it gets no usable response.

    Methods that return the agent's data raise `ConfigurationError` if the token is refused or lacks the right.
    All raise `IncompatibleVersionError` if the agent serves another API version.
    The caller owns ``session``, whose timeout applies unless a method takes another.
    """

    session: ClientSession
    url: str
    headers: Mapping[str, str] | None = field(default=None, repr=False)
    is_alive: WaitCondition | None = None
    """If set, a request outlasts its timeout, by default `COMMAND_REQUEST_TIMEOUT_S`, while this returns True."""
    wait_limit_s: float = math.inf
    """Time after which ``is_alive`` extends a timeout no further."""

    async def fetch_report(self, timeout_ms: int | None = None) -> NodeReport:
        return await self._get("/node", NodeReport.from_json, timeout_ms)

    async def is_primary(self) -> bool:
        """Return whether the node is a primary that accepts writes."""
        status, _ = await self._request("GET", "/primary")
        return status == HTTPStatus.OK

    async def is_replica(self) -> bool:
        """Return whether the node is a standby that serves reads."""
        status, _ = await self._request("GET", "/replica")
        return status == HTTPStatus.OK

    async def fetch_events(self) -> list[Event]:
        """Return the recent events that the agent keeps in memory."""
        return await self._get("/events", lambda body: [Event.from_json(line) for line in body.splitlines()])

    async def fetch_lost_reports(self) -> list[LostTransactionReport]:
        body = await self._get("/lost", bytes)
        try:
            return await asyncio.to_thread(parse_reports, body)  # a long list must not delay an agent's HA loop
        except StoredStateError as error:
            raise AgentUnavailableError(f"invalid response to /lost: {error}") from error

    async def fetch_topology(self) -> ClusterTopology:
        return await self._get("/topology", ClusterTopology.from_json)

    async def fetch_config_status(self) -> NodeConfigStatus:
        return await self._get("/config", NodeConfigStatus.from_json, Timeouts.config_check_timeout_ms // 3)

    async def fetch_proxy_status(self, tls_name: str | None = None) -> ProxyStatus:
        """Return the status of the proxy that ``url`` names instead of an agent, verified as ``tls_name`` if given."""
        parse = TypeAdapter(dict[str, Any]).validate_json
        document = await self._get("/status", parse, PROXY_STATUS_TIMEOUT_MS, server_hostname=tls_name)
        return cast(ProxyStatus, document)

    async def download(self, path: str, name: str) -> AsyncIterator[bytes]:
        """Yield the contents of the file ``name``.

        Raises `FileAbsentError` if it does not exist, and otherwise `HostEnvironmentError` if the agent cannot open it.
        """
        from aiohttp import ClientTimeout

        timeout = ClientTimeout(connect=self.session.timeout.total, sock_read=STREAM_IDLE_TIMEOUT_S)
        with _translate_errors():
            url = self._build_url(path)
            query = {"name": name}
            async with self.session.get(url, headers=self.headers, params=query, timeout=timeout) as response:
                self._check_version(response.status, response.headers)
                if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.INTERNAL_SERVER_ERROR):
                    text = await response.text()
                    raise (FileAbsentError if text == FileAbsentError.TEXT else HostEnvironmentError)(text)
                self._check_status(path, response.status)
                async for chunk in response.content.iter_chunked(CHUNK_BYTES):
                    yield chunk

    async def connect_worker(self, path: str = WORKER_PATH) -> WorkerChannel:
        """Have the agent start a worker process, which lasts until the channel is closed."""
        from aiohttp import WSServerHandshakeError

        with _translate_errors():
            try:
                async with self._limit_time(None):
                    return WorkerChannel(await self.session.ws_connect(self._build_url(path), headers=self.headers))
            except WSServerHandshakeError as error:
                if error.status == HTTPStatus.TOO_MANY_REQUESTS:
                    raise AgentUnavailableError("it is running too many commands; try again later") from error
                self._check_version(error.status, error.headers or {})
                self._check_status(path, error.status)
                raise

    async def fetch_outcome(self, query: Mapping[str, str], timeout_ms: int) -> OutcomeResult:
        """Look up a transaction by ``xid`` or ``token``, with an optional ``epoch`` and ``lsn``.

        Raises `ConfigurationError` for an invalid query, and `HoldfastError` if the agent cannot answer it now.
        """
        status, body = await self._request("GET", "/outcome", timeout_ms, params=query)
        if status == HTTPStatus.OK:
            return OutcomeResult.from_json(body)
        try:
            message = str(json.loads(body)["message"])
        except ValueError, KeyError, TypeError:
            message = body.decode(errors="replace").strip()
        raise (ConfigurationError if status == HTTPStatus.BAD_REQUEST else HoldfastError)(message)

    async def submit(self, path: str, body: Mapping[str, Any], timeout_ms: int | None = None) -> AgentReply:
        """Post an operator request. A refusal is returned, not raised, unless the token lacks the operator right."""
        status, raw = await self._request("POST", path, timeout_ms, json=body)
        if status == HTTPStatus.FORBIDDEN:
            self._check_status(path, status)
        try:
            payload = json.loads(raw) if raw.strip() else None
        except ValueError as error:
            raise AgentUnavailableError(f"invalid response to {path}: {error}") from error
        if not isinstance(payload, dict):
            return AgentReply(status, False, str(payload))
        is_accepted = bool(payload.get("ok"))
        code = "" if is_accepted else read_refusal_code(payload)
        return AgentReply(status, is_accepted, str(payload.get("message")), code)

    async def get[T](self, path: str, parse: Callable[[bytes], T], timeout_ms: int | None = None) -> T:
        """Return the body of ``GET path`` as ``parse`` converts it, for a route that has no method of its own."""
        return await self._get(path, parse, timeout_ms)

    async def call[T](
        self,
        method: str,
        path: str,
        parse: Callable[[bytes], T],
        refusal: type[HoldfastError],
        timeout_ms: int,
        query: Mapping[str, str] | None = None,
        body: object = None,
        data: AsyncIterator[bytes] | None = None,
    ) -> T:
        """Return the parsed response of a service's route. Raises ``refusal`` with the error that the route reports.

        The request has either the JSON ``body`` or the stream ``data``. A ``timeout_ms`` of 0 means no timeout.
        """
        status, raw = await self._request(method, path, timeout_ms, params=query, json=body, data=data)
        try:
            if status in (HTTPStatus.BAD_REQUEST, HTTPStatus.MISDIRECTED_REQUEST, HTTPStatus.SERVICE_UNAVAILABLE):
                raise refusal(json.loads(raw)["message"])
            self._check_status(path, status)
            return parse(raw)
        except (ValueError, KeyError, StoredStateError) as error:
            raise AgentUnavailableError(f"invalid response to {path}: {error}") from error

    async def _get[T](self, path: str, parse: Callable[[bytes], T], timeout_ms: int | None = None, **options: Any) -> T:
        status, body = await self._request("GET", path, timeout_ms, **options)
        self._check_status(path, status)
        try:
            return parse(body)
        except (ValueError, StoredStateError) as error:
            raise AgentUnavailableError(f"invalid response to {path}: {error}") from error

    async def _request(
        self, method: str, path: str, timeout_ms: int | None = None, **options: Any
    ) -> tuple[int, bytes]:
        from aiohttp import ClientTimeout

        with _translate_errors():
            url = self._build_url(path)
            async with (
                self._limit_time(timeout_ms),
                self.session.request(method, url, headers=self.headers, timeout=ClientTimeout(), **options) as response,
            ):
                self._check_version(response.status, response.headers)
                return response.status, await response.read()

    def _limit_time(self, timeout_ms: int | None) -> AbstractAsyncContextManager[object]:
        default_s = self.session.timeout.total if self.is_alive is None else COMMAND_REQUEST_TIMEOUT_S
        timeout_s = default_s if timeout_ms is None else timeout_ms / 1000
        if self.is_alive is None or not timeout_s:
            return Wait(timeout_s or None)
        return Wait(timeout_s, is_alive=self.is_alive, alive_limit_s=self.wait_limit_s)

    def _build_url(self, path: str) -> str:
        return build_api_url(self.url, path)

    def _check_version(self, status: int, headers: Mapping[str, str]) -> None:
        if mismatch := describe_version_mismatch(self.url, status, headers):
            raise IncompatibleVersionError(mismatch)

    def _check_status(self, path: str, status: int) -> None:
        if status == HTTPStatus.UNAUTHORIZED and self.headers:
            raise ConfigurationError(
                f"the agent at {self.url} refused the token: api.token_file must contain the cluster's token"
            )
        if status == HTTPStatus.FORBIDDEN:
            raise ConfigurationError(
                "permission denied: this command needs the operator right, but the token is read-only. "
                "Set api.token_file to a copy of the agents' api.token_file"
            )
        if status != HTTPStatus.OK:
            raise AgentUnavailableError(f"{path} returned HTTP status {status}")


async def retry_on_timeout[T](request: Callable[[], Awaitable[T]]) -> T:
    """Return the result of an idempotent request. Raises `AgentTimeoutError` only after `COMMAND_RETRY_TIMEOUT_S`."""
    deadline_s = time.monotonic() + COMMAND_RETRY_TIMEOUT_S
    while True:
        try:
            return await request()
        except AgentTimeoutError:
            if time.monotonic() > deadline_s:
                raise


@contextmanager
def _translate_errors() -> Iterator[None]:
    from aiohttp import ClientError

    from holdfast.system.security.tls import describe_certificate_defect

    try:
        yield
    except TimeoutError as error:
        raise AgentTimeoutError("timed out") from error
    except (ClientError, OSError) as error:
        defect = describe_certificate_defect(error)
        raise AgentUnavailableError(f"its certificate {defect}" if defect else str(error)) from error
