"""Simulated sockets beneath the proxy's real `Socket` class, and the trace of their messages."""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Protocol

from holdfast.core.pgwire import messages as m
from holdfast.proxy.net.reactor import IN, OUT, Socket
from holdfast.proxy.net.syscalls import READ_BYTES
from holdfast_lab.sim.loop import SimulatedLoop, resolve_future


class Peer(Protocol):
    """A client or a backend."""

    def receive(self, data: bytes) -> None:
        """Handle data from the proxy. Empty data means that the proxy has closed the connection."""

    def on_delivery(self) -> None:
        """Handle the arrival at the proxy of some of the peer's data."""


class Network:
    """A substitute for the `Reactor`. Events of one millisecond reach the proxy together, as from one epoll call."""

    def __init__(self, loop: SimulatedLoop, random: Random, *, is_traced: bool) -> None:
        self.loop = loop
        self.random = random
        self.links: list[Link] = []
        self.trace: list[str] | None = [] if is_traced else None
        self._events: dict[int, list[Callable[[], object]]] = {}
        self._ready: dict[Link, None] = {}

    @property
    def now_ms(self) -> int:
        return round(self.loop.time() * 1000)

    def log(self, actor: str, text: str) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.now_ms:7} {actor:12} {text}")

    def log_message(self, actor: str, verb: str, kind: int, body: bytes) -> None:
        if self.trace is None or (kind == m.PARAMETER_STATUS and body):  # Sync has the same type
            return
        text = "" if kind == m.ROW_DESCRIPTION else body[:260].decode("ascii", "replace")
        words = "".join(character if character.isprintable() else " " for character in text).split()
        self.log(actor, f"{verb} {chr(kind)} {' '.join(words)}"[: 260 if kind in (m.QUERY, m.ERROR) else 110])

    def schedule(self, delay_ms: int, callback: Callable[[], object]) -> None:
        due_ms = self.now_ms + delay_ms
        if due_ms not in self._events:
            self._events[due_ms] = []
            self.loop.call_at(due_ms / 1000, self._run_events, due_ms)
        self._events[due_ms].append(callback)

    def sleep(self, delay_ms: int) -> asyncio.Future[None]:
        future = self.loop.create_future()
        self.schedule(delay_ms, partial(resolve_future, future, None))
        return future

    def list_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task in self.loop._tasks if not task.done()]

    def open(self) -> None: ...

    def close(self) -> None: ...

    def watch_socket(self, descriptor: int, mask: int, sock: Socket) -> None:
        link = self.links[descriptor]
        link.mask = mask
        link.socket = sock
        if link.get_events():
            self.schedule(0, partial(self.mark_ready, link))

    def mark_ready(self, link: Link) -> None:
        self._ready[link] = None

    def _run_events(self, due_ms: int) -> None:
        for callback in self._events.pop(due_ms):
            callback()
        self._poll()

    def _poll(self) -> None:
        ready = self._ready
        self._ready = {}
        for link in ready:
            if link.socket is not None and (events := link.get_events()):
                link.socket.on_ready(events)
                if link.get_events():
                    self.mark_ready(link)
        if self._ready:
            self.loop.call_soon(self._poll)


class Link:
    """A connection between the proxy, for which it is a `socket.socket`, and a peer."""

    family = socket.AF_UNIX

    def __init__(self, network: Network, peer: Peer) -> None:
        self.peer = peer
        self.mask = 0
        self.socket: Socket | None = None
        self.is_closed = False
        """True if the proxy has closed its end."""
        self._network = network
        self._descriptor = len(network.links)
        self._in_transit: deque[bytes] = deque()
        self._last_arrival_ms = 0
        self._unread = b""
        self._has_ended = False
        self._is_cut = False
        self._stalled_until_ms = 0
        network.links.append(self)

    # The proxy's end

    def fileno(self) -> int:
        return self._descriptor

    def setsockopt(self, *arguments: Any) -> None: ...

    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", 10_000 + self._descriptor

    def close(self) -> None:
        self.is_closed = True
        self._network.schedule(1, partial(self.peer.receive, b""))

    def get_events(self) -> int:
        events = IN if self._unread or self._has_ended else 0
        if self.mask & OUT and self._network.now_ms >= self._stalled_until_ms:
            events |= OUT
        return events & self.mask

    def read(self) -> bytes:
        data = self._unread[:READ_BYTES]
        self._unread = self._unread[READ_BYTES:]
        return data

    def write(self, data: bytes) -> int:
        if self._stalled_until_ms and self._network.now_ms < self._stalled_until_ms:
            return 0
        if data and not self._is_cut:
            self._network.schedule(1, partial(self.peer.receive, bytes(data)))
        return len(data)

    # The peer's end

    def send(self, data: bytes, delay_ms: int = 0) -> None:
        """Send ``data``, or the end of the stream if it is empty, ``delay_ms`` after all earlier data."""
        if self._is_cut:
            return
        now_ms = self._network.now_ms
        self._last_arrival_ms = max(self._last_arrival_ms, now_ms + 1) + delay_ms
        self._in_transit.append(data)
        self._network.schedule(self._last_arrival_ms - now_ms, self._deliver)

    def send_fragmented(self, data: bytes) -> None:
        random = self._network.random
        cuts = sorted({random.randint(1, len(data)), random.randint(1, len(data)), max(1, len(data) - 6), len(data)})
        for start, end in zip([0, *cuts], cuts, strict=False):
            self.send(data[start:end], random.choice((0, 1, 1, 4)))

    def stall(self, duration_ms: int) -> None:
        """Accept no data for a time, as when the socket's buffers are full."""
        self._stalled_until_ms = self._network.now_ms + duration_ms
        self._network.schedule(duration_ms, partial(self._network.mark_ready, self))

    def cut(self, silence_ms: int = 0) -> None:
        """Lose the data on its way to the proxy, which sees the end of the stream after ``silence_ms``."""
        self._is_cut = True
        self._network.schedule(silence_ms, self._end)

    def _end(self) -> None:
        self._has_ended = True
        self._network.mark_ready(self)

    def _deliver(self) -> None:
        data = self._in_transit.popleft()
        if self._is_cut or self._has_ended:
            return
        if not data:
            self._end()
            return
        self._unread += data
        self._network.mark_ready(self)
        self.peer.on_delivery()
