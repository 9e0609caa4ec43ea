"""Quotas on concurrent statements and statement rate, per traffic class, user or database.

The rate limit is a token bucket that holds one second's worth of statements, and at least one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from holdfast.core.config.traffic_classes import QuotaScope, TrafficClass
from holdfast.core.model.formatting import pluralize

_Waiter = TypeVar("_Waiter")

_ALMOST_ONE: Final = 1 - 1e-6
"""One token, allowing for floating-point error."""


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits of a traffic class. None means unlimited."""

    scope: QuotaScope
    max_concurrent_statements: int | None
    max_statements_per_s: float | None
    is_shared: bool = False
    """True in one of several workers, where a tenant has only the share and the tokens that it has been granted."""

    @classmethod
    def from_class(cls, settings: TrafficClass) -> Quota | None:
        if settings.max_concurrent_statements is None and settings.max_statements_per_s is None:
            return None
        return cls(settings.quota_scope, settings.max_concurrent_statements, settings.max_statements_per_s)

    @property
    def capacity(self) -> float:
        """The size of the token bucket."""
        return 0.0 if self.is_shared else max(1.0, self.max_statements_per_s or 1.0)


@dataclass(slots=True)
class Tenant(Generic[_Waiter]):
    """The quota usage of a user, a database, or a whole class (empty name)."""

    name: str
    tokens: float
    refilled_ms: float
    in_flight: int = 0
    waiting: dict[_Waiter, None] = field(default_factory=dict)
    """Waiting statements, in order of arrival."""
    share: int = 0

    def find_exceeded_quota(self, quota: Quota, now_ms: float) -> str | None:
        """Describe the limit that has been reached, or return None if a statement may start."""
        limit = quota.max_concurrent_statements
        if limit is not None and self.in_flight >= (self.share if quota.is_shared else limit):
            return pluralize(limit, "concurrent statement")
        if quota.max_statements_per_s is not None and self._get_available_tokens(quota, now_ms) < _ALMOST_ONE:
            return f"{quota.max_statements_per_s:g} statements per second"
        return None

    def charge(self, quota: Quota, now_ms: float, *, force: bool = False) -> None:
        """Count a statement that starts. A forced one takes a token only if it is available and not waited for."""
        self.in_flight += 1
        if quota.max_statements_per_s is None:
            return
        self.tokens = self._get_available_tokens(quota, now_ms)
        self.refilled_ms = now_ms
        if not force or (self.tokens >= _ALMOST_ONE and not self.waiting):
            self.tokens -= 1

    def refund(self) -> None:
        """Return the token of a statement that did not start.

        The excess over capacity is removed at the next refill.
        """
        self.tokens += 1

    def get_token_delay_ms(self, quota: Quota, now_ms: float) -> float | None:
        """Return the time until the next token, or None if the rate is not the limiting factor."""
        if quota.max_statements_per_s is None or quota.is_shared:
            return None
        if quota.max_concurrent_statements is not None and self.in_flight >= quota.max_concurrent_statements:
            return None
        tokens = self._get_available_tokens(quota, now_ms)
        return None if tokens >= _ALMOST_ONE else (1 - tokens) * 1000 / quota.max_statements_per_s

    def is_idle(self, quota: Quota | None, now_ms: float) -> bool:
        """Return whether this record is equivalent to a new one and can be discarded."""
        if self.in_flight or self.waiting:
            return False
        return (
            quota is None
            or quota.max_statements_per_s is None
            or self._get_available_tokens(quota, now_ms) >= quota.capacity
        )

    def _get_available_tokens(self, quota: Quota, now_ms: float) -> float:
        if quota.is_shared:
            return self.tokens
        per_s = quota.max_statements_per_s or 0.0
        return min(quota.capacity, self.tokens + (now_ms - self.refilled_ms) * per_s / 1000)
