"""The turn of a proxy's sockets, and one socket's reading and writing: what every statement passes through.

All sockets of a proxy wait in one epoll instance. In an event loop that is a `ReactorHost` it is what the loop itself waits
for, and sockets are served while the loop waits: it has a turn only when it has something of its own to do. In any
other event loop the instance is one descriptor, and a single turn serves all sockets that are ready.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol, runtime_checkable

from holdfast.proxy.net import syscalls

MAX_POLL_ROUNDS: Final = 8
"""So often the sockets are asked again before a foreign loop has its turn: that spares most of them under load."""

TLS_RECORD_BYTES: Final = 16 * 1024
"""A record holds no more (RFC 8446, 5.1), and nothing of the next one is read: what epoll says stays true."""

_tls_buffer = bytearray(TLS_RECORD_BYTES)

IN: Final = select.EPOLLIN
OUT: Final = select.EPOLLOUT
BROKEN: Final = select.EPOLLERR | select.EPOLLHUP

# Constants of C where this is compiled, so without annotations.
_IN = select.EPOLLIN
_OUT = select.EPOLLOUT
_BROKEN = select.EPOLLERR | select.EPOLLHUP
_EDGE = select.EPOLLET | select.EPOLLRDHUP
"""Told once of what has come, not until it is read (epoll(7)): that spares the kernel a look at every socket. And told
of the end, which may have come with the last bytes."""

ReadyHandler = Callable[[int], None]
"""Told what its socket is ready for."""


class StreamProtocol(Protocol):
    """What a stream needs of its `asyncio.Protocol`."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """It is connected."""

    def data_received(self, data: bytes) -> None:
        """Bytes came."""

    def connection_lost(self, exc: Exception | None) -> None:
        """It is over."""

    def pause_writing(self) -> None:
        """The other side reads slowly."""

    def resume_writing(self) -> None:
        """It has caught up."""


class DataHandler:
    """Who hears what comes on a wire, of whichever side: for those that every statement meets.

    What `reactor.pxd` declares as a function of C is called without the price of a method of Python.
    """

    __slots__ = ()

    def on_data(self, sock: Socket, data: bytes) -> None:
        """Bytes came on this wire."""
        raise NotImplementedError


@runtime_checkable
class ReactorHost(Protocol):
    """An event loop that serves sockets while it waits."""

    def attach_reactor(self, reactor: Reactor) -> bool:
        """Serve its sockets from now on; False: there is another one already."""

    def detach_reactor(self, reactor: Reactor) -> bool:
        """Serve it no more; False: it was not served."""


class Reactor:
    """Calls whoever waits for a socket, once it is open. Belongs to one event loop, and is used in its thread only."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._epoll = select.epoll()
        self._epoll_descriptor = self._epoll.fileno()
        self._handlers: dict[int, ReadyHandler] = {}
        self._sockets: list[Socket | None] = []  # by descriptor
        self.must_return = False
        """The event loop has something to do: `serve` ends with the next that is ready."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop that it belongs to; raises RuntimeError before `open`."""
        if self._loop is None:
            raise RuntimeError("open the reactor first")
        return self._loop

    def fileno(self) -> int:
        """The descriptor that the event loop waits for."""
        return self._epoll.fileno()

    def open(self) -> None:
        """Join the running event loop."""
        self._loop = asyncio.get_running_loop()
        if not (isinstance(self._loop, ReactorHost) and self._loop.attach_reactor(self)):
            self._loop.add_reader(self._epoll.fileno(), self._on_epoll_readable)

    def close(self) -> None:
        """Call nobody any more. Idempotent."""
        if not self._epoll.closed:
            if self._loop is not None and not (isinstance(self._loop, ReactorHost) and self._loop.detach_reactor(self)):
                self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll_descriptor = -1
            self._handlers.clear()
            self._sockets.clear()

    def watch_descriptor(self, descriptor: int, mask: int, handler: ReadyHandler) -> None:
        """Call ``handler`` whenever the descriptor is ready for ``mask``; 0 ends that."""
        is_registered = self._handlers.pop(descriptor, None) is not None
        if self._update_epoll(descriptor, mask, is_registered=is_registered):
            self._handlers[descriptor] = handler

    def watch_socket(self, descriptor: int, mask: int, sock: Socket) -> None:
        """The same for a wire, which is told by its ``ready``."""
        sockets = self._sockets
        if descriptor >= len(sockets):
            sockets.extend([None] * (descriptor + 1 - len(sockets)))
        is_registered, sockets[descriptor] = sockets[descriptor] is not None, None
        if self._update_epoll(descriptor, mask, is_registered=is_registered):
            sockets[descriptor] = sock

    def _update_epoll(self, descriptor: int, mask: int, *, is_registered: bool) -> bool:
        """Make it known to the kernel; whether the descriptor is waited for now."""
        if self._epoll.closed:
            return False
        if not mask:
            if is_registered:
                self._epoll.unregister(descriptor)
        elif is_registered:
            self._epoll.modify(descriptor, mask)
        else:
            self._epoll.register(descriptor, mask)
        return mask != 0

    def dispatch_ready(self, timeout_s: float) -> int:
        """Call the handlers of all that is ready, or is within that time (-1: whenever it is); returns how many."""
        sockets = self._sockets
        count = syscalls.wait(self._epoll, self._epoll_descriptor, timeout_s)
        served = 0
        sock = None
        try:
            for index in range(count):
                descriptor, mask = syscalls.get_ready_event(index)
                sock = sockets[descriptor] if descriptor < len(sockets) else None
                if sock is not None:
                    sock.on_ready(mask)
                else:
                    self._call_handler(descriptor, mask)
                served += 1
        finally:
            if served < count:  # a fault costs this connection and no other; the event loop tells of it
                if sock is not None:
                    sock.abort(None)
                self._rearm_unserved(served + 1, count)
        return count

    def _rearm_unserved(self, index: int, count: int) -> None:
        """Of those that were ready and have not been served."""
        while index < count:
            descriptor = syscalls.get_ready_event(index)[0]
            sock = self._sockets[descriptor] if descriptor < len(self._sockets) else None
            if sock is not None:
                sock.rearm()
            index += 1

    def _call_handler(self, descriptor: int, mask: int) -> None:
        handler = self._handlers.get(descriptor)  # an earlier one may have closed it
        if handler is not None:
            handler(mask)

    def run_for(self, timeout_s: float) -> None:
        """Serve all that is ready, for that time (-1: for ever) or until it ``must_return``."""
        self.must_return = False
        until_s = syscalls.monotonic() + timeout_s if timeout_s > 0 else 0.0
        while True:
            self.dispatch_ready(timeout_s)
            if self.must_return or not timeout_s:
                return
            if until_s:
                timeout_s = until_s - syscalls.monotonic()
                if timeout_s <= 0:
                    return

    def _on_epoll_readable(self) -> None:
        for _ in range(MAX_POLL_ROUNDS):
            if not self.dispatch_ready(0) or self._epoll.closed:
                return


class Socket:
    """A connected socket that does not block: what comes is handed to ``received``, what is written is sent.

    OpenSSL reads and writes the socket itself if it is one of TLS (its handshake is over).
    """

    def __init__(self, reactor: Reactor, sock: socket.socket, protocol: StreamProtocol, high_water_bytes: int) -> None:
        self.data_callback: Callable[[bytes], None] = protocol.data_received
        """Who is told what came, unless there is a ``hearer``."""
        self.data_handler: DataHandler | None = None
        self.raw_socket = sock
        self.high_water_bytes = high_water_bytes
        """Beyond so many unsent bytes the protocol is asked to pause, below a quarter of it to go on."""
        self.is_closing = False
        """Nothing more can be written."""
        self.is_paused = False
        self._reactor = reactor
        # What an SSLSocket itself reads and writes with: its own methods would cost as much again.
        self._tls: Any = getattr(sock, "_sslobj", sock) if isinstance(sock, ssl.SSLSocket) else None
        self._edge_flags = _EDGE if self._tls is None else 0  # OpenSSL may leave part of what has come
        self._descriptor = sock.fileno()
        self._protocol = protocol
        self._unsent = bytearray()
        self._mask = 0
        self._is_write_buffer_full = False
        self._write_error: OSError | None = None

    @property
    def unsent_bytes(self) -> int:
        """What the socket has not taken yet."""
        return len(self._unsent)

    def write(self, data: bytes) -> None:
        """Send now what the socket takes, the rest as it takes it."""
        if self.is_closing:
            return
        if not self._unsent:
            sent = syscalls.send(self._descriptor, data) if self._tls is None else self._encrypt(data)
            if sent == len(data):
                return
            if sent < 0:
                self._fail(sent)
                return
            data = data[sent:]
        self._unsent += data
        self.update_interest()
        if not self._is_write_buffer_full and len(self._unsent) > self.high_water_bytes:
            self._is_write_buffer_full = True
            self._protocol.pause_writing()

    def update_interest(self) -> None:
        """Wait for what is wanted now."""
        mask = 0
        if self._descriptor >= 0:
            if not (self.is_paused or self.is_closing):
                mask = _IN
            if self._unsent:
                mask |= _OUT
        self._set_event_mask(mask)

    def _set_event_mask(self, mask: int) -> None:
        if mask != self._mask:
            self._mask = mask
            self._reactor.watch_socket(self._descriptor, mask | self._edge_flags if mask else 0, self)

    def rearm(self) -> None:
        """There may be more of what the socket was ready for: be told once more."""
        if self._mask:
            self._reactor.watch_socket(self._descriptor, self._mask | self._edge_flags, self)

    def on_ready(self, mask: int) -> None:
        """The socket is ready for this."""
        if mask != _IN:
            if mask & _OUT or (mask & _BROKEN and not self._mask & _IN):
                self._flush()
            if not mask & ~_OUT:
                return
        if not self._mask & _IN:
            return
        data = syscalls.receive(self._descriptor) if self._tls is None else self._decrypt()
        if not isinstance(data, bytes):
            if data is not None:
                self.abort(data)
        elif not data:
            self.close()
        else:
            if self._edge_flags and (mask != _IN or len(data) == syscalls.READ_BYTES):
                self.rearm()
            if self.data_handler is not None:
                self.data_handler.on_data(self, data)
            else:
                self.data_callback(data)

    def _flush(self) -> None:
        sent = syscalls.send(self._descriptor, self._unsent) if self._tls is None else self._encrypt(self._unsent)
        if sent < 0:
            self._fail(sent)
            return
        del self._unsent[:sent]
        if not self._unsent:
            if self.is_closing:
                self._finish_close(None)
                return
            self.update_interest()
        if self._is_write_buffer_full and len(self._unsent) <= self.high_water_bytes // 4:
            self._is_write_buffer_full = False
            self._protocol.resume_writing()

    def _fail(self, sent: int) -> None:
        """Close for what `_encrypt` or `syscalls.send` returned."""
        self.abort(self._write_error or OSError(-sent, os.strerror(-sent)))

    # TLS

    def _decrypt(self) -> bytes | OSError | None:
        """As `syscalls.receive`."""
        try:
            return syscalls.copy_prefix(_tls_buffer, self._tls.read(TLS_RECORD_BYTES, _tls_buffer))
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return None
        except ssl.SSLEOFError:  # it went without a goodbye
            return b""
        except OSError as error:
            return error

    def _encrypt(self, data: bytes | bytearray) -> int:
        """As `syscalls.send`; what was not taken must be offered again, with as much or more behind it."""
        sent = 0
        try:
            sent = self._tls.write(data)
            while sent < len(data):  # a record at a time
                with memoryview(data) as view, view[sent:] as rest:
                    sent += self._tls.write(rest)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            pass
        except OSError as error:
            self._write_error = error
            return -1
        return sent

    # the end

    def close(self) -> None:
        """Read no more; close once everything is sent."""
        if self.is_closing:
            return
        self.is_closing = True
        if self._unsent:
            self.update_interest()
        else:
            self._finish_close(None)

    def abort(self, error: OSError | None) -> None:
        """Close at once."""
        if self._descriptor < 0:
            return
        self.is_closing = True
        self._unsent.clear()
        self._finish_close(error)

    def detach(self) -> None:
        """The socket is another's from now on; the protocol is not told."""
        self.is_closing = True
        self._set_event_mask(0)
        self._descriptor = -1

    def _finish_close(self, error: OSError | None) -> None:
        """The socket is closed now; the protocol is told in a turn of its own, as by any transport."""
        self._set_event_mask(0)
        self._descriptor = -1
        if self._tls is not None and error is None:
            with contextlib.suppress(OSError, ValueError):  # it says goodbye, and does not wait for the answer
                self.raw_socket.unwrap()  # type: ignore[attr-defined]
        self._tls = None  # it goes now, with its buffers: the rest of a session may wait for the garbage collector
        self.raw_socket.close()
        self._reactor.loop.call_soon(self._protocol.connection_lost, error)
