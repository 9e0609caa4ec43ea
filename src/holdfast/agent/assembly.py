"""The processes of an agent and of a witness while they are assembled, before any of their services runs.

A feature's parts ``agent``, ``background`` and ``witness`` each have a function ``install``, which receives one of
these objects and adds to it. The core installs its own services in the same way. A *part* is a module with a reserved
name in a feature's package (`holdfast.core.features`).
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.config_service import ConfigService
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.ha_loop import Agent
from holdfast.api.service import ServiceRoute
from holdfast.core.config.settings import WitnessSettings
from holdfast.core.model.drain import UNCONDITIONAL_DRAIN
from holdfast.core.model.topology import ClusterTopology
from holdfast.postgres.instance import Instance
from holdfast.postgres.server import Server
from holdfast.system.http_server import Site
from holdfast.system.security.tokens import Tokens
from holdfast.system.services import Service


@dataclass(kw_only=True)
class Assembly:
    """The services, routes and metrics of a process. ``token`` has the cluster's API tokens."""

    token: Tokens
    get_topology: Callable[[], ClusterTopology]
    services: list[Service] = field(default_factory=list)
    """Coroutine functions. One that raises is reported as ``service_failed``, and is called again."""
    routes: list[ServiceRoute] = field(default_factory=list)
    metrics: list[Callable[[], bytes]] = field(default_factory=list)
    """Functions that render metrics from memory."""

    def render_metrics(self) -> bytes:
        return b"".join(render() for render in self.metrics)


@dataclass(kw_only=True)
class WitnessAssembly(Assembly):
    """A witness. It refuses requests for the routes that no feature has added."""

    settings: WitnessSettings
    site: Site | None = None
    """Static pages that need no token."""


@dataclass(kw_only=True)
class NodeAssembly(Assembly):
    """The process of a node's HA loop. Add a service here only if a failover needs it, or if it changes the server.

    Requests for a declared route that has no handler here are passed to the background process.
    """

    agent: Agent
    server: Server
    configuration: ConfigService
    hooks: FeatureHooks
    site: Site | None = None
    """Static pages that need no token."""
    shared: dict[type, Callable[[], object]] = field(default_factory=dict)
    """The sources of `BackgroundContext.get_shared`, by the immutable type that each returns from memory."""
    calls: dict[type, Callable[[Any], Awaitable[object]]] = field(default_factory=dict)
    """The handlers of `BackgroundContext.call`, by the type of the request. They raise `HoldfastError`."""

    @property
    def instance(self) -> Instance:
        return self.server.instance

    async def restart_standby(self) -> tuple[bool, str]:
        """Restart the server if it is a standby that the cluster can spare; return whether it was, and a message."""
        return await self.configuration.restarts.request("standby", UNCONDITIONAL_DRAIN)


@dataclass(kw_only=True)
class BackgroundAssembly(Assembly):
    """A node's background process, for the services that no failover needs and that do not change the server."""

    context: BackgroundContext
    report_fields: dict[str, Callable[[], object]] = field(default_factory=dict)
    """The sources of fields of the `NodeReport`, by name."""
