"""Transports, listeners and outgoing connections on top of the `Reactor`.

asyncio's own transports schedule a callback per readable socket, which costs more than forwarding a statement. Timers,
tasks and DCS traffic still use the event loop.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import ssl
import struct
import termios
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, Protocol

import structlog

from holdfast.proxy.net.reactor import IN, Reactor, Socket, StreamProtocol
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.pending_connections import OUT_OF_RESOURCES, PendingConnections
from holdfast.system.sockets import resolve

log = structlog.get_logger(__name__)

ACCEPT_BATCH_SIZE: Final = 2
"""Connections accepted per event. It is small because logins cost more than statements."""
ACCEPT_PAUSE_S: Final = 0.05
"""Longest pause in accepting while there is no free file descriptor or too many clients are authenticating."""
_PEER_CREDENTIALS: Final = struct.Struct("iII")
"""The PID, user and group in `struct ucred`."""
_NO_EXTRA_INFO: Final[dict[str, Any]] = {}
"""Shared, because the base class would otherwise allocate a dictionary for each connection."""


class ByteSink(Protocol):
    """A `Socket` or an asyncio transport."""

    def write(self, data: bytes) -> None: ...


class SocketTransport(asyncio.Transport):
    """An asyncio transport for a reactor `Socket`."""

    __slots__ = ("socket",)

    def __init__(self, reactor: Reactor, sock: socket.socket, protocol: StreamProtocol, high_water_bytes: int) -> None:
        super().__init__(_NO_EXTRA_INFO)
        self.socket = Socket(reactor, sock, protocol, high_water_bytes)
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        protocol.connection_made(self)
        self.socket.update_interest()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the ``socket``, which is also the ``ssl_object`` if it is encrypted."""
        sock = self.socket.raw_socket
        if name == "socket" or (name == "ssl_object" and isinstance(sock, ssl.SSLSocket)):
            return sock
        return default

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self.socket.write(data if isinstance(data, bytes) else bytes(data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Send pieces of `bytes` without copying them all at once. See `Socket.write_pieces`."""
        self.socket.write_pieces(list_of_data)

    def is_closing(self) -> bool:
        return self.socket.is_closing

    def close(self) -> None:
        self.socket.close()

    def abort(self) -> None:
        self.socket.abort(None)

    def pause_reading(self) -> None:
        self.socket.is_paused = True
        self.socket.update_interest()

    def resume_reading(self) -> None:
        self.socket.is_paused = False
        self.socket.update_interest()

    def is_reading(self) -> bool:
        return not (self.socket.is_paused or self.socket.is_closing)

    def get_write_buffer_size(self) -> int:
        return self.socket.unsent_bytes

    def is_delivered(self) -> bool:
        """Return whether the peer has acknowledged all output (SIOCOUTQ in tcp(7)). The socket must be open."""
        unacknowledged = array("i", [0])
        fcntl.ioctl(self.socket.raw_socket, termios.TIOCOUTQ, unacknowledged)
        return not (self.socket.unsent_bytes or unacknowledged[0])

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high-water mark. ``low`` is ignored; see `Socket.high_water_bytes`."""
        if high is not None:
            self.socket.high_water_bytes = high

    def detach(self) -> socket.socket:
        """Return the socket without closing it or notifying the protocol."""
        self.socket.detach()
        return self.socket.raw_socket


class SocketListener:
    """Acceptor of connections on one or more listening sockets."""

    def __init__(
        self,
        reactor: Reactor,
        sockets: list[socket.socket],
        on_accept: Callable[[socket.socket], None],
        pending: PendingConnections | None = None,
    ) -> None:
        """Start accepting. ``pending`` holds the unauthenticated connections; ``on_accept`` must add to it."""
        self._pending_logins = pending
        self._log_limit = LogRateLimiter(lines=1)
        self._reactor = reactor
        self._sockets = {sock.fileno(): sock for sock in sockets}
        self._on_accept = on_accept
        for descriptor, sock in self._sockets.items():
            self._listen(descriptor, sock)

    @property
    def sockets(self) -> list[socket.socket]:
        return list(self._sockets.values())

    def close(self) -> None:
        for descriptor, sock in self._sockets.items():
            self._reactor.watch_descriptor(descriptor, 0, _noop_handler)
            sock.close()
        self._sockets.clear()

    def _listen(self, descriptor: int, sock: socket.socket) -> None:
        if descriptor in self._sockets:
            self._reactor.watch_descriptor(descriptor, IN, lambda mask: self._accept(descriptor, sock))

    def _accept(self, descriptor: int, sock: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH_SIZE):
            if self._pending_logins is not None and (delay_s := self._pending_logins.accept_delay_s()):
                self._pause(descriptor, sock, min(delay_s, ACCEPT_PAUSE_S))
                return
            try:
                accepted, _ = sock.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno not in OUT_OF_RESOURCES:
                    raise
                if self._pending_logins is None or not self._pending_logins.evict_one():
                    fix = "raise the limit of open files (ulimit -n)"
                    self._log_limit.write(log.error, "proxy.cannot_accept", error=str(error), fix=fix)
                    self._pause(descriptor, sock, ACCEPT_PAUSE_S)
                return
            accepted.setblocking(False)
            self._on_accept(accepted)

    def _pause(self, descriptor: int, sock: socket.socket, delay_s: float) -> None:
        self._reactor.watch_descriptor(descriptor, 0, _noop_handler)
        self._reactor.loop.call_later(delay_s, self._listen, descriptor, sock)


def _noop_handler(mask: int) -> None: ...


def connect_unix(path: str, pid: int, uid: int) -> socket.socket | None:
    """Connect to a Unix socket. Return None unless this process of this user listens, or if its backlog is full."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with suppress(OSError):
        sock.setblocking(False)
        sock.connect(path)  # succeeds or fails immediately; see unix(7)
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        if _PEER_CREDENTIALS.unpack(credentials)[:2] == (pid, uid):
            return sock
    sock.close()
    return None


async def connect(host: str, port: int) -> socket.socket:
    """Connect to the first address of the host that accepts. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    failure: OSError | None = None
    for family, address in await resolve(host, port):
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            await loop.sock_connect(sock, address)
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise failure or OSError(f"{host} has no address")
