"""The types that an agent's services use: their view of the agent, and their HTTP routes."""

import asyncio
import os
import re
import stat
from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, Protocol

from aiohttp import web

from holdfast.api.agent_client import CHUNK_BYTES
from holdfast.api.openapi import Operation
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.features import import_parts
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import BusyError, ConfigurationError, FileAbsentError, HoldfastError, RefusalCode
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.requester import ORIGIN_HEADER, USER_HEADER, Requester
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.system.http_server import CLIENT_NAME, Handler
from holdfast.system.services import OptionalServices

MAX_USER_LENGTH = 100
"""Length to which the requester's name and origin are truncated."""
FORWARDED_REQUESTER: Final[ContextVar[Requester | None]] = ContextVar("forwarded_requester", default=None)
"""In a handler of the background process, the sender as the agent has identified it."""


class AgentContext(Protocol):
    """A service's view of its agent. The methods return cached state and do not block."""

    settings: NodeSettings
    dcs: Dcs
    event_log: EventLog
    services: OptionalServices

    @property
    def epoch(self) -> int:
        """The cluster's current epoch, or 0 if there is no cluster state."""

    @property
    def policy(self) -> Policy:
        """The cluster's current policy."""

    @property
    def is_policy_current(self) -> bool:
        """False if ``policy`` may be a substitute: the stored one is unreadable, or the DCS has lost data."""

    def serves_writes(self) -> bool:
        """Return whether this node is the primary and acknowledges commits."""

    def serves_reads(self) -> bool:
        """Return whether this node is a standby that may serve reads. In a standby region, it need not stream."""

    def enforces_limits(self) -> bool:
        """Return whether traffic class limits apply on this node. They do not during a failover."""

    def find_leader_record(self) -> NodeRecord | None:
        """Return the addresses of the primary, or None if there is no primary or they are unknown."""


class ServiceRoute(NamedTuple):
    """An HTTP route that requires the cluster token or the read-only token."""

    method: str
    path: str
    handler: Handler
    needs_cluster_token: bool = False
    """True if the read-only token is not enough, because the route changes something or returns table data."""


@dataclass(frozen=True, slots=True)
class Route:
    """A feature's declaration of a route, which lets the agent check the token without importing the handler."""

    method: str
    path: str
    operation: Operation
    needs_cluster_token: bool = False
    """See `ServiceRoute`."""

    @property
    def name(self) -> str:
        return f"{self.method} {self.path}"

    def bind(self, handler: Handler) -> ServiceRoute:
        return ServiceRoute(self.method, self.path, handler, self.needs_cluster_token)


def list_feature_routes() -> list[Route]:
    """Return every `Route` that the module ``routes`` of a feature defines."""
    return [value for part in import_parts("routes") for value in vars(part).values() if isinstance(value, Route)]


def bind_remaining_routes(served: Iterable[ServiceRoute], handler: Handler) -> list[ServiceRoute]:
    """Return the features' routes that are not among ``served``, each with ``handler``."""
    known = {(route.method, route.path) for route in served}
    return [route.bind(handler) for route in list_feature_routes() if (route.method, route.path) not in known]


@dataclass(frozen=True, slots=True)
class WorkerEnvironment(JsonRecord):
    """The access that an agent gives to its worker processes (`holdfast.api.worker`)."""

    conninfo: str = field(repr=False)
    captures_dir: Path
    is_read_only: bool = False
    """True if the worker may only run the methods that the read-only right permits."""


class NotPrimaryError(HoldfastError):
    """A request that only the primary's agent can answer was sent to another agent."""


def build_error_response(error: HoldfastError) -> web.Response:
    """Return status 400 for an invalid request, 421 if it must be sent to the primary's agent, and otherwise 503."""
    status = {ConfigurationError: 400, NotPrimaryError: 421}.get(type(error), 503)
    code = RefusalCode.BUSY if isinstance(error, BusyError) else ""
    return web.json_response({"ok": False, "message": str(error), "code": code}, status=status)


def build_file_handler(root: Path | None, allowed: str) -> Handler:
    """Return a handler that sends the file below ``root`` that the query parameter ``name`` names.

    ``name`` must match the regular expression ``allowed``. Without a ``root``, no file exists.
    The route must need the cluster token.
    """

    async def handle(request: web.Request) -> web.StreamResponse:
        name = request.query.get("name", "")
        if root is None:
            raise web.HTTPNotFound(text=FileAbsentError.TEXT)
        if not re.fullmatch(allowed, name, re.DOTALL) or ".." in name.split("/") or "\0" in name:
            raise web.HTTPNotFound(text="no such file can be downloaded")
        try:
            file = await asyncio.to_thread(_open_below, root, name)
        except FileNotFoundError as error:
            raise web.HTTPNotFound(text=FileAbsentError.TEXT) from error
        except OSError as error:
            raise web.HTTPInternalServerError(text=error.strerror) from error
        with file:
            response = web.StreamResponse()
            await response.prepare(request)
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                await response.write(chunk)
        return response

    return handle


def _open_below(root: Path, name: str) -> BinaryIO:
    """Open a regular file. Its location is checked through the descriptor, so no symbolic link can lead outside."""
    descriptor = os.open(root / name, os.O_PATH)
    try:
        link = Path(f"/proc/self/fd/{descriptor}")
        if not (link.readlink().is_relative_to(root.resolve()) and stat.S_ISREG(os.fstat(descriptor).st_mode)):
            raise PermissionError(0, "not a regular file within the directory")
        return link.open("rb")
    finally:
        os.close(descriptor)


def identify_requester(request: web.Request) -> Requester:
    """Return the sender of a request, for audit events. The user's name is only what the sender claims."""
    return FORWARDED_REQUESTER.get() or Requester(
        _sanitize_header(request, USER_HEADER) or "an unknown user",
        request.remote or "an unknown address",
        _sanitize_header(request, ORIGIN_HEADER) or None,
        _sanitize(CLIENT_NAME.get() or "") or None,
    )


def _sanitize_header(request: web.Request, header: str) -> str:
    return _sanitize(request.headers.get(header, ""))


def _sanitize(text: str) -> str:
    return "".join(c for c in text if c.isprintable())[:MAX_USER_LENGTH]
