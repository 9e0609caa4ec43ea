"""What standbys have shown of statements: which they could answer, which they could not, and which write."""

from __future__ import annotations

import math
import re
import time
from dataclasses import dataclass, field
from typing import Final, TypeVar

from holdfast.proxy.pool.pool import PoolKey

_FAILED_MAX: Final = 512
"""Statements that standbys could not answer are remembered, so many,"""
_FAILURE_TTL_S: Final = 10.0
"""and for so long: a table may come that is not there yet."""
_SUCCEEDED_MAX: Final = 4096
"""Of statements that standbys have answered, so many are remembered."""
_READ_ONLY_VIOLATION: Final = "25006"
"""read_only_sql_transaction: what only seemed to read wants to write."""
_TRANSIENT_SQLSTATES: Final = frozenset(("40001", "40P01", "57014", "57P01", "57P02", "57P03", "53300", ""))
"""Errors that say nothing of the statement: a conflict with what is replayed, a server that ends."""
_LITERALS: Final = re.compile(rb"'[^']*'|(?<![\w$.])\d+(?:\.\d+)?\b")
_HIDES_LITERALS: Final = re.compile(rb"[\"\\]|--|/\*|\$(?!\d)")
"""Where this is in a text, it takes more to tell its literals from the rest."""
_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


@dataclass(eq=False)
class EligibilityCache:
    """For all sessions together."""

    _failed: dict[bytes, float] = field(default_factory=dict)
    _failed_settings: dict[tuple[PoolKey, bytes], float] = field(default_factory=dict)
    _succeeded: dict[tuple[PoolKey, bytes, bytes], None] = field(default_factory=dict)

    def has_failed(self, sql: bytes) -> bool:
        """Whether standbys could not answer a statement a moment ago, or it writes."""
        until_s = self._failed.get(sql)
        return until_s is not None and time.monotonic() < until_s

    def is_known_write(self, sql: bytes) -> bool:
        """Whether it wanted to write."""
        return self._failed.get(sql) == math.inf

    def record_failure(self, sql: bytes, sqlstate: str) -> None:
        """A standby could not answer a statement."""
        if sqlstate in _TRANSIENT_SQLSTATES:
            return
        _put_bounded(
            self._failed,
            sql,
            math.inf if sqlstate == _READ_ONLY_VIOLATION else time.monotonic() + _FAILURE_TTL_S,
            _FAILED_MAX,
        )

    def record_settings_failure(self, key: PoolKey, settings_digest: bytes, sqlstate: str) -> None:
        """A standby does not take the settings of a session with that login (`SessionState.mark`)."""
        if (
            settings_digest and sqlstate not in _TRANSIENT_SQLSTATES
        ):  # without any it was what another session left there
            _put_bounded(self._failed_settings, (key, settings_digest), time.monotonic() + _FAILURE_TTL_S, _FAILED_MAX)

    def have_settings_failed(self, key: PoolKey, settings_digest: bytes) -> bool:
        """Whether one has refused those settings a moment ago."""
        until_s = self._failed_settings.get((key, settings_digest)) if settings_digest else None
        return until_s is not None and time.monotonic() < until_s

    def record_success(self, key: PoolKey, settings_digest: bytes, sql: bytes) -> None:
        """A standby has answered a statement of a session with that login and those settings (`SessionState.mark`)."""
        cache_key = key, settings_digest, _strip_literals(sql)
        if cache_key not in self._succeeded:
            _put_bounded(self._succeeded, cache_key, None, _SUCCEEDED_MAX)

    def has_succeeded(self, key: PoolKey, settings_digest: bytes, sql: bytes) -> bool:
        """Whether one has answered this statement, or one that differs in its literals only."""
        return (key, settings_digest, _strip_literals(sql)) in self._succeeded


def _put_bounded(cache: dict[_Key, _Value], key: _Key, value: _Value, max_size: int) -> None:
    cache.pop(key, None)
    if len(cache) >= max_size:
        del cache[next(iter(cache))]
    cache[key] = value


def _strip_literals(sql: bytes) -> bytes:
    return sql if _HIDES_LITERALS.search(sql) else _LITERALS.sub(b"?", sql)
