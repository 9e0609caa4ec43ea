"""Cache of results for reads that accept stale data when the database is unavailable or overloaded."""

from __future__ import annotations

import re
import time
from collections.abc import Hashable
from typing import Final

from holdfast.core.config.policy import Policy
from holdfast.core.model.proxy_status import StaleCacheStatus
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.core.sql.readonly import is_read_only
from holdfast.core.sql.sqlcommenter import strip_tags
from holdfast.proxy.admission.result_lru import ResultCache
from holdfast.proxy.protocol.stale_result_options import build_stale_notice, parse_max_staleness
from holdfast.proxy.routing.route_cache import OptionalFeature

CLIENT_STALENESS_MAX_S = 300
"""Greatest age of a stale result that a query can accept without an entry in the policy."""


_MIB: Final = 1024 * 1024
_SINGLE_RESULT: Final = re.compile(rb"1?2?T?D*CZ")
"""Message types of one successful query, without notices or notifications."""


class ResultRecorder:
    """Copy of a response that is being forwarded, cached if it completes successfully."""

    __slots__ = ("_cache", "_cache_key", "_chunks", "_size_bytes")

    def __init__(self, cache: StaleCache, cache_key: tuple[Hashable, ...]) -> None:
        self._cache = cache
        self._cache_key = cache_key
        self._chunks: list[bytes] = []
        self._size_bytes = 0

    def add(self, data: bytes) -> bool:
        """Append part of the response. Return False if it has become too large to cache."""
        self._size_bytes += len(data)
        if self._size_bytes > self._cache.max_result_bytes:
            return False
        self._chunks.append(data)
        return True

    def has_single_result(self) -> bool:
        """Return whether the recorded messages are the whole response to one successful query, and nothing else."""
        data = b"".join(self._chunks)
        kinds = bytearray()
        offset = 0
        while offset < len(data):
            kinds.append(data[offset])
            offset += 1 + int.from_bytes(data[offset + 1 : offset + 5])
        return offset == len(data) and _SINGLE_RESULT.fullmatch(kinds) is not None

    def finish(self) -> None:
        self._cache.put(self._cache_key, b"".join(self._chunks))


class StaleCache(OptionalFeature):
    """The stale result cache of one endpoint, enabled by ``stale_cache_mib`` in the policy."""

    def __init__(self) -> None:
        super().__init__()
        self.hits = 0
        self._results = ResultCache()
        self._max_age_by_fingerprint: dict[str, int] = {}

    def apply_policy(self, policy: Policy, workers: int = 1) -> None:
        self._results.resize(policy.stale_cache_mib * _MIB // workers)
        self._max_age_by_fingerprint = policy.max_staleness_s_by_query
        self.is_enabled = policy.stale_cache_mib > 0

    @property
    def max_result_bytes(self) -> int:
        return self._results.max_entry_bytes

    def get_max_age_s(self, text: bytes) -> int | None:
        """Return the maximum staleness that a read-only statement accepts, or None if it needs a current result."""
        from_comment = parse_max_staleness(strip_tags(text))
        if from_comment is None and not self._max_age_by_fingerprint:
            return None
        max_age_s = self._max_age_by_fingerprint.get(fingerprint(text).id) if self._max_age_by_fingerprint else None
        if from_comment is not None:  # a client must not decide for how long a result outlasts its privileges
            max_age_s = min(from_comment, max_age_s or CLIENT_STALENESS_MAX_S)
        return max_age_s if max_age_s and is_read_only(text) else None

    def put(self, cache_key: tuple[Hashable, ...], data: bytes) -> None:
        self._results.put(cache_key, _measure_key_bytes(cache_key), data, time.monotonic())

    def find(self, cache_key: tuple[Hashable, ...], max_age_s: int) -> bytes | None:
        """Return a staleness notice and the cached response through ReadyForQuery, or None if absent or too old."""
        cached = self._results.get(cache_key, time.monotonic(), max_age_s)
        if cached is None:
            return None
        self.hits += 1
        return build_stale_notice(cached.age_s) + cached.data

    def status(self) -> StaleCacheStatus:
        return {"entries": len(self._results), "size_bytes": self._results.size_bytes, "hits": self.hits}


def _measure_key_bytes(cache_key: tuple[Hashable, ...]) -> int:
    parts = [part for part in cache_key if isinstance(part, (bytes, tuple))]
    return sum(len(part) if isinstance(part, bytes) else _measure_key_bytes(part) for part in parts)
