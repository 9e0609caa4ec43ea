"""Sockets without the event loop's price for each message: connections as transports, listening and connecting.

An event loop runs a callback of its own for each socket that can be read. On the path of every statement that costs
more than the statement does. Here sockets are served by a `Reactor`, and are read and written by plain system calls.
All else (timers, tasks, the store) stays with the event loop, and any event loop will do.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol

import structlog

from holdfast.proxy.net.reactor import IN, Reactor, Socket, StreamProtocol
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.sockets import resolve
from holdfast.system.unauthenticated import OUT_OF_RESOURCES, PendingConnections

log = structlog.get_logger(__name__)

ACCEPT_BATCH_SIZE: Final = 2
"""New connections that are taken at a time: logins cost more than statements."""
ACCEPT_PAUSE_S: Final = 0.05
"""Longest pause in accepting while there is no free file descriptor or too many clients are authenticating."""


class ByteSink(Protocol):
    """What bytes are sent to."""

    def write(self, data: bytes) -> None:
        """Send them, unless it is closing."""


class SocketTransport(asyncio.Transport):
    """A connected socket, as a transport (asyncio manual, "Transports and Protocols") of its protocol."""

    __slots__ = ("socket",)

    def __init__(self, reactor: Reactor, sock: socket.socket, protocol: StreamProtocol, high_water_bytes: int) -> None:
        super().__init__({"socket": sock, "ssl_object": sock if isinstance(sock, ssl.SSLSocket) else None})
        self.socket = Socket(reactor, sock, protocol, high_water_bytes)
        """Does the work, and can be used at first hand."""
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        protocol.connection_made(self)
        self.socket.update_interest()

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        """Send now what the socket takes, the rest as it takes it."""
        self.socket.write(data if isinstance(data, bytes) else bytes(data))

    def is_closing(self) -> bool:
        """Whether nothing more can be written."""
        return self.socket.is_closing

    def close(self) -> None:
        """Read no more; close once everything is sent."""
        self.socket.close()

    def abort(self) -> None:
        """Close at once."""
        self.socket.abort(None)

    def pause_reading(self) -> None:
        """Leave what comes in the socket."""
        self.socket.is_paused = True
        self.socket.update_interest()

    def resume_reading(self) -> None:
        """Read again."""
        self.socket.is_paused = False
        self.socket.update_interest()

    def is_reading(self) -> bool:
        """Whether what comes is read."""
        return not (self.socket.is_paused or self.socket.is_closing)

    def get_write_buffer_size(self) -> int:
        """Bytes that the socket has not taken yet."""
        return self.socket.unsent_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Beyond ``high`` the protocol is asked to pause, below a quarter of it to go on."""
        if high is not None:
            self.socket.high_water_bytes = high

    def detach(self) -> socket.socket:
        """Give the socket away, unread; the protocol is not told."""
        self.socket.detach()
        return self.socket.raw_socket


class SocketListener:
    """Accepts connections on one or more listening sockets."""

    def __init__(
        self,
        reactor: Reactor,
        sockets: list[socket.socket],
        on_accept: Callable[[socket.socket], None],
        pending: PendingConnections | None = None,
    ) -> None:
        """``pending`` holds the accepted connections that have not authenticated; ``accepted`` adds to it."""
        self._pending_logins = pending
        self._log_limit = LogRateLimiter(lines=1)
        self._reactor = reactor
        self._sockets = {sock.fileno(): sock for sock in sockets}
        self._on_accept = on_accept
        for descriptor, sock in self._sockets.items():
            self._listen(descriptor, sock)

    @property
    def sockets(self) -> list[socket.socket]:
        """Those that it listens on."""
        return list(self._sockets.values())

    def close(self) -> None:
        """Accept nobody any more. Idempotent."""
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


def _noop_handler(mask: int) -> None:
    """Whoever waits for nothing is never called."""


def connect_unix(path: str) -> socket.socket | None:
    """A connected socket to who listens at a path of this machine; None: nobody does, or too many wait already."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.connect(path)  # at once or not at all (unix(7))
    except OSError:
        sock.close()
        return None
    return sock


async def connect(host: str, port: int) -> socket.socket:
    """A connected socket to the first address of a host that answers; raises OSError."""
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
