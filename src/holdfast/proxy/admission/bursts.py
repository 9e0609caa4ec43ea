"""The limit on bursts: a query's concurrency rises only while that is useful, as in TCP's slow start.

A write, or a statement in the middle of a transaction, cannot be canceled and repeated. If eighty expensive ones were
sent at once, nothing could protect the server until they end. The executions beyond a query's *window* therefore wait
until the first ones have been measured. They are never rejected, and wait for more than a few ``burst_wait_timeout_ms``
only while the query keeps the CPUs busy and its queue moves.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admission.admission_base import SHARED_BUCKET, UNLIMITED, SessionUsage, StatementCounter
from holdfast.proxy.admission.query_cost import EXPENSIVE_MS, MODERATE_MS

_OBSERVATIONS_MIN: Final = 3
_EXTENSIONS_MAX: Final = 4
_COST_SPREAD_MAX: Final = 3
_UNSATURATED_SAMPLES_MIN: Final = 3
_COMPLETIONS_PER_SLOT: Final = 8
"""Quick executions that widen a window by one. With fewer, cheap executions would let all the expensive ones in."""

Waiter = asyncio.Future[m.ErrorReport | None]


class _WaitingStatement(NamedTuple):
    waiter: Waiter
    statement_hash: int
    usage: SessionUsage


@dataclass(slots=True)
class _Evidence:
    """Measurements of the executions within a window since it was last doubled or confirmed."""

    completed: int = 0
    shortest_ms: float = math.inf
    samples: int = 0
    has_saturated: bool = False
    observations: int = 0
    load: float = 0.0


@dataclass(slots=True)
class _Burst:
    timer: asyncio.TimerHandle
    queue: deque[_WaitingStatement] = field(default_factory=deque)
    evidence: _Evidence = field(default_factory=_Evidence)
    is_confirmed: bool = False
    mean_cost_ms: float = 0.0
    sessions: set[SessionUsage] = field(default_factory=set)
    """The sessions that have joined before the window was confirmed."""
    extensions: int = 0
    completed_since_sample: int = 0


class BurstLimiter:
    """The statements that wait because their query already has as many executions as its window allows."""

    def __init__(self) -> None:
        self.counter = StatementCounter(self._on_progress)
        self.waiting: dict[int, _Burst] = self.counter.bursts
        self.started = asyncio.Event()
        self.wait_count = 0
        self._cpus = 1.0
        self._widened: dict[int, int] = {}
        """For each widened window, the highest sampled concurrency since the windows last shrank."""

    @property
    def needs_sample(self) -> bool:
        """True if statements wait only because the cost of their query is unknown."""
        return any(not burst.is_confirmed for burst in self.waiting.values())

    def set_server_cpus(self, cpus: float | None) -> None:
        """Set the smallest window, which is enough to saturate the server. None, if it is unknown, lifts the limit."""
        self._cpus = cpus or 1.0
        self.counter.min_window = UNLIMITED if cpus is None else int(1.25 * cpus) + 2
        for bucket in list(self.waiting) if cpus is None else ():
            self._wake(bucket, UNLIMITED)

    def join(self, statement_hash: int, usage: SessionUsage) -> Waiter:
        """Queue a statement whose window is full. The caller may cancel the result."""
        statement = _WaitingStatement(asyncio.get_running_loop().create_future(), statement_hash, usage)
        self._enqueue(self.counter.get_bucket(statement_hash), statement)
        self.wait_count += 1
        return statement.waiter

    def exempt(self, statement_hash: int) -> None:
        """Double the window of a statement that needs no limit, so that it seldom leaves the fast path."""
        bucket = self.counter.get_bucket(statement_hash)
        if bucket != SHARED_BUCKET:
            self._widen(bucket, self.counter.running[bucket])

    def discount(self, usages: Iterable[SessionUsage]) -> None:
        """Widen the shared window by the executions of throttled queries, which must not delay other queries."""
        count = sum(usage.running_hash >= 0 and usage.bucket == SHARED_BUCKET for usage in usages)
        self.counter.windows[SHARED_BUCKET] = max(self.counter.windows[SHARED_BUCKET], count)

    def list_sharing(self) -> list[SessionUsage]:
        """Return the sessions that wait for the shared window."""
        burst = self.waiting.get(SHARED_BUCKET)
        return [] if burst is None else [statement.usage for statement in burst.queue if not statement.waiter.done()]

    def suspect_sharing(self) -> None:
        """Mark the sessions of the shared window's burst, also those that have had their turn, and wake them."""
        for usage in (*self.waiting[SHARED_BUCKET].sessions, *self.list_sharing()):
            usage.is_suspect = True
        self.transfer(None)

    def get_shared_cost_ms(self) -> float:
        """Return the CPU time per execution of the shared window; 0 unless it has kept the server saturated."""
        burst = self.waiting.get(SHARED_BUCKET)
        return 0.0 if burst is None else burst.mean_cost_ms

    def transfer(self, statement_hash: int | None) -> None:
        """Wake the statements of a query that now has a limit, or with None, those of the shared window."""
        for bucket, burst in list(self.waiting.items()):
            takes_all = statement_hash is None and bucket == SHARED_BUCKET
            for statement in burst.queue:
                if (takes_all or statement.statement_hash == statement_hash) and not statement.waiter.done():
                    statement.waiter.set_result(None)
            burst.queue = deque(statement for statement in burst.queue if not statement.waiter.done())
            self._wake(bucket, 0)

    def apply_sample(self, loads: Iterable[tuple[int, float]], *, is_saturated: bool) -> None:
        """Widen the windows that leave capacity unused. ``loads`` has the bucket and the load of each statement."""
        self._widened = {bucket: max(peak, self.counter.running[bucket]) for bucket, peak in self._widened.items()}
        sampled = {}
        loaded = set()
        for bucket, load in loads:
            if (burst := self.waiting.get(bucket)) is not None:
                burst.evidence.observations += 1
                burst.evidence.load += load
                sampled[bucket] = burst
            if load:
                loaded.add(bucket)
        for bucket, burst in list(self.waiting.items()):
            burst.evidence.has_saturated |= is_saturated
            is_moving = burst.completed_since_sample >= self.counter.min_window
            burst.completed_since_sample = 0
            # Expensive executions would collect in the window. Without any, the queue costs more than the query.
            if is_moving and bucket not in loaded and self._can_be_cheap(bucket):
                sampled.pop(bucket, None)
                self._admit(bucket, len(burst.queue))
        for bucket, burst in sampled.items():
            evidence = burst.evidence
            evidence.samples += 1
            if evidence.observations < _OBSERVATIONS_MIN:
                continue
            running = self.counter.running[bucket]
            is_light = running * evidence.load / evidence.observations < self._cpus
            if not evidence.load and not evidence.completed:  # they sleep, or wait for a lock that a waiter may hold
                self._admit(bucket, len(burst.queue))
            elif is_light or (evidence.samples >= _UNSATURATED_SAMPLES_MIN and not evidence.has_saturated):
                burst.evidence = _Evidence()
                self._admit(bucket, min(len(burst.queue), max(running, self.counter.min_window)))

    def _can_be_cheap(self, bucket: int) -> bool:
        queue = self.waiting[bucket].queue
        if bucket == SHARED_BUCKET or not queue:
            return False
        return self.counter.has_completed_within(queue[0].statement_hash, MODERATE_MS)

    def wake_stalled(self) -> None:
        """Refill the empty windows. A woken statement passes on no turn if it is rejected, or counted elsewhere."""
        for bucket in [bucket for bucket in self.waiting if not self.counter.running[bucket]]:
            self._wake(bucket, self._count_free(bucket))

    def shrink_windows(self) -> None:
        """Halve what the windows have gained, but keep the concurrency that is in use."""
        for bucket, peak in self._widened.items():
            window = self.counter.windows[bucket]
            self.counter.windows[bucket] = min(window, max(window // 2, peak))
        self._widened = {bucket: 0 for bucket in self._widened if self.counter.windows[bucket]}

    def shrink_shared_window(self) -> None:
        """Forget soon what other statements have needed, because it says nothing about the next unknown query."""
        window = self.counter.windows[SHARED_BUCKET]
        self.counter.windows[SHARED_BUCKET] = min(window, max(window // 2, self.counter.running[SHARED_BUCKET]))

    def _enqueue(self, bucket: int, statement: _WaitingStatement) -> None:
        if bucket not in self.waiting:
            self.waiting[bucket] = _Burst(self._start_timer(bucket))
            self.started.set()
        burst = self.waiting[bucket]
        burst.queue.append(statement)
        if not burst.is_confirmed:
            burst.sessions.add(statement.usage)

    def _move_known_queries(self) -> None:
        """Move the next statements of the shared queue to their own windows, if their queries now have one."""
        queue = self.waiting[SHARED_BUCKET].queue
        new_buckets = []
        while queue and (bucket := self.counter.get_bucket(queue[0].statement_hash)) != SHARED_BUCKET:
            if bucket not in self.waiting:
                new_buckets.append(bucket)
            self._enqueue(bucket, queue.popleft())
        for bucket in new_buckets:
            self._wake(bucket, self._count_free(bucket))

    def _start_timer(self, bucket: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(
            ProxyTimeouts.burst_wait_timeout_ms / 1000, self._on_timeout, bucket
        )

    def _on_timeout(self, bucket: int) -> None:
        """Keep the window only if more concurrency would gain nothing, and a wait costs little beside an execution."""
        burst = self.waiting[bucket]
        evidence = burst.evidence
        is_unmeasured = evidence.completed < self.counter.min_window and self.counter.running[bucket] > 0
        mean_cost_ms = self._cpus * ProxyTimeouts.burst_wait_timeout_ms / max(1, evidence.completed)
        # An execution that is much cheaper than the others loses more in their queue than by sharing the CPUs.
        is_fair = MODERATE_MS <= mean_cost_ms <= _COST_SPREAD_MAX * evidence.shortest_ms
        if evidence.has_saturated and evidence.completed >= self.counter.min_window and is_fair:
            burst.is_confirmed = True
            burst.mean_cost_ms = mean_cost_ms
            burst.evidence = _Evidence()
            burst.timer = self._start_timer(bucket)
        elif is_unmeasured and burst.extensions < _EXTENSIONS_MAX:  # the agent of a saturated server answers slowly
            burst.extensions += 1
            burst.timer = self._start_timer(bucket)
            self._admit(bucket, 0 if evidence.has_saturated else self.counter.running[bucket])
        else:
            self._admit(bucket, len(burst.queue))

    def _on_progress(self, bucket: int, duration_ms: float) -> None:
        burst = self.waiting[bucket]
        burst.evidence.completed += 1
        burst.evidence.shortest_ms = min(burst.evidence.shortest_ms, duration_ms)
        burst.completed_since_sample += 1
        is_growing = duration_ms < EXPENSIVE_MS and not (burst.is_confirmed or burst.evidence.has_saturated)
        is_growing &= burst.evidence.completed % _COMPLETIONS_PER_SLOT == 0
        # A steady load exceeds its window often, but too briefly for the other rules.
        cpu_share = self._cpus / max(self._cpus, self.counter.running_count)
        is_growing |= len(burst.queue) == 1 and duration_ms * cpu_share < EXPENSIVE_MS
        self._widen(bucket, is_growing)
        if bucket == SHARED_BUCKET:
            self._move_known_queries()
        self._wake(bucket, min(1 + is_growing, self._count_free(bucket)))

    def _count_free(self, bucket: int) -> int:
        return self.counter.min_window + self.counter.windows[bucket] - self.counter.running[bucket]

    def _admit(self, bucket: int, count: int) -> None:
        if count:
            self._widen(bucket, max(0, count - self._count_free(bucket)))
        self._wake(bucket, count)

    def _widen(self, bucket: int, count: int) -> None:
        self.counter.windows[bucket] = min(self.counter.windows[bucket] + count, UNLIMITED)
        self._widened.setdefault(bucket, 0)

    def _wake(self, bucket: int, count: int) -> None:
        burst = self.waiting[bucket]
        while burst.queue and count > 0:
            waiter = burst.queue.popleft().waiter
            if not waiter.done():
                waiter.set_result(None)
                count -= 1
        if not burst.queue:
            burst.timer.cancel()
            del self.waiting[bucket]
