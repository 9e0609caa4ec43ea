"""The input of `holdfast.ha.failure_detection`, and its description for operators.

An *observer* is the voter that collects the evidence. It has up to three paths to the primary: the primary's agent, SQL
connections, and the replication connection of its own standby.
"""

from dataclasses import dataclass

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.node_health import HeartbeatStats, NodeHealth
from holdfast.core.model.node_report import EvidenceItem, EvidenceSource, ProxyHealthReport
from holdfast.ha.observation import PeerState

MEGABYTE = 1024 * 1024
_MIN_REPORTED_WAIT_MS = 200
_DEFAULT_THRESHOLDS = Thresholds()
_EMPTY_PEER = PeerState()


@dataclass(frozen=True, slots=True)
class SqlProbeState:
    """Results of the observer's SQL connections to the primary: new logins, and one persistent connection.

    Latencies are durations, and the other ``_ms`` fields are readings of the observer's monotonic clock.
    """

    responded_ms: int | None = None
    refused_ms: int | None = None
    latency_ms: int | None = None
    """Duration of the last successful connection attempt."""
    attempted_ms: int | None = None
    omitted_ms: int = 0
    """Time at which a login was last omitted on an idle cluster. Until then, the lack of a response is no evidence."""
    persistent_responded_ms: int | None = None
    persistent_latency_ms: int | None = None
    unwritable_reason: str | None = None
    """The reason why the server cannot commit, according to every new connection since ``unwritable_since_ms``."""
    unwritable_since_ms: int | None = None


_EMPTY_PROBE = SqlProbeState()


@dataclass(frozen=True, slots=True)
class HealthEvidence:
    """Everything that one observer has measured since it began to observe the primary at ``since_ms``."""

    now_ms: int
    since_ms: int
    timeouts: Timeouts
    thresholds: Thresholds = _DEFAULT_THRESHOLDS
    agent: PeerState = _EMPTY_PEER
    """The observer's polls of the primary's agent."""
    sql: SqlProbeState = _EMPTY_PROBE
    local_health: NodeHealth | None = None
    """Measurements of the observer's own node, including its WAL receipt."""
    proxies: tuple[ProxyHealthReport, ...] = ()
    standby_has_free_space: bool = False
    is_candidate: bool = False
    """True if the observed node is still being promoted."""
    resumed_ms: int = 0
    """Time at which the observer last resumed from a suspension, or 0."""

    @property
    def agent_age_ms(self) -> int | None:
        return None if self.agent.responded_ms is None else self.now_ms - self.agent.responded_ms

    @property
    def is_agent_report_fresh(self) -> bool:
        age_ms = self.agent_age_ms
        return self.agent.report is not None and age_ms is not None and age_ms <= max_report_age_ms(self.timeouts)

    @property
    def health(self) -> NodeHealth | None:
        """Measurements of the primary's agent, if its report is fresh."""
        return self.agent.report.health if self.is_agent_report_fresh and self.agent.report is not None else None

    @property
    def replication_age_ms(self) -> int | None:
        """Time since the observer's standby last received a message from the primary."""
        return self.local_health.last_receive_age_ms if self.local_health is not None else None


def max_report_age_ms(timeouts: Timeouts) -> int:
    """Return the age up to which a peer's report is fresh."""
    return 2 * timeouts.heartbeat_interval_ms + timeouts.peer_timeout_ms


def heartbeat_wait_ms(heartbeat: HeartbeatStats, report_age_ms: int) -> int:
    """Return how long a heartbeat commit has been pending, including the report's age; 0 if none is."""
    return 0 if heartbeat.pending_ms is None else heartbeat.pending_ms + report_age_ms


def collect_evidence(evidence: HealthEvidence) -> tuple[EvidenceItem, ...]:
    """Return all evidence in display order."""
    items = [_describe_agent(evidence), _describe_new_connection(evidence), _describe_persistent_connection(evidence)]
    health = evidence.health
    age_ms = evidence.agent_age_ms or 0
    if health is not None:
        items += collect_local_evidence(health, age_ms, evidence.thresholds)
    if evidence.local_health is not None and evidence.local_health.last_receive_age_ms is not None:
        items.append(_describe_replication(evidence.local_health))
    for proxy in evidence.proxies:
        waiting = f", {proxy.clients_waiting} clients waiting" if proxy.clients_waiting else ""
        items.append(
            EvidenceItem(
                EvidenceSource.PROXY, max(0, evidence.now_ms - proxy.received_ms), f"{proxy.outcome.value}{waiting}"
            )
        )
    return tuple(r for r in items if r is not None)


def collect_local_evidence(health: NodeHealth, age_ms: int, thresholds: Thresholds) -> list[EvidenceItem | None]:
    """Return the evidence that the primary's own agent measures."""
    return [
        _describe_heartbeat(EvidenceSource.LOCAL_COMMIT, health.local_heartbeat, age_ms),
        _describe_heartbeat(EvidenceSource.QUORUM_COMMIT, health.quorum_heartbeat, age_ms),
        _describe_disk(health, age_ms, thresholds),
        _describe_load(health, age_ms),
    ]


def _describe_agent(evidence: HealthEvidence) -> EvidenceItem:
    report = evidence.agent.report
    age_ms = evidence.agent_age_ms
    if report is None or age_ms is None:
        refused = evidence.agent.refused_ms
        message = "has not answered yet" if refused is None else "refuses connections"
        return EvidenceItem(EvidenceSource.AGENT, None if refused is None else evidence.now_ms - refused, message)
    if (evidence.agent.refused_ms or 0) > (evidence.agent.responded_ms or 0):
        return EvidenceItem(
            EvidenceSource.AGENT, evidence.now_ms - (evidence.agent.refused_ms or 0), "refuses connections"
        )
    return EvidenceItem(EvidenceSource.AGENT, age_ms, f"reports that PostgreSQL is {report.status.value}")


def _describe_new_connection(evidence: HealthEvidence) -> EvidenceItem:
    sql = evidence.sql
    if sql.refused_ms is not None and sql.refused_ms > (sql.responded_ms or 0):
        return EvidenceItem(EvidenceSource.NEW_CONNECTION, evidence.now_ms - sql.refused_ms, "refused")
    if sql.responded_ms is None:
        return EvidenceItem(EvidenceSource.NEW_CONNECTION, None, "no successful attempt yet")
    latency_text = f" in {sql.latency_ms} ms" if sql.latency_ms is not None else ""
    return EvidenceItem(EvidenceSource.NEW_CONNECTION, evidence.now_ms - sql.responded_ms, f"answered{latency_text}")


def _describe_persistent_connection(evidence: HealthEvidence) -> EvidenceItem | None:
    if evidence.sql.persistent_responded_ms is None:
        return None
    latency_text = (
        f" in {evidence.sql.persistent_latency_ms} ms" if evidence.sql.persistent_latency_ms is not None else ""
    )
    return EvidenceItem(
        EvidenceSource.PERSISTENT_CONNECTION,
        evidence.now_ms - evidence.sql.persistent_responded_ms,
        f"answered{latency_text}",
    )


def _describe_heartbeat(source: EvidenceSource, heartbeat: HeartbeatStats, age_ms: int) -> EvidenceItem | None:
    waiting_ms = heartbeat_wait_ms(heartbeat, age_ms)
    if heartbeat.error is not None:
        return EvidenceItem(source, age_ms, f"fails: {heartbeat.error}")
    if waiting_ms > max(_MIN_REPORTED_WAIT_MS, heartbeat.latency_ms or 0):
        return EvidenceItem(source, age_ms, f"waiting for {waiting_ms} ms")
    if heartbeat.age_ms is None:
        return None
    return EvidenceItem(source, heartbeat.age_ms + age_ms, f"took {heartbeat.latency_ms} ms")


def _describe_replication(local_health: NodeHealth) -> EvidenceItem:
    seen = [
        f"{label} heartbeat {age_ms} ms old"
        for label, age_ms in (
            ("local", local_health.local_heartbeat_age_ms),
            ("quorum", local_health.quorum_heartbeat_age_ms),
        )
        if age_ms is not None
    ]
    return EvidenceItem(
        EvidenceSource.REPLICATION,
        local_health.last_receive_age_ms,
        "; ".join(["message received from the primary", *seen]),
    )


def _describe_disk(health: NodeHealth, age_ms: int, thresholds: Thresholds) -> EvidenceItem | None:
    parts = []
    measurements = {}
    for label, space in (("data", health.data_space), ("WAL", health.wal_space)):
        if space is not None and (label == "data" or space != health.data_space):
            low = ", low" if space.free_bytes < thresholds.disk_low_bytes else ""
            parts.append(f"{label} {space.free_bytes // MEGABYTE:,} MB free{low}")
            measurements[f"{label.lower()}_free_bytes"] = float(space.free_bytes)
    if health.storage_probe_ms is not None:
        parts.append(f"the fsync probe took {health.storage_probe_ms} ms")
        measurements["write_ms"] = float(health.storage_probe_ms)
    return EvidenceItem(EvidenceSource.DISK, age_ms, "; ".join(parts), measurements) if parts else None


def _describe_load(health: NodeHealth, age_ms: int) -> EvidenceItem | None:
    parts = []
    measurements = {}
    if health.sessions is not None:
        limit_text = f" of {health.max_sessions}" if health.max_sessions else ""
        parts.append(f"{health.sessions}{limit_text} sessions, {health.active_sessions or 0} active")
        measurements["sessions_percent"] = 100 * health.sessions / health.max_sessions if health.max_sessions else 0.0
    if health.pressure is not None:
        p = health.pressure
        parts.append(f"pressure: cpu {p.cpu:.0f} %, io {p.io:.0f} %, memory {p.memory:.0f} %")
        measurements |= {"cpu_waits_percent": p.cpu, "io_waits_percent": p.io, "memory_waits_percent": p.memory}
    if health.slowdown > 1:
        parts.append(f"short of CPU time, so timeouts are {health.slowdown} times as long")
    return EvidenceItem(EvidenceSource.LOAD, age_ms, "; ".join(parts), measurements) if parts else None
