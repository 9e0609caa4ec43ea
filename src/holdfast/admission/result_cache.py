"""The last good answers to some reads, within a bound of memory: the one that was asked for least lately goes. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, NamedTuple

ENTRY_SIZE_DIVISOR: Final = 8
"""No answer takes more than this part (one of so many) of the room for all."""
ENTRY_OVERHEAD_BYTES: Final = 400
"""What an answer takes beside its bytes and its question's: measured, about."""


class CachedResult(NamedTuple):
    """An answer, and how old it is."""

    data: bytes
    age_s: float


class _CacheEntry(NamedTuple):
    data: bytes
    stored_s: float
    size_bytes: int


class ResultCache:
    """Answers by question; ``bytes_max`` of 0 keeps none."""

    def __init__(self, bytes_max: int = 0) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self._entries: OrderedDict[Hashable, _CacheEntry] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def max_entry_bytes(self) -> int:
        """The largest answer that is kept."""
        return self.bytes_max // ENTRY_SIZE_DIVISOR

    def resize(self, bytes_max: int) -> None:
        """Another bound is in force."""
        self.bytes_max = bytes_max
        self._evict()

    def put(self, key: Hashable, key_bytes: int, data: bytes, now_s: float) -> None:
        """Keep an answer in place of an older one to the same question."""
        self.remove(key)
        size_bytes = len(data) + key_bytes + ENTRY_OVERHEAD_BYTES
        if size_bytes <= self.max_entry_bytes:
            self._entries[key] = _CacheEntry(data, now_s, size_bytes)
            self.size_bytes += size_bytes
            self._evict()

    def get(self, key: Hashable, now_s: float, max_age_s: float) -> CachedResult | None:
        """The answer, if it is not older than is tolerated."""
        entry = self._entries.get(key)
        if entry is None or now_s - entry.stored_s > max_age_s:
            return None
        self._entries.move_to_end(key)
        return CachedResult(entry.data, max(0.0, now_s - entry.stored_s))

    def remove(self, key: Hashable) -> None:
        """There is no answer any more."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.size_bytes -= entry.size_bytes

    def _evict(self) -> None:
        while self.size_bytes > self.bytes_max:
            _, entry = self._entries.popitem(last=False)
            self.size_bytes -= entry.size_bytes
