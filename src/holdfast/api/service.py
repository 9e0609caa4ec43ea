"""The interface between an agent and the services that feature packages run in it.

A service receives an `AgentContext` and the local `Instance`, and imports nothing from `holdfast.agent`.
`holdfast.agent.run` creates it, runs its ``run`` method under `OptionalServices`, and serves its routes.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from aiohttp import web

from holdfast.config.policy import Policy
from holdfast.config.settings import NodeSettings
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.model.cluster_state import NodeRecord
from holdfast.model.errors import ConfigurationError, HoldfastError
from holdfast.system.http_server import Handler
from holdfast.system.services import OptionalServices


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

    def serves_writes(self) -> bool:
        """Return whether this node is the primary and acknowledges commits."""

    def serves_reads(self) -> bool:
        """Return whether this node is a standby that streams from the primary."""

    def enforces_limits(self) -> bool:
        """Return whether traffic class limits apply on this node. They do not during a failover."""

    def find_leader_record(self) -> NodeRecord | None:
        """Return the addresses of the primary, or None if there is no primary or they are unknown."""


class ServiceRoute(NamedTuple):
    """An HTTP route that changes nothing. It requires the cluster token or the read-only token."""

    method: str
    path: str
    handler: Handler


class NotPrimaryError(HoldfastError):
    """A request that only the primary's agent can answer was sent to another agent."""


def build_error_response(error: HoldfastError) -> web.Response:
    """Return status 400 for an invalid request, 421 if it must be sent to the primary's agent, and otherwise 503."""
    status = {ConfigurationError: 400, NotPrimaryError: 421}.get(type(error), 503)
    return web.json_response({"ok": False, "message": str(error)}, status=status)
