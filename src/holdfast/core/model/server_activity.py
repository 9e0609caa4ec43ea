"""Messages of ``/v1/activity``, through which the proxies learn a server's load and each other's throttling."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.json_record import JsonRecord

ACTIVITY_PATH: Final = "/activity"
WINDOW_SAMPLES: Final = 10
"""Samples, one per second, over which a proxy's queueing counts as sustained."""


class ThrottleRule(StrEnum):
    """The reason for a limit."""

    EXPENSIVE = "throttle.expensive"
    DEADLOCKS = "throttle.deadlocks"
    PRIORITY = "throttle.priority"


@dataclass(frozen=True, slots=True)
class ThrottleReport(JsonRecord):
    """One proxy's throttling in the last second. A load is a mean number of runnable server processes."""

    proxy: str
    throttled_load: float = 0.0
    backlogged_queries: int = 0
    """The number of queues of throttled queries in which statements had to wait."""
    protected_weight: int = 0
    """The highest weight of a traffic class with unthrottled transactions; 0 if there is none."""
    protected_per_s: float = 0.0
    service_ratio: float = 1.0
    """The service that this class receives, relative to its baseline (`admission.service_level`)."""
    queries: dict[str, str] = field(default_factory=dict)
    """The normalized text of each throttled query, by fingerprint."""
    load: float = 0.0
    """The load of all of the proxy's backends in its latest sample of this server."""


@dataclass(frozen=True, slots=True)
class ServerActivity(JsonRecord):
    """A sample of the server processes that need a CPU or a disk. Those that sleep or wait for a lock are omitted."""

    cpus: float
    loads: dict[int, float]
    """The load of each backend, including its parallel workers, by process ID."""
    reports: tuple[ThrottleReport, ...] = ()
    write_restriction: WriteRestriction | None = None
    cpu_ms: dict[int, float] = field(default_factory=dict)
    """The CPU time that each of these backends and its present workers have used since they started."""

    @property
    def load(self) -> float:
        return sum(self.loads.values())

    @property
    def cpu_share(self) -> float:
        """The fraction of a CPU that each runnable process receives."""
        return self.cpus / max(self.cpus, self.load, 1)

    @property
    def is_saturated(self) -> bool:
        """True if processes queue for the CPUs. One more than there are CPUs is common on a server that keeps up."""
        return self.load > max(self.cpus + 1, 1.25 * self.cpus)
