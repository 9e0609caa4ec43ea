"""Who may go into the database now, who waits, and who is refused: one gate for each port of a proxy.

Pure: every call takes the time, in milliseconds of any steady clock, and a refusal takes its jitter.

When classes compete for a free place, the one that has the fewest in relation to its share gets it (max-min fairness,
Bertsekas and Gallager, Data Networks, 6.5.2); among equals the one that was let in least in relation to its share
(stride scheduling, Waldspurger and Weihl 1995). So a class gets nothing above its share while another waits for less,
and none waits for ever. Within a class the order is that of arrival.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Mapping
from typing import Any, Final

from holdfast.admission.linked_list import LinkedList, ListNode
from holdfast.admission.quota import Quota, Tenant
from holdfast.admission.rejection import RETRY_MIN_MS, AdmissionRejection, compute_retry_ms
from holdfast.config.traffic_classes import DEFAULT_CLASS, TrafficClass

LONG_RUNNING_MS: Final = 1000
"""A statement or transaction that has been inside for so long gives its place to others and is counted apart, while
there are fewer of them than may be inside: otherwise a few reports would keep a small gate shut for minutes."""

TENANT_SWEEP_THRESHOLD: Final = 1000
"""From so many users or databases of a class on, those that have all of their quotas are forgotten."""

DURATIONS_MAX: Final = 256
"""Of so many of the last statements it is kept how long they were inside."""


class DatabaseStats:
    """What the sessions of one database have had, since the start; times in milliseconds."""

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
        """A statement outside of a transaction is one."""
        self.inner_statements = 0
        """Statements after which their transaction was still open."""
        self.transaction_ms = 0.0
        """How long transactions took,"""
        self.idle_in_transaction_ms = 0.0
        """and for how long of that nothing was asked of the server."""
        self.wait_ms = 0.0
        """How long statements waited to be sent."""
        self.received_bytes = 0
        """From clients,"""
        self.sent_bytes = 0
        """and from servers for them."""


class Permit(ListNode):
    """One session's leave to have a statement, or a transaction, in the database."""

    __slots__ = (
        "charged_tenant",
        "holder",
        "idle_ms",
        "idle_since_ms",
        "is_admitted",
        "queue",
        "since_ms",
        "stats",
        "tenant",
        "traffic_class",
    )  # fmt: skip

    def __init__(self, traffic_class: str = DEFAULT_CLASS, *, tenant: str = "") -> None:
        super().__init__()
        self.traffic_class = traffic_class
        self.queue: ClassQueue | None = None
        """That of its class, once it went in."""
        self.is_admitted = False
        self.since_ms = 0.0
        """Since when it has been in, or has waited."""
        self.holder: Any = None
        """Whose it is; nothing here looks at it."""
        self.tenant = tenant
        """The user or the database that a quota is for; empty if it is for the whole class."""
        self.charged_tenant: Tenant | None = None
        """Whose quota it uses up while it is in."""
        self.stats: DatabaseStats | None = None
        """Where its transactions are counted."""
        self.idle_ms = 0.0
        """For how long its transaction has rested between statements,"""
        self.idle_since_ms = 0.0
        """and since when it does now, or did last."""

    def restart_timer(self, now_ms: float) -> bool:
        """It was let in, and has a server only now: its time begins anew. False: its place is given to another."""
        linked_list, self.since_ms = self.linked_list, now_ms
        if linked_list is not None:
            linked_list.remove(self)
            linked_list.append(self)
        return linked_list is not None

    def mark_idle(self, now_ms: float, statements: int = 1) -> None:
        """So many statements have ended, and their transaction is still open."""
        self.idle_since_ms = now_ms
        if self.stats is not None:
            self.stats.inner_statements += statements

    def mark_active(self, now_ms: float) -> None:
        """The next statement of the transaction begins."""
        self.idle_ms += now_ms - self.idle_since_ms


class ClassQueue:
    """The statements of one class. ``short`` (in the order in which they came) and ``long`` are inside."""

    __slots__ = (
        *(
            "is_removed",
            "last_admitted_ms",
            "long_running",
            "quota",
            "rejected",
            "settings",
            "short_running",
            "tenants",
            "virtual_time",
            "waiting",
        ),
        *("max_concurrency_percent", "max_yield_ms"),
    )

    def __init__(self, settings: TrafficClass) -> None:
        self.settings = settings
        self.is_removed = False
        """Its class is."""
        self.max_concurrency_percent, self.max_yield_ms = settings.max_concurrency_percent, settings.max_yield_ms
        self.last_admitted_ms = -math.inf
        """When the last one went in; only kept where somebody yields."""
        self.waiting: dict[Permit, None] = {}
        self.short_running = LinkedList()
        self.long_running: set[Permit] = set()
        self.virtual_time = 0.0
        """When its next turn is, in the gate's virtual time: the smaller its share, the later."""
        self.rejected = 0
        self.quota = Quota.from_class(settings)
        self.tenants: dict[str, Tenant] = {}
        """Who has a quota, and has used some of it."""

    @property
    def in_flight(self) -> int:
        """Its statements in the database."""
        return len(self.short_running) + len(self.long_running)

    def update_settings(self, settings: TrafficClass) -> None:
        """Other ones are in force; those who wait, wait by them."""
        self.settings, self.quota = settings, Quota.from_class(settings)
        self.max_concurrency_percent, self.max_yield_ms = settings.max_concurrency_percent, settings.max_yield_ms
        for tenant in self.tenants.values():
            tenant.waiting.clear()
        for permit in self.waiting if self.quota is not None else ():
            self.get_tenant(permit, permit.since_ms).waiting[permit] = None

    def get_tenant(self, permit: Permit, now_ms: float) -> Tenant:
        """Whose quota a statement uses up."""
        tenant = self.tenants.get(permit.tenant)
        if tenant is None:
            if len(self.tenants) >= TENANT_SWEEP_THRESHOLD:
                for name in [n for n, t in self.tenants.items() if t.is_idle(self.quota, now_ms)]:
                    del self.tenants[name]
            capacity = 0.0 if self.quota is None else self.quota.capacity
            tenant = self.tenants[permit.tenant] = Tenant(permit.tenant, capacity, now_ms)
        return tenant

    def find_exceeded_quota(self, permit: Permit, now_ms: float) -> str | None:
        """What of its quota is used up, in words; None if nothing is, or it has none."""
        return None if self.quota is None else self.get_tenant(permit, now_ms).find_exceeded_quota(self.quota, now_ms)

    def count_eligible(self, now_ms: float) -> int:
        """How many wait for the database, not for a quota of their own."""
        if self.quota is None:
            return len(self.waiting)
        return sum(len(t.waiting) for t in self.tenants.values() if t.find_exceeded_quota(self.quota, now_ms) is None)

    def find_first_eligible(self, now_ms: float) -> Permit | None:
        """Who came first of those that wait within their quotas."""
        if self.quota is None:
            return next(iter(self.waiting), None)
        heads = [
            next(iter(tenant.waiting))
            for tenant in self.tenants.values()
            if tenant.waiting and tenant.find_exceeded_quota(self.quota, now_ms) is None
        ]
        return min(heads, key=lambda permit: permit.since_ms, default=None)


class DurationBuffer:
    """How long the last `DURATIONS_MAX` statements took, in milliseconds."""

    __slots__ = ("_count", "_next", "_ring")

    def __init__(self) -> None:
        self._ring = array("d", [0.0] * DURATIONS_MAX)
        self._next = self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[float]:
        return iter([self._ring[index] for index in range(self._count)])

    def add(self, duration_ms: float) -> None:
        """That of the last one; the first of too many is forgotten."""
        self._ring[self._next] = duration_ms
        self._next += 1
        if self._count < self._next:
            self._count = self._next
        if self._next == DURATIONS_MAX:
            self._next = 0

    def clear(self) -> None:
        """Forget them."""
        self._next = self._count = 0


class ConcurrencyLimiter:
    """Lets at most ``limit`` statements in at once, and beside them as many that turned out to be long."""

    def __init__(self, classes: Mapping[str, TrafficClass], long_running_ms: float = LONG_RUNNING_MS) -> None:
        self.long_running_ms = long_running_ms
        self.limit: int | None = None
        """None: everybody goes in."""
        self.queued_total = 0
        """Statements that the limit kept from going in at once, since the start."""
        self.peak = 0
        """The most statements that were inside at once, since `take_peak`."""
        self.durations_ms = DurationBuffer()
        """How long the last statements were inside, since it was last cleared."""
        self._short_running = 0
        self._long_running = 0
        self.completed = 0
        """Statements that have ended, since the start."""
        self.last_completed_ms = 0.0
        """When the last of them ended."""
        self._queueing_since_ms = 0.0
        self._completed_before_queueing = 0
        self._virtual_time = 0.0
        self.queues: dict[str, ClassQueue] = {}
        self.update_classes(classes)

    def update_classes(self, classes: Mapping[str, TrafficClass]) -> None:
        """Other classes are in force; who waits in one that is gone stays in line."""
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
        """Statements in the database."""
        return self._short_running + self._long_running

    @property
    def short_running(self) -> int:
        """Those of them that take a place within the limit: not the long ones."""
        return self._short_running

    @property
    def is_full(self) -> bool:
        """Whether the limit keeps others out now."""
        return self.limit is not None and self._short_running >= self.limit

    @property
    def waiting(self) -> int:
        """Statements that wait."""
        return sum(len(queue.waiting) for queue in self.queues.values())

    def count_eligible(self, now_ms: float) -> int:
        """Those of them that wait for a place: not for a quota of their own, nor for a more important class."""
        return sum(
            queue.count_eligible(now_ms) for queue in self.queues.values() if not self._must_yield(queue, now_ms)
        )

    def get_next_admission_delay_ms(self, now_ms: float) -> float | None:
        """When the rate of a quota, or the end of its patience, lets the next statement in; None if nobody waits so."""
        yielding = [queue for queue in self.queues.values() if queue.waiting and self._must_yield(queue, now_ms)]
        times_ms = [queue.last_admitted_ms + queue.max_yield_ms - now_ms for queue in yielding]
        times_ms += [
            delay_ms
            for queue in self.queues.values()
            if queue.quota is not None
            for tenant in queue.tenants.values()
            if tenant.waiting and (delay_ms := tenant.get_token_delay_ms(queue.quota, now_ms)) is not None
        ]
        return min(times_ms, default=None)

    def has_quota(self, permit: Permit) -> bool:
        """Whether its class has one."""
        queue = self.queues.get(permit.traffic_class)
        return queue is not None and queue.quota is not None

    def take_peak(self) -> int:
        """The most statements that were inside at once since this was last asked."""
        peak, self.peak = max(self.peak, self.in_flight), self.in_flight
        return peak

    # going in and out

    def try_admit(self, permit: Permit, now_ms: float, *, force: bool = False) -> bool:
        """Whether a statement goes in at once; one that ``must`` does in any case, and counts."""
        queue = self._resolve_queue(permit)
        if queue.quota is not None and not force:
            tenant = queue.get_tenant(permit, now_ms)
            if tenant.waiting or tenant.find_exceeded_quota(queue.quota, now_ms) is not None:
                return False
        if queue.max_yield_ms and not force and (queue.waiting or self._must_yield(queue, now_ms)):
            return False
        if self.limit is not None and not force:
            if queue.waiting and (queue.quota is None or queue.find_first_eligible(now_ms) is not None):
                return False
            if not self._try_free_slot(queue, self.limit, now_ms):
                return False
        self._admit(permit, queue, now_ms, force)
        return True

    def try_admit_fast(self, permit: Permit, now_ms: float) -> bool:
        """The same, cheaply, where there is room and no quota; False: somebody may have to wait, so ask `enter`."""
        queue = permit.queue
        if queue is None or queue.is_removed:
            queue = self._resolve_queue(permit)
        if queue.quota is not None or queue.max_yield_ms:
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
        """A statement that was inside has ended."""
        self.completed += 1
        self.last_completed_ms = now_ms
        duration_ms = now_ms - permit.since_ms
        self.durations_ms.add(duration_ms)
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

    def release(self, permit: Permit) -> None:
        """A place is free again that was not used, or whose server was lost: how long it was taken says nothing."""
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
        """A statement that `enter` did not let in gets in line, or is refused; ``jitter`` is from 0 to 1."""
        queue = self._resolve_queue(permit)
        is_over_quota = (
            queue.find_exceeded_quota(permit, now_ms) is not None
        )  # its own line, then: it keeps nobody else out
        ahead = len(queue.get_tenant(permit, now_ms).waiting) if is_over_quota else queue.count_eligible(now_ms)
        if ahead >= queue.settings.max_queue_length:
            return self._reject(permit, queue, now_ms, None, jitter)
        if not self.waiting:
            self._queueing_since_ms, self._completed_before_queueing = now_ms, self.completed
        permit.since_ms = now_ms
        queue.waiting[permit] = None
        if queue.quota is not None:
            queue.get_tenant(permit, now_ms).waiting[permit] = None
        self.queued_total += self.limit is not None and not (is_over_quota or self._has_free_slot(queue, self.limit))
        return None

    def cancel_wait(self, permit: Permit) -> None:
        """Whoever waited does not want in any more."""
        queue = self.queues.get(permit.traffic_class)
        if queue is not None:
            _dequeue(queue, permit)

    def admit_waiting(self, now_ms: float) -> Iterator[Permit]:
        """Let in whoever can go in now."""
        while (selected := self._select_next(now_ms)) is not None:
            queue, permit = selected
            _dequeue(queue, permit)
            self._virtual_time = max(
                self._virtual_time, queue.virtual_time
            )  # so nobody owes, or is owed, more than one turn
            queue.virtual_time = self._virtual_time + 1 / queue.settings.weight
            self._admit(permit, queue, now_ms, False)
            yield permit

    def expire_waiting(self, now_ms: float, jitter: float) -> Iterator[tuple[Permit, AdmissionRejection]]:
        """Those who have waited for as long as their class allows; they are out of the line."""
        for queue in self.queues.values():
            while queue.waiting:
                permit = next(iter(queue.waiting))
                waited_ms = now_ms - permit.since_ms
                if waited_ms < queue.settings.queue_timeout_ms:
                    break
                rejection = self._reject(permit, queue, now_ms, round(waited_ms), jitter)
                _dequeue(queue, permit)
                yield permit, rejection

    # rules

    def _resolve_queue(self, permit: Permit) -> ClassQueue:
        queue = self.queues.get(permit.traffic_class)
        if queue is None:
            permit.traffic_class = DEFAULT_CLASS
            queue = self.queues[DEFAULT_CLASS]
        permit.queue = queue
        return queue

    def _admit(self, permit: Permit, queue: ClassQueue, now_ms: float, force: bool) -> None:
        permit.is_admitted = True
        permit.since_ms = queue.last_admitted_ms = now_ms
        queue.short_running.append(permit)
        if queue.quota is not None:
            permit.charged_tenant = queue.get_tenant(permit, now_ms)
            permit.charged_tenant.charge(queue.quota, now_ms, force=force)
        self._short_running += 1
        if self._short_running + self._long_running > self.peak:
            self.peak = self._short_running + self._long_running

    def _must_yield(self, queue: ClassQueue, now_ms: float) -> bool:
        """Whether its next one waits for a more important one to come out."""
        if not queue.max_yield_ms or now_ms - queue.last_admitted_ms >= queue.max_yield_ms:
            return False
        weight = queue.settings.weight
        return any(other.short_running for other in self.queues.values() if other.settings.weight > weight)

    def _try_free_slot(self, queue: ClassQueue, limit: int, now_ms: float) -> bool:
        if self._has_free_slot(queue, limit):
            return True
        self._reclassify_long_running(limit, now_ms)
        return self._has_free_slot(queue, limit)

    def _has_free_slot(self, queue: ClassQueue, limit: int) -> bool:
        return self._short_running < limit and len(queue.short_running) < _get_class_limit(queue, limit)

    def _reclassify_long_running(self, limit: int, now_ms: float) -> None:
        """Long ones give their places to others, while they are fewer than the limit, and of a class than its cap."""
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
        waiting = [queue for queue in self.queues.values() if queue.waiting and not self._must_yield(queue, now_ms)]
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
        ahead, per_s = len(tenant.waiting), queue.quota.max_statements_per_s
        wait_ms = self._estimate_wait_ms(ahead, now_ms) if per_s is None else (ahead + 1) * 1000 / per_s
        subject = f"{queue.quota.scope} {tenant.name}" if tenant.name else "its class"
        return AdmissionRejection(
            permit.traffic_class, ahead, waited_ms, compute_retry_ms(wait_ms, jitter), f"{subject} may have {exceeded}"
        )

    def _estimate_wait_ms(self, ahead: int, now_ms: float) -> float:
        """When those ahead will have gone in, at the pace seen while somebody waited."""
        completed = self.completed - self._completed_before_queueing
        return ahead * ((now_ms - self._queueing_since_ms) / completed if completed else RETRY_MIN_MS)


def _dequeue(queue: ClassQueue, permit: Permit) -> None:
    queue.waiting.pop(permit, None)
    tenant = queue.tenants.get(permit.tenant)
    if tenant is not None:
        tenant.waiting.pop(permit, None)


def _get_scheduling_key(queue: ClassQueue) -> tuple[float, float, int]:
    """Whose turn it is: the least of these."""
    return len(queue.short_running) / queue.settings.weight, queue.virtual_time, -queue.settings.weight


def _get_class_limit(queue: ClassQueue, limit: int) -> int:
    """Places that a class may have at most; always one."""
    return math.ceil(limit * queue.settings.max_concurrency_percent / 100)
