"""Automatic throttling of the work that saturates the servers of a port (docs/admin/overload.md).

This module connects the sessions, the clock and the event log to the decisions: `query_cost` detects the expensive
queries, `throttled_queries` and `prediction` select the executions that wait, and `budget` sets their share.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final
from uuid import uuid4

from holdfast.core.config.policy import Policy, ThrottlingMode
from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.core.model.first_response import IncidentKind, WriteRestriction
from holdfast.core.model.proxy_status import PortThrottleStatus, ThrottlingStatus
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport, ThrottleRule
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.fingerprint import Fingerprint, fingerprint, has_data_statement
from holdfast.proxy.admission.admission import SQLSTATE_QUEUE_FULL, SQLSTATE_QUEUE_TIMEOUT, Admission
from holdfast.proxy.admission.admission_base import HASH_BUCKETS, SHARED_BUCKET, SessionUsage
from holdfast.proxy.admission.budget import Budget, ClassPriority, ControlInterval
from holdfast.proxy.admission.bursts import BurstLimiter, Waiter
from holdfast.proxy.admission.limiter import ClassQueue, Permit
from holdfast.proxy.admission.load_sources import NEGLIGIBLE_SHARE
from holdfast.proxy.admission.prediction import ESTABLISHED_MS, Familiarity
from holdfast.proxy.admission.query_cost import (
    CERTAIN_MS,
    EXPENSIVE_MS,
    INFREQUENT,
    MODERATE_MS,
    QueryKey,
    find_expensive,
)
from holdfast.proxy.admission.query_limit import QueryLimit, ThrottlePermit
from holdfast.proxy.admission.rejection import RETRY_MAX_MS, compute_retry_ms
from holdfast.proxy.admission.sampling import (
    PRIMARY,
    ListOrphans,
    RunningStatement,
    SampledServer,
    Sampler,
    ThrottleClient,
    ThrottledSession,
)
from holdfast.proxy.admission.throttled_queries import UNNAMED, Prediction, ThrottledQueries, ThrottledQuery
from holdfast.proxy.clock import clock_ms
from holdfast.system.tasks import cancel_and_wait

_CONTROL_INTERVAL_MS: Final = 1000
_COUNTING_MS: Final = 10_000
"""Time over which deadlocks are counted, and in which unused burst windows halve."""
_REQUEUE_AGE_MS = 300
_REQUEUE_RATIO = 0.5
_EXCLUDED_MS: Final = 10_000
"""Time after an expensive execution in which a session does not count as protected: it would only wait more."""
_DOUBTED_MS: Final = 100
"""The same after a cheap execution of a session that may be a part of the overload; enough for its commit."""
_WAITING_TRIALS_MAX: Final = 2
"""Concurrent trials of sessions that were already waiting, many of which may be expensive."""
_NEW_TRIAL_AGE_MS: Final = 1000
"""Wait after which a new session gets no trial: it is more likely a part of the overload than the next to arrive."""
_DEADLOCKS_MAX: Final = 64
_DEADLOCKS_MIN = 3
_EXECUTIONS_PER_DEADLOCK = 20


class Throttle:
    """The throttling of one port. It does nothing unless it is given samples or deadlocks.

    ``requeue`` returns the running statements of some `ThrottleClient` objects to their queue, and counts them.
    """

    def __init__(
        self,
        admission: Admission,
        list_orphans: ListOrphans,
        has_pool_waiters: Callable[[str], bool],
        requeue: Callable[[list[Any]], Awaitable[int]],
    ) -> None:
        admission.on_promotion = self.on_promotion
        admission.is_throttling = lambda: self.has_limits
        self.get_timeouts: Callable[[], Timeouts] = Timeouts
        self.bursts = BurstLimiter()
        self.counter = self.bursts.counter
        self.mode = ThrottlingMode.ON
        self.requeued_count = 0
        self._admission = admission
        self._has_pool_waiters = has_pool_waiters
        self._cancel_excess = requeue
        self._requeue_task: asyncio.Task[None] | None = None
        self._queries = ThrottledQueries()
        self.counter.cheap_sessions = self._queries.cheap_sessions
        self._classes = ClassPriority()
        self._budget = Budget(uuid4().hex)
        self.report = self._budget.report
        self._sampler = Sampler(admission.limiter, self.counter, self._budget, list_orphans)
        self.routed_sessions = self._sampler.routed_sessions
        self._timers: dict[QueryLimit, asyncio.TimerHandle] = {}
        self._announced: list[tuple[ThrottleRule, str, Fingerprint | None]] = []
        self._deadlocks: dict[int, deque[tuple[float, QueryKey, int]]] = {}
        """By `SessionUsage.salt`, a login's last deadlocks: the time, the query and its count of executions then."""
        self._last_cpus = 0.0
        self._restriction: WriteRestriction | None = None
        self._restriction_epoch = 0
        self._restriction_ms = -math.inf
        self._sampled_ms = self._controlled_ms = self._rotated_ms = clock_ms()

    def apply_policy(self, policy: Policy) -> None:
        mode = policy.throttling if policy.admission else ThrottlingMode.OFF
        if mode is ThrottlingMode.ON and not policy.responds_to(IncidentKind.HIGH_LATENCY):
            mode = ThrottlingMode.OBSERVE
        if mode is not self.mode:
            self._remove_queries(self._queries.list_queries())
            self._classes.needed_ms.clear()
            self._publish()
            self._budget.monitors.clear()
            for queue in self._admission.limiter.queues.values():  # they have counted on while throttling was off
                queue.completed = 0
                queue.completed_ms = 0.0
            self._sampler.servers.clear()
            self.mode = mode
            self._publish()

    @property
    def has_limits(self) -> bool:
        return bool(self._queries.by_key or self._classes.needed_ms)

    @property
    def needs_frequent_samples(self) -> bool:
        """True while something is throttled or may be soon. A server that cheap statements saturate is left alone."""
        if self.has_limits or self.bursts.waiting:
            return True
        return any(
            server.activity.is_saturated and max(server.costs_ms.values(), default=0) >= MODERATE_MS
            for server in self._sampler.servers.values()
        )

    def needs_sample(self, name: str) -> bool:
        """Return False if a sample of the server could show nothing that matters yet, as for most of many proxies.

        Load is attributed only to running statements, and a report counts only while some proxy throttles.
        """
        server = self._sampler.servers.get(name)
        if server is None or self.needs_frequent_samples or self.write_restriction is not None or self.is_using(name):
            return True
        is_throttling = any(report.throttled_load or report.queries for report in server.activity.reports)
        return is_throttling or clock_ms() - server.sampled_ms >= ProxyTimeouts.unused_activity_interval_ms

    @property
    def write_restriction(self) -> WriteRestriction | None:
        """The restriction that the current primary's agent asks for. It lapses if the agent stops responding."""
        is_recent = clock_ms() - self._restriction_ms <= ProxyTimeouts.activity_timeout_ms
        return self._restriction if is_recent and self._restriction_epoch == self._admission.epoch else None

    def restrict_writes(self, restriction: WriteRestriction | None, epoch: int) -> None:
        self._restriction = restriction
        self._restriction_epoch = epoch
        self._restriction_ms = clock_ms()

    # The sessions' interface

    @property
    def may_delay_any(self) -> bool:
        """False if certainly no statement has to wait."""
        return self.counter.is_enforcing or self.counter.running_count >= self.counter.min_window

    def predict(self, permit: Permit, usage: SessionUsage, sql: bytes) -> Prediction | None:
        """Return the limit of a statement, unless it has none or is expected to be cheap in this session."""
        if self.mode is not ThrottlingMode.ON:
            return None
        statement_hash = self.counter.hash_statement(sql, 0, usage)
        by_key = self._queries.by_key
        key = QueryKey(permit.traffic_class, statement_hash)
        if key not in by_key and usage.is_suspect:
            key = key._replace(statement_hash=INFREQUENT)
            usage.is_suspect = key in by_key
            threshold_ms = min(by_key[key].threshold_ms, EXPENSIVE_MS) if usage.is_suspect else EXPENSIVE_MS
            if self.counter.has_completed_within(statement_hash, threshold_ms) or not has_data_statement(sql):
                return None
        if key not in by_key:
            return None
        familiarity = Familiarity.NEW
        if key.statement_hash != INFREQUENT and usage.is_familiar_with(statement_hash):
            is_established = usage.first_ms <= by_key[key].since_ms - ESTABLISHED_MS
            familiarity = Familiarity.ESTABLISHED if is_established else Familiarity.FAMILIAR
        return self._queries.predict(key, usage, familiarity)

    def is_query_of(self, query: ThrottledQuery, usage: SessionUsage, sql: bytes) -> bool:
        """Return whether a statement is throttled itself, and does not merely lead to ``query`` in a transaction."""
        key = query.key._replace(statement_hash=self.counter.hash_statement(sql, 0, usage))
        return query.key.statement_hash == INFREQUENT or self._queries.by_key.get(key, query).key == key

    def join_burst(self, usage: SessionUsage, sql: bytes) -> Waiter | None:
        """Return the wait of a statement that exceeds its query's burst window, or None."""
        statement_hash = self.counter.hash_statement(sql, 0, usage)
        if statement_hash in self._queries.cheap_sessions or not self.counter.is_window_full(statement_hash):
            return None
        if has_data_statement(sql):
            return self.bursts.join(statement_hash, usage)
        self.bursts.exempt(statement_hash)
        return None

    def request(self, client: ThrottleClient, prediction: Prediction) -> m.ErrorReport | bool:
        """Return True if the statement may run, False if it must wait for `on_wait_ended`, or an error."""
        query = prediction.query
        limit = query.limit
        permit = client.throttle_permit
        query.prepare(permit)
        self._queries.rank(permit, client.usage, prediction)
        permit.is_trial = self._try_take_trial(client, 0.0)
        if permit.has_locks and limit.rule is ThrottleRule.EXPENSIVE and client.usage.opening_hash:
            # Later transactions wait at their first statement, before they hold locks or a pooled connection.
            self._queries.add_statement(query, query.key._replace(statement_hash=client.usage.opening_hash))
        if permit.is_trial:
            limit.start(permit, clock_ms())
            return True
        if limit.try_start(permit, clock_ms()):
            return True
        queue = self._admission.limiter.queues.get(query.key.traffic_class)
        if queue is not None and limit.waiting_count > queue.settings.max_queue_length and not permit.has_locks:
            limit.remove(permit, clock_ms())
            return self._reject(query, SQLSTATE_QUEUE_FULL, f"{limit.waiting_count} executions are already queued")
        self._schedule(limit)
        return False

    def release(self, throttle_permit: ThrottlePermit) -> None:
        """End an execution or a wait, if there is one."""
        limit = throttle_permit.limit
        if limit is not None:
            limit.remove(throttle_permit, clock_ms())
            if throttle_permit.is_trial:
                prediction: Prediction = throttle_permit.holder.prediction
                prediction.history.return_trial(prediction.familiarity)
            self._start_waiting(limit)

    def complete(self, client: ThrottleClient, permit: Permit, server_name: str, duration_ms: float) -> None:
        """Learn from an execution. ``duration_ms`` is 0 if a transaction waited for the query and did not run it."""
        assert client.prediction is not None
        usage = client.usage
        cost_ms = duration_ms * client.throttle_permit.load
        if (server := self._sampler.servers.get(server_name)) is not None and duration_ms:
            cost_ms = server.take_cost_ms(
                usage, duration_ms, client.throttle_permit, self.counter.running_count, clock_ms()
            )
        is_trial = client.throttle_permit.is_trial
        if self._queries.record_completed(client.prediction, usage, cost_ms, clock_ms(), is_trial=is_trial):
            self._on_expensive(client, permit)
        elif self._queries.is_indebted(usage, client.prediction.query):
            permit.excluded_until_ms = clock_ms() + _EXCLUDED_MS
        else:
            usage.is_suspect = False
            is_protected = client.prediction.history.is_usually_cheap(client.prediction.familiarity)
            permit.excluded_until_ms = 0.0 if is_protected else clock_ms() + _DOUBTED_MS

    def _on_expensive(self, client: ThrottleClient, permit: Permit) -> None:
        if client.throttle_permit.is_trial and client.prediction is not None:
            client.prediction.history.fail_trial(client.prediction.familiarity)
        client.throttle_permit.is_trial = False  # so that it is not returned
        client.usage.is_suspect |= client.throttle_permit.query.name is UNNAMED
        permit.excluded_until_ms = clock_ms() + _EXCLUDED_MS

    def forget_session(self, session: ThrottledSession) -> None:
        self.routed_sessions.pop(session, None)
        self._queries.forget_session(session.usage)

    def record_deadlock(self, permit: Permit, usage: SessionUsage, sql: bytes) -> None:
        """Count the deadlock of a statement outside a transaction block, and serialize one that deadlocks often."""
        key = QueryKey(permit.traffic_class, self.counter.hash_statement(sql, 0, usage))
        if self.mode is ThrottlingMode.OFF or key in self._queries.by_key:
            return
        executions = self.counter.executions[key.statement_hash % HASH_BUCKETS]
        history = self._deadlocks.setdefault(usage.salt, deque(maxlen=_DEADLOCKS_MAX))
        history.append((clock_ms(), key, executions))
        counts = [count for at_ms, other, count in history if other == key and clock_ms() - at_ms < _COUNTING_MS]
        if len(counts) > _DEADLOCKS_MIN:
            del counts[0]  # one isolated deadlock must not hide those that follow it
        if len(counts) < _DEADLOCKS_MIN or not 0 <= executions - counts[0] <= len(counts) * _EXECUTIONS_PER_DEADLOCK:
            return
        self._add_query(key, fingerprint(sql), ThrottleRule.DEADLOCKS)
        for _, session in list(self._sampler.list_sessions(PRIMARY)):
            running = session.get_running_statement()
            if running is not None and (prediction := self.predict(session.permit, session.usage, running[0])):
                self._adopt(session.get_throttling(), prediction)
        self._publish()

    def _try_take_trial(self, client: ThrottleClient, waited_ms: float) -> bool:
        """Return whether a statement may run at once, to find out whether it is cheap in its session."""
        assert client.prediction is not None
        query, history, familiarity = client.prediction
        if query.limit.rule is not ThrottleRule.EXPENSIVE or self._queries.is_indebted(client.usage, query):
            return False
        if familiarity is Familiarity.NEW and waited_ms > _NEW_TRIAL_AGE_MS:
            return False
        return history.try_take_trial(familiarity)

    def _start_waiting(self, limit: QueryLimit) -> None:
        now_ms = clock_ms()
        trials = sum(permit.is_trial for permit in limit.running)
        # Those that arrived last are the least likely to have caused the overload.
        for permit in (*reversed(limit.waiting_with_locks), *reversed(limit.waiting)):
            is_trusted = permit.is_preferred and permit.holder.prediction.history.trusts_established
            if trials >= _WAITING_TRIALS_MAX and not is_trusted:
                continue
            if self._try_take_trial(permit.holder, now_ms - permit.since_ms):
                trials += 1
                permit.is_trial = True
                limit.remove(permit, now_ms)
                limit.start(permit, now_ms)
                permit.holder.on_wait_ended(None)
        for permit in limit.start_waiting(now_ms):
            permit.holder.on_wait_ended(None)
        self._schedule(limit)

    def _schedule(self, limit: QueryLimit) -> None:
        if (timer := self._timers.pop(limit, None)) is not None:
            timer.cancel()
        if (pause_ms := limit.get_pause_ms()) is not None:
            loop = asyncio.get_running_loop()
            self._timers[limit] = loop.call_later((pause_ms + 1) / 1000, self._start_waiting, limit)

    def _reject(self, query: ThrottledQuery, sqlstate: str, reason: str) -> m.ErrorReport:
        name = query.key.traffic_class
        retry_ms = compute_retry_ms(RETRY_MAX_MS, random.random())
        if (queue := self._admission.limiter.queues.get(name)) is not None:
            queue.rejected += 1
        return m.error(
            sqlstate,
            f"the database is busy: query {query.name.id} is throttled, and {reason}",
            detail=f"class={name} query={query.name.id} retry_after_ms={retry_ms}",
            hint=f"The statement was not executed. Try again in {retry_ms} ms; `holdfast status` shows the cause.",
        )

    # Detection

    def update(self, activity: ServerActivity | None, name: str = PRIMARY, requested_ms: float | None = None) -> None:
        """Apply the passing of time, and a sample of the server ``name`` that was requested at ``requested_ms``."""
        now_ms = clock_ms()
        if self.mode is not ThrottlingMode.OFF and activity is not None:
            self._apply_sample(name, activity, requested_ms or now_ms, now_ms)
        if now_ms - self._controlled_ms >= _CONTROL_INTERVAL_MS:
            self._control(now_ms)
        limits = self._queries.list_limits()
        for limit in limits:
            self._start_waiting(limit)
        running = (permit for limit in limits for permit in limit.running)
        self.bursts.discount(permit.holder.usage for permit in running if permit.query.name is not UNNAMED)
        self._publish()

    def build_report(self, name: str) -> ThrottleReport:
        """Return the report for the agent of the server ``name``."""
        server = self._sampler.servers.get(name)
        return self.report if server is None else replace(self.report, load=server.sources.own_load)

    def forget_server(self, name: str) -> None:
        """Handle the failure to get a sample."""
        if self._sampler.servers.pop(name, None) is not None:
            self._publish()

    def is_using(self, name: str) -> bool:
        return any(self._sampler.list_sessions(name))

    def _apply_sample(self, name: str, activity: ServerActivity, requested_ms: float, now_ms: float) -> None:
        self._last_cpus = activity.cpus
        self._sampled_ms = now_ms
        needs_costs = self.has_limits or bool(self.bursts.waiting)
        statements = self._sampler.add_sample(name, activity, requested_ms, now_ms, needs_costs=needs_costs)
        server = self._sampler.servers[name]
        runnable = [statement for statement in statements if statement.execution.load]
        if activity.is_saturated:
            self._limit_expensive(runnable, server)
            self._limit_shared_window(name, runnable, server.sources.allowed_load)
        for statement in runnable if self._queries.by_key else ():
            self._record_cost(statement, server, now_ms)
        self._observe(statements, now_ms)
        self._queries.assign_levels(now_ms)
        self._review_waiting()
        loads = ((statement.session.usage.bucket, statement.execution.load) for statement in statements)
        self.bursts.apply_sample(loads, is_saturated=activity.is_saturated)

    def _limit_expensive(self, statements: Sequence[RunningStatement], server: SampledServer) -> None:
        texts = {statement.execution.key: statement.sql for statement in statements}
        executions = [s.execution for s in statements if not s.session.permit.is_throttled]
        cpus = server.sources.allowed_load
        for key, group in find_expensive(executions, cpus).items():
            if (query := self._queries.by_key.get(key)) is not None:
                # Executions that seemed cheap beside the others saturate the server as well.
                query.cost_ms += (query.threshold_ms - query.cost_ms) / 4
            elif has_data_statement(texts[key]):
                name = fingerprint(texts[key]) if len(group) > 1 else UNNAMED
                self._add_query(key, name, ThrottleRule.EXPENSIVE, group[0].threshold_ms)

    def _limit_shared_window(self, name: str, statements: Sequence[RunningStatement], cpus: float) -> None:
        """Presume that the unknown statements of a burst are as expensive as the first of them."""
        shared = [statement.execution for statement in statements if statement.session.usage.bucket == SHARED_BUCKET]
        expensive = [execution for execution in shared if execution.cost_ms >= EXPENSIVE_MS]
        if len(self.bursts.list_sharing()) < self.counter.min_window:
            return
        if sum(execution.load for execution in expensive) > cpus:
            classes = {execution.key.traffic_class for execution in expensive}
        else:
            # Executions that end during a sample have no measured cost, but the window's throughput shows it.
            mean_cost_ms = self.bursts.get_shared_cost_ms()
            sessions = [session for _, session in self._sampler.list_sessions(name)]
            classes = {session.permit.traffic_class for session in sessions if session.usage.bucket == SHARED_BUCKET}
            classes = {each for each in classes if mean_cost_ms >= self._sampler.get_threshold_ms(each)}
        for traffic_class in sorted(classes):
            threshold_ms = min(self._sampler.get_threshold_ms(traffic_class), EXPENSIVE_MS)
            self._add_query(QueryKey(traffic_class, INFREQUENT), UNNAMED, ThrottleRule.EXPENSIVE, threshold_ms)
        if classes:
            self.bursts.suspect_sharing()

    def _add_query(
        self, key: QueryKey, name: Fingerprint, rule: ThrottleRule, threshold_ms: float = EXPENSIVE_MS
    ) -> None:
        cpus = self._sampler.cpus
        if not self._queries.by_key:
            self._budget.on_overload(cpus)
        self._queries.add(key, name, QueryLimit(rule, clock_ms(), cpus, self._budget.cpus), threshold_ms)
        if key in self._queries.by_key:
            self.bursts.transfer(key.statement_hash)

    def _find_query(self, statement: RunningStatement) -> ThrottledQuery | None:
        """Return the throttled query of a statement. An overload by many queries extends to each that it reveals."""
        by_key = self._queries.by_key
        execution = statement.execution
        key = execution.key
        unknown = by_key.get(key._replace(statement_hash=INFREQUENT))
        if key in by_key:
            return by_key[key] if by_key[key].key == key else None
        if unknown is None or not execution.is_conclusive or not has_data_statement(statement.sql):
            return None
        if execution.cost_ms < EXPENSIVE_MS and not self._queries.debts.get_ms(statement.session.usage):
            return None
        self._add_query(key, UNNAMED, ThrottleRule.EXPENSIVE, execution.threshold_ms)
        return by_key.get(key, unknown)

    def _record_cost(self, statement: RunningStatement, server: SampledServer, now_ms: float) -> None:
        """Put a statement that has turned out expensive under its limit, if there is one."""
        session = statement.session
        cost_ms = statement.execution.cost_ms
        query = self._find_query(statement)
        if query is None or cost_ms < max(query.threshold_ms, query.cheap_ms):
            return
        server.is_throttled = True
        query.cost_ms = max(query.cost_ms, cost_ms)
        query.expensive_at_ms = now_ms
        if server.activity.is_saturated:
            query.limit.needed_ms = now_ms
        history = query.histories[query.key]
        if self.mode is ThrottlingMode.OBSERVE or (cost_ms < CERTAIN_MS and history.try_excuse(session.usage, now_ms)):
            return
        if not session.is_closed:
            self._queries.record_running(query, session.usage)
        client = session.get_throttling()
        self._adopt(client, Prediction(query, history, Familiarity.NEW))
        self._on_expensive(client, session.permit)

    def _adopt(self, client: ThrottleClient, prediction: Prediction) -> None:
        """Count a running statement against its limit, unless it has a permit."""
        if client.throttle_permit.limit is None:
            prediction.query.prepare(client.throttle_permit)
            prediction.query.limit.start(client.throttle_permit, clock_ms())
            client.on_adopted(prediction)

    def _review_waiting(self) -> None:
        """Give another trial to established sessions whose debt has turned out small beside the query's cost."""
        for limit in self._queries.list_limits():
            for permit in (*limit.waiting_with_locks, *limit.waiting):
                if permit.may_be_cheap:
                    continue
                prediction: Prediction = permit.holder.prediction
                self._queries.rank(permit, permit.holder.usage, prediction)
                if permit.is_preferred:
                    prediction.history.allow_trial(prediction.familiarity)

    def _observe(self, statements: Sequence[RunningStatement], now_ms: float) -> None:
        loads = {statement.session.usage: statement.execution.load for statement in statements}
        for limit in self._queries.list_limits():
            limit.advance(now_ms)
            for permit in limit.running:
                client: ThrottleClient = permit.holder
                is_idle = client.is_interrupted or client.usage.running_hash < 0
                if client.usage in loads and not is_idle:
                    permit.observe(loads[client.usage])
                    permit.query.observe(loads[client.usage])
                elif is_idle and now_ms - permit.since_ms > _CONTROL_INTERVAL_MS / 10:
                    permit.observe(0.0)

    # Control

    def _control(self, now_ms: float) -> None:
        duration_ms = now_ms - self._controlled_ms
        self._controlled_ms = now_ms
        self._sampler.forget_idle_sessions(now_ms)
        if self.mode is ThrottlingMode.OFF:
            return
        self.bursts.shrink_shared_window()
        queries = self._queries.list_queries()
        limits = {query.limit: query.key.traffic_class for query in queries}
        interval = self._take_interval(now_ms, duration_ms)
        self._budget.adjust(interval, limits)
        self._classes.adjust(interval, self._budget.protected_weight, self._budget.service_ratio)
        self.report = replace(self._budget.report, queries={query.name.id: query.name.text for query in queries})
        for limit in limits:
            self._expire_waiting(limit, now_ms)
        if now_ms - self._sampled_ms > ProxyTimeouts.activity_timeout_ms:
            self._remove_queries([query for query in queries if query.limit.rule is not ThrottleRule.DEADLOCKS])
            self._classes.needed_ms.clear()
        self._remove_queries(self._queries.list_obsolete(now_ms))
        excess = [permit.holder for limit in limits for permit in limit.list_excess(now_ms - _REQUEUE_AGE_MS)]
        is_requeuing = self._requeue_task is not None and not self._requeue_task.done()
        if excess and self._budget.service_ratio < _REQUEUE_RATIO and not is_requeuing:
            self._requeue_task = asyncio.create_task(self._requeue(excess))
        if now_ms - self._rotated_ms >= _COUNTING_MS:
            self._rotated_ms = now_ms
            self._deadlocks = {
                salt: history for salt, history in self._deadlocks.items() if now_ms - history[-1][0] < _COUNTING_MS
            }
            self.bursts.shrink_windows()

    def _take_interval(self, now_ms: float, duration_ms: float) -> ControlInterval:
        queues = self._admission.limiter.queues
        has_queries = bool(self._queries.by_key)
        return ControlInterval(
            now_ms=now_ms,
            duration_ms=duration_ms,
            samples=self._sampler.take_samples(has_queries=has_queries),
            cpus=self._sampler.cpus,
            negligible_load=NEGLIGIBLE_SHARE * self._sampler.direct_load,
            other_reports=self._sampler.list_other_reports(now_ms),
            queues=queues,
            blocked_classes=[name for name, queue in queues.items() if has_queries and self._is_blocked(name, queue)],
            is_outage=self._admission.is_server_unavailable(),
            has_ramp=self._admission.ramp is not None,
        )

    async def _requeue(self, executions: list[ThrottleClient]) -> None:
        self.requeued_count += await self._cancel_excess(executions)

    async def close(self) -> None:
        await cancel_and_wait(self._requeue_task)

    def _is_blocked(self, name: str, queue: ClassQueue) -> bool:
        is_running = any(not p.is_throttled and p.excluded_until_ms < clock_ms() for p in queue.short_running)
        return is_running or bool(queue.waiting) or self._has_pool_waiters(name)

    def on_promotion(self) -> None:
        if self.mode is not ThrottlingMode.ON or not self._last_cpus:
            return
        queues = self._admission.limiter.queues
        active = [name for name in queues if self._budget.monitors[name].per_s]
        self._sampled_ms = clock_ms()
        self._classes.on_promotion(queues, active, self._last_cpus, clock_ms())
        self._publish()

    def _expire_waiting(self, limit: QueryLimit, now_ms: float) -> None:
        timeout_ms = self.get_timeouts().throttle_wait_timeout_ms
        for permit in [p for p in (*limit.waiting_with_locks, *limit.waiting) if now_ms - p.since_ms >= timeout_ms]:
            limit.remove(permit, now_ms)
            reason = f"the statement has waited for {timeout_ms} ms"
            permit.holder.on_wait_ended(self._reject(permit.query, SQLSTATE_QUEUE_TIMEOUT, reason))

    def _remove_queries(self, queries: list[ThrottledQuery]) -> None:
        self._queries.remove(queries)
        for query in queries:
            for permit in query.list_permits():
                query.limit.remove(permit, clock_ms())
                permit.holder.on_wait_ended(None)
            self._schedule(query.limit)

    def _publish(self) -> None:
        """Tell the event log, the limiter and the fast path what is throttled."""
        self._announce()
        counter = self.counter
        is_on = self.mode is ThrottlingMode.ON
        for name, queue in self._admission.limiter.queues.items():
            queue.throttle_limit = int(self._classes.limit) if is_on and name in self._classes.needed_ms else 0
        counter.restricts_writes = self.write_restriction is not None
        counter.is_enforcing = counter.restricts_writes or (bool(self._queries.by_key) and is_on)
        # Beside direct clients, each further execution gains CPU time. A window would only leave it to them.
        worker_cpus = (self._sampler.cpus + self._sampler.direct_load) / self._admission.group.count
        self.bursts.set_server_cpus(worker_cpus if is_on and self._sampler.servers else None)

    def _announce(self) -> None:
        previous = self._announced
        self._announced = [(ThrottleRule.PRIORITY, name, None) for name in self._classes.needed_ms]
        self._announced += self._queries.list_names()
        for entry in previous:
            if entry not in self._announced:
                self._record("throttle.ended", *entry)
        for entry in self._announced:
            if entry not in previous:
                self._record("throttle.started", *entry)

    def _record(self, kind: str, rule: ThrottleRule, traffic_class: str, query: Fingerprint | None) -> None:
        subject = f"class {traffic_class}" if query is None else f"query {query.id} ({query.text})"
        self._admission.record_event(
            kind, rule.value, {"subject": subject, "class": traffic_class, "mode": self.mode.value}
        )

    def status(self) -> PortThrottleStatus:
        """Describe the limits without the text of their queries, because the status page needs no token."""
        queues = self._admission.limiter.queues
        limits = self._queries.describe()
        limits += [
            {
                "query": None,
                "class": name,
                "rule": ThrottleRule.PRIORITY.value,
                "cost_ms": None,
                "limit": int(self._classes.limit),
                "running": queues[name].in_flight,
                "waiting": len(queues[name].waiting),
            }
            for name in self._classes.needed_ms.keys() & queues.keys()
        ]
        return {"mode": self.mode.value, "cpus": self._sampler.cpus, "requeues": self.requeued_count, "limits": limits}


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
