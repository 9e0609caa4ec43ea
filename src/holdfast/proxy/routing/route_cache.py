"""Cached routing and lease state, checked before each statement is forwarded."""

from __future__ import annotations

import math
from collections.abc import Callable

from holdfast.proxy.net import syscalls


class Versioned:
    """Base for objects that increment ``version`` on each change, so that derived results can be cached."""

    def __init__(self) -> None:
        self.version = 0


class LeaseDeadline:
    """The expiry of a lease, in seconds on ``clock`` or else on the monotonic clock. By default it never expires."""

    def __init__(self, until_s: float = math.inf, clock: Callable[[], float] | None = None) -> None:
        self.expires_s = until_s
        self._clock = clock

    def now_s(self) -> float:
        """Return the time on the deadline's clock, which is the monotonic clock by default."""
        return syscalls.monotonic() if self._clock is None else self._clock()

    def is_valid(self) -> bool:
        return self.is_valid_at(syscalls.monotonic())

    def is_valid_at(self, now_s: float) -> bool:
        """Return whether the lease is valid at the monotonic time ``now_s``. A custom clock overrides ``now_s``."""
        if self._clock is not None:
            now_s = self._clock()
        return now_s < self.expires_s


class OptionalFeature:
    """Base for features whose ``is_enabled`` flag the compiled fast path checks."""

    def __init__(self) -> None:
        self.is_enabled = False


class RouteCache:
    """Cached availability of an endpoint's servers."""

    def __init__(self, routing: Versioned, lease_deadline: LeaseDeadline) -> None:
        self.routing = routing
        self.lease_deadline = lease_deadline
        """The read lease's deadline; infinite on the read-only port."""
        self.is_failing = False
        """True if the last connection attempt failed."""
        self.cached_version = -1
        """The routing version for which ``has_target`` was computed."""
        self.has_target = False

    def is_known_available(self, now_s: float) -> bool:
        """Return whether a server is known to be available at the monotonic time ``now_s``. False is inconclusive."""
        is_current = self.cached_version == self.routing.version
        return is_current and self.has_target and not self.is_failing and self.lease_deadline.is_valid_at(now_s)
