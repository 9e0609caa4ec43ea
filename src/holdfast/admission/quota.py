"""What one class, or each user or database of it, may have at most: statements at once, and statements a second.

Pure. The rate is a token bucket (Turner 1986, "New Directions in Communications"): it holds what may begin in one
second, and at least one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from holdfast.config.traffic_classes import QuotaScope, TrafficClass
from holdfast.model.formatting import pluralize

if TYPE_CHECKING:
    from holdfast.admission.limiter import Permit

_ALMOST_ONE: Final = 1 - 1e-6
"""A token: the clock is a float."""


@dataclass(frozen=True, slots=True)
class Quota:
    """The bounds of a class; None: no bound."""

    scope: QuotaScope
    max_concurrent_statements: int | None
    max_statements_per_s: float | None

    @classmethod
    def from_class(cls, settings: TrafficClass) -> Quota | None:
        """That of a class, if it has one."""
        if settings.max_concurrent_statements is None and settings.max_statements_per_s is None:
            return None
        return cls(settings.quota_scope, settings.max_concurrent_statements, settings.max_statements_per_s)

    @property
    def capacity(self) -> float:
        """Statements that may begin at once after a pause."""
        return max(1.0, self.max_statements_per_s or 1.0)


@dataclass(slots=True)
class Tenant:
    """Whom a quota is for: a class (its name is empty), a user or a database."""

    name: str
    tokens: float
    refilled_ms: float
    """When there were so many."""
    in_flight: int = 0
    waiting: dict[Permit, None] = field(default_factory=dict)
    """In the order in which they came."""

    def find_exceeded_quota(self, quota: Quota, now_ms: float) -> str | None:
        """What of its quota is used up, in words; None if it may begin a statement."""
        if quota.max_concurrent_statements is not None and self.in_flight >= quota.max_concurrent_statements:
            return f"{quota.max_concurrent_statements} at once"
        if quota.max_statements_per_s is not None and self._get_available_tokens(quota, now_ms) < _ALMOST_ONE:
            return f"{quota.max_statements_per_s:g} a second"
        return None

    def charge(self, quota: Quota, now_ms: float, *, force: bool = False) -> None:
        """A statement of it begins. One that ``must``, whether or not it may, takes no token that others wait for."""
        self.in_flight += 1
        if quota.max_statements_per_s is None:
            return
        self.tokens, self.refilled_ms = self._get_available_tokens(quota, now_ms), now_ms
        if not force or (self.tokens >= _ALMOST_ONE and not self.waiting):
            self.tokens -= 1

    def refund(self) -> None:
        """A statement of it has not begun after all. The bucket holds no more for that than it ever does."""
        self.tokens += 1

    def get_token_delay_ms(self, quota: Quota, now_ms: float) -> float | None:
        """When its next statement may begin as far as the rate goes; None if that is not what it waits for."""
        if quota.max_statements_per_s is None:
            return None
        if quota.max_concurrent_statements is not None and self.in_flight >= quota.max_concurrent_statements:
            return None
        tokens = self._get_available_tokens(quota, now_ms)
        return None if tokens >= _ALMOST_ONE else (1 - tokens) * 1000 / quota.max_statements_per_s

    def is_idle(self, quota: Quota | None, now_ms: float) -> bool:
        """Whether nothing needs to be remembered of it."""
        if self.in_flight or self.waiting:
            return False
        return (
            quota is None
            or quota.max_statements_per_s is None
            or self._get_available_tokens(quota, now_ms) >= quota.capacity
        )

    def _get_available_tokens(self, quota: Quota, now_ms: float) -> float:
        per_s = quota.max_statements_per_s or 0.0
        return min(quota.capacity, self.tokens + (now_ms - self.refilled_ms) * per_s / 1000)
