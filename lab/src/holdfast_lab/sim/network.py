"""Simulated network with latency, packet loss, duplication and one-way partitions."""

import random
from collections.abc import Callable
from typing import Any

from holdfast_lab.sim.loop import SimulatedLoop

RETRANSMISSION_MS = 200.0
"""Delay caused by a lost packet: TCP's minimum retransmission timeout."""

_MAX_DUPLICATE_DELAY_MS = 2000.0


class SimulatedNetwork:
    """Network with TCP semantics: messages are delayed but not lost, and a partition queues them until it heals."""

    def __init__(self, loop: SimulatedLoop, rng: random.Random) -> None:
        self._loop = loop
        self._random = rng.random
        self._cut_links: dict[
            tuple[str, str], list[tuple[OrderedChannel | None, Callable[..., object], tuple[Any, ...]]]
        ] = {}
        self._cut_count = 0
        self._cut_ids: dict[tuple[str, str], int] = {}
        self.delay_ms = 0.4
        """Mean one-way latency."""
        self.loss_rate = 0.0
        """Fraction of messages that need a retransmission."""
        self.duplication_rate = 0.0
        """Fraction of requests that are delivered twice, as after a retry by a client library."""
        self.on_change: list[Callable[[str, str], None]] = []
        """Listeners called when a direction is cut or healed."""

    def is_partitioned(self, a: str, b: str) -> bool:
        """Return True if either direction is cut."""
        return (a, b) in self._cut_links or (b, a) in self._cut_links

    def sample_latency_ms(self) -> float:
        latency = self.delay_ms * (0.5 + self._random())
        if self.loss_rate and self._random() < self.loss_rate:
            latency += RETRANSMISSION_MS * (1 + self._random())
        return latency

    def send(self, source: str, target: str, callback: Callable[..., object], *args: object) -> None:
        """Run `callback` when the message arrives."""
        if (queued := self._cut_links.get((source, target))) is not None:
            queued.append((None, callback, args))
        else:
            self._loop.schedule(self.sample_latency_ms(), callback, *args)

    def request(self, source: str, target: str, callback: Callable[..., object], *args: object) -> None:
        """Send a message that may be delivered a second time, much later."""
        self.send(source, target, callback, *args)
        if self.duplication_rate and self._random() < self.duplication_rate:
            self._loop.schedule(_MAX_DUPLICATE_DELAY_MS * self._random(), self.send, source, target, callback, *args)

    def queue_if_cut(self, channel: OrderedChannel, callback: Callable[..., object], args: tuple[Any, ...]) -> bool:
        queued = self._cut_links.get((channel.source, channel.target))
        if queued is None:
            return False
        queued.append((channel, callback, args))
        return True

    def cut(self, source: str, target: str) -> None:
        if (source, target) not in self._cut_links:
            self._cut_links[source, target] = []
            self._cut_count += 1
            self._cut_ids[source, target] = self._cut_count
            self._notify_listeners(source, target)

    def get_cut_id(self, source: str, target: str) -> int | None:
        """Return a number that identifies the current cut of this direction, or None."""
        return self._cut_ids.get((source, target))

    def heal(self, source: str, target: str) -> None:
        """End a cut and deliver the queued messages."""
        queued = self._cut_links.pop((source, target), None)
        if queued is None:
            return
        del self._cut_ids[source, target]
        for channel, callback, args in queued:
            if channel is None:
                self._loop.schedule(self.sample_latency_ms(), callback, *args)
            else:
                channel.send(callback, *args)
        self._notify_listeners(source, target)

    def _notify_listeners(self, source: str, target: str) -> None:
        for listener in self.on_change:
            listener(source, target)


class OrderedChannel:
    """One direction of a connection, which delivers messages in order."""

    __slots__ = ("_last_arrival_s", "_loop", "_network", "source", "target")

    def __init__(self, network: SimulatedNetwork, loop: SimulatedLoop, source: str, target: str) -> None:
        self._network = network
        self._loop = loop
        self.source = source
        self.target = target
        self._last_arrival_s = 0.0

    def send(self, callback: Callable[..., object], *args: object) -> None:
        if self._network.queue_if_cut(self, callback, args):
            return
        now_s = self._loop.time()
        self._last_arrival_s = max(now_s + self._network.sample_latency_ms() / 1000, self._last_arrival_s)
        self._loop.schedule((self._last_arrival_s - now_s) * 1000, callback, *args)
