"""Simulated DCS: the in-memory DCS behind a network that can delay, partition and lose responses."""

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.core.model.lease import LeaseRecord
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.interface import DcsEntry, DcsLease, DcsSnapshot, WatchConnected, WatchDisconnected, WatchEvent
from holdfast_lab.memory_dcs import DcsBackup, MemoryBackend, MemoryDcs
from holdfast_lab.sim.invariants import InvariantChecker
from holdfast_lab.sim.loop import SimulatedLoop, reject_future, resolve_future, wait_with_timeout
from holdfast_lab.sim.network import OrderedChannel, SimulatedNetwork

DCS_HOST = "dcs"
_LEASE_CHECK_MS = 1000.0
_LATE_WRITE_DELAY_MS = (200.0, 4000.0)


def run_sync[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of the in-memory DCS, which never blocks unless a fault is injected into it."""
    while True:
        try:
            coroutine.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result


class SimulatedDcsServer:
    """Server side of the DCS: its data, watches and active faults."""

    def __init__(
        self,
        cluster: str,
        timeouts: Timeouts,
        loop: SimulatedLoop,
        network: SimulatedNetwork,
        rng: random.Random,
        checks: InvariantChecker,
    ) -> None:
        self.loop = loop
        self.network = network
        self.random = rng
        self.checks = checks
        self.keys = DcsKeys(cluster)
        self.timeouts = timeouts
        self.backend = MemoryBackend(clock=loop.time)
        self.inner = MemoryDcs(cluster, self.backend, timeouts)
        self.refuses_connections = False
        self.is_unresponsive = False
        """True during loss of quorum: requests time out, and some writes take effect afterwards."""
        self.response_loss_rate = 0.0
        """Fraction of responses that are lost after the request took effect."""
        self.late_write_rate = 0.0
        """Fraction of writes that take effect after a delay, possibly after the client has timed out."""
        self.on_cluster_state_change: list[Callable[[ClusterState], None]] = []
        self._watches: list[SimulatedWatch] = []
        self._backups: list[tuple[float, DcsBackup]] = []
        self._published_revision = 0
        self._deferred_writes: list[Callable[[], object]] = []
        network.on_change.append(self._on_network_change)
        loop.schedule(_LEASE_CHECK_MS, self._expire_leases)

    @property
    def available(self) -> bool:
        return not self.refuses_connections and not self.is_unresponsive

    def set_available(self, *, refuses: bool = False, unresponsive: bool = False) -> None:
        self.refuses_connections = refuses
        self.is_unresponsive = unresponsive
        if self.available:
            deferred = self._deferred_writes
            self._deferred_writes = []
            for operation in deferred:
                if self.random.random() < 0.3:
                    self.apply_late(operation)
        for watch in list(self._watches):
            self._update_watch_link(watch)

    def back_up(self) -> None:
        self._backups.append((self.loop.time(), self.backend.backup()))

    def restore(self) -> None:
        """Restore the latest backup, if any."""
        if self._backups:
            self.backend.restore(self._backups[-1][1])
            self.checks.on_dcs_restored(self.read_cluster_state())
            for watch in self._watches:
                watch.on_restored()
            self._publish()

    def read_cluster_state(self) -> ClusterState | None:
        entry = run_sync(self.inner.get(self.keys.cluster_state))
        return None if entry is None else ClusterState.from_json(entry.value)

    def read_policy(self) -> Policy:
        entry = run_sync(self.inner.get(self.keys.policy))
        return DEFAULT_POLICY if entry is None else Policy.from_json(entry.value)

    def has_address(self, node: str) -> bool:
        return run_sync(self.inner.get(self.keys.address(node))) is not None

    def read_lease(self) -> LeaseRecord | None:
        entry = run_sync(self.inner.get(self.keys.lease))
        return None if entry is None else LeaseRecord.from_json(entry.value)

    def apply[T](self, operation: Callable[[], T]) -> T:
        """Apply an operation and notify the watches."""
        result = operation()
        if self.backend.revision != self._published_revision:
            self._publish()
        return result

    def apply_late(self, operation: Callable[[], object]) -> None:
        """Apply a delayed operation, ignoring it if its lease has expired."""
        with contextlib.suppress(DcsUnavailableError):
            self.apply(operation)

    def on_key_written(self, key: str, value: bytes, sent_s: float) -> None:
        """Notify the invariant checker of a write that was sent at `sent_s`."""
        if key == self.keys.cluster_state:
            cluster_state = ClusterState.from_json(value)
            self.checks.on_cluster_state_changed(cluster_state, sent_s)
            for listener in self.on_cluster_state_change:
                listener(cluster_state)
        elif key.startswith(self.keys.all_participants):
            epoch, _, node = key.removeprefix(self.keys.all_participants).partition("/")
            self.checks.on_election_joined(node, int(epoch))

    def defer_write(self, operation: Callable[[], object]) -> None:
        self._deferred_writes.append(operation)

    def _expire_leases(self) -> None:
        if self.available:
            self.backend.expire_leases()
            if self.backend.revision != self._published_revision:
                self._publish()
        self.loop.schedule(_LEASE_CHECK_MS, self._expire_leases)

    def _publish(self) -> None:
        self._published_revision = self.backend.revision
        for watch in self._watches:
            if watch.is_open:
                for change in watch.poll_changes():
                    watch.channel.send(watch.deliver, change)

    def add_watch(self, watch: SimulatedWatch) -> None:
        self._watches.append(watch)
        self._update_watch_link(watch)

    def remove_watch(self, watch: SimulatedWatch) -> None:
        if watch in self._watches:
            self._watches.remove(watch)

    def _on_network_change(self, source: str, target: str) -> None:
        if DCS_HOST in (source, target):
            for watch in list(self._watches):
                if watch.host in (source, target):
                    self._update_watch_link(watch)

    def _update_watch_link(self, watch: SimulatedWatch) -> None:
        reachable = self.available and not self.network.is_partitioned(watch.host, DCS_HOST)
        if not reachable and watch.is_unreachable:
            return  # keep the timeout that is already running
        watch.is_unreachable = not reachable
        watch.link_generation += 1
        if reachable:
            self.network.send(watch.host, DCS_HOST, self._on_watch_connected, watch)
        else:
            self.loop.schedule(self.timeouts.dcs_watch_timeout_ms, self._on_watch_timeout, watch, watch.link_generation)

    def _on_watch_connected(self, watch: SimulatedWatch) -> None:
        if not self.available or self.network.is_partitioned(watch.host, DCS_HOST) or watch not in self._watches:
            return
        if not watch.is_open:
            watch.is_open = True
            for change in watch.poll_changes():
                watch.channel.send(watch.deliver, change)
        elif watch.is_stale:
            watch.channel.send(watch.deliver, WatchConnected(self.backend.revision))
        watch.is_stale = False

    def _on_watch_timeout(self, watch: SimulatedWatch, link_generation: int) -> None:
        if watch.link_generation == link_generation and not watch.is_stale:
            watch.is_stale = True
            watch.deliver(WatchDisconnected("the DCS is not responding"))


class SimulatedWatch:
    """A client's watch on a key prefix."""

    def __init__(self, host: str, service: SimulatedDcsServer, prefix: str, end: str | None) -> None:
        self.host = host
        self.channel = OrderedChannel(service.network, service.loop, DCS_HOST, host)
        self.is_open = False
        self.is_stale = False
        self.is_unreachable = False
        self.link_generation = 0
        self.received: deque[WatchEvent] = deque()
        self.waiter: asyncio.Future[None] | None = None
        self._generator = service.inner.watch(prefix, end)
        self._step: Any = None
        self._service = service
        self._seen_revision = -1

    def poll_changes(self) -> Iterator[WatchEvent]:
        """Yield pending changes by driving the in-memory watch generator until it blocks."""
        if self._step is not None and self._seen_revision == self._service.backend.revision:
            return  # no change since the generator blocked
        while True:
            step: Any = self._step if self._step is not None else self._generator.__anext__()
            self._step = None
            try:
                step.send(None)
            except StopIteration as stop:
                yield stop.value
                continue
            self._step = step
            self._seen_revision = self._service.backend.revision
            return

    def on_restored(self) -> None:
        """Force the next poll, since a restore may return to the revision that was last seen."""
        self._seen_revision = -1

    def deliver(self, change: WatchEvent) -> None:
        self.received.append(change)
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


class SimulatedDcsClient:
    """`Dcs` implementation for one simulated process."""

    def __init__(self, host: str, service: SimulatedDcsServer) -> None:
        self._host = host
        self._service = service
        self._inner = service.inner
        self._timeout_s = service.timeouts.dcs_request_timeout_ms / 1000
        self._watches: list[SimulatedWatch] = []
        self.clock = HybridClock(lambda: int(service.loop.time() * 1_000_000))

    async def _call[T](self, operation: Callable[[], T], *, is_write: bool = False) -> T:
        service = self._service
        future: asyncio.Future[T] = service.loop.create_future()
        service.network.request(self._host, DCS_HOST, self._on_request, operation, future, is_write)
        try:
            return await wait_with_timeout(future, self._timeout_s)
        except TimeoutError:
            raise DcsUnavailableError("the DCS is not responding") from None

    def _on_request[T](self, operation: Callable[[], T], future: asyncio.Future[T], is_write: bool) -> None:
        service = self._service
        if service.refuses_connections:
            service.network.send(
                DCS_HOST, self._host, reject_future, future, DcsUnavailableError("the DCS refuses connections")
            )
            return
        if service.is_unresponsive:
            if is_write:
                service.defer_write(operation)
            return
        if is_write and service.late_write_rate and service.random.random() < service.late_write_rate:
            service.loop.schedule(service.random.uniform(*_LATE_WRITE_DELAY_MS), service.apply_late, operation)
            return
        try:
            result = service.apply(operation)
        except DcsUnavailableError as error:
            service.network.send(DCS_HOST, self._host, reject_future, future, DcsUnavailableError(str(error)))
            return
        if not (service.response_loss_rate and service.random.random() < service.response_loss_rate):
            service.network.send(DCS_HOST, self._host, resolve_future, future, result)

    async def get(self, key: str) -> DcsEntry | None:
        return await self._call(lambda: run_sync(self._inner.get(key)))

    async def list(self, prefix: str) -> DcsSnapshot:
        return await self._call(lambda: run_sync(self._inner.list(prefix)))

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        sent_s = self._service.loop.time()

        def operation() -> int:
            revision = run_sync(self._inner.put(key, value, lease))
            self._service.on_key_written(key, value, sent_s)
            return revision

        return await self._call(operation, is_write=True)

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        sent_s = self._service.loop.time()

        def operation() -> int | None:
            revision = run_sync(self._inner.compare_and_swap(key, value, expected_revision))
            if revision is not None:
                self._service.on_key_written(key, value, sent_s)
            return revision

        return await self._call(operation, is_write=True)

    async def delete(self, key: str) -> None:
        await self._call(lambda: run_sync(self._inner.delete(key)), is_write=True)

    async def delete_prefix(self, prefix: str) -> None:
        await self._call(lambda: run_sync(self._inner.delete_prefix(prefix)), is_write=True)

    async def grant_lease(self, ttl_s: int) -> DcsLease:
        return await self._call(lambda: run_sync(self._inner.grant_lease(ttl_s)))

    async def keep_alive(self, lease: DcsLease) -> bool:
        return await self._call(lambda: run_sync(self._inner.keep_alive(lease)))

    async def revoke_lease(self, lease: DcsLease) -> None:
        await self._call(lambda: run_sync(self._inner.revoke_lease(lease)))

    async def watch(self, prefix: str, end: str | None = None) -> AsyncIterator[WatchEvent]:
        watch = SimulatedWatch(self._host, self._service, prefix, end)
        self._watches.append(watch)
        self._service.add_watch(watch)
        while True:
            while watch.received:
                yield watch.received.popleft()
            watch.waiter = self._service.loop.create_future()
            await watch.waiter

    async def append_event(self, event: Event) -> None:
        await self._call(lambda: run_sync(self._inner.append_event(event)), is_write=True)

    async def read_events(self, limit: int = 1000) -> tuple[Event, ...]:
        return await self._call(lambda: run_sync(self._inner.read_events(limit)))

    async def close(self) -> None:
        self.disconnect()

    def disconnect(self) -> None:
        for watch in self._watches:
            self._service.remove_watch(watch)
