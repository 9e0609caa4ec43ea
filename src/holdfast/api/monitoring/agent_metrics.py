"""Metrics of an agent or a witness."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.api.monitoring.exposition import Metric, Samples, ms_to_seconds
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.node_health import UNKNOWN_LOAD, NodeHealth, ServerLoad
from holdfast.core.model.node_report import HealthState, NodeReport
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.ha.health_checks import is_receiving

_ALWAYS_COUNTED: Final = ("session.cancelled", "session.ended", "index.suggested")
"""Event kinds exported as 0 from the start, because Prometheus sees no increase in a counter that starts at 1."""


@dataclass(frozen=True, slots=True)
class NodeMetricsSource:
    """State from which an agent's metrics are read."""

    report: NodeReport
    serves_writes: bool
    serves_reads: bool
    events: Mapping[str, int]
    """Number of recorded events by kind."""

    @property
    def health(self) -> NodeHealth:
        return self.report.health or NodeHealth()

    @property
    def load(self) -> ServerLoad:
        return self.health.load or UNKNOWN_LOAD


def _scalar_metric(
    name: str, get_value: Callable[[NodeMetricsSource], float | None], description: str
) -> Metric[NodeMetricsSource]:
    return Metric(f"holdfast_node_{name}", description, (), lambda node: [(get_value(node),)])


def _region_metric(
    name: str, get_value: Callable[[RegionHealth], float | None], description: str
) -> Metric[NodeMetricsSource]:
    def read(node: NodeMetricsSource) -> Samples:
        return [] if (region := node.report.region) is None else [(region.peer, get_value(region))]

    return Metric(f"holdfast_node_region_{name}", description, ("peer",), read)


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
    spaces = {"data": node.health.data_space, "wal": node.health.wal_space}
    return [(name, space.free_bytes) for name, space in spaces.items() if space is not None]


def _count_findings(node: NodeMetricsSource) -> Samples:
    counts = Counter((finding.code, finding.severity.value) for finding in node.report.findings)
    return [(code, severity, count) for (code, severity), count in counts.items()]


def _measure_replay_backlog(node: NodeMetricsSource) -> int | None:
    position = node.report.position
    replay_lsn = node.report.replay_lsn
    return None if position is None or replay_lsn is None else max(0, position.lsn - replay_lsn)


def _get_active_archive(node: NodeMetricsSource) -> ArchiveState | None:
    """Return the progress of archiving, unless it has ended because the region was demoted."""
    archive = node.report.archive
    return None if archive is None or archive.is_finished else archive


def _measure_archive_lag(node: NodeMetricsSource) -> int | None:
    position = node.report.position
    archive = _get_active_archive(node)
    return None if position is None or archive is None else max(0, position.lsn - archive.archived_lsn)


def _sample_event_counts(node: NodeMetricsSource) -> Samples:
    return {**dict.fromkeys(_ALWAYS_COUNTED, 0), **node.events}.items()


NODE_METRICS: Final[tuple[Metric[NodeMetricsSource], ...]] = (
    _scalar_metric("primary", lambda n: n.serves_writes, "1 if the node is the primary and accepts writes."),
    _scalar_metric(
        "streaming", lambda n: n.serves_reads and is_receiving(n.report), "1 if the node is a streaming standby."
    ),
    _scalar_metric(
        "declared_nodes",
        lambda n: None if n.report.membership is None else len(n.report.membership.data_nodes),
        "PostgreSQL nodes that are members of the cluster, whether or not they run.",
    ),
    _scalar_metric("epoch", lambda n: n.report.cluster_epoch, "Newest epoch known to the agent."),
    _scalar_metric("dcs_connected", lambda n: n.report.dcs_connected, "1 if the agent is connected to etcd."),
    _scalar_metric("alarm", lambda n: n.report.alarm is not None, "1 if operator action is required."),
    Metric("holdfast_node_findings", "Current health findings.", ("code", "severity"), _count_findings),
    _scalar_metric("replay_backlog_bytes", _measure_replay_backlog, "On a standby: WAL received but not yet replayed."),
    Metric(
        "holdfast_node_primary_health",
        "1 for this voter's assessment of the primary.",
        ("state",),
        _sample_health_states,
    ),
    Metric(
        "holdfast_node_standby_lag_bytes", "On the primary: flush lag of a standby.", ("node",), _sample_standby_lag
    ),
    _scalar_metric("archive_lag_bytes", _measure_archive_lag, "WAL that is not in the backup repository yet."),
    _scalar_metric(
        "archived_until_timestamp_seconds",
        lambda n: ms_to_seconds(archive.archived_until_ms if (archive := _get_active_archive(n)) else None),
        "Unix time up to which the backup repository has all commits.",
    ),
    _region_metric(
        "primary", lambda r: r.role is RegionRole.PRIMARY, "1 in the primary region, 0 in a standby or fenced one."
    ),
    _region_metric("peer_reachable", lambda r: r.peer_reachable, "1 if an agent of the other region responds."),
    _region_metric("streaming", lambda r: r.streaming, "1 if the standby region streams from the primary region."),
    _region_metric("lag_bytes", lambda r: r.lag_bytes, "WAL that the standby region has not flushed."),
    _region_metric("lag_seconds", lambda r: ms_to_seconds(r.lag_ms), "Flush lag of a streaming standby region."),
    _region_metric(
        "rpo_seconds", lambda r: ms_to_seconds(r.rpo_ms), "Period whose commits would be lost with the primary region."
    ),
    _scalar_metric("sessions", lambda n: n.health.sessions, "Client sessions on the server."),
    _scalar_metric("sessions_active", lambda n: n.health.active_sessions, "Client sessions running a statement."),
    _scalar_metric("max_sessions", lambda n: n.health.max_sessions, "Connection slots available to clients."),
    _scalar_metric(
        "standby_wait_seconds", lambda n: ms_to_seconds(n.load.sync_wait_ms), "Commit latency added by replication."
    ),
    _scalar_metric(
        "io_wait_ratio", lambda n: _percent_to_ratio(n.load.io_wait_percent), "Share of statements waiting for I/O."
    ),
    _scalar_metric(
        "cache_miss_ratio", lambda n: _percent_to_ratio(n.load.cache_miss_percent), "Miss ratio of shared_buffers."
    ),
    Metric("holdfast_node_disk_free_bytes", "Free space on the data or wal volume.", ("volume",), _sample_free_space),
    Metric(
        "holdfast_node_events_total",
        f"Events recorded, including {', '.join(_ALWAYS_COUNTED)}.",
        ("kind",),
        _sample_event_counts,
    ),
)
