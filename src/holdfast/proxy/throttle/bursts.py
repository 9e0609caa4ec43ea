"""The limit on bursts: a query's concurrency rises only as its executions prove harmless, as in TCP's slow start.

A write, or a statement in the middle of a transaction, cannot be canceled and repeated. If eighty expensive ones were
sent at once, nothing could protect the server until they end. The excess of a burst therefore waits until the first
executions have been measured. It is never rejected, and waits for ``burst_wait_timeout_ms`` at most.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from typing import Final

from holdfast.admission.query_cost import EXPENSIVE_MS
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.pgwire import messages as m
from holdfast.proxy.throttle.admission_base import HASH_BUCKETS, UNLIMITED, StatementCounter

_TIMEOUTS: Final = ProxyTimeouts()

Waiter = asyncio.Future[m.ErrorReport | None]


class BurstLimiter:
    """The statements that wait because their query already has as many executions as its window allows."""

    def __init__(self) -> None:
        self.counter = StatementCounter(self._on_progress)
        self.waiting: dict[int, deque[Waiter]] = self.counter.bursts
        self.started = asyncio.Event()
        self.wait_count = 0
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._widened: set[int] = set()

    def set_server_cpus(self, cpus: float | None) -> None:
        """Set the smallest window, which is enough to saturate the server. None, if it is unknown, lifts the limit."""
        self.counter.min_window = UNLIMITED if cpus is None else int(2 * cpus) + 2
        for bucket in list(self.waiting) if cpus is None else ():
            self.end(bucket)

    def join(self, statement_hash: int) -> Waiter:
        """Queue a statement whose window is full. The caller may cancel the result."""
        bucket = statement_hash % HASH_BUCKETS
        loop = asyncio.get_running_loop()
        if bucket not in self.waiting:
            self.waiting[bucket] = deque()
            self._timers[bucket] = loop.call_later(_TIMEOUTS.burst_wait_timeout_ms / 1000, self._admit_all, bucket)
            self.started.set()
        waiter: Waiter = loop.create_future()
        self.waiting[bucket].append(waiter)
        self.wait_count += 1
        return waiter

    def exempt(self, statement_hash: int) -> None:
        """Double the window of a statement that needs no limit, so that it seldom leaves the fast path."""
        bucket = statement_hash % HASH_BUCKETS
        self._widen(bucket, self.counter.running[bucket])

    def end(self, statement_hash: int) -> None:
        """Wake the waiting statements. The latest go first, because they are the least likely to have caused it."""
        bucket = statement_hash % HASH_BUCKETS
        if bucket in self.waiting:
            self._timers.pop(bucket).cancel()
            for waiter in reversed(self.waiting.pop(bucket)):
                if not waiter.done():
                    waiter.set_result(None)

    def apply_loads(self, loads: Mapping[int, float], *, is_saturated: bool) -> None:
        """Widen windows after a sample. ``loads`` is by hash bucket, for the statements that the sample covers."""
        for bucket in self.waiting.keys() & loads.keys():
            if not loads[bucket]:  # they sleep, or wait for a lock, which a waiting session may hold
                self._admit_all(bucket)
            elif not is_saturated:
                count = self.counter.running[bucket]
                self._widen(bucket, count)
                self._wake(bucket, count)

    def shrink_windows(self) -> None:
        """Halve what the windows have gained, so that they follow the concurrency that is still needed."""
        for bucket in self._widened:
            self.counter.windows[bucket] //= 2
        self._widened = {bucket for bucket in self._widened if self.counter.windows[bucket]}

    def _on_progress(self, bucket: int, duration_ms: float) -> None:
        is_cheap = duration_ms < EXPENSIVE_MS
        self._widen(bucket, is_cheap)
        self._wake(bucket, 1 + is_cheap)

    def _admit_all(self, bucket: int) -> None:
        count = len(self.waiting[bucket])
        needed = self.counter.running[bucket] + count - self.counter.min_window - self.counter.windows[bucket]
        self._widen(bucket, max(count, needed))
        self._wake(bucket, count)

    def _widen(self, bucket: int, count: int) -> None:
        self.counter.windows[bucket] = min(self.counter.windows[bucket] + count, UNLIMITED)
        self._widened.add(bucket)

    def _wake(self, bucket: int, count: int) -> None:
        waiters = self.waiting[bucket]
        while waiters and count:
            waiter = waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                count -= 1
        if not waiters:
            self.end(bucket)
