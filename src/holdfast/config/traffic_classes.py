"""Classes of traffic: who is let into the database first when not everybody can be."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any, Final

from pydantic import Field, StringConstraints

from holdfast.config.dynamic_settings import CLASS_NAME_PATTERN, DynamicSettings

ClassName = Annotated[str, StringConstraints(pattern=CLASS_NAME_PATTERN)]

DEFAULT_CLASS: Final = "normal"
"""The class of every session that no other class asks for."""


class QuotaScope(StrEnum):
    """Whom the quota of a class is for."""

    CLASS = "class"
    """All of its sessions together."""
    USER = "user"
    DATABASE = "database"


class TrafficClass(DynamicSettings):
    """One class of sessions. Which sessions are meant: those that meet every condition that the class names."""

    weight: int = Field(
        10, ge=1, le=100, description="how much of the database it has when classes compete, relative to the others"
    )
    max_concurrency_percent: int = Field(
        100, ge=1, le=100, description="of the statements let in at once, how many may be of this class"
    )
    max_yield_ms: int = Field(
        0, ge=0, le=60_000,
        description="while a statement of a class with a greater share is in the database, none of this one goes in, "
        "but for one in so long; 0: nobody waits for that",
    )  # fmt: skip
    max_queue_length: int = Field(
        1000, ge=0, le=100_000, description="statements of it that may wait; more are refused"
    )
    queue_timeout_ms: int = Field(3000, ge=0, le=600_000, description="how long one may wait before it is refused")
    max_concurrent_statements: int | None = Field(
        None, ge=1, le=100_000, description="quota: statements of it that a proxy lets in at once; unset: any number"
    )
    max_statements_per_s: float | None = Field(
        None, gt=0, le=1_000_000, allow_inf_nan=False,
        description="quota: statements of it that may begin in a second at each proxy; unset: any number",
    )  # fmt: skip
    statement_timeout_ms: int | None = Field(
        None, ge=100, le=86_400_000,
        description="how long a statement of it may run on a server; then it is cancelled; unset: for ever",
    )  # fmt: skip
    max_cpu_ms: int | None = Field(
        None, ge=100, le=86_400_000,
        description="processor time that a statement of it may use on a server, with its parallel workers; then it "
        "is cancelled; unset: any",
    )  # fmt: skip
    max_temp_mib: int | None = Field(
        None, ge=1, le=1 << 30,
        description="room that the temporary files of one of its sessions may take on a server; then its statement "
        "is cancelled; unset: any",
    )  # fmt: skip
    idle_in_transaction_timeout_ms: int | None = Field(
        None, ge=100, le=86_400_000,
        description="how long a session may stand still in an open transaction; then it is ended; unset: for ever",
    )  # fmt: skip
    max_blocking_ms: int | None = Field(
        None, ge=100, le=86_400_000,
        description="how long others may have waited for the locks of one of its sessions; unset: for ever",
    )  # fmt: skip
    quota_scope: QuotaScope = Field(
        QuotaScope.CLASS, description="whom its quota is for: the whole class, each user or each database"
    )
    users: tuple[str, ...] = Field((), description="users whose sessions belong to it; unset: of any")
    databases: tuple[str, ...] = Field((), description="databases whose sessions belong to it; unset: any")
    application_names: tuple[str, ...] = Field((), description="values of application_name; unset: any")

    @property
    def has_resource_limits(self) -> bool:
        """Whether a statement of it may use so much of a server's machine and no more."""
        return self.max_cpu_ms is not None or self.max_temp_mib is not None

    @property
    def has_session_limits(self) -> bool:
        """Whether any of its sessions can come to be stopped."""
        limits_ms = (self.statement_timeout_ms, self.idle_in_transaction_timeout_ms, self.max_blocking_ms)
        return self.has_resource_limits or any(limit_ms is not None for limit_ms in limits_ms)

    @property
    def without_quotas(self) -> TrafficClass:
        """The same class, for a proxy that bounds nothing."""
        return self.model_copy(
            update={"max_concurrent_statements": None, "max_statements_per_s": None, "max_yield_ms": 0}
        )

    @property
    def condition_count(self) -> int:
        """How many kinds of conditions it names; a class without any is nobody's by itself."""
        return sum(map(bool, (self.users, self.databases, self.application_names)))

    def matches(self, user: str, database: str, application_name: str) -> bool:
        """Whether a session meets all of its conditions, and there are some."""
        pairs = ((self.users, user), (self.databases, database), (self.application_names, application_name))
        return self.condition_count > 0 and all(value in allowed for allowed, value in pairs if allowed)


BUILT_IN_CLASSES: Final[Mapping[str, TrafficClass]] = {
    "critical": TrafficClass(weight=60, max_queue_length=20_000, queue_timeout_ms=30_000),
    DEFAULT_CLASS: TrafficClass(weight=30, max_queue_length=20_000, queue_timeout_ms=10_000),
    "background": TrafficClass(weight=10, max_concurrency_percent=30, max_queue_length=500),
}
"""The classes of every cluster; the policy may change them and add others."""


def get_class_defaults(name: str) -> TrafficClass:
    """What a class is before the policy says anything of it."""
    return BUILT_IN_CLASSES.get(name, TrafficClass())


def merge_class_changes(name: str, current: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a class after changes; a value of None is the default again."""
    defaults = get_class_defaults(name).model_dump()
    values = {**defaults, **current, **changes}
    return {key: defaults.get(key) if value is None else value for key, value in values.items()}


def classify_session(classes: Mapping[str, TrafficClass], user: str, database: str, application_name: str) -> str:
    """The class of a session: of those that take it the one with the most conditions, then the smallest share."""
    matching = [
        (-c.condition_count, c.weight, n) for n, c in classes.items() if c.matches(user, database, application_name)
    ]
    return min(matching)[2] if matching else DEFAULT_CLASS
