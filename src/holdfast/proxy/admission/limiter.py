"""Concurrency limiter that admits, queues or rejects statements. Each proxy port has one.

A free slot goes to the traffic class with the fewest running statements relative to its weight (max-min fairness;
Bertsekas and Gallager, Data Networks, 6.5.2). Ties are broken by stride scheduling (Waldspurger and Weihl, 1995), so no
class starves. Each class is first in, first out. Times are milliseconds of a monotonic clock.

A statement that may hold locks is admitted even beyond the limit, because the running statements may be waiting for it.
The limiter never ends a running statement, so a lower limit takes effect only as statements complete.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Mapping
from typing import Any, Final

from holdfast.core.config.traffic_classes import DEFAULT_CLASS, TrafficClass
from holdfast.proxy.admission.linked_list import LinkedList, ListNode
from holdfast.proxy.admission.quota import Quota, Tenant
from holdfast.proxy.admission.rejection import RETRY_MIN_MS, AdmissionRejection, compute_retry_ms

LONG_RUNNING_MS: Final = 1000
"""A transaction that has run this long releases its slot, so that a few reports cannot block a small limit for minutes.
"""

_RECENT_MS = 250.0
"""Only younger transactions count against a `ClassQueue.throttle_limit`; older ones are idle, blocked or expensive."""

TENANT_SWEEP_THRESHOLD: Final = 1000
"""Number of tenants in a class at which idle ones are discarded."""

DURATIONS_MAX: Final = 256


class DatabaseStats:
    """Cumulative traffic counters of one database."""

    __slots__ = (
        "idle_in_transaction_ms",
        "inner_statements",
        "received_bytes",
        "sent_bytes",
        "transaction_ms",
        "transactions",
        "wait_ms",
    )

    def __init__(self) -> None:
        self.transactions = 0
        """Includes autocommit statements."""
        self.inner_statements = 0
        """Statements that left their transaction open."""
        self.transaction_ms = 0.0
        self.idle_in_transaction_ms = 0.0
        self.wait_ms = 0.0
        """Time that statements waited before they were sent to a server."""
        self.received_bytes = 0
        """Bytes received from clients."""
        self.sent_bytes = 0


class Permit(ListNode):
    """A session's permission to run one statement or transaction."""

    __slots__ = (
        "charged_tenant",
        "excluded_until_ms",
        "holder",
        "idle_ms",
        "idle_since_ms",
        "is_admitted",
        "is_throttled",
        "queue",
        "since_ms",
        "stats",
        "tenant",
        "traffic_class",
    )

    def __init__(self, traffic_class: str = DEFAULT_CLASS, *, tenant: str = "") -> None:
        super().__init__()
        self.traffic_class = traffic_class
        self.queue: ClassQueue | None = None
        self.is_admitted = False
        self.since_ms = 0.0
        """Time of admission, or of queueing while the permit waits."""
        self.holder: Any = None
        """The owning session; opaque to the limiter."""
        self.tenant = tenant
        """The user or database that the quota applies to; empty for a class-wide quota."""
        self.charged_tenant: Tenant[Permit] | None = None
        self.stats: DatabaseStats | None = None
        self.idle_ms = 0.0
        """Time that the current transaction has been idle between statements."""
        self.idle_since_ms = 0.0
        self.is_throttled = False
        """True while the session waits for a throttled query, or runs it."""
        self.excluded_until_ms = 0.0
        """Time until which the session's transactions do not count as protected."""

    def restart_timer(self, now_ms: float) -> bool:
        """Restart the timer once a server is available. Return False if the permit has lost its slot meanwhile."""
        linked_list = self.linked_list
        self.since_ms = now_ms
        if linked_list is not None:
            linked_list.remove(self)
            linked_list.append(self)
        return linked_list is not None

    def mark_idle(self, now_ms: float, statements: int = 1) -> None:
        """Record that `statements` completed and left the transaction open."""
        self.idle_since_ms = now_ms
        if self.stats is not None:
            self.stats.inner_statements += statements

    def mark_active(self, now_ms: float) -> None:
        """Record the start of the transaction's next statement."""
        self.idle_ms += now_ms - self.idle_since_ms


class ClassQueue:
    """The waiting and running statements of one traffic class. `short_running` is in order of admission."""

    __slots__ = (
        "completed",
        "completed_ms",
        "is_removed",
        "long_running",
        "max_concurrency_percent",
        "quota",
        "rejected",
        "settings",
        "short_running",
        "tenants",
        "throttle_limit",
        "virtual_time",
        "waiting",
    )

    def __init__(self, settings: TrafficClass) -> None:
        self.settings = settings
        self.is_removed = False
        self.max_concurrency_percent = settings.max_concurrency_percent
        self.throttle_limit = 0
        """Concurrency to which the class is limited in favor of a class of higher weight; 0 if it is not."""
        self.completed = 0
        self.completed_ms = 0.0
        """The unthrottled transactions since these were last reset, and their durations, each counted up to 250 ms."""
        self.waiting: dict[Permit, None] = {}
        self.short_running = LinkedList()
        self.long_running: set[Permit] = set()
        self.virtual_time = 0.0
        """Stride scheduling position. It advances by 1/weight for each statement admitted from the queue."""
        self.rejected = 0
        self.quota = Quota.from_class(settings)
        self.tenants: dict[str, Tenant[Permit]] = {}

    @property
    def in_flight(self) -> int:
        return len(self.short_running) + len(self.long_running)

    def update_settings(self, settings: TrafficClass) -> None:
        """Apply new settings, including to statements that are already waiting."""
        self.settings = settings
        self.quota = Quota.from_class(settings)
        self.max_concurrency_percent = settings.max_concurrency_percent
        for tenant in self.tenants.values():
            tenant.waiting.clear()
        for permit in self.waiting if self.quota is not None else ():
            self.get_tenant(permit, permit.since_ms).waiting[permit] = None

    def get_tenant(self, permit: Permit, now_ms: float) -> Tenant[Permit]:
        tenant = self.tenants.get(permit.tenant)
        if tenant is None:
            if len(self.tenants) >= TENANT_SWEEP_THRESHOLD:
                for name in [n for n, t in self.tenants.items() if t.is_idle(self.quota, now_ms)]:
                    del self.tenants[name]
            capacity = 0.0 if self.quota is None else self.quota.capacity
            tenant = self.tenants[permit.tenant] = Tenant(permit.tenant, capacity, now_ms)
        return tenant

    def is_at_throttle_limit(self, now_ms: float) -> bool:
        """Return whether `throttle_limit` recent transactions are running."""
        if not self.throttle_limit:
            return False
        permit = self.short_running.last
        count = 0
        while permit is not None and count < self.throttle_limit and now_ms - permit.since_ms < _RECENT_MS:
            permit, count = permit.prev_node, count + (not permit.is_throttled)
        return count == self.throttle_limit

    def find_exceeded_quota(self, permit: Permit, now_ms: float) -> str | None:
        return None if self.quota is None else self.get_tenant(permit, now_ms).find_exceeded_quota(self.quota, now_ms)

    def count_eligible(self, now_ms: float) -> int:
        """Count the waiting statements that are not blocked by a quota."""
        if self.quota is None:
            return len(self.waiting)
        return sum(len(t.waiting) for t in self.tenants.values() if t.find_exceeded_quota(self.quota, now_ms) is None)

    def find_first_eligible(self, now_ms: float) -> Permit | None:
        """Return the oldest waiting statement that is not blocked by a quota."""
        if self.quota is None:
            return next(iter(self.waiting), None)
        heads = [
            next(iter(tenant.waiting))
            for tenant in self.tenants.values()
            if tenant.waiting and tenant.find_exceeded_quota(self.quota, now_ms) is None
        ]
        return min(heads, key=lambda permit: permit.since_ms, default=None)


class DurationBuffer:
    """Ring buffer of the last `DURATIONS_MAX` statement durations, in milliseconds."""

    __slots__ = ("_count", "_next", "_ring")

    def __init__(self) -> None:
        self._ring = array("d", [0.0] * DURATIONS_MAX)
        self._next = self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[float]:
        return iter([self._ring[index] for index in range(self._count)])

    def add(self, duration_ms: float) -> None:
        self._ring[self._next] = duration_ms
        self._next += 1
        if self._count < self._next:
            self._count = self._next
        if self._next == DURATIONS_MAX:
            self._next = 0

    def clear(self) -> None:
        self._next = self._count = 0


class ConcurrencyLimiter:
    """Limiter that admits at most `limit` statements at a time, plus up to as many long-running ones."""

    def __init__(self, classes: Mapping[str, TrafficClass], long_running_ms: float = LONG_RUNNING_MS) -> None:
        self.long_running_ms = long_running_ms
        self.limit: int | None = None
        """None means unlimited."""
        self.queued_total = 0
        """Cumulative number of statements that had to wait because of the limit."""
        self.peak = 0
        self.durations_ms = DurationBuffer()
        self._short_running = 0
        self._long_running = 0
        self.completed = 0
        self.last_completed_ms = 0.0
        self._queueing_since_ms = 0.0
        self._completed_before_queueing = 0
        self._virtual_time = 0.0
        self.queues: dict[str, ClassQueue] = {}
        self.update_classes(classes)

    def update_classes(self, classes: Mapping[str, TrafficClass]) -> None:
        """Apply new traffic classes. A removed class is kept while it has running or waiting statements."""
        for name, settings in classes.items():
            if name in self.queues:
                self.queues[name].update_settings(settings)
            else:
                self.queues[name] = ClassQueue(settings)
        for name, queue in [item for item in self.queues.items() if item[0] not in classes]:
            if not (queue.waiting or queue.in_flight):
                queue.is_removed = True
                del self.queues[name]

    @property
    def in_flight(self) -> int:
        return self._short_running + self._long_running

    @property
    def short_running(self) -> int:
        """The number of running statements that count against the limit."""
        return self._short_running

    @property
    def is_full(self) -> bool:
        return self.limit is not None and self._short_running >= self.limit

    @property
    def waiting(self) -> int:
        return sum(len(queue.waiting) for queue in self.queues.values())

    def count_eligible(self, now_ms: float) -> int:
        """Count the statements that wait for a slot, not for a quota or a class with a higher weight."""
        return sum(queue.count_eligible(now_ms) for queue in self.queues.values() if not queue.throttle_limit)

    def get_next_admission_delay_ms(self, now_ms: float) -> float | None:
        """Return the time until a rate quota admits a statement, or None if none waits for that."""
        times_ms = [
            delay_ms
            for queue in self.queues.values()
            if queue.quota is not None
            for tenant in queue.tenants.values()
            if tenant.waiting and (delay_ms := tenant.get_token_delay_ms(queue.quota, now_ms)) is not None
        ]
        return min(times_ms, default=None)

    def has_quota(self, permit: Permit) -> bool:
        queue = self.queues.get(permit.traffic_class)
        return queue is not None and (queue.quota is not None or queue.throttle_limit > 0)

    def take_peak(self) -> int:
        """Return the highest concurrency since the last call."""
        peak = max(self.peak, self.in_flight)
        self.peak = self.in_flight
        return peak

    def try_admit(self, permit: Permit, now_ms: float, *, force: bool = False) -> bool:
        """Admit a statement if it need not wait. `force` admits and counts it regardless of limits."""
        queue = self._resolve_queue(permit)
        if queue.quota is not None and not force:
            tenant = queue.get_tenant(permit, now_ms)
            if tenant.waiting or tenant.find_exceeded_quota(queue.quota, now_ms) is not None:
                return False
        if queue.throttle_limit and not force and (queue.is_at_throttle_limit(now_ms) or queue.count_eligible(now_ms)):
            return False
        if self.limit is not None and not force:
            if queue.waiting and (queue.quota is None or queue.find_first_eligible(now_ms) is not None):
                return False
            if not self._try_free_slot(queue, self.limit, now_ms):
                return False
        self._admit(permit, queue, now_ms, force)
        return True

    def try_admit_fast(self, permit: Permit, now_ms: float) -> bool:
        """Admit a statement if a slot is free and no quota applies. On False, the caller must use `try_admit`."""
        queue = permit.queue
        if queue is None or queue.is_removed:
            queue = self._resolve_queue(permit)
        if queue.quota is not None or queue.throttle_limit:
            return False
        if self.limit is not None:
            limit = self.limit
            if (
                queue.waiting
                or self._short_running >= limit
                or 100 * queue.short_running.length >= limit * queue.max_concurrency_percent
            ):
                return False
        permit.is_admitted = True
        permit.since_ms = now_ms
        queue.short_running.append(permit)
        self._short_running += 1
        if self._short_running + self._long_running > self.peak:
            self.peak = self._short_running + self._long_running
        return True

    def complete(self, permit: Permit, now_ms: float) -> None:
        """Release the slot of a completed statement and record its duration."""
        self.completed += 1
        self.last_completed_ms = now_ms
        duration_ms = now_ms - permit.since_ms
        self.durations_ms.add(duration_ms)
        self.record_service(permit, duration_ms, now_ms)
        stats = permit.stats
        if stats is not None:
            stats.transactions += 1
            stats.transaction_ms += duration_ms
            if permit.idle_ms:
                stats.idle_in_transaction_ms += permit.idle_ms
                permit.idle_ms = 0.0
        linked_list = permit.linked_list
        if permit.charged_tenant is not None or linked_list is None:
            self.release(permit)
            return
        permit.is_admitted = False
        linked_list.remove(permit)
        self._short_running -= 1

    def record_service(self, permit: Permit, duration_ms: float, now_ms: float) -> None:
        """Count a transaction towards the service of its class, which throttling protects."""
        queue = permit.queue
        if queue is None or queue.is_removed:
            queue = self._resolve_queue(permit)
        if now_ms >= permit.excluded_until_ms:
            queue.completed += 1
            queue.completed_ms += duration_ms if duration_ms < _RECENT_MS else _RECENT_MS

    def release(self, permit: Permit) -> None:
        """Release a slot without recording a duration, because it was unused or the server was lost."""
        permit.is_admitted = False
        permit.idle_ms = 0.0
        if permit.charged_tenant is not None:
            permit.charged_tenant.in_flight -= 1
            permit.charged_tenant = None
        if permit.linked_list is not None:
            permit.linked_list.remove(permit)
            self._short_running -= 1
        else:
            self.queues[permit.traffic_class].long_running.remove(permit)
            self._long_running -= 1

    def enqueue(self, permit: Permit, now_ms: float, jitter: float) -> AdmissionRejection | None:
        """Queue a statement that was not admitted, or reject it if the queue is full. `jitter` is from 0 to 1."""
        queue = self._resolve_queue(permit)
        # A tenant over its quota is measured against its own queue, so that it cannot displace others.
        is_over_quota = queue.find_exceeded_quota(permit, now_ms) is not None
        ahead = len(queue.get_tenant(permit, now_ms).waiting) if is_over_quota else queue.count_eligible(now_ms)
        if ahead >= queue.settings.max_queue_length:
            return self._reject(permit, queue, now_ms, None, jitter)
        if not self.waiting:
            self._queueing_since_ms = now_ms
            self._completed_before_queueing = self.completed
        permit.since_ms = now_ms
        queue.waiting[permit] = None
        if queue.quota is not None:
            queue.get_tenant(permit, now_ms).waiting[permit] = None
        self.queued_total += self.limit is not None and not (is_over_quota or self._has_free_slot(queue, self.limit))
        return None

    def cancel_wait(self, permit: Permit) -> None:
        queue = self.queues.get(permit.traffic_class)
        if queue is not None:
            _dequeue(queue, permit)

    def admit_waiting(self, now_ms: float) -> Iterator[Permit]:
        """Admit and yield every waiting statement that can run now."""
        while (selected := self._select_next(now_ms)) is not None:
            queue, permit = selected
            _dequeue(queue, permit)
            # An idle class must not accumulate credit.
            self._virtual_time = max(self._virtual_time, queue.virtual_time)
            queue.virtual_time = self._virtual_time + 1 / queue.settings.weight
            self._admit(permit, queue, now_ms, False)
            yield permit

    def expire_waiting(self, now_ms: float, jitter: float) -> Iterator[tuple[Permit, AdmissionRejection]]:
        """Remove and yield the statements that have exceeded the `queue_timeout_ms` of their class."""
        for queue in self.queues.values():
            while queue.waiting:
                permit = next(iter(queue.waiting))
                waited_ms = now_ms - permit.since_ms
                if waited_ms < queue.settings.queue_timeout_ms:
                    break
                rejection = self._reject(permit, queue, now_ms, round(waited_ms), jitter)
                _dequeue(queue, permit)
                yield permit, rejection

    def _resolve_queue(self, permit: Permit) -> ClassQueue:
        queue = self.queues.get(permit.traffic_class)
        if queue is None:
            permit.traffic_class = DEFAULT_CLASS
            queue = self.queues[DEFAULT_CLASS]
        permit.queue = queue
        return queue

    def _admit(self, permit: Permit, queue: ClassQueue, now_ms: float, force: bool) -> None:
        permit.is_admitted = True
        permit.since_ms = now_ms
        queue.short_running.append(permit)
        if queue.quota is not None:
            permit.charged_tenant = queue.get_tenant(permit, now_ms)
            permit.charged_tenant.charge(queue.quota, now_ms, force=force)
        self._short_running += 1
        if self._short_running + self._long_running > self.peak:
            self.peak = self._short_running + self._long_running

    def _try_free_slot(self, queue: ClassQueue, limit: int, now_ms: float) -> bool:
        if self._has_free_slot(queue, limit):
            return True
        self._reclassify_long_running(limit, now_ms)
        return self._has_free_slot(queue, limit)

    def _has_free_slot(self, queue: ClassQueue, limit: int) -> bool:
        return self._short_running < limit and len(queue.short_running) < _get_class_limit(queue, limit)

    def _reclassify_long_running(self, limit: int, now_ms: float) -> None:
        """Stop counting long-running statements as in flight: at most ``limit``, and of each class its share."""
        for queue in self.queues.values():
            while (
                queue.short_running
                and self._long_running < limit
                and len(queue.long_running) < _get_class_limit(queue, limit)
            ):
                oldest = queue.short_running.first
                if now_ms - oldest.since_ms < self.long_running_ms:
                    break
                queue.short_running.remove(oldest)
                queue.long_running.add(oldest)
                self._short_running -= 1
                self._long_running += 1

    def _select_next(self, now_ms: float) -> tuple[ClassQueue, Permit] | None:
        waiting = [queue for queue in self.queues.values() if queue.waiting and not queue.is_at_throttle_limit(now_ms)]
        if waiting and self.limit is not None:
            self._reclassify_long_running(self.limit, now_ms)
            waiting = [queue for queue in waiting if self._has_free_slot(queue, self.limit)]
        ready = [(queue, permit) for queue in waiting if (permit := queue.find_first_eligible(now_ms)) is not None]
        return min(ready, key=lambda selected: _get_scheduling_key(selected[0]), default=None)

    def _reject(
        self, permit: Permit, queue: ClassQueue, now_ms: float, waited_ms: int | None, jitter: float
    ) -> AdmissionRejection:
        queue.rejected += 1
        exceeded = queue.find_exceeded_quota(permit, now_ms)
        if exceeded is None or queue.quota is None:
            ahead = len(queue.waiting)
            return AdmissionRejection(
                permit.traffic_class, ahead, waited_ms, compute_retry_ms(self._estimate_wait_ms(ahead, now_ms), jitter)
            )
        tenant = queue.get_tenant(permit, now_ms)
        ahead = len(tenant.waiting)
        per_s = queue.quota.max_statements_per_s
        wait_ms = self._estimate_wait_ms(ahead, now_ms) if per_s is None else (ahead + 1) * 1000 / per_s
        subject = f"{queue.quota.scope} {tenant.name}" if tenant.name else "the class"
        text = f"{subject} is limited to {exceeded}"
        return AdmissionRejection(permit.traffic_class, ahead, waited_ms, compute_retry_ms(wait_ms, jitter), text)

    def _estimate_wait_ms(self, ahead: int, now_ms: float) -> float:
        """Estimate the wait behind `ahead` statements from the throughput since queueing began."""
        completed = self.completed - self._completed_before_queueing
        return ahead * ((now_ms - self._queueing_since_ms) / completed if completed else RETRY_MIN_MS)


def _dequeue(queue: ClassQueue, permit: Permit) -> None:
    queue.waiting.pop(permit, None)
    tenant = queue.tenants.get(permit.tenant)
    if tenant is not None:
        tenant.waiting.pop(permit, None)


def _get_scheduling_key(queue: ClassQueue) -> tuple[float, float, int]:
    return len(queue.short_running) / queue.settings.weight, queue.virtual_time, -queue.settings.weight


def _get_class_limit(queue: ClassQueue, limit: int) -> int:
    return math.ceil(limit * queue.settings.max_concurrency_percent / 100)
