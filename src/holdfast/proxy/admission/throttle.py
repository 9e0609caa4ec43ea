"""Automatic throttling of the work that saturates the servers of a port (docs/admin/overload.md).

Samples of each server's activity measure the cost of the running statements. When expensive executions saturate a
server, their query gets a `QueryLimit`, and a `CostHistory` decides which sessions must wait for it. Once a second, the
budget that these limits share is adjusted to the service that other transactions receive.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Protocol
from uuid import uuid4

from holdfast.core.config.policy import Policy, ThrottlingMode
from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.first_response import IncidentKind, WriteRestriction
from holdfast.core.model.proxy_status import PortThrottleStatus, ThrottleLimitStatus, ThrottlingStatus
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport, ThrottleRule
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import Fingerprint, fingerprint, has_data_statement
from holdfast.proxy.admission.admission import SQLSTATE_QUEUE_FULL, SQLSTATE_QUEUE_TIMEOUT, Admission
from holdfast.proxy.admission.admission_base import HASH_BUCKETS, SHARED_BUCKET, SessionUsage
from holdfast.proxy.admission.bursts import BurstLimiter, Waiter
from holdfast.proxy.admission.limiter import ClassQueue, Permit
from holdfast.proxy.admission.query_cost import (
    EXPENSIVE_MS,
    INFREQUENT,
    MODERATE_MS,
    CostHistory,
    CostMeter,
    Execution,
    QueryKey,
    find_expensive,
)
from holdfast.proxy.admission.query_limit import UNNEEDED_MS, QueryLimit, ThrottlePermit
from holdfast.proxy.admission.rejection import RETRY_MAX_MS, compute_retry_ms
from holdfast.proxy.admission.requeue import LogIn, RunningExecution, cancel_excess
from holdfast.proxy.admission.service_level import (
    MIN_BUDGET_SHARE,
    QUIET_SHARE,
    TARGET_RATIO,
    ServiceMonitor,
    adjust_budget,
)
from holdfast.proxy.pool.orphans import OrphanedStatements
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.system.tasks import cancel_and_wait

LIMITS_MAX: Final = 64
PRIMARY: Final = ""
"""The name of the primary among the servers. Standbys have the names of their nodes."""
_CONTROL_INTERVAL_MS: Final = 1000
_COUNTING_MS: Final = 10_000
"""Time over which deadlocks are counted, and in which unused burst windows halve."""
_REQUEUE_AGE_MS = 300
_REQUEUE_RATIO = 0.5
_RECOVERY_SHARE = 0.15
_RECOVERY_MS = 3500
"""Smallest budget while executions from before the limit are running, and for some time afterwards.

The damage that they do, and the backlog that they leave, say nothing about the budget.
"""
_PACED_PER_S: Final = 5
"""Protected transactions per second below which no capacity is left idle for them; health checks stay below it."""
_ALONE_PER_S: Final = 2
"""The same, below which the throttled queries count as the only work."""
_ALONE_MS = 5000
"""Time for which they must be the only work before their queues are emptied. A shorter gap may be a stall."""
_EXCLUDED_MS: Final = 10_000
"""Time after an expensive execution in which a session does not count as protected: it would only wait more."""
_WAITING_TRIALS_MAX: Final = 2
"""Concurrent trials of sessions that were already waiting, many of which may be expensive."""
_DEADLOCKS_MIN = 3
_EXECUTIONS_PER_DEADLOCK = 20
_INFREQUENT_QUERIES: Final = Fingerprint("infrequent", "expensive statements that differ from each other")


class Prediction(NamedTuple):
    """The limit that applies to a session's statement, and the history that the execution will add to."""

    limit: QueryLimit
    history: CostHistory
    is_familiar: bool


class ThrottledSession(Protocol):
    """The holder of an admission permit."""

    server: ServerConnection | None
    permit: Permit
    usage: SessionUsage

    @property
    def is_closed(self) -> bool: ...

    def get_running_statement(self) -> tuple[bytes, float] | None: ...

    def get_throttling(self) -> ThrottleClient: ...


class ThrottleClient(RunningExecution, Protocol):
    """The holder of a `ThrottlePermit`."""

    throttle_permit: ThrottlePermit
    usage: SessionUsage
    prediction: Prediction | None

    def on_wait_ended(self, error: m.ErrorReport | None) -> None: ...

    def on_adopted(self, prediction: Prediction) -> None:
        """Handle the grant of the permit to a statement that is already running."""

    @property
    def is_interrupted(self) -> bool: ...


@dataclass(slots=True, eq=False)
class _ThrottledQuery:
    key: QueryKey
    query: Fingerprint
    limit: QueryLimit
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True)
class _Server:
    activity: ServerActivity
    sampled_ms: float = 0.0
    meter: CostMeter = field(default_factory=CostMeter)
    costs_ms: dict[SessionUsage, float] = field(default_factory=dict)
    """The cost so far of the statements in the last sample."""
    is_throttled: bool = False
    samples: list[tuple[ServerActivity, Counter[str]]] = field(default_factory=list)
    """Since the last adjustment: each sample, and the load of each class's unthrottled statements."""


class _RunningStatement(NamedTuple):
    session: ThrottledSession
    sql: bytes
    execution: Execution


class Throttle:
    """The throttling of one port. It does nothing unless it is given samples or deadlocks."""

    def __init__(
        self,
        admission: Admission,
        orphans: OrphanedStatements,
        has_pool_waiters: Callable[[str], bool],
        log_in: LogIn,
    ) -> None:
        admission.on_promotion = self.on_promotion
        admission.is_throttling = lambda: self.has_limits
        self.get_timeouts: Callable[[], Timeouts] = Timeouts
        self.bursts = BurstLimiter()
        self.counter = self.bursts.counter
        self.routed_sessions: dict[ThrottledSession, None] = {}
        """The sessions of the read-write port that have lately used a standby, where they need no admission permit."""
        self._admission = admission
        self._orphans = orphans
        self._has_pool_waiters = has_pool_waiters
        self._log_in = log_in
        self._requeue_task: asyncio.Task[None] | None = None
        self.mode = ThrottlingMode.ON
        self.report = ThrottleReport(uuid4().hex)
        self.requeued_count = 0
        self._queries: dict[QueryLimit, _ThrottledQuery] = {}
        self._by_key: dict[QueryKey, _ThrottledQuery] = {}
        """Includes the statements that open a query's transactions."""
        self._histories: dict[int, CostHistory] = {}
        self._monitors: dict[str, ServiceMonitor] = defaultdict(ServiceMonitor)
        self._classes_needed_ms: dict[str, float] = {}
        """By throttled class, the last time at which it had too much work."""
        self._deadlocks: dict[QueryKey, tuple[int, int]] = {}
        self._servers: dict[str, _Server] = {}
        self._last_cpus = 0.0
        self._restriction: WriteRestriction | None = None
        self._restriction_epoch = 0
        self._restriction_ms = -math.inf
        self._budget = self._class_limit = 1.0
        self._sampled_ms = self._controlled_ms = self._rotated_ms = _now_ms()
        self._recovered_ms = -math.inf
        self._alone_ms = 0.0

    def apply_policy(self, policy: Policy) -> None:
        mode = policy.throttling if policy.admission else ThrottlingMode.OFF
        if mode is ThrottlingMode.ON and not policy.responds_to(IncidentKind.HIGH_LATENCY):
            mode = ThrottlingMode.OBSERVE
        if mode is not self.mode:
            self._release_all()
            self._monitors.clear()
            for queue in self._admission.limiter.queues.values():  # they have counted on while throttling was off
                queue.completed = 0
                queue.completed_ms = 0.0
            self._servers.clear()
            self.mode = mode
            self._update_tables()

    @property
    def has_limits(self) -> bool:
        return bool(self._queries or self._classes_needed_ms)

    @property
    def needs_frequent_samples(self) -> bool:
        """True while something is throttled or may be soon. A server that cheap statements saturate is left alone."""
        if self.has_limits or self.bursts.waiting:
            return True
        return any(
            server.activity.is_saturated and max(server.costs_ms.values(), default=0) >= MODERATE_MS
            for server in self._servers.values()
        )

    @property
    def _cpus(self) -> float:
        """The CPUs of the servers that run throttled statements, or else those of the largest server."""
        servers = self._servers.values()
        throttled = sum(server.activity.cpus for server in servers if server.is_throttled)
        return throttled or max((server.activity.cpus for server in servers), default=1.0)

    @property
    def write_restriction(self) -> WriteRestriction | None:
        """The restriction that the current primary's agent asks for. It lapses if the agent stops responding."""
        is_recent = _now_ms() - self._restriction_ms <= ProxyTimeouts.activity_timeout_ms
        return self._restriction if is_recent and self._restriction_epoch == self._admission.epoch else None

    def restrict_writes(self, restriction: WriteRestriction | None, epoch: int) -> None:
        self._restriction = restriction
        self._restriction_epoch = epoch
        self._restriction_ms = _now_ms()

    # The sessions' interface

    @property
    def may_delay_any(self) -> bool:
        """False if certainly no statement has to wait."""
        return self.counter.is_enforcing or self.counter.running_count >= self.counter.min_window

    def predict(self, permit: Permit, usage: SessionUsage, sql: bytes) -> Prediction | None:
        """Return the limit of a statement, unless it has none or is expected to be cheap in this session."""
        if self.mode is not ThrottlingMode.ON:
            return None
        statement_hash = self.counter.hash_statement(sql, 0)
        query = self._by_key.get(QueryKey(permit.traffic_class, statement_hash))
        if query is None and usage.is_suspect:
            query = self._by_key.get(QueryKey(permit.traffic_class, INFREQUENT))
            usage.is_suspect = query is not None
            if self._has_been_quick(statement_hash) or not has_data_statement(sql):
                return None
            statement_hash = INFREQUENT
        if query is None:
            return None
        history = self._histories[statement_hash]
        is_familiar = usage.is_familiar_with(statement_hash)
        is_opener = statement_hash != query.key.statement_hash
        if is_opener and is_familiar and usage not in history.expensive_ms:  # many kinds of transactions may begin so
            history.cheap.setdefault(usage, 0)
        return None if usage in history.cheap else Prediction(query.limit, history, is_familiar)

    def is_query_of(self, limit: QueryLimit, sql: bytes) -> bool:
        """Return whether a statement is the limit's query, and not one that merely opens its transactions."""
        return self._queries[limit].key.statement_hash in (INFREQUENT, self.counter.hash_statement(sql, 0))

    def join_burst(self, usage: SessionUsage, sql: bytes) -> Waiter | None:
        """Return the wait of a statement that exceeds its query's burst window, or None."""
        statement_hash = self.counter.hash_statement(sql, 0)
        if statement_hash in self._histories or not self.counter.is_window_full(statement_hash):
            return None
        if has_data_statement(sql):
            return self.bursts.join(statement_hash, usage)
        self.bursts.exempt(statement_hash)
        return None

    def request(self, client: ThrottleClient, prediction: Prediction) -> m.ErrorReport | bool:
        """Return True if the statement may run, False if it must wait for `on_wait_ended`, or an error."""
        limit = prediction.limit
        query = self._queries[limit]
        permit = client.throttle_permit
        permit.is_preferred = prediction.is_familiar and client.usage not in prediction.history.expensive_ms
        permit.is_trial = _try_take_trial(client)
        if permit.has_locks and limit.rule is ThrottleRule.EXPENSIVE:
            self._add_opener(query, client.usage.opening_hash)
        if permit.is_trial:
            limit.start(permit, _now_ms())
            return True
        if limit.try_start(permit, _now_ms()):
            return True
        queue = self._admission.limiter.queues.get(query.key.traffic_class)
        if queue is not None and limit.waiting_count > queue.settings.max_queue_length and not permit.has_locks:
            limit.remove(permit, _now_ms())
            return self._reject(query, SQLSTATE_QUEUE_FULL, f"{limit.waiting_count} executions are already queued")
        self._schedule(query)
        return False

    def release(self, throttle_permit: ThrottlePermit) -> None:
        """End an execution or a wait, if there is one."""
        limit = throttle_permit.limit
        if limit is not None:
            limit.remove(throttle_permit, _now_ms())
            self._start_waiting(self._queries[limit])

    def complete(self, client: ThrottleClient, permit: Permit, server_name: str, duration_ms: float) -> None:
        """Learn from an execution. ``duration_ms`` is 0 if a transaction waited for the query and did not run it."""
        assert client.prediction is not None
        limit, history, is_familiar = client.prediction
        usage = client.usage
        cost_ms = duration_ms * client.throttle_permit.load
        if (server := self._servers.get(server_name)) is not None and duration_ms:
            cost_ms = max(cost_ms * server.activity.cpu_share, server.costs_ms.pop(usage, 0.0))
        if limit.rule is ThrottleRule.EXPENSIVE and cost_ms < limit.cheap_ms:
            history.record_cheap(usage, is_familiar=is_familiar)
            usage.is_suspect = False
            return
        limit.record_cost(cost_ms)
        limit.completed_count += 1
        permit.excluded_until_ms = _now_ms() + _EXCLUDED_MS
        if usage not in history.cheap:  # otherwise this execution has been tolerated
            history.record_expensive(usage, cost_ms)
            opener = QueryKey(permit.traffic_class, usage.opening_hash)
            if self._by_key.get(opener) is self._queries[limit]:
                self._histories[usage.opening_hash].record_expensive(usage, cost_ms)

    def forget_session(self, session: ThrottledSession) -> None:
        self.routed_sessions.pop(session, None)
        for history in self._histories.values():
            history.forget(session.usage)

    def record_deadlock(self, permit: Permit, sql: bytes) -> None:
        """Count the deadlock of a statement outside a transaction block, and serialize one that deadlocks often."""
        key = QueryKey(permit.traffic_class, self.counter.hash_statement(sql, 0))
        if self.mode is ThrottlingMode.OFF or key in self._by_key or len(self._deadlocks) >= LIMITS_MAX:
            return
        count, first = self._deadlocks.get(key, (0, self._get_count(key.statement_hash)))
        self._deadlocks[key] = count + 1, first
        if count + 1 < max(_DEADLOCKS_MIN, (self._get_count(key.statement_hash) - first) / _EXECUTIONS_PER_DEADLOCK):
            return
        self._add_query(key, fingerprint(sql), ThrottleRule.DEADLOCKS)
        for _, session in list(self._list_sessions(PRIMARY)):
            if (running := session.get_running_statement()) is not None:
                self._adopt(session, running[0])

    def _add_opener(self, query: _ThrottledQuery, opening_hash: int) -> None:
        """Let transactions wait at their first statement, before they hold locks or a pooled connection."""
        key = query.key._replace(statement_hash=opening_hash)
        if opening_hash and key not in self._by_key and len(self._by_key) < 2 * LIMITS_MAX:
            self._by_key[key] = query
            self._update_tables()

    def _start_waiting(self, query: _ThrottledQuery) -> None:
        limit = query.limit
        trials = sum(permit.is_trial for permit in limit.running)
        # Those that arrived last are the least likely to have caused the overload.
        for permit in (*reversed(limit.waiting_with_locks), *reversed(limit.waiting)):
            if trials >= _WAITING_TRIALS_MAX:
                break
            if _try_take_trial(permit.holder):
                trials += 1
                permit.is_trial = True
                limit.remove(permit, _now_ms())
                limit.start(permit, _now_ms())
                permit.holder.on_wait_ended(None)
        for permit in limit.start_waiting(_now_ms()):
            permit.holder.on_wait_ended(None)
        self._schedule(query)

    def _schedule(self, query: _ThrottledQuery) -> None:
        if query.timer is not None:
            query.timer.cancel()
        pause_ms = query.limit.get_pause_ms()
        loop = asyncio.get_running_loop()
        query.timer = None if pause_ms is None else loop.call_later((pause_ms + 1) / 1000, self._start_waiting, query)

    def _reject(self, query: _ThrottledQuery, sqlstate: str, reason: str) -> m.ErrorReport:
        name = query.key.traffic_class
        retry_ms = compute_retry_ms(RETRY_MAX_MS, random.random())
        if (queue := self._admission.limiter.queues.get(name)) is not None:
            queue.rejected += 1
        return m.error(
            sqlstate,
            f"the database is busy: query {query.query.id} is throttled, and {reason}",
            detail=f"class={name} query={query.query.id} retry_after_ms={retry_ms}",
            hint=f"The statement was not executed. Try again in {retry_ms} ms; `holdfast status` shows the cause.",
        )

    # Detection

    def update(self, activity: ServerActivity | None, name: str = PRIMARY, requested_ms: float | None = None) -> None:
        """Apply the passing of time, and a sample of the server ``name`` that was requested at ``requested_ms``."""
        now_ms = _now_ms()
        if self.mode is not ThrottlingMode.OFF and activity is not None:
            self._apply_sample(name, activity, requested_ms or now_ms, now_ms)
        if now_ms - self._controlled_ms >= _CONTROL_INTERVAL_MS:
            self._control(now_ms)
        for query in list(self._queries.values()):
            self._start_waiting(query)
        limits = (limit for limit, query in self._queries.items() if query.key.statement_hash != INFREQUENT)
        self.bursts.discount(permit.holder.usage for limit in limits for permit in limit.running)
        self._update_tables()

    def forget_server(self, name: str) -> None:
        """Handle the failure to get a sample."""
        if self._servers.pop(name, None) is not None:
            self._update_tables()

    def is_using(self, name: str) -> bool:
        return any(self._list_sessions(name))

    def _apply_sample(self, name: str, activity: ServerActivity, requested_ms: float, now_ms: float) -> None:
        server = self._servers.setdefault(name, _Server(activity))
        server.activity = activity
        self._last_cpus = activity.cpus
        server.sampled_ms = now_ms
        self._sampled_ms = now_ms
        statements = []
        class_loads: Counter[str] = Counter()
        if activity.is_saturated or self.has_limits or self.bursts.waiting:
            statements = self._measure_costs(name, requested_ms, now_ms)
            for pid, session in self._list_sessions(name):
                if not session.permit.is_throttled:
                    class_loads[session.permit.traffic_class] += math.ceil(activity.loads.get(pid, 0))
        server.samples.append((activity, class_loads))
        server.costs_ms = {statement.session.usage: statement.execution.cost_ms for statement in statements}
        runnable = [statement for statement in statements if statement.execution.load]
        if activity.is_saturated:
            self._limit_expensive(runnable, server)
        for statement in runnable if self._queries else ():
            self._record_cost(statement, server, now_ms)
        self._observe(statements, now_ms)
        loads = ((statement.session.usage.bucket, statement.execution.load) for statement in statements)
        self.bursts.apply_sample(loads, is_saturated=activity.is_saturated)

    def _list_sessions(self, name: str) -> Iterator[tuple[int, ThrottledSession]]:
        """Yield the sessions that have a transaction on a server, with the process IDs of their backends."""
        sessions: dict[ThrottledSession, ServerConnection | None] = {s: s.server for s in self.routed_sessions}
        for queue in self._admission.limiter.queues.values():
            for permit in (*queue.short_running, *queue.long_running):
                if permit.holder is not None:
                    sessions[permit.holder] = permit.holder.server
        sessions |= {permit.holder: server for server, permit in self._orphans.list_statements()}
        for session, server in sessions.items():
            if server is not None and get_server_name(server) == name:
                yield server.process_id, session

    def _measure_costs(self, name: str, requested_ms: float, now_ms: float) -> list[_RunningStatement]:
        """Return the statements that have been running since before the sample."""
        server = self._servers[name]
        sessions = {
            pid: session
            for pid, session in self._list_sessions(name)
            if session.usage.running_hash >= 0 and session.usage.began_ms < requested_ms
        }
        start_times = [(pid, session.usage.began_ms) for pid, session in sessions.items()]
        costs_ms = server.meter.add_sample(server.activity, start_times, requested_ms, now_ms)
        statements = []
        for pid, session in sessions.items():
            if (running := session.get_running_statement()) is not None:
                key = QueryKey(session.permit.traffic_class, self.counter.hash_statement(running[0], 0))
                execution = Execution(key, server.activity.loads.get(pid, 0.0), costs_ms[pid])
                statements.append(_RunningStatement(session, running[0], execution))
        return statements

    def _limit_expensive(self, statements: Sequence[_RunningStatement], server: _Server) -> None:
        texts = {statement.execution.key: statement.sql for statement in statements}
        weights = {name: queue.settings.weight for name, queue in self._admission.limiter.queues.items()}
        preferred = [name for name, weight in weights.items() if weight > weights[DEFAULT_CLASS]]
        executions = [s.execution for s in statements if not s.session.permit.is_throttled]
        # Other proxy processes are taken to run a similar mix of statements.
        cpus = server.activity.cpu_share * sum(statement.execution.load for statement in statements)
        for key, threshold_ms in find_expensive(executions, cpus, preferred).items():
            if key in self._by_key:  # executions that seemed cheap beside the others saturate the server as well
                limit = self._by_key[key].limit
                limit.record_cost(limit.threshold_ms)
            elif key.statement_hash == INFREQUENT:
                self._add_query(key, _INFREQUENT_QUERIES, ThrottleRule.EXPENSIVE)
            elif has_data_statement(texts[key]):
                self._add_query(key, fingerprint(texts[key]), ThrottleRule.EXPENSIVE, threshold_ms)
        self._limit_shared_window(statements, cpus)

    def _limit_shared_window(self, statements: Sequence[_RunningStatement], cpus: float) -> None:
        """Presume that the unknown statements of a burst are as expensive as the first of them."""
        shared = [statement.execution for statement in statements if statement.session.usage.bucket == SHARED_BUCKET]
        expensive = [execution for execution in shared if execution.cost_ms >= EXPENSIVE_MS]
        waiting = self.bursts.list_sharing()
        if len(waiting) < self.counter.min_window or sum(e.load for e in expensive) <= cpus:
            return
        for execution in expensive:
            key = execution.key._replace(statement_hash=INFREQUENT)
            if key not in self._by_key:
                self._add_query(key, _INFREQUENT_QUERIES, ThrottleRule.EXPENSIVE)
        for usage in waiting:
            usage.is_suspect = True
        self.bursts.transfer(None)

    def _add_query(
        self, key: QueryKey, query: Fingerprint, rule: ThrottleRule, threshold_ms: float = EXPENSIVE_MS
    ) -> None:
        if len(self._queries) >= LIMITS_MAX:
            return
        if not self._queries:
            self._budget = self._cpus
            for monitor in self._monitors.values():
                monitor.on_overload()
        limit = QueryLimit(rule, _now_ms(), self._cpus, self._budget, threshold_ms=threshold_ms)
        self._queries[limit] = self._by_key[key] = _ThrottledQuery(key, query, limit)
        self._update_tables()
        self.bursts.transfer(key.statement_hash)
        self._record("throttle.started", rule, key.traffic_class, query)

    def _record_cost(self, statement: _RunningStatement, server: _Server, now_ms: float) -> None:
        """Put a statement that has turned out expensive under its limit, if there is one."""
        session = statement.session
        key, _, cost_ms = statement.execution
        if key not in self._by_key and not self._has_been_quick(key.statement_hash):
            key = key._replace(statement_hash=INFREQUENT)
        query = self._by_key.get(key)
        if query is None or query.key != key or cost_ms < max(query.limit.threshold_ms, query.limit.cheap_ms):
            return
        server.is_throttled = True
        query.limit.cost_ms = max(query.limit.cost_ms, cost_ms)
        if server.activity.is_saturated:
            query.limit.needed_ms = now_ms
        if self.mode is ThrottlingMode.OBSERVE:
            return
        history = self._histories[key.statement_hash]
        client = session.get_throttling()
        is_new = client.throttle_permit.limit is None
        if not session.is_closed and (is_new or session.usage not in history.cheap):
            history.record_expensive(session.usage, math.inf)
            session.usage.is_suspect |= key.statement_hash == INFREQUENT
        if is_new:
            query.limit.start(client.throttle_permit, now_ms)
            client.on_adopted(Prediction(query.limit, history, is_familiar=False))

    def _adopt(self, session: ThrottledSession, sql: bytes) -> None:
        """Count a statement that began before its query was limited."""
        prediction = self.predict(session.permit, session.usage, sql)
        if prediction is not None and (client := session.get_throttling()).throttle_permit.limit is None:
            prediction.limit.start(client.throttle_permit, _now_ms())
            client.on_adopted(prediction)

    def _observe(self, statements: Sequence[_RunningStatement], now_ms: float) -> None:
        loads = {statement.session.usage: statement.execution.load for statement in statements}
        for limit in self._queries:
            limit.advance(now_ms)
            for permit in limit.running:
                client: ThrottleClient = permit.holder
                is_idle = client.is_interrupted or client.usage.running_hash < 0
                if client.usage in loads and not is_idle:
                    limit.observe(permit, loads[client.usage])
                elif is_idle and now_ms - permit.since_ms > _CONTROL_INTERVAL_MS / 10:
                    limit.observe(permit, None)

    # Control

    def _control(self, now_ms: float) -> None:
        interval_ms = now_ms - self._controlled_ms
        self._controlled_ms = now_ms
        self.routed_sessions = {s: None for s in self.routed_sessions if _is_active(s.usage, now_ms)}
        if self.mode is ThrottlingMode.OFF:
            return
        self.bursts.shrink_shared_window()
        samples = self._take_samples()
        others = self._list_other_reports(now_ms)
        self.report = self._measure(samples, others, interval_ms)
        reports = [self.report, *others]
        weight = max(report.protected_weight for report in reports)
        ratio = min(report.service_ratio for report in reports if report.protected_weight == weight)
        if any(len(limit.running) > 2 * limit.cpus + 1 for limit in self._queries):
            self._recovered_ms = now_ms + _RECOVERY_MS
        if samples:
            minimum = _RECOVERY_SHARE if now_ms < self._recovered_ms else MIN_BUDGET_SHARE
            if not ratio and not any(activity.is_saturated for activity, _ in samples):
                minimum = 1.0  # the others wait for locks or connections, which waiting transactions may hold
            self._share_budget(reports, weight, ratio, minimum)
            self._limit_classes(samples, weight, ratio, len(reports))
        self._empty_queues_if_alone(reports, interval_ms)
        is_blind = now_ms - self._sampled_ms > ProxyTimeouts.activity_timeout_ms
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
            self._rotated_ms = now_ms
            self._deadlocks.clear()
            self.bursts.shrink_windows()

    def _take_samples(self) -> list[tuple[ServerActivity, Counter[str]]]:
        """Return the samples of the busiest server since the last call."""
        by_server = [server.samples for server in self._servers.values() if server.samples]
        for server in self._servers.values():
            server.samples = []
            server.is_throttled &= bool(self._queries)
        return max(by_server, key=lambda samples: sum(a.load / a.cpus for a, _ in samples) / len(samples), default=[])

    def _list_other_reports(self, now_ms: float) -> list[ThrottleReport]:
        servers = [s for s in self._servers.values() if now_ms - s.sampled_ms < ProxyTimeouts.activity_timeout_ms]
        reports = {report.proxy: report for server in servers for report in server.activity.reports}
        reports.pop(self.report.proxy, None)
        return list(reports.values())

    async def _requeue(self, executions: list[RunningExecution]) -> None:
        self.requeued_count += await cancel_excess(executions, self._log_in)

    async def close(self) -> None:
        await cancel_and_wait(self._requeue_task)

    def _measure(
        self, samples: Sequence[tuple[ServerActivity, Counter[str]]], others: list[ThrottleReport], interval_ms: float
    ) -> ThrottleReport:
        """Assess the service of each class in the last interval."""
        cpus = self._cpus
        queues = self._admission.limiter.queues
        count = max(1, len(samples))
        weight = max(report.protected_weight for report in (self.report, *others))
        load = sum(limit.take_used_ms() for limit in self._queries) / interval_ms
        for activity, loads in samples:
            for name, queue in queues.items():
                if queue.settings.weight < weight and (activity.is_saturated or queue.throttle_limit):
                    load += loads[name] / count
        is_quiet = load + sum(report.throttled_load for report in others) <= QUIET_SHARE * cpus
        is_quiet |= bool(samples) and sum(activity.load for activity, _ in samples) / count < (cpus - 1) / 2
        is_outage = self._admission.is_server_unavailable()
        is_quiet &= not is_outage
        best = replace(self.report, protected_weight=0, protected_per_s=0.0, service_ratio=TARGET_RATIO)
        for name, queue in queues.items():
            monitor = self._monitors[name]
            is_blocked = self._is_blocked(name, queue)
            if queue.completed or not is_outage:  # otherwise the class would lose its baseline and its priority
                interval_s = interval_ms / 1000
                monitor.add(queue.completed, queue.completed_ms, interval_s, is_quiet=is_quiet, is_blocked=is_blocked)
            queue.completed = 0
            queue.completed_ms = 0.0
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

    def _is_alone(self, reports: Sequence[ThrottleReport]) -> bool:
        """Return whether hardly any other transactions complete, through this proxy or the others."""
        if any(monitor.per_s >= _ALONE_PER_S for monitor in self._monitors.values()):
            return False
        return sum(report.protected_per_s for report in reports) < _ALONE_PER_S

    def _empty_queues_if_alone(self, reports: Sequence[ThrottleReport], interval_ms: float) -> None:
        """Start the waiting expensive statements if there is no other work. Their limits stay, for later work."""
        if not self._queries or not self._is_alone(reports) or self._admission.is_server_unavailable():
            self._alone_ms = 0.0
            return
        self._alone_ms += interval_ms
        queues = self._admission.limiter.queues
        if self._alone_ms < _ALONE_MS or any(self._is_blocked(name, queue) for name, queue in queues.items()):
            return
        for limit in list(self._queries):
            if limit.rule is ThrottleRule.EXPENSIVE:
                for permit in limit.start_waiting(_now_ms(), ignores_share=True):
                    permit.holder.on_wait_ended(None)

    def _share_budget(self, reports: Sequence[ThrottleReport], weight: int, ratio: float, minimum: float) -> None:
        """Divide the budget equally among the queries of all proxies that have statements waiting."""
        cpus = self._cpus
        queues = self._admission.limiter.queues
        # Enough to keep every CPU busy while a proxy starts the next statement.
        full = 2 * cpus
        is_paced = sum(r.protected_per_s for r in reports if r.protected_weight == weight) >= _PACED_PER_S
        is_alone = self._is_alone(reports)
        # Good service during a pause does not show that more would be harmless.
        tested = max(self._budget, 2 * sum(report.throttled_load for report in reports), _RECOVERY_SHARE * cpus)
        self._budget = adjust_budget(self._budget, ratio, minimum * cpus, min(tested, full)) if is_paced else full
        parts = max(1, sum(report.backlogged_queries for report in reports))
        for limit, query in self._queries.items():
            queue = queues.get(query.key.traffic_class)
            has_priority = queue is not None and queue.settings.weight > weight
            limit.cpus = cpus
            limit.set_share((full if has_priority else self._budget) / parts, is_alone=is_alone)

    def _limit_classes(
        self, samples: Sequence[tuple[ServerActivity, Counter[str]]], weight: int, ratio: float, proxies: int
    ) -> None:
        """Limit the classes that saturate the server with cheap work while a class of higher weight suffers."""
        cpus = self._cpus
        now_ms = _now_ms()
        is_saturated = 2 * sum(activity.is_saturated for activity, _ in samples) > len(samples)
        is_idle = sum(activity.load for activity, _ in samples) < len(samples) * cpus / 4
        queues = self._admission.limiter.queues
        # The ratio does not include the wait for admission, where each slot of another class lengthens the queue.
        has_backlog = any(queue.count_eligible(now_ms) for queue in queues.values() if queue.settings.weight >= weight)
        if has_backlog and self._admission.ramp is not None:
            ratio = min(ratio, TARGET_RATIO)
            is_idle = False
        if self._classes_needed_ms and is_idle and not self._admission.is_server_unavailable():
            self._class_limit = min(2 * self._class_limit, 64 * cpus)  # whatever delays the others, it is not this load
        elif self._classes_needed_ms:
            self._class_limit = adjust_budget(self._class_limit, ratio, max(1, cpus / 2 / proxies), 64 * cpus)
        else:
            self._class_limit = max(1, 2 * cpus / proxies)
        for name, queue in queues.items():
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

    def on_promotion(self) -> None:
        """Serve the backlog of the class with the highest weight first. Measuring its delay would take seconds."""
        if self.mode is not ThrottlingMode.ON or not self._last_cpus:
            return
        queues = self._admission.limiter.queues
        active = {name: queue for name, queue in queues.items() if self._monitors[name].per_s}
        weight = max((queue.settings.weight for queue in active.values()), default=0)
        self._class_limit = max(1.0, self._last_cpus)
        self._sampled_ms = _now_ms()
        for name, queue in queues.items():
            is_used = name in active or name == DEFAULT_CLASS
            if is_used and queue.settings.weight < weight:
                if name not in self._classes_needed_ms:
                    self._record("throttle.started", ThrottleRule.PRIORITY, name, None)
                self._classes_needed_ms[name] = _now_ms()
                queue.throttle_limit = int(self._class_limit)

    def _expire_waiting(self, query: _ThrottledQuery, now_ms: float) -> None:
        limit = query.limit
        timeout_ms = self.get_timeouts().throttle_wait_timeout_ms
        for permit in [p for p in (*limit.waiting_with_locks, *limit.waiting) if now_ms - p.since_ms >= timeout_ms]:
            limit.remove(permit, now_ms)
            reason = f"the statement has waited for {timeout_ms} ms"
            permit.holder.on_wait_ended(self._reject(query, SQLSTATE_QUEUE_TIMEOUT, reason))

    def _remove_query(self, query: _ThrottledQuery) -> None:
        limit = query.limit
        del self._queries[limit]
        self._by_key = {key: other for key, other in self._by_key.items() if other is not query}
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
        """Give the fast path what it needs to know."""
        counter = self.counter
        is_on = self.mode is ThrottlingMode.ON
        hashes = (key.statement_hash for key in self._by_key)
        self._histories = {h: self._histories.get(h) or CostHistory() for h in hashes}
        counter.cheap_sessions = {h: history.cheap for h, history in self._histories.items()}
        counter.restricts_writes = self.write_restriction is not None
        counter.is_enforcing = counter.restricts_writes or (bool(self._queries) and is_on)
        worker_cpus = self._cpus / self._admission.group.count
        self.bursts.set_server_cpus(worker_cpus if is_on and self._servers else None)

    def _get_count(self, statement_hash: int) -> int:
        return self.counter.executions[statement_hash % HASH_BUCKETS]

    def _has_been_quick(self, statement_hash: int) -> bool:
        return self.counter.get_bucket(statement_hash) != SHARED_BUCKET

    def _record(self, kind: str, rule: ThrottleRule, traffic_class: str, query: Fingerprint | None) -> None:
        subject = f"class {traffic_class}" if query is None else f"query {query.id} ({query.text})"
        self._admission.record_event(
            kind, rule.value, {"subject": subject, "class": traffic_class, "mode": self.mode.value}
        )

    def status(self) -> PortThrottleStatus:
        """Describe the limits without the text of their queries, because the status page needs no token."""
        queues = self._admission.limiter.queues
        limits: list[ThrottleLimitStatus] = [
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
        return {"mode": self.mode.value, "cpus": self._cpus, "requeues": self.requeued_count, "limits": limits}


def describe_throttling(throttles: Mapping[str, Throttle]) -> ThrottlingStatus:
    """Combine the `Throttle.status` of each port, by the port's name."""
    states = {port: throttle.status() for port, throttle in throttles.items()}
    return {
        "mode": next(iter(states.values()))["mode"],
        "cpus": max(state["cpus"] for state in states.values()),
        "requeues": sum(state["requeues"] for state in states.values()),
        "burst_waits": sum(throttle.bursts.wait_count for throttle in throttles.values()),
        "limits": [{**limit, "port": port} for port, state in states.items() for limit in state["limits"]],
    }


def get_server_name(server: ServerConnection) -> str:
    return PRIMARY if server.target.is_primary else server.target.node


def _try_take_trial(client: ThrottleClient) -> bool:
    """Return whether a statement may run at once, to find out whether it is cheap in its session."""
    assert client.prediction is not None
    limit, history, is_familiar = client.prediction
    if limit.rule is not ThrottleRule.EXPENSIVE:
        return False
    if (cost_ms := history.expensive_ms.get(client.usage)) is not None:
        return cost_ms < limit.cheap_ms  # others have since turned out far more expensive
    return history.try_take_trial(is_familiar=is_familiar)


def _is_active(usage: SessionUsage, now_ms: float) -> bool:
    return usage.running_hash >= 0 or now_ms - usage.began_ms < _COUNTING_MS


def _now_ms() -> float:
    return time.monotonic() * 1000
