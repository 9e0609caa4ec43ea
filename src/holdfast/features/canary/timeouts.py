"""Timeouts and intervals that several modules of this feature share. They are not settings."""

from typing import ClassVar


class CanaryTimeouts:
    """Intervals and limits of a canary. They are not settings."""

    poll_interval_ms: ClassVar[int] = 200
    trial_timeout_ms: ClassVar[int] = 10_000
    """Time without a request from the command after which the agent rolls the change back."""
    route_lease_s: ClassVar[int] = 20
    """Time for which the proxies keep limiting the canary's share. It outlasts `trial_timeout_ms`."""
    max_suspension_ms: ClassVar[int] = 120_000
    """Time for which the comparison waits for the end of failovers."""
    result_lease_s: ClassVar[int] = 3600
    """Time for which `holdfast status` shows the result."""
