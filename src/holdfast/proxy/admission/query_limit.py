"""The limit on the executions of throttled queries. Times are milliseconds of a monotonic clock.

A limit has a *share*: the number of runnable server processes that it allows on average. A share below the load of
one execution is kept by pausing between executions, with a token bucket.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.core.model.server_activity import ThrottleRule

MAX_PAUSE_MS: Final = 6000.0
"""Longest pause after an execution of up to two seconds. A longer one may be followed by three times its duration."""
UNNEEDED_MS: Final = 5000.0
"""Time without a waiting statement after which a limit is lifted."""
SERIAL_MAX_MS: Final = 300_000.0
"""Time after which a query that deadlocked may run concurrently again."""
_BURST_MS: Final = 100.0
_MIN_LOAD: Final = 0.25
"""Load that is assumed for a new execution at least, which bounds the number that start between two samples."""


@dataclass(slots=True, eq=False)
class ThrottlePermit:
    """A session's permission to run a throttled query once, or its wait for that."""

    holder: Any = None
    """The owning session; opaque to the limit."""
    query: Any = None
    """The throttled query; opaque to the limit."""
    limit: QueryLimit | None = None
    has_locks: bool = False
    may_be_cheap: bool = False
    is_preferred: bool = False
    """True if the execution is probably cheap."""
    is_trial: bool = False
    since_ms: float = 0.0
    load: float = 1.0
    """The expected load, and then the sampled one."""
    expected_ms: float = 0.0
    """The duration of an expensive execution on an idle server."""

    def observe(self, load: float) -> None:
        """Apply a sampled load. An execution that sleeps or waits for a lock soon stops counting against the share."""
        self.load = (self.load + load) / 2


@dataclass(slots=True, eq=False)
class QueryLimit:
    """The running and waiting executions of throttled queries. Those that hold locks go first, and never pause."""

    rule: ThrottleRule
    since_ms: float
    cpus: float
    share: float
    is_open: bool = False
    """True while there is no other work to protect, so that nothing has to wait."""
    running: dict[ThrottlePermit, None] = field(default_factory=dict)
    waiting: dict[ThrottlePermit, None] = field(default_factory=dict)
    waiting_with_locks: dict[ThrottlePermit, None] = field(default_factory=dict)
    needed_ms: float = field(init=False)
    """The last time at which a statement had to wait, or too many were running."""
    completed_load: float = 0.0
    """The summed load of the expensive executions that have completed since the share was last set."""
    takes_newest: bool = True
    """True if the next turn is that of the newest execution that may be cheap, and not that of the oldest."""
    _expected_ms: float = 0.0
    _used_ms: float = 0.0
    _credit_ms: float = 0.0
    _updated_ms: float = field(init=False)

    def __post_init__(self) -> None:
        self.needed_ms = self._updated_ms = self.since_ms

    @property
    def waiting_count(self) -> int:
        return len(self.waiting) + len(self.waiting_with_locks)

    def list_permits(self) -> list[ThrottlePermit]:
        return [*self.running, *self.waiting_with_locks, *self.waiting]

    @property
    def _load(self) -> float:
        return sum(permit.load for permit in self.running)

    def advance(self, now_ms: float) -> None:
        """Account for the time since the last change."""
        elapsed_ms = now_ms - self._updated_ms
        self._updated_ms = now_ms
        load = min(self._load, self.cpus)
        self._used_ms += load * elapsed_ms
        credit_ms = self._credit_ms + (self.share - load) * elapsed_ms
        max_pause_ms = MAX_PAUSE_MS * min(max(1, self._expected_ms / 2000), 10)
        self._credit_ms = min(max(credit_ms, -max_pause_ms * self.share), _BURST_MS * self.share)
        if self.waiting_count or self._load > 2 * self.cpus:
            self.needed_ms = now_ms

    def take_used_ms(self) -> float:
        """Return the load integrated over the time since the last call."""
        used_ms = self._used_ms
        self._used_ms = 0.0
        return used_ms

    def set_share(self, share: float, *, is_alone: bool) -> None:
        """Set the share for the next second. ``is_alone`` means that there is no other work to protect.

        Concurrent scans share their reads and start fewer parallel workers. A query that is alone may therefore run
        as many executions as it has just completed, which leaves the server free within a second if it is needed.
        """
        self.share = max(share, self.completed_load) if is_alone else share
        self.completed_load = 0.0

    def start(self, permit: ThrottlePermit, now_ms: float) -> None:
        """Count an execution, whether or not there is capacity."""
        self.advance(now_ms)
        permit.limit = self
        permit.since_ms = now_ms
        permit.load = max(permit.load, _MIN_LOAD)
        self.running[permit] = None
        self._expected_ms = permit.expected_ms

    def try_start(self, permit: ThrottlePermit, now_ms: float) -> bool:
        """Start an execution if it need not wait; otherwise queue it."""
        self.advance(now_ms)
        queue = self.waiting_with_locks if permit.has_locks else self.waiting
        if not (queue or self.waiting_with_locks) and self._has_capacity(permit):
            self.start(permit, now_ms)
            return True
        permit.limit = self
        permit.since_ms = now_ms
        self.needed_ms = now_ms
        queue[permit] = None
        return False

    def remove(self, permit: ThrottlePermit, now_ms: float) -> None:
        """End an execution or a wait."""
        self.advance(now_ms)
        self.running.pop(permit, None)
        self.waiting.pop(permit, None)
        self.waiting_with_locks.pop(permit, None)
        permit.limit = None

    def take_over(self, other: QueryLimit, permits: Iterable[ThrottlePermit], now_ms: float) -> None:
        """Move running and waiting executions here from another limit."""
        self.advance(now_ms)
        other.advance(now_ms)
        self._used_ms += other.take_used_ms()
        self.needed_ms = max(self.needed_ms, other.needed_ms)
        for permit in permits:
            queue = self.waiting_with_locks if permit.has_locks else self.waiting
            destination = self.running if permit in other.running else queue
            other.remove(permit, now_ms)
            destination[permit] = None
            permit.limit = self

    def start_waiting(self, now_ms: float) -> Iterator[ThrottlePermit]:
        """Start and yield every waiting execution for which there is capacity."""
        self.advance(now_ms)
        while queue := self.waiting_with_locks or self.waiting:
            first = next(iter(queue))
            if not self._has_capacity(first):
                return
            permit = self._choose(queue) or first
            self.takes_newest = not self.takes_newest
            del queue[permit]
            self.start(permit, now_ms)
            yield permit

    def _choose(self, queue: dict[ThrottlePermit, None]) -> ThrottlePermit | None:
        """Return the execution that overtakes the oldest. The last to arrive is the least likely to be the cause."""
        preferred = next((permit for permit in queue if permit.is_preferred), None)
        if preferred is not None or not self.takes_newest:
            return preferred
        return next((permit for permit in reversed(queue) if permit.may_be_cheap), None)

    def _has_capacity(self, permit: ThrottlePermit) -> bool:
        if self.rule is ThrottleRule.DEADLOCKS:
            return not self.running
        if self.is_open:
            return True
        if permit.has_locks:
            return self._load < max(self.share, self.cpus)
        return self._credit_ms >= 0 and self._load < self.share

    def list_excess(self, before_ms: float) -> list[ThrottlePermit]:
        """Return the executions that began before ``before_ms`` and exceed the share. The oldest never does."""
        is_serial = self.rule is ThrottleRule.DEADLOCKS
        load_per_execution = self._load / max(1, len(self.running))
        allowed = 1 if is_serial else max(1, int(self.share / max(load_per_execution, 1)))
        ordered = sorted(self.running, key=lambda permit: permit.since_ms)
        return [permit for permit in ordered[allowed:] if permit.since_ms <= before_ms]

    def get_pause_ms(self) -> float | None:
        """Return the time until a pause ends, or None if no statement waits for that."""
        spare = self.share - self._load
        return -self._credit_ms / spare if self.waiting and self._credit_ms < 0 < spare else None

    def is_obsolete(self, now_ms: float) -> bool:
        """Return whether the limit can be removed because it has not been reached lately or has expired."""
        if now_ms - self.needed_ms >= UNNEEDED_MS:
            return True
        return self.rule is ThrottleRule.DEADLOCKS and now_ms - self.since_ms >= SERIAL_MAX_MS
