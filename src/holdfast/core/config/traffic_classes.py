"""Traffic classes: priorities, quotas and limits for groups of sessions."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any, Final

from pydantic import Field, StringConstraints

from holdfast.core.config.validation import CLASS_NAME_PATTERN, DynamicSettings

ClassName = Annotated[str, StringConstraints(pattern=CLASS_NAME_PATTERN)]

DEFAULT_CLASS: Final = "normal"
"""Class of sessions that match no other class."""


class QuotaScope(StrEnum):
    """Unit to which the quota of a class applies."""

    CLASS = "class"
    USER = "user"
    DATABASE = "database"


class TrafficClass(DynamicSettings):
    """Settings of one class. A session belongs to it if it meets all of the class's conditions."""

    weight: int = Field(10, ge=1, le=100)
    """Share of the server's capacity relative to competing classes."""
    max_concurrency_percent: int = Field(100, ge=1, le=100)
    """Percentage of the concurrency limit that this class may use."""
    max_queue_length: int = Field(1000, ge=0, le=100_000)
    """Number of statements that may wait for admission; further ones are rejected."""
    queue_timeout_ms: int = Field(3000, ge=0, le=600_000)
    """Time that a statement may wait for admission before it is rejected."""
    max_concurrent_statements: int | None = Field(None, ge=1, le=100_000)
    """Quota of concurrent statements at each proxy."""
    max_statements_per_s: float | None = Field(None, gt=0, le=1_000_000, allow_inf_nan=False)
    """Quota of statements per second at each proxy."""
    statement_timeout_ms: int | None = Field(None, ge=100, le=86_400_000)
    """Running time after which a statement is cancelled."""
    max_cpu_ms: int | None = Field(None, ge=100, le=86_400_000)
    """CPU time, including parallel workers, after which a statement is cancelled."""
    max_temp_mib: int | None = Field(None, ge=1, le=1 << 30)
    """Size of a session's temporary files at which its statement is cancelled."""
    idle_in_transaction_timeout_ms: int | None = Field(None, ge=100, le=86_400_000)
    """Idle time in a transaction after which the session is terminated."""
    max_blocking_ms: int | None = Field(None, ge=100, le=86_400_000)
    """Time for which a session's locks may block other sessions."""
    quota_scope: QuotaScope = QuotaScope.CLASS
    """Apply the quotas to the whole class, to each user or to each database."""
    prefer_standbys: bool = False
    """Send the read-only statements and transactions of new sessions to a standby that has replayed all earlier
    commits. With `route=auto`, it needs only the session's own."""
    users: tuple[str, ...] = ()
    """Users whose sessions belong to the class. Empty matches any."""
    databases: tuple[str, ...] = ()
    """Databases whose sessions belong to the class. Empty matches any."""
    application_names: tuple[str, ...] = ()
    """Values of application_name that belong to the class. Empty matches any."""

    @property
    def has_resource_limits(self) -> bool:
        return self.max_cpu_ms is not None or self.max_temp_mib is not None

    @property
    def has_session_limits(self) -> bool:
        """True if a limit can cancel a statement or terminate a session of this class."""
        limits_ms = (self.statement_timeout_ms, self.idle_in_transaction_timeout_ms, self.max_blocking_ms)
        return self.has_resource_limits or any(limit_ms is not None for limit_ms in limits_ms)

    @property
    def without_quotas(self) -> TrafficClass:
        """A copy for use while admission control is off."""
        return self.model_copy(update={"max_concurrent_statements": None, "max_statements_per_s": None})

    @property
    def condition_count(self) -> int:
        return sum(map(bool, (self.users, self.databases, self.application_names)))

    def matches(self, user: str, database: str, application_name: str) -> bool:
        """Return whether a session meets all conditions. A class without conditions matches nothing."""
        pairs = ((self.users, user), (self.databases, database), (self.application_names, application_name))
        return self.condition_count > 0 and all(value in allowed for allowed, value in pairs if allowed)


BUILT_IN_CLASSES: Final[Mapping[str, TrafficClass]] = {
    "critical": TrafficClass(weight=60, max_queue_length=20_000, queue_timeout_ms=30_000),
    DEFAULT_CLASS: TrafficClass(weight=30, max_queue_length=20_000, queue_timeout_ms=10_000),
    "background": TrafficClass(weight=10, max_concurrency_percent=30, max_queue_length=500),
}


def get_class_defaults(name: str) -> TrafficClass:
    return BUILT_IN_CLASSES.get(name, TrafficClass())


def merge_class_changes(name: str, current: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a class with ``changes`` applied; None resets a value to its default."""
    defaults = get_class_defaults(name).model_dump()
    values = {**defaults, **current, **changes}
    return {key: defaults.get(key) if value is None else value for key, value in values.items()}


def classify_session(classes: Mapping[str, TrafficClass], user: str, database: str, application_name: str) -> str:
    """Return the matching class with the most conditions; the lowest weight breaks ties."""
    matching = [
        (-c.condition_count, c.weight, n) for n, c in classes.items() if c.matches(user, database, application_name)
    ]
    return min(matching)[2] if matching else DEFAULT_CLASS
