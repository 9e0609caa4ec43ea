"""In-memory DCS with fault injection, for tests and the simulator.

Several `MemoryDcs` clients share one `MemoryBackend`. Leases expire on the event loop's clock. With a custom ``clock``
(seconds), call `MemoryBackend.expire_leases` after advancing it.
"""

import asyncio
import copy
import itertools
from bisect import bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.event_order import AppendNumbers, choose_partition, observe_clocks
from holdfast.dcs.interface import (
    ABSENT_REVISION,
    MAX_EVENTS,
    DcsEntry,
    DcsLease,
    DcsSnapshot,
    KeyDeleted,
    KeyPut,
    LeaseExpiredError,
    WatchConnected,
    WatchDisconnected,
    WatchEvent,
    WatchResync,
    is_trim_due,
)


class DcsFault(Enum):
    """Fault injected into requests."""

    NONE = auto()
    REFUSED = auto()
    """Fails at once and has no effect."""
    TIMEOUT = auto()
    """Fails after the deadline and has no effect."""
    RESPONSE_LOST = auto()
    """Takes effect, but fails after the deadline."""


@dataclass(slots=True)
class _BackendState:
    revision: int = 1
    entries: dict[str, DcsEntry] = field(default_factory=dict)
    created: dict[str, int] = field(default_factory=dict)
    history: list[KeyPut | KeyDeleted] = field(default_factory=list)
    compacted: int = 0
    """Changes up to this revision are no longer in ``history``."""


@dataclass(slots=True)
class _LeaseState:
    ttl_s: int
    expires_at_s: float
    keys: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class DcsBackup:
    """Result of `MemoryBackend.backup`."""

    state: _BackendState
    leases: dict[int, _LeaseState]


class MemoryBackend:
    """Storage shared by several clients."""

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self.fault = DcsFault.NONE
        """Applies to all clients that have no fault of their own."""
        self._clock = clock
        self._state = _BackendState()
        self._leases: dict[int, _LeaseState] = {}
        self._lease_ids = itertools.count(1)
        self._writer_ids = itertools.count(1)
        self._generation = 0
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def revision(self) -> int:
        return self._state.revision

    def set_fault(self, fault: DcsFault) -> None:
        self.fault = fault
        self._wake()

    def compact(self) -> None:
        """Discard the history, so that disconnected watches must resynchronize."""
        self._state.history.clear()
        self._state.compacted = self._state.revision

    def backup(self) -> DcsBackup:
        return DcsBackup(copy.deepcopy(self._state), copy.deepcopy(self._leases))

    def restore(self, backup: DcsBackup) -> None:
        """Restore a backup. As in etcd, its leases start again with their full TTL."""
        self._state = copy.deepcopy(backup.state)
        self._leases = copy.deepcopy(backup.leases)
        for lease_state in self._leases.values():
            lease_state.expires_at_s = self._now() + lease_state.ttl_s
        self._schedule_expiry()
        self._generation += 1
        self._wake()

    def expire_leases(self) -> None:
        now = self._now()
        for lease_id in [i for i, lease_state in self._leases.items() if lease_state.expires_at_s <= now]:
            self._end_lease(lease_id)
        self._schedule_expiry()

    def _now(self) -> float:
        return self._clock() if self._clock is not None else asyncio.get_running_loop().time()

    def _write(self, key: str, value: bytes, lease: DcsLease | None) -> int:
        self.expire_leases()
        if lease is not None and lease.id not in self._leases:
            raise LeaseExpiredError("the lease has expired: grant a new one")
        for lease_state in self._leases.values():
            lease_state.keys.discard(key)
        if lease is not None:
            self._leases[lease.id].keys.add(key)
        state = self._state
        state.revision += 1
        state.entries[key] = entry = DcsEntry(key, value, state.revision)
        state.created.setdefault(key, state.revision)
        state.history.append(KeyPut(entry))
        self._wake()
        return state.revision

    def _swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        return self._write(key, value, None) if self._has_revision(key, expected_revision) else None

    def _has_revision(self, key: str, revision: int) -> bool:
        self.expire_leases()
        entry = self._state.entries.get(key)
        return (entry.revision if entry is not None else ABSENT_REVISION) == revision

    def _delete_keys(self, keys: list[str]) -> None:
        state = self._state
        if not keys:
            return
        state.revision += 1
        for key in sorted(keys):
            del state.entries[key]
            del state.created[key]
            state.history.append(KeyDeleted(key, state.revision))
            for lease_state in self._leases.values():
                lease_state.keys.discard(key)
        self._wake()

    def _list_prefix(self, prefix: str, end: str | None = None) -> DcsSnapshot:
        self.expire_leases()
        entries = (entry for key, entry in self._state.entries.items() if _is_in_range(key, prefix, end))
        result = sorted(entries, key=lambda entry: entry.key)
        return DcsSnapshot(tuple(result), self._state.revision)

    def _changes_since(self, revision: int) -> list[KeyPut | KeyDeleted]:
        history = self._state.history
        return history[bisect_right(history, revision, key=_revision) :]

    def _keys_by_creation(self, prefix: str | tuple[str, ...]) -> list[str]:
        created = self._state.created
        return sorted((key for key in created if key.startswith(prefix)), key=created.__getitem__)

    def _grant(self, ttl_s: int) -> DcsLease:
        lease = DcsLease(next(self._lease_ids), ttl_s)
        self._leases[lease.id] = _LeaseState(ttl_s, self._now() + ttl_s)
        self._schedule_expiry()
        return lease

    def _renew(self, lease: DcsLease) -> bool:
        self.expire_leases()
        lease_state = self._leases.get(lease.id)
        if lease_state is None:
            return False
        lease_state.expires_at_s = self._now() + lease_state.ttl_s
        self._schedule_expiry()
        return True

    def _end_lease(self, lease_id: int) -> None:
        if (lease_state := self._leases.pop(lease_id, None)) is not None:
            self._delete_keys([key for key in lease_state.keys if key in self._state.entries])

    def _schedule_expiry(self) -> None:
        if self._clock is not None:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._leases:
            soonest = min(lease_state.expires_at_s for lease_state in self._leases.values())
            self._timer = asyncio.get_running_loop().call_at(soonest, self.expire_leases)

    def _wake(self) -> None:
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()


class MemoryDcs:
    """`Dcs` client of a `MemoryBackend`."""

    def __init__(
        self,
        cluster: str,
        backend: MemoryBackend | None = None,
        timeouts: Timeouts | None = None,
        *,
        max_events: int = MAX_EVENTS,
        owner: str | None = None,
    ) -> None:
        """With an ``owner``, every write also publishes the process's clock under that name."""
        timeouts = timeouts if timeouts is not None else Timeouts()
        self.backend = backend if backend is not None else MemoryBackend()
        self._max_events = max_events
        self._keys = DcsKeys(cluster)
        self._request_timeout_s = timeouts.dcs_request_timeout_ms / 1000
        self._watch_timeout_s = timeouts.dcs_watch_timeout_ms / 1000
        self._fault = DcsFault.NONE
        self._closed = False
        self._writer_id = next(self.backend._writer_ids)
        self._append_numbers = AppendNumbers()
        self._append_counts: Counter[str] = Counter()
        self._owner = owner
        self.clock = HybridClock()

    def set_fault(self, fault: DcsFault) -> None:
        """Set the fault of this client only."""
        self._fault = fault
        self.backend._wake()

    async def get(self, key: str) -> DcsEntry | None:
        await self._simulate_request()
        self.backend.expire_leases()
        entry = self.backend._state.entries.get(key)
        await self._simulate_response()
        return entry

    async def list(self, prefix: str) -> DcsSnapshot:
        await self._simulate_request()
        snapshot = self.backend._list_prefix(prefix)
        await self._simulate_response()
        return snapshot

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        await self._simulate_request()
        self._publish_clock()
        revision = self.backend._write(key, value, lease)
        await self._simulate_response()
        return revision

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        await self._simulate_request()
        if self.backend._has_revision(key, expected_revision):
            self._publish_clock()
        revision = self.backend._swap(key, value, expected_revision)
        await self._simulate_response()
        return revision

    async def delete(self, key: str) -> None:
        await self._simulate_request()
        self.backend._delete_keys([key] if key in self.backend._state.entries else [])
        await self._simulate_response()

    async def delete_prefix(self, prefix: str) -> None:
        await self._simulate_request()
        self.backend._delete_keys([entry.key for entry in self.backend._list_prefix(prefix).entries])
        await self._simulate_response()

    async def grant_lease(self, ttl_s: int) -> DcsLease:
        await self._simulate_request()
        lease = self.backend._grant(ttl_s)
        await self._simulate_response()
        return lease

    async def keep_alive(self, lease: DcsLease) -> bool:
        await self._simulate_request()
        renewed = self.backend._renew(lease)
        await self._simulate_response()
        return renewed

    async def revoke_lease(self, lease: DcsLease) -> None:
        await self._simulate_request()
        self.backend._end_lease(lease.id)
        self.backend._schedule_expiry()
        await self._simulate_response()

    async def watch(self, prefix: str, end: str | None = None) -> AsyncIterator[WatchEvent]:
        backend = self.backend
        seen = generation = -1
        live: bool | None = None
        while not self._closed:
            changed = backend._changed  # taken first, so that no later change is missed
            if self._effective_fault() is not DcsFault.NONE:
                if live is not False:
                    if (
                        live
                        and self._effective_fault() is DcsFault.TIMEOUT
                        and await _wait_for_event(changed, self._watch_timeout_s)
                    ):
                        continue
                    live = False
                    yield WatchDisconnected("the DCS does not answer")
                    continue
            else:
                if seen < backend._state.compacted or generation != backend._generation:
                    snapshot = backend._list_prefix(prefix, end)
                    seen = snapshot.revision
                    generation = backend._generation
                    observe_clocks(self.clock, self._keys, WatchResync(snapshot))
                    yield WatchResync(snapshot)
                    continue
                batch = backend._changes_since(seen)
                seen = backend._state.revision
                for change in batch:
                    if _is_in_range(_key(change), prefix, end):
                        observe_clocks(self.clock, self._keys, change)
                        yield change
                if batch:
                    continue
                if not live:
                    live = True
                    yield WatchConnected(seen)
                    continue
            await changed.wait()

    async def append_event(self, event: Event) -> None:
        await self._simulate_request()
        number = self._append_numbers.assign(event)
        prefix = choose_partition(self._keys, event)
        key = f"{prefix}{event.at_ms:015.0f}-{event.source}-{self._writer_id}-{number:08d}"
        self.backend._swap(key, event.to_json(), ABSENT_REVISION)
        self._append_counts[prefix] += 1
        if is_trim_due(self._append_counts[prefix]):
            stored = [name for name in self.backend._keys_by_creation(prefix) if name[len(prefix)].isdigit()]
            self.backend._delete_keys(stored[: -self._max_events])
        await self._simulate_response()
        self._append_numbers.acknowledge(event)

    async def read_events(self, limit: int = 1000) -> tuple[Event, ...]:
        await self._simulate_request()
        keys = self.backend._keys_by_creation(self._keys.event_logs)[-limit:] if limit > 0 else []
        events = tuple(Event.from_json(self.backend._state.entries[key].value) for key in keys)
        await self._simulate_response()
        return events

    async def close(self) -> None:
        self._closed = True
        self.backend._wake()

    def _publish_clock(self) -> None:
        if self._owner is not None:
            self.backend._write(self._keys.clock(self._owner), str(self.clock.tick()).encode(), None)

    def _effective_fault(self) -> DcsFault:
        return self._fault if self._fault is not DcsFault.NONE else self.backend.fault

    async def _simulate_request(self) -> None:
        if self._closed:
            raise DcsUnavailableError("the DCS client is closed")
        await asyncio.sleep(0)
        fault = self._effective_fault()
        if fault is DcsFault.TIMEOUT:
            await asyncio.sleep(self._request_timeout_s)
        if fault in (DcsFault.REFUSED, DcsFault.TIMEOUT):
            raise DcsUnavailableError("the DCS does not answer")

    async def _simulate_response(self) -> None:
        if self._effective_fault() is DcsFault.RESPONSE_LOST:
            await asyncio.sleep(self._request_timeout_s)
            raise DcsUnavailableError("the DCS does not answer")
        await asyncio.sleep(0)


async def _wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        return False
    return True


def _revision(change: KeyPut | KeyDeleted) -> int:
    return change.entry.revision if isinstance(change, KeyPut) else change.revision


def _is_in_range(key: str, prefix: str, end: str | None) -> bool:
    return key.startswith(prefix) and (end is None or key < end)


def _key(change: KeyPut | KeyDeleted) -> str:
    return change.entry.key if isinstance(change, KeyPut) else change.key
