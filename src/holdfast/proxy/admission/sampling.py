"""Attribution of the servers' sampled load to the statements of a port. Times are monotonic milliseconds."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.core.pgwire import messages as m
from holdfast.proxy.admission.admission_base import SessionUsage, StatementCounter
from holdfast.proxy.admission.budget import Budget, LoadSample
from holdfast.proxy.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.admission.load_sources import LoadSources
from holdfast.proxy.admission.query_cost import (
    CERTAIN_MS,
    EXPENSIVE_MS,
    PREFERRED_MS,
    CostMeter,
    Execution,
    QueryKey,
    compute_threshold_ms,
)
from holdfast.proxy.admission.query_limit import ThrottlePermit
from holdfast.proxy.admission.throttled_queries import Prediction
from holdfast.proxy.routing.router import ServerTarget

PRIMARY: Final = ""
"""The name of the primary among the servers. Standbys have the names of their nodes."""
_ROUTED_IDLE_MS: Final = 10_000


class Backend(Protocol):
    """A connection to a server."""

    @property
    def process_id(self) -> int: ...

    @property
    def target(self) -> ServerTarget: ...


ListOrphans = Callable[[], Sequence[tuple[Backend, Permit]]]
"""Function that returns the running statements whose clients have disconnected."""


class ThrottledSession(Protocol):
    """The holder of an admission permit."""

    @property
    def permit(self) -> Permit: ...

    @property
    def usage(self) -> SessionUsage: ...

    @property
    def server(self) -> Backend | None: ...

    @property
    def is_closed(self) -> bool: ...

    def get_running_statement(self) -> tuple[bytes, float] | None: ...

    def get_throttling(self) -> ThrottleClient: ...


class ThrottleClient(Protocol):
    """The holder of a `ThrottlePermit`."""

    throttle_permit: ThrottlePermit
    usage: SessionUsage
    prediction: Prediction | None

    def on_wait_ended(self, error: m.ErrorReport | None) -> None: ...

    def on_adopted(self, prediction: Prediction) -> None:
        """Handle the grant of the permit to a statement that is already running."""

    @property
    def is_interrupted(self) -> bool: ...


@dataclass(slots=True)
class SampledServer:
    """A server's latest sample, and what the earlier ones have shown."""

    activity: ServerActivity
    sampled_ms: float = 0.0
    round_trip_ms: float = 0.0
    """The time that the sample took, which shows how much a cheap request is delayed."""
    meter: CostMeter = field(default_factory=CostMeter)
    sources: LoadSources = field(default_factory=LoadSources)
    costs_ms: dict[SessionUsage, float] = field(default_factory=dict)
    """The cost so far of the statements in the last sample."""
    is_throttled: bool = False
    samples: list[LoadSample] = field(default_factory=list)
    """The samples since the last adjustment."""

    def take_cost_ms(
        self, usage: SessionUsage, duration_ms: float, permit: ThrottlePermit, running_count: int, now_ms: float
    ) -> float:
        """Estimate the cost of a completed execution. The part that no sample has measured follows from its time."""
        sampled_ms = self.costs_ms.pop(usage, 0.0)
        cpu_share = self.activity.cpu_share
        if sampled_ms >= CERTAIN_MS:
            return sampled_ms + min(duration_ms, now_ms - self.sampled_ms) * permit.load * cpu_share
        if permit.is_preferred:  # such a session must not be blamed for the delay that the overload causes
            duration_ms -= self.round_trip_ms
            cpu_share = min(cpu_share, self.activity.cpus / max(1, running_count))
        # The expected load includes the parallel workers of expensive executions, which this may not have had.
        return max(sampled_ms, duration_ms * min(permit.load, 1) * cpu_share)


class RunningStatement(NamedTuple):
    """A statement that was running during a whole sample."""

    session: ThrottledSession
    sql: bytes
    execution: Execution


class Sampler:
    """The latest samples of the servers that a port uses."""

    def __init__(
        self, limiter: ConcurrencyLimiter, counter: StatementCounter, budget: Budget, list_orphans: ListOrphans
    ) -> None:
        self.servers: dict[str, SampledServer] = {}
        self.routed_sessions: dict[ThrottledSession, None] = {}
        """The sessions of the read-write port that have lately used a standby, where they need no admission permit."""
        self._limiter = limiter
        self._counter = counter
        self._budget = budget
        self._list_orphans = list_orphans

    @property
    def cpus(self) -> float:
        """The CPUs of the servers that run throttled statements, or else those of the largest server."""
        servers = self.servers.values()
        throttled = sum(server.activity.cpus for server in servers if server.is_throttled)
        return throttled or max((server.activity.cpus for server in servers), default=1.0)

    @property
    def direct_load(self) -> float:
        return max((server.sources.direct_load for server in self.servers.values()), default=0.0)

    def add_sample(
        self, name: str, activity: ServerActivity, requested_ms: float, now_ms: float, *, needs_costs: bool
    ) -> list[RunningStatement]:
        """Record a sample. Return the running statements if the server is saturated, or with ``needs_costs``."""
        server = self.servers.setdefault(name, SampledServer(activity))
        server.activity = activity
        server.sampled_ms = now_ms
        server.round_trip_ms = now_ms - requested_ms
        statements = []
        sessions: dict[int, ThrottledSession] = {}
        class_loads: Counter[str] = Counter()
        if activity.is_saturated or needs_costs:
            sessions = dict(self.list_sessions(name))
            statements = self._measure_costs(server, sessions, requested_ms, now_ms)
            for pid, session in sessions.items():
                if not session.permit.is_throttled:
                    class_loads[session.permit.traffic_class] += math.ceil(activity.loads.get(pid, 0))
        server.sources.add_sample(activity, self._budget.report.proxy, sessions, now_ms)
        server.samples.append((activity, class_loads))
        server.costs_ms = {statement.session.usage: statement.execution.cost_ms for statement in statements}
        return statements

    def forget_idle_sessions(self, now_ms: float) -> None:
        for session in list(self.routed_sessions):
            if session.usage.running_hash < 0 and now_ms - session.usage.began_ms >= _ROUTED_IDLE_MS:
                del self.routed_sessions[session]

    def list_sessions(self, name: str) -> Iterator[tuple[int, ThrottledSession]]:
        """Yield the sessions that have a transaction on a server, with the process IDs of their backends."""
        sessions: dict[ThrottledSession, Backend | None] = {s: s.server for s in self.routed_sessions}
        for queue in self._limiter.queues.values():
            for permit in (*queue.short_running, *queue.long_running):
                if permit.holder is not None:
                    sessions[permit.holder] = permit.holder.server
        sessions |= {permit.holder: server for server, permit in self._list_orphans()}
        for session, server in sessions.items():
            if server is not None and get_server_name(server) == name:
                yield server.process_id, session

    def _measure_costs(
        self, server: SampledServer, by_pid: dict[int, ThrottledSession], requested_ms: float, now_ms: float
    ) -> list[RunningStatement]:
        """Return the statements that have been running since before the sample."""
        sessions = {
            pid: session
            for pid, session in by_pid.items()
            if session.usage.running_hash >= 0 and session.usage.began_ms < requested_ms
        }
        start_times = [(pid, session.usage.began_ms) for pid, session in sessions.items()]
        costs_ms = server.meter.add_sample(server.activity, start_times, requested_ms, now_ms)
        statements = []
        for pid, session in sessions.items():
            if (running := session.get_running_statement()) is not None:
                key = QueryKey(session.permit.traffic_class, self._counter.hash_statement(running[0], 0, session.usage))
                execution = self._describe(key, server.activity.loads.get(pid, 0.0), costs_ms[pid])
                statements.append(RunningStatement(session, running[0], execution))
        return statements

    def get_threshold_ms(self, traffic_class: str) -> float:
        """Return the cost from which a query of a class is expensive if it has never been cheaper."""
        queues = self._limiter.queues
        default = queues[DEFAULT_CLASS]
        if queues.get(traffic_class, default).settings.weight > default.settings.weight:
            return PREFERRED_MS
        return compute_threshold_ms(self._budget.monitors[traffic_class].best_latency_ms)

    def _describe(self, key: QueryKey, load: float, cost_ms: float) -> Execution:
        threshold_ms = self.get_threshold_ms(key.traffic_class)
        can_be_cheap = self._counter.has_completed_within(key.statement_hash, threshold_ms)
        if can_be_cheap:
            threshold_ms = max(threshold_ms, EXPENSIVE_MS)
        return Execution(key, load, cost_ms, threshold_ms, can_be_cheap)

    def take_samples(self, *, has_queries: bool) -> list[LoadSample]:
        """Return the samples of the busiest server since the last call."""
        by_server = [server.samples for server in self.servers.values() if server.samples]
        for server in self.servers.values():
            server.samples = []
            server.is_throttled &= has_queries
        return max(by_server, key=lambda samples: sum(a.load / a.cpus for a, _ in samples) / len(samples), default=[])

    def list_other_reports(self, now_ms: float) -> list[ThrottleReport]:
        servers = [s for s in self.servers.values() if now_ms - s.sampled_ms < ProxyTimeouts.activity_timeout_ms]
        reports = {report.proxy: report for server in servers for report in server.activity.reports}
        reports.pop(self._budget.report.proxy, None)
        return list(reports.values())


def get_server_name(server: Backend) -> str:
    return PRIMARY if server.target.is_primary else server.target.node
