"""The proxy's listening sockets, bound at startup or inherited from the previous process."""

from __future__ import annotations

import errno
import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from typing import Final

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.streams import SocketListener
from holdfast.proxy.status import ProxyStatusSource, create_status_server
from holdfast.system.http_server import HttpRoute
from holdfast.system.pending_connections import PendingConnections
from holdfast.system.security.tls import get_server_context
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
        peer_route: HttpRoute,
    ) -> None:
        self._pending_logins = pending
        self._reactor = reactor
        self._on_accept = on_accept
        self.status_server = create_status_server(status_source, peer_route, is_stopping=lambda: not self.listeners)
        self._sockets: dict[str, Sequence[socket.socket]] = {}
        self._served_workers: set[int] = set()
        self.listeners: list[SocketListener] = []
        """Listeners of the client ports; empty while not accepting."""

    @property
    def client_sockets(self) -> list[socket.socket]:
        return [sock for setting in _ENDPOINT_KINDS for sock in self._sockets.get(setting, ())]

    @property
    def api_sockets(self) -> Sequence[socket.socket]:
        return self._sockets.get(API_PORT_SETTING, ())

    async def open(self, settings: ListenerSettings, inherited: Sequence[socket.socket]) -> None:
        """Bind every port that is not ``inherited``, and accept. Raises `HostEnvironmentError`, naming the setting."""
        status_tls = get_server_context(settings.tls)
        self._sockets = await bind_ports(settings, inherited)
        self._listen({1}, 1)
        if API_PORT_SETTING in self._sockets:
            await self.status_server.start((sock.dup() for sock in self._sockets[API_PORT_SETTING]), status_tls)

    def open_worker(self, sockets: Mapping[str, Sequence[socket.socket]], number: int, workers: int) -> None:
        """Accept on one worker's part of the client ports that the supervisor has bound."""
        self._sockets = dict(sockets)
        self._listen({number}, workers)

    def accept_for(self, numbers: set[int], workers: int) -> None:
        """Accept on the sockets of these workers from now on, unless the ports are closed."""
        if self.listeners and numbers != self._served_workers:
            self._close_listeners()
            try:
                self._listen(numbers, workers)
            except OSError:  # no file descriptors are left for more sockets than before
                self._close_listeners()
                self._listen(self._served_workers, workers)

    def _listen(self, numbers: set[int], workers: int) -> None:
        """Worker n has the nth socket of each address. All share those that remain from a larger number of workers."""
        for setting, endpoint_kind in _ENDPOINT_KINDS.items():
            positions = Counter[str]()
            sockets: list[socket.socket] = []
            for sock in self._sockets.get(setting, ()):
                address = sock.getsockname()[0]
                positions[address] += 1
                if positions[address] in numbers or positions[address] > workers:
                    sockets.append(sock)
            with ExitStack() as on_failure:
                sockets = [on_failure.enter_context(sock.dup()) for sock in sockets]
                on_failure.pop_all()
            self.listeners.append(
                SocketListener(self._reactor, sockets, partial(self._on_accept, endpoint_kind), self._pending_logins)
            )
        self._served_workers = numbers

    def _close_listeners(self) -> None:
        for listener in self.listeners:
            listener.close()
        self.listeners.clear()

    def close_client_ports(self) -> None:
        """Stop accepting clients. They are refused, unless another process has a copy of the sockets. Idempotent."""
        self._close_listeners()
        for sock in self.client_sockets:
            sock.close()

    async def close(self) -> None:
        """Close all ports. Idempotent."""
        self.close_client_ports()
        await self.close_status_port()
        self._sockets.clear()

    async def close_status_port(self) -> None:
        await self.status_server.stop()
        for sock in self.api_sockets:
            sock.close()


async def bind_ports(
    settings: ListenerSettings, inherited: Sequence[socket.socket]
) -> dict[str, Sequence[socket.socket]]:
    """Return the listening sockets by the name of the port's setting. Raises `HostEnvironmentError`."""
    by_port: defaultdict[int, list[socket.socket]] = defaultdict(list)
    for sock in inherited:
        by_port[sock.getsockname()[1]].append(sock)
    sockets: dict[str, Sequence[socket.socket]] = {}
    with ExitStack() as on_failure:
        for setting in (*_ENDPOINT_KINDS, API_PORT_SETTING):
            port: int | None = getattr(settings, setting)
            if port is None:
                continue
            is_local = settings.sidecar and setting in _ENDPOINT_KINDS and not settings.listen_addresses
            addresses = ("127.0.0.1",) if is_local else settings.bound_addresses
            copies = settings.workers if setting in _ENDPOINT_KINDS else 1
            try:
                bound = await listen(
                    addresses, port, LISTEN_BACKLOG, by_port.pop(port, ()), settings.virtual_ip_address, copies
                )
            except OSError as error:
                raise _build_listen_error(setting, ",".join(addresses), port, error) from error
            sockets[setting] = [on_failure.enter_context(sock) for sock in bound]
        on_failure.pop_all()
    for sock in chain.from_iterable(by_port.values()):
        sock.close()  # the port is no longer configured
    return sockets


def _build_listen_error(setting: str, host: str, port: int, error: OSError) -> HostEnvironmentError:
    if error.errno == errno.EADDRINUSE:
        fix = "the port is in use; stop the other process, or choose another port"
    elif error.errno == errno.EACCES:
        fix = "ports below 1024 require privileges that this process lacks; choose another port"
    else:
        fix = f"{error.strerror or error}; check proxy.host, proxy.listen_addresses and the port"
    return HostEnvironmentError(f"setting proxy.{setting}: cannot listen on {host}:{port}: {fix}")
