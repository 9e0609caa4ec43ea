"""Timeouts and intervals that several modules of this feature share. They are not settings."""

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True)
class RegionCommandTimeouts:
    """Limits of ``holdfast region``. They are not settings."""

    poll_interval_ms: ClassVar[int] = 100
    poll_timeout_ms: ClassVar[int] = 3000
    request_timeout_ms: ClassVar[int] = 30_000
    refusal_timeout_ms: ClassVar[int] = 5000
    """Time for which a refused request is repeated. A node's state takes two polls to reach the other region."""
    connect_timeout_s: ClassVar[int] = 10
    start_timeout_ms: ClassVar[int] = 60_000
    """Time for which ``add`` waits for the new region's etcd and agents."""
    progress_timeout_ms: ClassVar[int] = 600_000
    """Time without a change in any node after which a command stops waiting."""
    fence_timeout_ms: ClassVar[int] = 15_000
    """The same, while the other region stops its primary."""
    fencing_timeout_s: ClassVar[int] = 60
    """Default time for a fencing command."""
    kill_timeout_ms: ClassVar[int] = 2000
