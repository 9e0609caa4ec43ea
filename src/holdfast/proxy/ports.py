"""The proxy's listening sockets, bound at startup or inherited in an online restart."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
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
ListenSockets = Mapping[str, Sequence[socket.socket]]
"""Listening sockets, by the setting that names their port."""


class ListenPorts:
    """The client ports and the status port. Between `open` and `close`, accepting can be started and stopped."""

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
        self.status_server = create_status_server(status_source)
        self._status_tls: ssl.SSLContext | None = None
        self.sockets: dict[str, Sequence[socket.socket]] = {}
        self.listeners: list[SocketListener] = []
        """Listeners of the client ports; empty while not accepting."""
        self.accepting = asyncio.Event()

    @property
    def port_numbers(self) -> list[int]:
        return sorted({sock.getsockname()[1] for sockets in self.sockets.values() for sock in sockets})

    async def open(self, settings: ListenerSettings, inherited: ListenSockets) -> None:
        """Bind every port that is not ``inherited``. Raises `HostEnvironmentError`, naming the setting."""
        self._status_tls = get_server_context(settings.tls)
        for setting in (*_ENDPOINT_KINDS, API_PORT_SETTING):
            port: int | None = getattr(settings, setting)
            if port is None:
                continue
            addresses = settings.bound_addresses
            try:
                self.sockets[setting] = await listen(addresses, port, LISTEN_BACKLOG, inherited.get(setting, ()))
            except OSError as error:
                raise _build_listen_error(setting, ",".join(addresses), port, error) from error
        used = {sock for sockets in self.sockets.values() for sock in sockets}
        for sock in {sock for sockets in inherited.values() for sock in sockets} - used:
            sock.close()  # the port is no longer configured

    async def start_accepting(self) -> None:
        for setting, endpoint_kind in _ENDPOINT_KINDS.items():
            sockets = [sock.dup() for sock in self.sockets.get(setting, ())]
            self.listeners.append(
                SocketListener(self._reactor, sockets, partial(self._on_accept, endpoint_kind), self._pending_logins)
            )
        if API_PORT_SETTING in self.sockets:
            await self.status_server.start((sock.dup() for sock in self.sockets[API_PORT_SETTING]), self._status_tls)
        self.accepting.set()

    async def stop_accepting(self) -> None:
        """Stop accepting. New connections wait in the listen queue, for this process or its successor."""
        for listener in self.listeners:
            listener.close()
        self.listeners.clear()
        await self.status_server.stop()
        self.accepting.clear()

    def close_except(self, port_numbers: Collection[int]) -> None:
        """Close all ports other than ``port_numbers``."""
        for setting, sockets in list(self.sockets.items()):
            if sockets and sockets[0].getsockname()[1] not in port_numbers:
                for sock in self.sockets.pop(setting):
                    sock.close()

    async def close(self) -> None:
        """Close all ports. Idempotent."""
        await self.stop_accepting()
        for sock in [sock for sockets in self.sockets.values() for sock in sockets]:
            sock.close()
        self.sockets.clear()


def _build_listen_error(setting: str, host: str, port: int, error: OSError) -> HostEnvironmentError:
    if error.errno == errno.EADDRINUSE:
        fix = "the port is in use; stop the other process, choose another port, or use --take-over to replace a proxy"
    elif error.errno == errno.EACCES:
        fix = "ports below 1024 require privileges that this process lacks; choose another port"
    else:
        fix = f"{error.strerror or error}; check proxy.host, proxy.listen_addresses and the port"
    return HostEnvironmentError(f"setting proxy.{setting}: cannot listen on {host}:{port}: {fix}")
