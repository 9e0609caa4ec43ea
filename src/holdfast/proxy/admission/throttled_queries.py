"""The throttled queries of a port, and the limits that they share. Times are milliseconds of a monotonic clock.

Queries of one class and of similar cost share a limit, as in a multilevel queue. The number of running executions
therefore does not grow with the number of queries, and an execution of 20 ms never waits for one of a minute.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from holdfast.core.model.proxy_status import ThrottleLimitStatus
from holdfast.core.model.server_activity import ThrottleRule
from holdfast.core.sql.fingerprint import Fingerprint
from holdfast.proxy.admission.prediction import CostHistory, Familiarity, SessionDebts
from holdfast.proxy.admission.query_cost import EXPENSIVE_MS, INFREQUENT, QueryKey
from holdfast.proxy.admission.query_limit import QueryLimit, ThrottlePermit

UNNAMED: Final = Fingerprint("infrequent", "expensive statements that differ from each other")
"""The name under which the status and the events combine queries that are too many or too rare to list."""
_NAMED_MAX: Final = 8
_UNNAMED_MAX: Final = 512
_STATEMENTS_MAX: Final = 2 * _UNNAMED_MAX
_LEVEL_FACTOR: Final = 10
_CHEAP_SHARE: Final = 0.2
_IDLE_LOAD: Final = 0.02
_UNUSED_MS: Final = 60_000.0
_CURED_WAIT_MS: Final = 1000.0
_CURED_COUNT: Final = 200
_CURED_MS: Final = 5000.0
"""Cheap executions, and time without an expensive one, after which the cause is taken to have been removed."""


@dataclass(slots=True, eq=False)
class ThrottledQuery:
    """A query whose executions pass through a limit."""

    key: QueryKey
    name: Fingerprint
    limit: QueryLimit
    since_ms: float
    threshold_ms: float
    expensive_at_ms: float
    cost_ms: float = 0.0
    """Mean cost of the expensive executions."""
    level: int = 0
    load_per_execution: float = 1.0
    cheap_count: int = 0
    """Cheap executions since the last expensive one."""
    histories: dict[QueryKey, CostHistory] = field(default_factory=dict)
    """For the query itself, and for the statements that open its transactions."""

    @property
    def cheap_ms(self) -> float:
        """The cost below which an execution is not one of those that the limit is meant for."""
        return max(self.threshold_ms / 2, _CHEAP_SHARE * self.cost_ms)

    def prepare(self, permit: ThrottlePermit) -> None:
        """Tell a permit what to expect of the next execution."""
        permit.query = self
        permit.load = self.load_per_execution
        permit.expected_ms = self.cost_ms / max(1, self.load_per_execution)

    def observe(self, load: float) -> None:
        self.load_per_execution += (load - self.load_per_execution) / 8

    def list_permits(self) -> list[ThrottlePermit]:
        return [permit for permit in self.limit.list_permits() if permit.query is self]

    def is_obsolete(self, now_ms: float) -> bool:
        """Return whether the limit is unneeded, or the query causes no load, has become cheap or is no longer run."""
        if self.limit.is_obsolete(now_ms):
            return True
        if self.limit.rule is ThrottleRule.DEADLOCKS:
            return False
        quiet_ms = now_ms - self.expensive_at_ms
        if self.load_per_execution < _IDLE_LOAD:
            return True
        if self.cheap_count >= _CURED_COUNT and quiet_ms >= _CURED_MS:
            # During a long pause, the expensive executions are all in the queue.
            return all(now_ms - permit.since_ms < _CURED_WAIT_MS for permit in self.list_permits())
        return quiet_ms >= _UNUSED_MS and not self.list_permits()


class Prediction(NamedTuple):
    """The query for whose limit a statement must wait, and the history that the execution will add to."""

    query: ThrottledQuery
    history: CostHistory
    familiarity: Familiarity


class ThrottledQueries:
    """The throttled queries, and what each session has consumed of them."""

    def __init__(self) -> None:
        self.by_key: dict[QueryKey, ThrottledQuery] = {}
        """Includes the statements that open a query's transactions."""
        self.cheap_sessions: dict[int, dict[Hashable, float]] = {}
        """`CostHistory.cheap` by statement hash, for the fast path, which does not distinguish classes."""
        self.debts = SessionDebts()
        self._levels: dict[tuple[str, int], QueryLimit] = {}

    def list_queries(self) -> list[ThrottledQuery]:
        return list(dict.fromkeys(self.by_key.values()))

    def list_limits(self) -> list[QueryLimit]:
        return list(dict.fromkeys(query.limit for query in self.by_key.values()))

    def list_names(self) -> list[tuple[ThrottleRule, str, Fingerprint]]:
        """Return the rule, the class and the name of each entry of the status."""
        return list(dict.fromkeys((q.limit.rule, q.key.traffic_class, q.name) for q in self.by_key.values()))

    def add(self, key: QueryKey, name: Fingerprint, limit: QueryLimit, threshold_ms: float) -> None:
        """Throttle a query, unless there are too many. The new ``limit`` is used unless there is one to share."""
        now_ms = limit.since_ms
        if key in self.by_key or len(self.by_key) >= (_UNNAMED_MAX if name is UNNAMED else _STATEMENTS_MAX):
            return
        if limit.rule is ThrottleRule.EXPENSIVE:
            if len(self.list_names()) >= _NAMED_MAX:
                name = UNNAMED
            if name is UNNAMED and key.statement_hash != INFREQUENT:
                self.add(key._replace(statement_hash=INFREQUENT), UNNAMED, limit, threshold_ms)
            limit = self._levels.setdefault((key.traffic_class, 0), limit)
            limit.needed_ms = now_ms
        self.add_statement(ThrottledQuery(key, name, limit, now_ms, threshold_ms, now_ms), key)

    def add_statement(self, query: ThrottledQuery, key: QueryKey) -> None:
        """Make a statement wait for the limit of ``query``, unless it already has one."""
        if key not in self.by_key and len(self.by_key) < _STATEMENTS_MAX:
            history = CostHistory()
            history.cheap = self.cheap_sessions.setdefault(key.statement_hash, history.cheap)
            query.histories[key] = history
            self.by_key[key] = query

    def remove(self, queries: list[ThrottledQuery]) -> None:
        for query in queries:
            for key in query.histories:
                del self.by_key[key]
        for statement_hash in self.cheap_sessions.keys() - {key.statement_hash for key in self.by_key}:
            del self.cheap_sessions[statement_hash]
        self._drop_unused_levels()
        if not self.by_key:
            self.debts = SessionDebts()

    def list_obsolete(self, now_ms: float) -> list[ThrottledQuery]:
        """Return the queries to remove. The one for unknown statements lasts as long as the other unnamed ones."""
        is_obsolete = {query: query.is_obsolete(now_ms) for query in self.list_queries()}
        classes = {q.key.traffic_class for q in is_obsolete if q.name is UNNAMED and not is_obsolete[q]}
        kept = {QueryKey(name, INFREQUENT) for name in classes}
        return [query for query in is_obsolete if is_obsolete[query] and query.key not in kept]

    def assign_levels(self, now_ms: float) -> None:
        """Move the queries whose cost has changed to the limit for that cost, with their executions."""
        for query in self.list_queries():
            previous = query.limit
            level = math.log(max(1, query.cost_ms / EXPENSIVE_MS), _LEVEL_FACTOR)
            if previous.rule is ThrottleRule.DEADLOCKS or query.level - 0.5 < level < query.level + 1:
                continue
            permits = query.list_permits()
            query.level = int(level)
            limit = QueryLimit(previous.rule, now_ms, previous.cpus, previous.share, is_open=previous.is_open)
            query.limit = self._levels.setdefault((query.key.traffic_class, query.level), limit)
            query.limit.take_over(previous, permits, now_ms)
        self._drop_unused_levels()

    def _drop_unused_levels(self) -> None:
        limits = self.list_limits()
        self._levels = {key: limit for key, limit in self._levels.items() if limit in limits}

    def is_indebted(self, session: Hashable, query: ThrottledQuery) -> bool:
        """Return whether a session has a debt that matters beside the cost of ``query``."""
        return self.debts.get_ms(session) >= query.cheap_ms

    def rank(self, permit: ThrottlePermit, session: Hashable, prediction: Prediction) -> None:
        """Tell a permit how likely its execution is to be cheap."""
        query = prediction.query
        permit.may_be_cheap = query.limit.rule is ThrottleRule.EXPENSIVE and not self.is_indebted(session, query)
        permit.is_preferred = permit.may_be_cheap and prediction.familiarity is Familiarity.ESTABLISHED

    def predict(self, key: QueryKey, session: Hashable, familiarity: Familiarity) -> Prediction | None:
        """Return None if a throttled statement is expected to be cheap in this session."""
        query = self.by_key[key]
        history = query.histories[key]
        if key != query.key and familiarity is Familiarity.ESTABLISHED and not self.debts.get_ms(session):
            history.exempt(session)  # many kinds of transactions may begin with the same statement
        return None if session in history.cheap else Prediction(query, history, familiarity)

    def record_running(self, query: ThrottledQuery, session: Hashable) -> None:
        """Record that a sample has found the session's execution expensive."""
        self.debts.record_running(session)
        for history in query.histories.values():
            history.forget(session)

    def record_completed(
        self, prediction: Prediction, session: Hashable, cost_ms: float, now_ms: float, *, is_trial: bool
    ) -> bool:
        """Learn from an execution, and return whether it was expensive."""
        query, history, familiarity = prediction
        cheap_ms = query.cheap_ms
        if familiarity is Familiarity.ESTABLISHED and not self.is_indebted(session, query):
            cheap_ms = max(cheap_ms, query.threshold_ms)  # in doubt, leave it to the samples
        if query.limit.rule is ThrottleRule.EXPENSIVE and cost_ms < cheap_ms:
            query.cheap_count += 1
            self.debts.record_cheap(session)
            if not self.is_indebted(session, query):
                history.record_cheap(session, familiarity, is_trial=is_trial)
                query.limit.takes_newest |= not is_trial
            return False
        query.cost_ms += (cost_ms - query.cost_ms) / 4
        query.cheap_count = 0
        query.expensive_at_ms = now_ms
        query.limit.completed_load += query.load_per_execution
        if query.limit.rule is ThrottleRule.EXPENSIVE:
            self.record_running(query, session)
            self.debts.record_expensive(session, cost_ms)
        return True

    def forget_session(self, session: Hashable) -> None:
        self.debts.forget(session)
        for key, query in self.by_key.items():
            query.histories[key].forget(session)

    def describe(self) -> list[ThrottleLimitStatus]:
        entries: list[ThrottleLimitStatus] = []
        for rule, traffic_class, name in self.list_names():
            queries = {q for q in self.by_key.values() if q.name == name and q.key.traffic_class == traffic_class}
            limits = {query.limit for query in queries}
            running = sum(permit.query in queries for limit in limits for permit in limit.running)
            total = sum(permit.query in queries for limit in limits for permit in limit.list_permits())
            entry: ThrottleLimitStatus = {
                "query": name.id,
                "class": traffic_class,
                "rule": rule.value,
                "cost_ms": round(max(query.cost_ms for query in queries)),
                "limit": 1 if rule is ThrottleRule.DEADLOCKS else round(max(limit.share for limit in limits), 2),
                "running": running,
                "waiting": total - running,
            }
            entries.append(entry)
        return entries
