"""The epoll reactor and the non-blocking socket through which all proxied traffic passes.

All sockets share one epoll instance. A `ReactorHost` event loop waits on it directly and runs an iteration only when it
has work of its own. Any other event loop watches it as one descriptor.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, runtime_checkable

from holdfast.proxy.net import syscalls

MAX_POLL_ROUNDS: Final = 8
"""Polls per iteration of an event loop that is not a `ReactorHost`. Repeating saves most iterations under load."""

TLS_RECORD_BYTES: Final = 16 * 1024
"""Maximum record size (RFC 8446, 5.1). Reading whole records leaves no data in OpenSSL, where epoll cannot see it."""

_tls_buffer = bytearray(TLS_RECORD_BYTES)

IN: Final = select.EPOLLIN
OUT: Final = select.EPOLLOUT

# Not annotated, because these are C constants in compiled builds.
_IN = select.EPOLLIN
_OUT = select.EPOLLOUT
_BROKEN = select.EPOLLERR | select.EPOLLHUP
_EDGE = select.EPOLLET | select.EPOLLRDHUP
"""Edge triggering (epoll(7)) saves the kernel a check per socket. EPOLLRDHUP reports an EOF that arrives with data."""

ReadyHandler = Callable[[int], None]
"""Callback that receives an epoll event mask."""


class StreamProtocol(Protocol):
    """The methods of `asyncio.Protocol` that a `Socket` calls."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...

    def data_received(self, data: bytes) -> None: ...

    def eof_received(self) -> bool | None: ...

    def connection_lost(self, exc: Exception | None) -> None: ...

    def pause_writing(self) -> None: ...

    def resume_writing(self) -> None: ...


def discard_data(data: bytes) -> None:
    """Ignore the data of a `Socket`, or stand for a ``data_callback`` that its ``data_handler`` replaces."""


class DataHandler:
    """Receiver of socket data that compiled builds call as a C function, which is faster than a Python callback."""

    __slots__ = ()

    def on_data(self, sock: Socket, data: bytes) -> None:
        """Process the bytes that have arrived on ``sock``."""


@runtime_checkable
class ReactorHost(Protocol):
    """An event loop that serves sockets while it waits."""

    def attach_reactor(self, reactor: Reactor) -> bool:
        """Start serving the reactor's sockets. Return False if another reactor is attached."""

    def detach_reactor(self, reactor: Reactor) -> bool:
        """Stop serving the reactor's sockets. Return False if it was not attached."""


class Reactor:
    """Dispatcher of epoll events. It belongs to one event loop and must be used only in that loop's thread."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._epoll = select.epoll()
        self._epoll_descriptor = self._epoll.fileno()
        self._handlers: dict[int, ReadyHandler] = {}
        self._sockets: list[Socket | None] = []  # by descriptor
        self.must_return = False
        """Flag that makes `run_for` return after the current batch of events."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            raise RuntimeError("open the reactor first")
        return self._loop

    def fileno(self) -> int:
        return self._epoll.fileno()

    def open(self) -> None:
        """Attach to the running event loop."""
        self._loop = asyncio.get_running_loop()
        if not (isinstance(self._loop, ReactorHost) and self._loop.attach_reactor(self)):
            self._loop.add_reader(self._epoll.fileno(), self._on_epoll_readable)

    def close(self) -> None:
        if not self._epoll.closed:
            if self._loop is not None and not (isinstance(self._loop, ReactorHost) and self._loop.detach_reactor(self)):
                self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll_descriptor = -1
            self._handlers.clear()
            self._sockets.clear()

    def watch_descriptor(self, descriptor: int, mask: int, handler: ReadyHandler) -> None:
        """Call ``handler`` whenever the descriptor is ready for ``mask``. A mask of 0 unregisters it."""
        is_registered = self._handlers.pop(descriptor, None) is not None
        if self._update_epoll(descriptor, mask, is_registered=is_registered):
            self._handlers[descriptor] = handler

    def watch_socket(self, descriptor: int, mask: int, sock: Socket) -> None:
        """Register like `watch_descriptor`, with `Socket.on_ready` as the handler."""
        sockets = self._sockets
        if descriptor >= len(sockets):
            sockets.extend([None] * (descriptor + 1 - len(sockets)))
        is_registered = sockets[descriptor] is not None
        sockets[descriptor] = None
        if self._update_epoll(descriptor, mask, is_registered=is_registered):
            sockets[descriptor] = sock

    def _update_epoll(self, descriptor: int, mask: int, *, is_registered: bool) -> bool:
        """Update the kernel's interest list. Return whether the descriptor is now registered."""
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
        """Wait up to ``timeout_s`` (-1 for no limit), dispatch the ready events, and return their number."""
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
            if served < count:  # an exception aborts only this connection; the event loop reports it
                if sock is not None:
                    sock.abort(None)
                self._rearm_unserved(served + 1, count)
        return count

    def _rearm_unserved(self, index: int, count: int) -> None:
        """Rearm the sockets whose edge-triggered events an exception left undelivered."""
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
        """Dispatch events for ``timeout_s`` (-1 for no limit) or until ``must_return`` is set."""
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
    """A connected non-blocking socket with a write buffer. An `ssl.SSLSocket` must have completed its handshake."""

    __slots__ = (
        "_descriptor",
        "_edge_flags",
        "_input_mask",
        "_is_write_buffer_full",
        "_mask",
        "_protocol",
        "_queued",
        "_reactor",
        "_tls",
        "_unread",
        "_unsent",
        "_write_error",
        "data_callback",
        "data_handler",
        "high_water_bytes",
        "is_closing",
        "is_paused",
        "raw_socket",
    )

    def __init__(self, reactor: Reactor, sock: socket.socket, protocol: StreamProtocol, high_water_bytes: int) -> None:
        self.data_callback: Callable[[bytes], None] = protocol.data_received
        """Receiver of data if ``data_handler`` is None."""
        self.data_handler: DataHandler | None = None
        self.raw_socket = sock
        self.high_water_bytes = high_water_bytes
        """Buffer size above which the protocol's writing is paused. It resumes at a quarter of this."""
        self.is_closing = False
        self.is_paused = False
        self._reactor = reactor
        # Calling OpenSSL directly halves the cost of SSLSocket's methods.
        self._tls: Any = getattr(sock, "_sslobj", sock) if isinstance(sock, ssl.SSLSocket) else None
        self._edge_flags = _EDGE if self._tls is None else 0  # OpenSSL may leave data unread
        self._descriptor = sock.fileno()
        self._protocol = protocol
        self._unsent = bytearray()
        self._queued: deque[bytes] | None = None  # follows `_unsent`, which then is not empty
        self._unread = b""
        self._mask = 0
        self._input_mask = _IN
        self._is_write_buffer_full = False
        self._write_error: OSError | None = None

    @property
    def unsent_bytes(self) -> int:
        return len(self._unsent)

    def write(self, data: bytes) -> None:
        """Send what the socket accepts now, and buffer the rest."""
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
        elif self._queued:
            self._queued.append(data)
            return
        self._unsent += data
        self._await_space()

    def write_pieces(self, pieces: Iterable[bytes]) -> None:
        """Send one piece for each event, so that the amount delays no other socket even if the peer is fast."""
        if self.is_closing:
            return
        self._queued = self._queued or deque()
        self._queued.extend(filter(None, pieces))
        if self._queued and not self._unsent:
            self._unsent += self._queued.popleft()
        self._await_space()

    def _await_space(self) -> None:
        self.update_interest()
        if not self._is_write_buffer_full and (self._queued or len(self._unsent) > self.high_water_bytes):
            self._is_write_buffer_full = True
            self._protocol.pause_writing()

    def unread(self, data: bytes) -> None:
        """Deliver ``data`` again in the next turn of the event loop, even if reading is paused, before other input."""
        if not self._unread:
            self._reactor.loop.call_soon(self._deliver_unread)
        self._unread = data + self._unread
        self.update_interest()

    def _deliver_unread(self) -> None:
        data = self._unread
        self._unread = b""
        if self.is_closing:
            return
        self.update_interest()
        try:
            if self.data_handler is not None:
                self.data_handler.on_data(self, data)
            else:
                self.data_callback(data)
        except Exception:
            self.abort(None)  # as in `Reactor.dispatch_ready`
            raise

    def watch_for_reset(self) -> None:
        """After the end of the input, close the socket as soon as the peer rejects output."""
        self._input_mask = _BROKEN
        self.update_interest()

    def update_interest(self) -> None:
        """Register for the events that the current state requires."""
        mask = 0
        if self._descriptor >= 0:
            if not (self.is_paused or self.is_closing or self._unread):
                mask = self._input_mask
            if self._unsent:
                mask |= _OUT
        self._set_event_mask(mask)

    def _set_event_mask(self, mask: int) -> None:
        if mask != self._mask:
            self._mask = mask
            self._reactor.watch_socket(self._descriptor, mask | self._edge_flags if mask else 0, self)

    def rearm(self) -> None:
        """Make edge-triggered epoll report the socket again if it is still ready."""
        if self._mask:
            self._reactor.watch_socket(self._descriptor, self._mask | self._edge_flags, self)

    def on_ready(self, mask: int) -> None:
        if mask != _IN:
            if mask & self._input_mask & _BROKEN:
                self.abort(None)
                return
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
            self._input_mask = 0
            if self._protocol.eof_received():
                self.update_interest()
            else:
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
        if self._queued:
            if not self._unsent:
                self._unsent += self._queued.popleft()
                self.rearm()
            return
        if not self._unsent:
            if self.is_closing:
                self._finish_close(None)
                return
            self.update_interest()
        if self._is_write_buffer_full and len(self._unsent) <= self.high_water_bytes // 4:
            self._is_write_buffer_full = False
            self._protocol.resume_writing()

    def _fail(self, sent: int) -> None:
        """Abort after a negative result from `_encrypt` or `syscalls.send`."""
        self.abort(self._write_error or OSError(-sent, os.strerror(-sent)))

    def _decrypt(self) -> bytes | OSError | None:
        """Read one TLS record, with the return convention of `syscalls.receive`."""
        try:
            return syscalls.copy_prefix(_tls_buffer, self._tls.read(TLS_RECORD_BYTES, _tls_buffer))
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return None
        except (ssl.SSLEOFError, BrokenPipeError, ConnectionResetError):
            # The peer closed without close_notify. Newer Python releases report this as the failure of OpenSSL's
            # alert, or as the reset that an unread session ticket causes.
            return b""
        except OSError as error:
            return error

    def _encrypt(self, data: bytes | bytearray) -> int:
        """Write with the return convention of `syscalls.send`. The next call must begin with the unsent bytes."""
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

    def close(self) -> None:
        """Stop reading, and close when the write buffer is empty."""
        if self.is_closing:
            return
        self.is_closing = True
        if self._unsent:
            self.update_interest()
        else:
            self._finish_close(None)

    def abort(self, error: OSError | None) -> None:
        if self._descriptor < 0:
            return
        self.is_closing = True
        self._unsent.clear()
        self._queued = None
        self._finish_close(error)

    def detach(self) -> None:
        """Stop using the socket without closing it or notifying the protocol."""
        self.is_closing = True
        self._set_event_mask(0)
        self._descriptor = -1

    def _finish_close(self, error: OSError | None) -> None:
        """Close the socket and schedule ``connection_lost``, as asyncio transports do."""
        self._set_event_mask(0)
        self._descriptor = -1
        if self._tls is not None and error is None:
            with contextlib.suppress(OSError, ValueError):  # send close_notify without waiting for the reply
                self.raw_socket.unwrap()  # type: ignore[attr-defined]
        self._tls = None  # free the TLS buffers without waiting for the garbage collector
        self.raw_socket.close()
        self._reactor.loop.call_soon(self._protocol.connection_lost, error)
