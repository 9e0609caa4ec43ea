"""What every statement asks of its port before it goes on: one look each, kept where the rules are."""

from __future__ import annotations

import math
from collections.abc import Callable

from holdfast.proxy.net import syscalls


class Versioned:
    """Something that changes now and then, and says when by a number."""

    def __init__(self) -> None:
        self.version = 0
        """Grows with every change that matters."""


class LeaseDeadline:
    """Until when something may be taken for true."""

    def __init__(self, until_s: float = math.inf, clock: Callable[[], float] | None = None) -> None:
        """``clock``: seconds, by another clock than the machine's monotonic one."""
        self.expires_s = until_s
        self._clock = clock

    def now_s(self) -> float:
        """By the clock that ``until_s`` is measured with."""
        return syscalls.monotonic() if self._clock is None else self._clock()

    def is_valid(self) -> bool:
        """Whether it may now."""
        return self.is_valid_at(syscalls.monotonic())

    def is_valid_at(self, now_s: float) -> bool:
        """The same of a caller who has just looked at the machine's monotonic clock."""
        if self._clock is not None:
            now_s = self._clock()
        return now_s < self.expires_s


class OptionalFeature:
    """A rule that is on or off as a whole."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether statements must be asked for."""


class RouteCache:
    """What a port's servers stand on: the routing, and the trust in the primary that it names."""

    def __init__(self, routing: Versioned, lease_deadline: LeaseDeadline) -> None:
        self.routing = routing
        self.lease_deadline = lease_deadline
        """For ever where what servers say may be old."""
        self.is_failing = False
        """The last attempt to reach a server failed."""
        self.cached_version = -1
        """The version of the routing in which it was seen whether it `has_target`."""
        self.has_target = False
        """Whether there is a server to go to."""

    def is_known_available(self, now_s: float) -> bool:
        """Whether a session need not wait for a server to be named or reached; False: maybe (`Lane.surely_serves`).

        ``now_s``: as of `LeaseDeadline.is_valid_at`.
        """
        is_current = self.cached_version == self.routing.version
        return is_current and self.has_target and not self.is_failing and self.lease_deadline.is_valid_at(now_s)
