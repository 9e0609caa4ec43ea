"""Cache of the statements that have succeeded or failed on standbys."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import Final, TypeVar

from holdfast.core.sql.script import analyze
from holdfast.core.sql.sqlcommenter import strip_tags
from holdfast.proxy.pool.pool import PoolKey

_FAILED_MAX: Final = 512
_FAILURE_TTL_S: Final = 10.0
"""Failures expire because their cause may be temporary, such as a table that has not been replicated yet."""
_SUCCEEDED_MAX: Final = 4096
_READ_ONLY_VIOLATION: Final = "25006"
"""read_only_sql_transaction."""
_TRANSIENT_SQLSTATES: Final = frozenset(("40001", "40P01", "57014", "57P01", "57P02", "57P03", "53300", ""))
"""Errors that do not depend on the statement, such as recovery conflicts and shutdowns."""
_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


@dataclass(eq=False)
class EligibilityCache:
    """Record of which statements have succeeded or failed on standbys, shared by the proxy's sessions.

    A failure applies only to the same user and database, a success only to the same login and session settings.
    """

    _failed: dict[tuple[str, str, bytes], float] = field(default_factory=dict)
    _failed_settings: dict[tuple[PoolKey, bytes], float] = field(default_factory=dict)
    _succeeded: dict[tuple[PoolKey, bytes, bytes], None] = field(default_factory=dict)

    def has_failed(self, key: PoolKey, sql: bytes) -> bool:
        """Return whether the statement failed on a standby recently or is known to write."""
        until_s = self._failed.get(_identify(key, sql))
        return until_s is not None and time.monotonic() < until_s

    def is_known_write(self, key: PoolKey, sql: bytes) -> bool:
        return self._failed.get(_identify(key, sql)) == math.inf

    def record_failure(self, key: PoolKey, sql: bytes, sqlstate: str) -> None:
        if sqlstate in _TRANSIENT_SQLSTATES:
            return
        until_s = math.inf if sqlstate == _READ_ONLY_VIOLATION else time.monotonic() + _FAILURE_TTL_S
        _put_bounded(self._failed, _identify(key, sql), until_s, _FAILED_MAX)

    def record_settings_failure(self, key: PoolKey, settings_digest: bytes, sqlstate: str) -> None:
        """Record that a standby rejected a session's settings."""
        # With no settings of its own, the session failed on those left by another.
        if settings_digest and sqlstate not in _TRANSIENT_SQLSTATES:
            _put_bounded(self._failed_settings, (key, settings_digest), time.monotonic() + _FAILURE_TTL_S, _FAILED_MAX)

    def have_settings_failed(self, key: PoolKey, settings_digest: bytes) -> bool:
        until_s = self._failed_settings.get((key, settings_digest)) if settings_digest else None
        return until_s is not None and time.monotonic() < until_s

    def record_success(self, key: PoolKey, settings_digest: bytes, sql: bytes) -> None:
        cache_key = key, settings_digest, analyze(sql).template
        if cache_key not in self._succeeded:
            _put_bounded(self._succeeded, cache_key, None, _SUCCEEDED_MAX)

    def has_succeeded(self, key: PoolKey, settings_digest: bytes, sql: bytes) -> bool:
        """Return whether a standby has run this statement, or one that differs only in its literals."""
        return (key, settings_digest, analyze(sql).template) in self._succeeded


def _put_bounded(cache: dict[_Key, _Value], key: _Key, value: _Value, max_size: int) -> None:
    cache.pop(key, None)
    if len(cache) >= max_size:
        del cache[next(iter(cache))]
    cache[key] = value


def _identify(key: PoolKey, sql: bytes) -> tuple[str, str, bytes]:
    return key.user, key.database, strip_tags(sql)
