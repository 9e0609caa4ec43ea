"""Automatic throttling of the queries and traffic classes that saturate the primary (docs/admin/overload.md).

Each sample of the server's activity updates the cost of the running queries, and puts a `QueryLimit` on those that are
expensive. Once a second, the budget that these limits share is adjusted to the service that other transactions receive.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol
from uuid import uuid4

from holdfast.admission.limiter import ClassQueue, Permit
from holdfast.admission.query_cost import EXPENSIVE_MS, PRECAUTION_MS, CostEstimator, QueryKey
from holdfast.admission.query_limit import UNNEEDED_MS, QueryLimit, ThrottlePermit, ThrottleRule
from holdfast.admission.rejection import RETRY_MAX_MS, compute_retry_ms
from holdfast.admission.service_level import MIN_BUDGET_SHARE, QUIET_SHARE, TARGET_RATIO, ServiceMonitor, adjust_budget
from holdfast.config.policy import Policy, ThrottlingMode
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.first_response import IncidentKind, WriteRestriction
from holdfast.model.server_activity import ServerActivity, ThrottleReport
from holdfast.pgwire import messages as m
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.throttle.admission import SQLSTATE_QUEUE_FULL, SQLSTATE_QUEUE_TIMEOUT, Admission
from holdfast.proxy.throttle.admission_base import HASH_BUCKETS, StatementCounter
from holdfast.proxy.throttle.orphans import OrphanedStatements
from holdfast.proxy.throttle.requeue import LogIn, RunningExecution, cancel_excess
from holdfast.sql.fingerprint import Fingerprint, fingerprint, has_data_statement
from holdfast.system.tasks import cancel_and_wait

LIMITS_MAX: Final = 64
_TIMEOUTS: Final = ProxyTimeouts()
_CONTROL_INTERVAL_MS: Final = 1000
_COUNTING_MS: Final = 10_000
"""Time for which executions are counted after a sign of overload, and in which they make a statement frequent."""
_FREQUENT: Final = 10
_SAMPLED_AGE_MS: Final = 2
"""A younger statement may have begun after the agent took its sample."""
_REQUEUE_AGE_MS, _REQUEUE_RATIO = 300, 0.5
_RECOVERY_SHARE, _RECOVERY_MS = 0.15, 3500
"""Smallest budget while executions from before the limit are running, and for some time afterwards.

The damage that they do, and the backlog that they leave, say nothing about the budget.
"""
_PACED_PER_S: Final = 5
"""Protected transactions per second below which no capacity is left idle for them; health checks stay below it."""
_MISSES_MAX: Final = 2
_DEADLOCKS_MIN, _EXECUTIONS_PER_DEADLOCK = 3, 20
_DIVERSE: Final = Fingerprint("infrequent", "expensive statements that differ from each other")


class ThrottledSession(Protocol):
    """The holder of an admission permit."""

    server: ServerConnection | None

    def get_running_statement(self) -> tuple[bytes, float] | None: ...

    def get_throttling(self) -> ThrottleClient: ...


class ThrottleClient(RunningExecution, Protocol):
    """The holder of a `ThrottlePermit`."""

    throttle_permit: ThrottlePermit

    def on_wait_ended(self, error: m.ErrorReport | None) -> None: ...

    def on_adopted(self) -> None:
        """Handle the grant of the permit to a statement that is already running."""

    @property
    def is_interrupted(self) -> bool: ...


@dataclass(slots=True, eq=False)
class _ThrottledQuery:
    key: QueryKey
    query: Fingerprint
    limit: QueryLimit
    timer: asyncio.TimerHandle | None = None
    openers: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By the hash of a transaction's first statement: how often this query followed, and that hash's first count."""
    misses: int = 0
    has_shared_opener: bool = False


@dataclass(frozen=True, slots=True)
class _RunningStatement:
    permit: Permit
    key: QueryKey
    sql: bytes
    load: float


class Throttle(StatementCounter):
    """The throttling of one port. It does nothing unless it is given samples or deadlocks."""

    def __init__(
        self,
        admission: Admission,
        orphans: OrphanedStatements,
        has_pool_waiters: Callable[[str], bool],
        log_in: LogIn,
    ) -> None:
        super().__init__()
        self._admission, self._orphans = admission, orphans
        self._has_pool_waiters, self._log_in = has_pool_waiters, log_in
        self._requeue_task: asyncio.Task[None] | None = None
        self.mode = ThrottlingMode.ON
        self.report = ThrottleReport(uuid4().hex)
        self.requeued_count = 0
        self._queries: dict[QueryLimit, _ThrottledQuery] = {}
        self._by_key: dict[QueryKey, _ThrottledQuery] = {}
        """Includes the statements that open a query's transactions."""
        self._estimator = CostEstimator()
        self._monitors: dict[str, ServiceMonitor] = defaultdict(ServiceMonitor)
        self._classes_needed_ms: dict[str, float] = {}
        """By throttled class, the last time at which it had too much work."""
        self._deadlocks: dict[QueryKey, tuple[int, int]] = {}
        self._activity = ServerActivity(1, {})
        self._restriction: WriteRestriction | None = None
        self._restriction_epoch, self._restriction_ms = 0, -math.inf
        self._budget = self._class_limit = 1.0
        self._sampled_counts = self._earlier_counts = self._later_counts = self.executions[:]
        self._sampled_ms = self._controlled_ms = self._rotated_ms = _now_ms()
        self._overloaded_ms = self._recovered_ms = -math.inf
        self._samples: list[tuple[ServerActivity, Counter[str]]] = []
        """Since the last adjustment: each sample, and the load of each class's unthrottled statements."""

    def apply_policy(self, policy: Policy) -> None:
        mode = policy.throttling if policy.admission else ThrottlingMode.OFF
        if mode is ThrottlingMode.ON and not policy.responds_to(IncidentKind.HIGH_LATENCY):
            mode = ThrottlingMode.OBSERVE
        if mode is not self.mode:
            self._release_all()
            self._monitors.clear()
            self.mode, self._overloaded_ms = mode, -math.inf
            self._update_tables()

    @property
    def has_limits(self) -> bool:
        return bool(self._queries or self._classes_needed_ms)

    @property
    def needs_frequent_samples(self) -> bool:
        """True while something is throttled or may be soon. A server that cheap statements saturate is left alone."""
        usages = self._estimator.usages.values() if self.is_counting else ()
        return self.has_limits or any(usage.running > 1 and usage.cost_ms >= EXPENSIVE_MS / 2 for usage in usages)

    @property
    def write_restriction(self) -> WriteRestriction | None:
        """The restriction that the current primary's agent asks for. It lapses if the agent stops responding."""
        is_recent = _now_ms() - self._restriction_ms <= _TIMEOUTS.activity_timeout_ms
        return self._restriction if is_recent and self._restriction_epoch == self._admission.epoch else None

    def restrict_writes(self, restriction: WriteRestriction | None, epoch: int) -> None:
        self._restriction, self._restriction_epoch, self._restriction_ms = restriction, epoch, _now_ms()

    # The sessions' interface

    def find_limit(self, permit: Permit, sql: bytes) -> QueryLimit | None:
        """Return the limit that applies to a statement, if any."""
        if self.mode is not ThrottlingMode.ON:
            return None
        key = QueryKey(permit.traffic_class, self.hash_statement(sql, 0))
        query = self._by_key.get(key)
        if query is None and permit.is_suspect:
            query = self._by_key.get(key._replace(statement_hash=-1))
            permit.is_suspect = query is not None
            if self._is_frequent(key) or not has_data_statement(sql):
                return None
        return None if query is None else query.limit

    def is_query_of(self, limit: QueryLimit, sql: bytes) -> bool:
        """Return whether a statement is the limit's query, and not one that merely opens its transactions."""
        return self._queries[limit].key.statement_hash in (-1, self.hash_statement(sql, 0))

    def request(self, limit: QueryLimit, throttle_permit: ThrottlePermit, permit: Permit) -> m.ErrorReport | bool:
        """Return True if the statement may run, False if it must wait for `on_wait_ended`, or an error."""
        query, queue = self._queries[limit], self._admission.limiter.queues.get(permit.traffic_class)
        if (
            throttle_permit.has_locks
            and permit.opening_hash
            and limit.rule is ThrottleRule.EXPENSIVE
            and not query.has_shared_opener
        ):
            self._record_opener(query, permit.opening_hash)
        if limit.try_start(throttle_permit, _now_ms()):
            return True
        if (
            queue is not None
            and limit.waiting_count > queue.settings.max_queue_length
            and not throttle_permit.has_locks
        ):
            limit.remove(throttle_permit, _now_ms())
            return self._reject(query, SQLSTATE_QUEUE_FULL, f"{limit.waiting_count} executions are already queued")
        self._schedule(query)
        return False

    def release(self, throttle_permit: ThrottlePermit) -> None:
        """End an execution or a wait, if there is one."""
        limit = throttle_permit.limit
        if limit is not None:
            limit.remove(throttle_permit, _now_ms())
            self._start_waiting(self._queries[limit])

    def complete(self, limit: QueryLimit, throttle_permit: ThrottlePermit, *, has_run: bool) -> None:
        """Release a permit after its query, or after a transaction that waited for the query and did not run it."""
        query = self._queries[limit]
        query.misses = 0 if has_run else query.misses + 1
        if query.misses >= _MISSES_MAX:  # cheap transactions begin with the same statement
            self._by_key = {key: other for key, other in self._by_key.items() if other is not query or key == query.key}
            query.has_shared_opener = True
        self.release(throttle_permit)

    def record_deadlock(self, permit: Permit, sql: bytes) -> None:
        """Count the deadlock of a statement outside a transaction block, and serialize one that deadlocks often."""
        key = QueryKey(permit.traffic_class, self.hash_statement(sql, 0))
        if self.mode is ThrottlingMode.OFF or key in self._by_key or len(self._deadlocks) >= LIMITS_MAX:
            return
        count, first = self._deadlocks.get(key, (0, self._get_count(key.statement_hash)))
        self._deadlocks[key], self._overloaded_ms = (count + 1, first), _now_ms()
        if count + 1 >= max(_DEADLOCKS_MIN, (self._get_count(key.statement_hash) - first) / _EXECUTIONS_PER_DEADLOCK):
            self._add_query(key, fingerprint(sql), ThrottleRule.DEADLOCKS)
            self._adopt(list(self._list_running({})))
        self._update_tables()

    def _record_opener(self, query: _ThrottledQuery, opening_hash: int) -> None:
        """Make transactions wait before they take locks, if their first statement nearly always leads to ``query``."""
        key = query.key._replace(statement_hash=opening_hash)
        if key in self._by_key or (opening_hash not in query.openers and len(query.openers) >= LIMITS_MAX):
            return
        followed, first = query.openers.get(opening_hash, (0, self._get_count(opening_hash)))
        query.openers[opening_hash] = followed + 1, first
        if followed >= max(3, 0.8 * (self._get_count(opening_hash) - first)):
            self._by_key[key] = query
            self._update_tables()

    def _start_waiting(self, query: _ThrottledQuery) -> None:
        for throttle_permit in query.limit.start_waiting(_now_ms()):
            throttle_permit.holder.on_wait_ended(None)
        self._schedule(query)

    def _schedule(self, query: _ThrottledQuery) -> None:
        if query.timer is not None:
            query.timer.cancel()
        pause_ms, loop = query.limit.get_pause_ms(), asyncio.get_running_loop()
        query.timer = None if pause_ms is None else loop.call_later((pause_ms + 1) / 1000, self._start_waiting, query)

    def _reject(self, query: _ThrottledQuery, sqlstate: str, reason: str) -> m.ErrorReport:
        name, retry_ms = query.key.traffic_class, compute_retry_ms(RETRY_MAX_MS, random.random())
        if (queue := self._admission.limiter.queues.get(name)) is not None:
            queue.rejected += 1
        return m.error(
            sqlstate,
            f"the database is busy: query {query.query.id} is throttled, and {reason}",
            detail=f"class={name} query={query.query.id} retry_after_ms={retry_ms}",
            hint=f"The statement was not executed. Try again in {retry_ms} ms; `holdfast status` shows the cause.",
        )

    # Detection

    def update(self, activity: ServerActivity | None) -> None:
        """Apply a sample of the primary's activity, or the failure to get one."""
        now_ms = _now_ms()
        if self.mode is ThrottlingMode.OFF:
            self._update_tables()
            return
        if activity is not None:
            self._apply_sample(activity, now_ms)
        if now_ms - self._controlled_ms >= _CONTROL_INTERVAL_MS:
            self._control(now_ms)
        for query in list(self._queries.values()):
            self._start_waiting(query)
        self._update_tables()

    def _apply_sample(self, activity: ServerActivity, now_ms: float) -> None:
        interval_ms, self._sampled_ms, self._activity = now_ms - self._sampled_ms, now_ms, activity
        if activity.is_saturated:
            self._overloaded_ms = now_ms
        statements = list(self._list_running(activity.loads)) if self.is_counting else []
        if self.is_counting:
            before, self._sampled_counts = self._sampled_counts, self.executions[:]
            self._estimator.add_sample(
                [(statement.key, statement.load) for statement in statements if statement.load],
                lambda statement_hash: max(0, self._get_count(statement_hash) - before[statement_hash % HASH_BUCKETS]),
                min(interval_ms, _CONTROL_INTERVAL_MS),
                activity.cpus / max(activity.cpus, activity.load),
            )
            self._limit_expensive(statements, is_saturated=activity.is_saturated)
            self._observe(statements, now_ms)
        class_loads: Counter[str] = Counter()
        for server, permit in self._list_admitted() if self.is_counting else ():
            if not permit.is_throttled:
                class_loads[permit.traffic_class] += math.ceil(activity.loads.get(server.process_id, 0))
        self._samples.append((activity, class_loads))

    def _list_admitted(self) -> Iterator[tuple[ServerConnection, Permit]]:
        yield from self._orphans.list_statements()
        for queue in self._admission.limiter.queues.values():
            for permit in (*queue.short_running, *queue.long_running):
                session: ThrottledSession | None = permit.holder
                if session is not None and session.server is not None and session.server.target.is_primary:
                    yield session.server, permit

    def _list_running(self, loads: dict[int, float]) -> Iterator[_RunningStatement]:
        latest_ms = _now_ms() - _SAMPLED_AGE_MS
        for server, permit in self._list_admitted():
            sql, began_ms = permit.holder.get_running_statement() or (b"", math.inf)
            if began_ms <= latest_ms:
                key = QueryKey(permit.traffic_class, self.hash_statement(sql, 0))
                yield _RunningStatement(permit, key, sql, loads.get(server.process_id, 0.0))

    def _limit_expensive(self, statements: Sequence[_RunningStatement], *, is_saturated: bool) -> None:
        estimator, texts = self._estimator, {statement.key: statement.sql for statement in statements}
        degraded = [name for name, monitor in self._monitors.items() if monitor.ratio < _REQUEUE_RATIO]
        for key in estimator.find_expensive(degraded) if is_saturated else ():
            is_new = key not in self._by_key and has_data_statement(texts[key])
            if is_new and (estimator.usages[key].cost_ms >= PRECAUTION_MS or self._delays_others(key, statements)):
                self._add_query(key, fingerprint(texts[key]), ThrottleRule.EXPENSIVE)
        diverse = {
            key for key in estimator.find_other_expensive() if not (key in self._by_key or self._is_frequent(key))
        }
        for key in diverse if is_saturated and len(diverse) > 2 * self._activity.cpus + 1 else ():
            if key._replace(statement_hash=-1) not in self._by_key:
                self._add_query(key._replace(statement_hash=-1), _DIVERSE, ThrottleRule.DIVERSE)
        for statement in statements:
            statement.permit.is_suspect |= statement.key in diverse
        if self.mode is ThrottlingMode.ON:
            self._adopt(statements)

    def _delays_others(self, key: QueryKey, statements: Sequence[_RunningStatement]) -> bool:
        """Return whether there is other unthrottled work of at least the query's weight, here or at another proxy."""
        weights = {name: queue.settings.weight for name, queue in self._admission.limiter.queues.items()}
        weight = weights.get(key.traffic_class, 0)
        return any(
            r.protected_weight >= weight and r.proxy != self.report.proxy for r in self._activity.reports
        ) or any(
            other.key != key
            and not other.permit.is_throttled
            and weights.get(other.key.traffic_class, 0) >= weight
            and has_data_statement(other.sql)
            for other in statements
        )

    def _add_query(self, key: QueryKey, query: Fingerprint, rule: ThrottleRule) -> None:
        if len(self._queries) >= LIMITS_MAX:
            return
        cpus, usage = self._activity.cpus, self._estimator.usages.get(key)
        if not self._queries:
            self._budget = cpus
            for monitor in self._monitors.values():
                monitor.on_overload()
        limit = QueryLimit(rule, _now_ms(), cpus, share=self._budget)
        if usage is not None and usage.running:
            limit.cost_ms, limit.load_per_execution = usage.cost_ms, usage.load / usage.running
            limit.cheap_ms = min(limit.cheap_ms, usage.cost_ms / 3)
        self._queries[limit] = self._by_key[key] = _ThrottledQuery(key, query, limit)
        self._record("throttle.started", rule, key.traffic_class, query)

    def _adopt(self, statements: Sequence[_RunningStatement]) -> None:
        """Count the statements that began before their query was throttled."""
        for statement in statements if self._queries and self.mode is ThrottlingMode.ON else ():
            limit = self.find_limit(statement.permit, statement.sql)
            session: ThrottledSession = statement.permit.holder
            if limit is not None and (client := session.get_throttling()).throttle_permit.limit is None:
                limit.start(client.throttle_permit, _now_ms())
                client.on_adopted()

    def _observe(self, statements: Sequence[_RunningStatement], now_ms: float) -> None:
        loads = {
            statement.permit.holder.get_throttling().throttle_permit: statement.load
            for statement in statements
            if statement.permit.is_throttled and not statement.permit.holder.get_throttling().is_interrupted
        }
        for limit, query in self._queries.items():
            limit.advance(now_ms)
            for throttle_permit in limit.running:
                if throttle_permit in loads or now_ms - throttle_permit.since_ms > _CONTROL_INTERVAL_MS / 10:
                    limit.observe(throttle_permit, loads.get(throttle_permit))
            if self.mode is ThrottlingMode.OBSERVE and any(
                s.key == query.key or (s.permit.is_suspect and query.query is _DIVERSE) for s in statements
            ):
                limit.needed_ms = self._overloaded_ms

    # Control

    def _control(self, now_ms: float) -> None:
        interval_ms, self._controlled_ms = now_ms - self._controlled_ms, now_ms
        samples, self._samples = self._samples, []
        others = [report for report in self._activity.reports if report.proxy != self.report.proxy]
        self.report = self._measure(samples, others, interval_ms)
        reports = [self.report, *others]
        weight = max(report.protected_weight for report in reports)
        ratio = min(report.service_ratio for report in reports if report.protected_weight == weight)
        if any(len(limit.running) > 2 * limit.cpus + 1 for limit in self._queries):
            self._recovered_ms = now_ms + _RECOVERY_MS
        if samples:
            self._share_budget(
                reports, weight, ratio, _RECOVERY_SHARE if now_ms < self._recovered_ms else MIN_BUDGET_SHARE
            )
            self._limit_classes(samples, weight, ratio, len(reports))
        is_blind = now_ms - self._sampled_ms > _TIMEOUTS.activity_timeout_ms
        for limit, query in list(self._queries.items()):
            self._expire_waiting(query, now_ms)
            if limit.is_obsolete(now_ms) or (is_blind and limit.rule is not ThrottleRule.DEADLOCKS):
                self._remove_query(query)
        excess = [permit.holder for limit in self._queries for permit in limit.list_excess(now_ms - _REQUEUE_AGE_MS)]
        if excess and ratio < _REQUEUE_RATIO and (self._requeue_task is None or self._requeue_task.done()):
            self._requeue_task = asyncio.create_task(self._requeue(excess))
        for name, needed_ms in list(self._classes_needed_ms.items()):
            if is_blind or now_ms - needed_ms >= UNNEEDED_MS:
                self._release_class(name)
        if now_ms - self._rotated_ms >= _COUNTING_MS:
            self._rotated_ms, self._earlier_counts, self._later_counts = now_ms, self._later_counts, self.executions[:]
            self._deadlocks.clear()

    async def _requeue(self, executions: list[RunningExecution]) -> None:
        self.requeued_count += await cancel_excess(executions, self._log_in)

    async def close(self) -> None:
        await cancel_and_wait(self._requeue_task)

    def _measure(
        self, samples: Sequence[tuple[ServerActivity, Counter[str]]], others: list[ThrottleReport], interval_ms: float
    ) -> ThrottleReport:
        """Assess the service of each class in the last interval."""
        cpus, queues, count = self._activity.cpus, self._admission.limiter.queues, max(1, len(samples))
        weight = max(report.protected_weight for report in (self.report, *others))
        load = sum(limit.take_used_ms() for limit in self._queries) / interval_ms
        for activity, loads in samples:
            for name, queue in queues.items():
                if queue.settings.weight < weight and (activity.is_saturated or queue.throttle_limit):
                    load += loads[name] / count
        is_quiet = load + sum(report.throttled_load for report in others) <= QUIET_SHARE * cpus
        is_quiet |= bool(samples) and sum(activity.load for activity, _ in samples) / count < (cpus - 1) / 2
        best = replace(self.report, protected_weight=0, protected_per_s=0.0, service_ratio=TARGET_RATIO)
        for name, queue in queues.items():
            monitor, is_blocked = self._monitors[name], self._is_blocked(name, queue)
            monitor.add(
                queue.completed, queue.completed_ms, interval_ms / 1000, is_quiet=is_quiet, is_blocked=is_blocked
            )
            queue.completed, queue.completed_ms = 0, 0.0
            if monitor.per_s and (queue.settings.weight, -monitor.ratio) > (best.protected_weight, -best.service_ratio):
                best = ThrottleReport(best.proxy, 0, 0, queue.settings.weight, monitor.per_s, monitor.ratio)
        return replace(
            best,
            throttled_load=load,
            backlogged_queries=sum(limit.needed_ms > _now_ms() - interval_ms for limit in self._queries),
            queries={query.query.id: query.query.text for query in self._queries.values()},
        )

    def _is_blocked(self, name: str, queue: ClassQueue) -> bool:
        is_running = any(not p.is_throttled and p.excluded_until_ms < _now_ms() for p in queue.short_running)
        return bool(self._queries) and (is_running or bool(queue.waiting) or self._has_pool_waiters(name))

    def _share_budget(self, reports: Sequence[ThrottleReport], weight: int, ratio: float, minimum: float) -> None:
        """Divide the budget equally among the queries of all proxies that have statements waiting."""
        cpus, queues = self._activity.cpus, self._admission.limiter.queues
        # Enough to keep every CPU busy while a proxy starts the next statement.
        full = 2 * cpus
        is_paced = sum(r.protected_per_s for r in reports if r.protected_weight == weight) >= _PACED_PER_S
        # Good service during a pause does not show that more would be harmless.
        tested = max(self._budget, 2 * sum(report.throttled_load for report in reports), _RECOVERY_SHARE * cpus)
        self._budget = adjust_budget(self._budget, ratio, minimum * cpus, min(tested, full)) if is_paced else full
        parts = max(1, sum(report.backlogged_queries for report in reports))
        for limit, query in self._queries.items():
            queue = queues.get(query.key.traffic_class)
            has_priority = queue is not None and queue.settings.weight > weight
            limit.cpus, limit.share = cpus, (full if has_priority else self._budget) / parts

    def _limit_classes(
        self, samples: Sequence[tuple[ServerActivity, Counter[str]]], weight: int, ratio: float, proxies: int
    ) -> None:
        """Limit the classes that saturate the server with cheap work while a class of higher weight suffers."""
        cpus, now_ms = self._activity.cpus, _now_ms()
        is_saturated = 2 * sum(activity.is_saturated for activity, _ in samples) > len(samples)
        if self._classes_needed_ms:
            self._class_limit = adjust_budget(self._class_limit, ratio, max(1, cpus / 2 / proxies), 64 * cpus)
        else:
            self._class_limit = max(1, 2 * cpus / proxies)
        for name, queue in self._admission.limiter.queues.items():
            is_heavy = is_saturated and sum(loads[name] for _, loads in samples) >= len(samples) * cpus / proxies
            if queue.settings.weight >= weight:
                self._release_class(name)
            elif name in self._classes_needed_ms and (is_heavy or queue.waiting):
                self._classes_needed_ms[name] = now_ms
            elif is_heavy and ratio < 0.9:
                self._classes_needed_ms[name] = now_ms
                self._record("throttle.started", ThrottleRule.PRIORITY, name, None)
            if name in self._classes_needed_ms and self.mode is ThrottlingMode.ON:
                queue.throttle_limit = int(self._class_limit)

    def _expire_waiting(self, query: _ThrottledQuery, now_ms: float) -> None:
        limit, timeout_ms = query.limit, _TIMEOUTS.throttle_wait_timeout_ms
        for permit in [p for p in (*limit.waiting_with_locks, *limit.waiting) if now_ms - p.since_ms >= timeout_ms]:
            limit.remove(permit, now_ms)
            reason = f"the statement has waited for {timeout_ms} ms"
            permit.holder.on_wait_ended(self._reject(query, SQLSTATE_QUEUE_TIMEOUT, reason))

    def _remove_query(self, query: _ThrottledQuery) -> None:
        limit = query.limit
        del self._queries[limit]
        self._by_key = {key: other for key, other in self._by_key.items() if other is not query}
        self._estimator.usages.pop(query.key, None)
        for permit in (*limit.running, *limit.waiting_with_locks, *limit.waiting):
            limit.remove(permit, _now_ms())
            permit.holder.on_wait_ended(None)
        self._schedule(query)
        self._record("throttle.ended", limit.rule, query.key.traffic_class, query.query)

    def _release_class(self, name: str) -> None:
        if self._classes_needed_ms.pop(name, None) is not None:
            if (queue := self._admission.limiter.queues.get(name)) is not None:
                queue.throttle_limit = 0
            self._record("throttle.ended", ThrottleRule.PRIORITY, name, None)

    def _release_all(self) -> None:
        for query in list(self._queries.values()):
            self._remove_query(query)
        for name in list(self._classes_needed_ms):
            self._release_class(name)

    def _update_tables(self) -> None:
        self.is_counting = self.has_limits or _now_ms() - self._overloaded_ms < _COUNTING_MS
        restricts_writes = self.write_restriction is not None
        self.is_enforcing = restricts_writes or (bool(self._queries) and self.mode is ThrottlingMode.ON)
        self.throttled = bytearray((restricts_writes,)) * HASH_BUCKETS  # only the general path recognizes writes
        for key in self._by_key:
            self.throttled[key.statement_hash % HASH_BUCKETS] = 1

    def _get_count(self, statement_hash: int) -> int:
        return self.executions[statement_hash % HASH_BUCKETS]

    def _is_frequent(self, key: QueryKey) -> bool:
        return (
            self._get_count(key.statement_hash) - self._earlier_counts[key.statement_hash % HASH_BUCKETS] >= _FREQUENT
        )

    def _record(self, kind: str, rule: ThrottleRule, traffic_class: str, query: Fingerprint | None) -> None:
        subject = f"class {traffic_class}" if query is None else f"query {query.id} ({query.text})"
        self._admission.record_event(
            kind, rule.value, {"subject": subject, "class": traffic_class, "mode": self.mode.value}
        )

    def status(self) -> dict[str, Any]:
        """Describe the limits without the text of their queries, because the status page needs no token."""
        queues = self._admission.limiter.queues
        limits: list[dict[str, Any]] = [
            {
                "query": query.query.id,
                "class": query.key.traffic_class,
                "rule": limit.rule.value,
                "cost_ms": round(limit.cost_ms),
                "limit": 1 if limit.rule is ThrottleRule.DEADLOCKS else round(limit.share, 2),
                "running": len(limit.running),
                "waiting": limit.waiting_count,
            }
            for limit, query in self._queries.items()
        ]
        limits += [
            {
                "query": None,
                "class": name,
                "rule": ThrottleRule.PRIORITY.value,
                "cost_ms": None,
                "limit": int(self._class_limit),
                "running": queues[name].in_flight,
                "waiting": len(queues[name].waiting),
            }
            for name in self._classes_needed_ms.keys() & queues.keys()
        ]
        return {"mode": self.mode.value, "cpus": self._activity.cpus, "requeues": self.requeued_count, "limits": limits}


def _now_ms() -> float:
    return time.monotonic() * 1000
