"""The proxy state and operations available to the admin console."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.findings import Finding
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.net.streams import SocketListener
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.reads.standbys import ReadReplicaSet
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.proxy.session.session import Session


class LoggedInSession(Protocol):
    """A proxied session, a replication connection or a console session."""

    @property
    def login(self) -> StartupMessage: ...

    @property
    def waiting_since_s(self) -> float | None: ...


class ConsoleClient(ClientConnection, Protocol):
    """A client connection, as the console lists and answers it."""

    connected_at_s: float

    @property
    def session(self) -> LoggedInSession | None: ...


class ServerUsage(NamedTuple):
    """A server connection and the client session attached to it, if any."""

    server: ServerConnection
    session: Session | None
    is_idle: bool


class SocketInfo(NamedTuple):
    """The addresses of a connection, and its TLS version and cipher (empty without TLS)."""

    address: str | None = None
    port: int = 0
    local_address: str | None = None
    local_port: int = 0
    tls: str = ""
    descriptor: int = -1


@dataclass(frozen=True, slots=True)
class ProxyView:
    """Live references to the proxy's components."""

    settings: Callable[[], ProxySettings]
    users: UserRegistry
    databases: DatabaseRegistry
    routing: Routing
    endpoints: Collection[Endpoint]
    replicas: ReadReplicaSet
    listeners: Collection[SocketListener]
    clients: Collection[ConsoleClient]
    sessions: Mapping[tuple[int, bytes], Session]
    configure: Callable[[ProxySettings], list[str]]
    """Callback that applies settings and returns the names of those that need a restart.

    Raises `ConfigurationError`.
    """
    read_settings: Callable[[], ProxySettings]
    """Callback that reads the configuration file. Raises `ConfigurationError`."""
    reload_findings: list[Finding] = field(default_factory=list)
    """The error of the last reload, or the settings that it could not apply."""

    def servers(self) -> Iterator[ServerUsage]:
        """Yield the attached, pooled, orphaned and standby connections."""
        for session in list(self.sessions.values()):
            if session.server is not None:
                yield ServerUsage(session.server, session, False)
        for endpoint in self.endpoints:
            for pool in endpoint.pools:
                yield from [ServerUsage(server, None, True) for server in pool.idle]
            yield from [ServerUsage(server, None, False) for server in endpoint.orphans.list_servers()]
        yield from [ServerUsage(server, None, True) for server in self.replicas.list_idle()]


def get_socket_info(transport: asyncio.Transport | None, client_address: str = "") -> SocketInfo:
    """Return the connection's addresses, or default values if it is closed.

    ``client_address`` (``host:port``) replaces the address of the peer, which may be a load balancer.
    """
    sock = transport.get_extra_info("socket") if transport is not None else None
    if transport is None or sock is None:
        return SocketInfo()
    try:
        peer = _split_address(sock.getpeername())
        local = _split_address(sock.getsockname())
        descriptor = sock.fileno()
    except OSError:
        return SocketInfo()
    if client_address:
        host, _, port = client_address.rpartition(":")
        peer = host.strip("[]"), int(port)
    return SocketInfo(*peer, *local, _format_tls(transport.get_extra_info("ssl_object")), descriptor)


def _split_address(address: Any) -> tuple[str | None, int]:
    return (address[0], address[1]) if isinstance(address, tuple) else ("unix", 0)


def _format_tls(tls: ssl.SSLObject | None) -> str:
    cipher = tls.cipher() if tls is not None else None
    return f"{cipher[1]}/{cipher[0]}" if cipher is not None else ""


def get_unsent_bytes(transport: asyncio.Transport | None) -> int:
    return transport.get_write_buffer_size() if transport is not None else 0
