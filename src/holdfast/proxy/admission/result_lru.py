"""Size-bounded LRU cache of query results."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, NamedTuple

ENTRY_SIZE_DIVISOR: Final = 8
"""A single result may use at most 1/8 of the cache."""
ENTRY_OVERHEAD_BYTES: Final = 400
"""Measured memory overhead per entry."""


class CachedResult(NamedTuple):
    """A cached response and its age."""

    data: bytes
    age_s: float


class _CacheEntry(NamedTuple):
    data: bytes
    stored_s: float
    size_bytes: int


class ResultCache:
    """Cache of results by key. A `bytes_max` of 0 disables it."""

    def __init__(self, bytes_max: int = 0) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self._entries: OrderedDict[Hashable, _CacheEntry] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def max_entry_bytes(self) -> int:
        return self.bytes_max // ENTRY_SIZE_DIVISOR

    def resize(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._evict()

    def put(self, key: Hashable, key_bytes: int, data: bytes, now_s: float) -> None:
        """Replace the entry for `key`. A result that is too large is not stored."""
        self.remove(key)
        size_bytes = len(data) + key_bytes + ENTRY_OVERHEAD_BYTES
        if size_bytes <= self.max_entry_bytes:
            self._entries[key] = _CacheEntry(data, now_s, size_bytes)
            self.size_bytes += size_bytes
            self._evict()

    def get(self, key: Hashable, now_s: float, max_age_s: float) -> CachedResult | None:
        entry = self._entries.get(key)
        if entry is None or now_s - entry.stored_s > max_age_s:
            return None
        self._entries.move_to_end(key)
        return CachedResult(entry.data, max(0.0, now_s - entry.stored_s))

    def remove(self, key: Hashable) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            self.size_bytes -= entry.size_bytes

    def _evict(self) -> None:
        while self.size_bytes > self.bytes_max:
            _, entry = self._entries.popitem(last=False)
            self.size_bytes -= entry.size_bytes
