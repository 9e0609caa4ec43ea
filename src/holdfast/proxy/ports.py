"""The proxy's listening sockets, bound at startup or inherited from the previous process."""

from __future__ import annotations

import errno
import socket
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from holdfast.config.settings import ListenerSettings
from holdfast.model.errors import HostEnvironmentError
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.streams import SocketListener
from holdfast.proxy.status import ProxyStatusSource, create_status_server
from holdfast.security.tls import get_server_context
from holdfast.system.pending_connections import PendingConnections
from holdfast.system.sockets import LISTEN_BACKLOG, listen

API_PORT_SETTING: Final = "api_port"
_ENDPOINT_KINDS: Final = {"write_port": EndpointKind.WRITE, "read_port": EndpointKind.READ}


class ListenPorts:
    """The client ports and the status port."""

    def __init__(
        self,
        reactor: Reactor,
        on_accept: Callable[[EndpointKind, socket.socket], None],
        status_source: ProxyStatusSource,
        pending: PendingConnections,
    ) -> None:
        self._pending_logins = pending
        self._reactor = reactor
        self._on_accept = on_accept
        self.status_server = create_status_server(status_source, is_stopping=lambda: not self.listeners)
        self._sockets: dict[str, Sequence[socket.socket]] = {}
        self.listeners: list[SocketListener] = []
        """Listeners of the client ports; empty while not accepting."""

    @property
    def client_sockets(self) -> list[socket.socket]:
        return [sock for setting in _ENDPOINT_KINDS for sock in self._sockets.get(setting, ())]

    async def open(self, settings: ListenerSettings, inherited: Sequence[socket.socket]) -> None:
        """Bind every port that is not ``inherited``, and accept. Raises `HostEnvironmentError`, naming the setting."""
        status_tls = get_server_context(settings.tls)
        by_port: defaultdict[int, list[socket.socket]] = defaultdict(list)
        for sock in inherited:
            by_port[sock.getsockname()[1]].append(sock)
        for setting in (*_ENDPOINT_KINDS, API_PORT_SETTING):
            port: int | None = getattr(settings, setting)
            if port is None:
                continue
            addresses = settings.bound_addresses
            try:
                self._sockets[setting] = await listen(
                    addresses, port, LISTEN_BACKLOG, by_port.pop(port, ()), settings.virtual_address
                )
            except OSError as error:
                raise _build_listen_error(setting, ",".join(addresses), port, error) from error
        for sock in chain.from_iterable(by_port.values()):
            sock.close()  # the port is no longer configured
        for setting, endpoint_kind in _ENDPOINT_KINDS.items():
            sockets = [sock.dup() for sock in self._sockets.get(setting, ())]
            self.listeners.append(
                SocketListener(self._reactor, sockets, partial(self._on_accept, endpoint_kind), self._pending_logins)
            )
        if API_PORT_SETTING in self._sockets:
            await self.status_server.start((sock.dup() for sock in self._sockets[API_PORT_SETTING]), status_tls)

    def close_client_ports(self) -> None:
        """Stop accepting clients. They are refused, unless another process has a copy of the sockets. Idempotent."""
        for listener in self.listeners:
            listener.close()
        self.listeners.clear()
        for sock in self.client_sockets:
            sock.close()

    async def close(self) -> None:
        """Close all ports. Idempotent."""
        self.close_client_ports()
        await self.status_server.stop()
        for sock in self._sockets.get(API_PORT_SETTING, ()):
            sock.close()
        self._sockets.clear()


def _build_listen_error(setting: str, host: str, port: int, error: OSError) -> HostEnvironmentError:
    if error.errno == errno.EADDRINUSE:
        fix = "the port is in use; stop the other process, or choose another port"
    elif error.errno == errno.EACCES:
        fix = "ports below 1024 require privileges that this process lacks; choose another port"
    else:
        fix = f"{error.strerror or error}; check proxy.host, proxy.listen_addresses and the port"
    return HostEnvironmentError(f"setting proxy.{setting}: cannot listen on {host}:{port}: {fix}")
