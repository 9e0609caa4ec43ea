"""What Holdfast asks of a store, and nothing more. Both implementations pass the same suite (tests/store)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Protocol

from holdfast.dcs.clock import HybridClock
from holdfast.model.errors import DcsUnavailableError
from holdfast.model.event import Event

ABSENT_REVISION = 0
"""The revision of a key that is not there."""

MAX_EVENTS = 10_000
"""The journal's length, give or take what is appended between two looks at it."""

APPENDS_PER_TRIM = 128
"""Appends by one process between two looks at the journal's length."""


@dataclass(frozen=True, slots=True)
class DcsEntry:
    """A key's value and the revision at which it was last written (etcd: mod-revision)."""

    key: str
    value: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class DcsSnapshot:
    """All entries below a prefix at one revision of the whole store."""

    entries: tuple[DcsEntry, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class KeyPut:
    """A key was written."""

    entry: DcsEntry


@dataclass(frozen=True, slots=True)
class KeyDeleted:
    """A key was deleted, or its lease ended."""

    key: str
    revision: int


@dataclass(frozen=True, slots=True)
class WatchResync:
    """The history in between is gone (compaction, a store restored): forget what was seen, this is how it is now."""

    snapshot: DcsSnapshot


@dataclass(frozen=True, slots=True)
class WatchDisconnected:
    """The store fell silent; what was seen so far may be stale until the next change or `WatchConnected`."""

    reason: str


@dataclass(frozen=True, slots=True)
class WatchConnected:
    """The watch is live and nothing was missed."""

    revision: int


WatchEvent = KeyPut | KeyDeleted | WatchResync | WatchDisconnected | WatchConnected


@dataclass(frozen=True, slots=True)
class DcsLease:
    """A lease; keys bound to it are deleted when it ends."""

    id: int
    ttl_s: int


class LeaseExpiredError(DcsUnavailableError):
    """A key was to be bound to a lease that has ended: nothing was written, grant a new lease.

    A StoreUnavailable, because who treats every failed write alike does the right thing.
    """


class Dcs(Protocol):
    """The store of one cluster. Every method raises StoreUnavailable when no endpoint answers in time."""

    @property
    def clock(self) -> HybridClock:
        """The clock of this process. If the store was made for an ``owner``, its writes carry what the clock shows.

        Whoever watches the keys that were written sees it, before what was written, and its clock follows.
        """
        ...

    async def get(self, key: str) -> DcsEntry | None:
        """Read one key, linearizably."""
        ...

    async def list(self, prefix: str) -> DcsSnapshot:
        """Read all keys below a prefix, linearizably and at one revision."""
        ...

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        """Write a key; returns its new revision. Raises LeaseEnded if ``lease`` has ended."""
        ...

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        """Write ``value`` if the key is still at ``expected_revision`` (`ABSENT_REVISION`: not there).

        Returns the new revision, or None if somebody else was first. If the answer is lost it raises
        StoreUnavailable, and the caller must read the key again to learn what happened.
        """
        ...

    async def delete(self, key: str) -> None:
        """Delete a key; no error if it is not there."""
        ...

    async def delete_prefix(self, prefix: str) -> None:
        """Delete all keys below a prefix."""
        ...

    async def grant_lease(self, ttl_s: int) -> DcsLease:
        """A new lease of at least ``ttl_s`` seconds."""
        ...

    async def keep_alive(self, lease: DcsLease) -> bool:
        """Renew a lease once; False if it has already ended."""
        ...

    async def revoke_lease(self, lease: DcsLease) -> None:
        """End a lease now."""
        ...

    def watch(self, prefix: str) -> AsyncIterator[WatchEvent]:
        """Everything that happens below a prefix, for ever, in order.

        Begins with a `WatchResync` of how it is now. Survives endpoints that die, restart or fall silent by resuming from
        the last revision seen; what cannot be resumed (compaction) is a `WatchResync` again. Never raises StoreUnavailable.
        A store that is away from the start is told as `WatchDisconnected` before the first `WatchResync`. Ends with `close`.
        """
        ...

    async def append_event(self, event: Event) -> Event:
        """Append to the journal as the next link of its source's chain; returns it as it is kept.

        Entries are never changed. Beyond `MAX_EVENTS` the oldest leave; where the chain of each source goes
        on after them is kept. An event that is given again after StoreUnavailable is there once.
        """
        ...

    async def read_events(self, limit: int = 1000) -> tuple[Event, ...]:
        """The newest ``limit`` journal entries, oldest first."""
        ...

    async def close(self) -> None:
        """Release connections. Idempotent."""
        ...
