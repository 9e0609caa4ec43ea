"""The network between simulated hosts: delay, loss, cuts in one direction, connections that outlive a short cut."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from holdfast.sim.loop import SimulatedLoop

RETRANSMISSION_MS = 200.0
"""What a lost packet costs on a connection (TCP's smallest retransmission time-out)."""

_MAX_DUPLICATE_DELAY_MS = 2000.0


class SimulatedNetwork:
    """Carries messages as TCP does: late, never lost while the connection lives, held back by a cut until it heals."""

    def __init__(self, loop: SimulatedLoop, rng: random.Random) -> None:
        self._loop = loop
        self._random = rng.random
        self._cut_links: dict[
            tuple[str, str], list[tuple[OrderedChannel | None, Callable[..., object], tuple[Any, ...]]]
        ] = {}
        self._cut_count = 0
        self._cut_ids: dict[tuple[str, str], int] = {}
        self.delay_ms = 0.4
        """Typical delay of a message, one way."""
        self.loss_rate = 0.0
        """Share of messages that must be sent again."""
        self.duplication_rate = 0.0
        """Share of requests that arrive twice: what is on the way, or a client's library, has sent them again."""
        self.on_change: list[Callable[[str, str], None]] = []
        """Called when a direction is cut or heals."""

    def is_cut(self, source: str, target: str) -> bool:
        """Whether nothing arrives in this direction."""
        return (source, target) in self._cut_links

    def is_partitioned(self, a: str, b: str) -> bool:
        """Whether a conversation between the two is impossible."""
        return (a, b) in self._cut_links or (b, a) in self._cut_links

    def sample_latency_ms(self) -> float:
        """How long the next message takes."""
        latency = self.delay_ms * (0.5 + self._random())
        if self.loss_rate and self._random() < self.loss_rate:
            latency += RETRANSMISSION_MS * (1 + self._random())
        return latency

    def send(self, source: str, target: str, callback: Callable[..., object], *args: object) -> None:
        """Call back at the target when the message arrives."""
        queued = self._cut_links.get((source, target))
        if queued is not None:
            queued.append((None, callback, args))
        else:
            self._loop.schedule(self.sample_latency_ms(), callback, *args)

    def request(self, source: str, target: str, callback: Callable[..., object], *args: object) -> None:
        """The same for what may be asked twice: the second time long after its sender has gone on, maybe."""
        self.send(source, target, callback, *args)
        if self.duplication_rate and self._random() < self.duplication_rate:
            self._loop.schedule(_MAX_DUPLICATE_DELAY_MS * self._random(), self.send, source, target, callback, *args)

    def queue_if_cut(self, channel: OrderedChannel, callback: Callable[..., object], args: tuple[Any, ...]) -> bool:
        """Keep a message of a connection back if its direction is cut."""
        queued = self._cut_links.get((channel.source, channel.target))
        if queued is None:
            return False
        queued.append((channel, callback, args))
        return True

    def cut(self, source: str, target: str) -> None:
        """Nothing arrives in this direction from now on."""
        if (source, target) not in self._cut_links:
            self._cut_links[source, target] = []
            self._cut_count += 1
            self._cut_ids[source, target] = self._cut_count
            self._notify_listeners(source, target)

    def get_cut_id(self, source: str, target: str) -> int | None:
        """Which cut it is, to tell later whether it is still the same; None if there is none."""
        return self._cut_ids.get((source, target))

    def heal(self, source: str, target: str) -> None:
        """What was held back arrives now, late."""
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

    def heal_all(self) -> None:
        """Mend every cut."""
        for source, target in list(self._cut_links):
            self.heal(source, target)

    def _notify_listeners(self, source: str, target: str) -> None:
        for listener in self.on_change:
            listener(source, target)


class OrderedChannel:
    """One direction of one connection: what is sent arrives in order."""

    __slots__ = ("_last_arrival_s", "_loop", "_network", "source", "target")

    def __init__(self, network: SimulatedNetwork, loop: SimulatedLoop, source: str, target: str) -> None:
        self._network = network
        self._loop = loop
        self.source = source
        self.target = target
        self._last_arrival_s = 0.0

    def send(self, callback: Callable[..., object], *args: object) -> None:
        """Call back at the target when the message arrives, after all that was sent before."""
        if self._network.queue_if_cut(self, callback, args):
            return
        now_s = self._loop.time()
        self._last_arrival_s = max(now_s + self._network.sample_latency_ms() / 1000, self._last_arrival_s)
        self._loop.schedule((self._last_arrival_s - now_s) * 1000, callback, *args)
