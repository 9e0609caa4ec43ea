"""The interface of the DCS, which `holdfast.dcs.etcd` implements.

The lab has a second implementation in memory, which passes the same contract tests. A *revision* is etcd's counter of
all changes. A watch may lag, so a decision that must not rest on outdated data is written by `Dcs.compare_and_swap`.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Protocol

from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.dcs.clock import HybridClock

ABSENT_REVISION = 0
"""Revision of a key that does not exist."""

MAX_EVENTS = 10_000
"""Length to which each partition of the event log is trimmed."""

ALL_EVENTS = 10 * MAX_EVENTS
"""A limit for `Dcs.read_events` that covers all partitions."""

APPENDS_PER_TRIM = 128


def is_trim_due(append_number: int) -> bool:
    """Return whether a process trims the event log after its n-th append. A command exits after its first."""
    return append_number == 1 or append_number % APPENDS_PER_TRIM == 0


@dataclass(frozen=True, slots=True)
class DcsEntry:
    """A key's value and the revision at which it was last written (etcd: mod-revision)."""

    key: str
    value: bytes
    revision: int


@dataclass(frozen=True, slots=True)
class DcsSnapshot:
    """All entries under a prefix at one revision."""

    entries: tuple[DcsEntry, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class KeyPut:
    """A key was written."""

    entry: DcsEntry


@dataclass(frozen=True, slots=True)
class KeyDeleted:
    """A key was deleted, or its lease expired."""

    key: str
    revision: int


@dataclass(frozen=True, slots=True)
class WatchResync:
    """A snapshot that replaces all earlier state: at the start, and after a compaction or a restore."""

    snapshot: DcsSnapshot


@dataclass(frozen=True, slots=True)
class WatchDisconnected:
    """The connection was lost. Cached state may be stale until the next change or `WatchConnected`."""

    reason: str


@dataclass(frozen=True, slots=True)
class WatchConnected:
    """The watch is live and nothing was missed."""

    revision: int


WatchEvent = KeyPut | KeyDeleted | WatchResync | WatchDisconnected | WatchConnected


@dataclass(frozen=True, slots=True)
class DcsLease:
    """A lease whose keys are deleted when it expires."""

    id: int
    ttl_s: int


class LeaseExpiredError(DcsUnavailableError):
    """A write that failed without effect because its lease has expired. Callers may treat it as any failed write."""


class Dcs(Protocol):
    """The DCS of one cluster. Methods raise `DcsUnavailableError` if no endpoint responds in time."""

    @property
    def clock(self) -> HybridClock:
        """The process's clock. With an ``owner``, watchers receive its value before each write and advance theirs."""
        ...

    async def get(self, key: str) -> DcsEntry | None:
        """Read one key, linearizably."""
        ...

    async def list(self, prefix: str) -> DcsSnapshot:
        """Read all keys below a prefix, linearizably and at one revision."""
        ...

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        """Write a key and return its revision; raise `LeaseExpiredError` if ``lease`` has expired."""
        ...

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        """Write ``value`` if the key is at ``expected_revision``; return the new revision, or None on a conflict.

        After `DcsUnavailableError` the outcome is unknown, and the caller must read the key again.
        """
        ...

    async def delete(self, key: str) -> None:
        """Delete a key if it exists."""
        ...

    async def delete_prefix(self, prefix: str) -> None:
        """Delete all keys below a prefix."""
        ...

    async def grant_lease(self, ttl_s: int) -> DcsLease:
        """Grant a lease of at least ``ttl_s`` seconds."""
        ...

    async def keep_alive(self, lease: DcsLease) -> bool:
        """Renew a lease from a time after the start of this call; return False if it has expired."""
        ...

    async def revoke_lease(self, lease: DcsLease) -> None:
        """End a lease now."""
        ...

    def watch(self, prefix: str, end: str | None = None) -> AsyncIterator[WatchEvent]:
        """Yield all changes under a prefix in order, until `close`. Never raises `DcsUnavailableError`.

        The stream starts with a `WatchResync`, preceded by `WatchDisconnected` if the DCS is down. After an endpoint
        failure it resumes from the last revision, or sends another `WatchResync` if that is impossible.
        ``end``, a key under the prefix, excludes itself and all keys that sort after it.
        """
        ...

    async def append_event(self, event: Event) -> None:
        """Append an event. A retry does not duplicate it, unless its source has appended another in between.

        Stored events are never changed. Beyond `MAX_EVENTS` in the event's partition, the oldest are trimmed.
        Raises `HostEnvironmentError` if the DCS refuses the event for its size.
        """
        ...

    async def read_events(self, limit: int = 1000) -> tuple[Event, ...]:
        """Return the newest ``limit`` events, oldest first."""
        ...

    async def close(self) -> None:
        """Release connections. Idempotent."""
        ...
