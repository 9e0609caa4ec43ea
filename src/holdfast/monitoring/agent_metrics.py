"""The metrics of an agent, or a witness, read from its report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.ha.health_checks import is_receiving
from holdfast.model.node_health import UNKNOWN_LOAD, NodeHealth, ServerLoad
from holdfast.model.node_report import HealthState, NodeReport
from holdfast.monitoring.exposition import Metric, Samples, ms_to_seconds

_ALWAYS_COUNTED: Final = ("session.cancelled", "session.ended", "session.deadlock", "index.suggested")
"""A counter that first appears with a 1 has not grown, for Prometheus: these are there with a 0 before."""


@dataclass(frozen=True, slots=True)
class NodeMetricsSource:
    """What an agent knows now."""

    report: NodeReport
    serves_writes: bool
    serves_reads: bool
    events: Mapping[str, int]
    """How many of each kind it has noted."""

    @property
    def health(self) -> NodeHealth:
        """As far as they are measured."""
        return self.report.health or NodeHealth()

    @property
    def load(self) -> ServerLoad:
        """As far as it is measured."""
        return self.health.load or UNKNOWN_LOAD


def _scalar_metric(
    name: str, get_value: Callable[[NodeMetricsSource], float | None], description: str
) -> Metric[NodeMetricsSource]:
    return Metric(f"holdfast_node_{name}", description, (), lambda node: [(get_value(node),)])


def _percent_to_ratio(percent: float | None) -> float | None:
    return None if percent is None else percent / 100


def _sample_health_states(node: NodeMetricsSource) -> Samples:
    current = HealthState.UNKNOWN if node.report.health_status is None else node.report.health_status.state
    return [(kind, kind is current) for kind in HealthState]


def _sample_standby_lag(node: NodeMetricsSource) -> Samples:
    position = node.report.position
    for replica in node.report.replicas:
        if position is not None and replica.flush_lsn is not None:
            yield replica.member.node, max(0, int(position.lsn) - int(replica.flush_lsn))


def _sample_free_space(node: NodeMetricsSource) -> Samples:
    spaces = {"data": node.health.data_space, "log": node.health.wal_space}
    return [(name, space.free_bytes) for name, space in spaces.items() if space is not None]


def _count_findings(node: NodeMetricsSource) -> Samples:
    counts = Counter((finding.code, finding.severity.value) for finding in node.report.findings)
    return [(code, severity, count) for (code, severity), count in counts.items()]


def _measure_replay_backlog(node: NodeMetricsSource) -> int | None:
    position, replay_lsn = node.report.position, node.report.replay_lsn
    return None if position is None or replay_lsn is None else max(0, position.lsn - replay_lsn)


def _sample_event_counts(node: NodeMetricsSource) -> Samples:
    return {**dict.fromkeys(_ALWAYS_COUNTED, 0), **node.events}.items()


NODE_METRICS: Final[tuple[Metric[NodeMetricsSource], ...]] = (
    _scalar_metric("primary", lambda n: n.serves_writes, "1 on the primary that serves."),
    _scalar_metric(
        "streaming", lambda n: n.serves_reads and is_receiving(n.report), "1 on a standby that streams from it."
    ),
    _scalar_metric("epoch", lambda n: n.report.cluster_epoch, "The newest epoch that is known here."),
    _scalar_metric("dcs_connected", lambda n: n.report.dcs_connected, "1 while the store is heard."),
    _scalar_metric(
        "alarm", lambda n: n.report.alarm is not None, "1 while a person is needed: `holdfast status` says what for."
    ),
    Metric("holdfast_node_findings", "Current health findings.", ("code", "severity"), _count_findings),
    _scalar_metric("replay_backlog_bytes", _measure_replay_backlog, "On a standby: WAL received but not yet replayed."),
    Metric(
        "holdfast_node_primary_health",
        "1 for what this voter holds of the primary.",
        ("verdict",),
        _sample_health_states,
    ),
    Metric(
        "holdfast_node_standby_lag_bytes",
        "On the primary: log that a standby has not flushed.",
        ("node",),
        _sample_standby_lag,
    ),
    _scalar_metric("sessions", lambda n: n.health.sessions, "Sessions of clients on its server."),
    _scalar_metric("sessions_active", lambda n: n.health.active_sessions, "Those that run a statement."),
    _scalar_metric("max_sessions", lambda n: n.health.max_sessions, "So many there may be."),
    _scalar_metric(
        "standby_wait_seconds", lambda n: ms_to_seconds(n.load.sync_wait_ms), "How long a commit waits for standbys."
    ),
    _scalar_metric(
        "io_wait_ratio",
        lambda n: _percent_to_ratio(n.load.io_wait_percent),
        "Of running statements, those that wait for I/O.",
    ),
    _scalar_metric(
        "cache_miss_ratio",
        lambda n: _percent_to_ratio(n.load.cache_miss_percent),
        "Of blocks, those not in shared_buffers.",
    ),
    Metric("holdfast_node_disk_free_bytes", "Room for the data, and for the log.", ("volume",), _sample_free_space),
    Metric(
        "holdfast_node_events_total",
        f"Entries that it has made in the journal, among them {', '.join(_ALWAYS_COUNTED)}.",
        ("kind",),
        _sample_event_counts,
    ),
)
