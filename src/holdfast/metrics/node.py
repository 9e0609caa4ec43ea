"""The metrics of an agent, or a witness, read from its report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.core.health import is_receiving
from holdfast.metrics.exposition import Metric, Samples, seconds
from holdfast.model.report import NodeReport, VerdictKind
from holdfast.model.vitals import UNKNOWN_LOAD, ServerLoad, Vitals

_ALWAYS_COUNTED: Final = ("session.cancelled", "session.ended", "session.deadlock", "index.suggested")
"""A counter that first appears with a 1 has not grown, for Prometheus: these are there with a 0 before."""


@dataclass(frozen=True, slots=True)
class Node:
    """What an agent knows now."""

    report: NodeReport
    serves_writes: bool
    serves_reads: bool
    events: Mapping[str, int]
    """How many of each kind it has noted."""

    @property
    def vitals(self) -> Vitals:
        """As far as they are measured."""
        return self.report.vitals or Vitals()

    @property
    def load(self) -> ServerLoad:
        """As far as it is measured."""
        return self.vitals.load or UNKNOWN_LOAD


def _one(name: str, figure: Callable[[Node], float | None], meaning: str) -> Metric[Node]:
    return Metric(f"holdfast_node_{name}", meaning, (), lambda node: [(figure(node),)])


def _ratio(percent: float | None) -> float | None:
    return None if percent is None else percent / 100


def _verdicts(node: Node) -> Samples:
    held = VerdictKind.UNKNOWN if node.report.verdict is None else node.report.verdict.kind
    return [(kind, kind is held) for kind in VerdictKind]


def _lags(node: Node) -> Samples:
    position = node.report.position
    for replica in node.report.replicas:
        if position is not None and replica.flush_lsn is not None:
            yield replica.member.node, max(0, int(position.lsn) - int(replica.flush_lsn))


def _free(node: Node) -> Samples:
    spaces = {"data": node.vitals.data_space, "log": node.vitals.log_space}
    return [(name, space.free_bytes) for name, space in spaces.items() if space is not None]


def _count_findings(node: Node) -> Samples:
    counts = Counter((finding.code, finding.severity.value) for finding in node.report.findings)
    return [(code, severity, count) for (code, severity), count in counts.items()]


def _measure_replay_backlog(node: Node) -> int | None:
    position, replay_lsn = node.report.position, node.report.replay_lsn
    return None if position is None or replay_lsn is None else max(0, position.lsn - replay_lsn)


def _events(node: Node) -> Samples:
    return {**dict.fromkeys(_ALWAYS_COUNTED, 0), **node.events}.items()


NODE: Final[tuple[Metric[Node], ...]] = (
    _one("primary", lambda n: n.serves_writes, "1 on the primary that serves."),
    _one("streaming", lambda n: n.serves_reads and is_receiving(n.report), "1 on a standby that streams from it."),
    _one("epoch", lambda n: n.report.register_epoch, "The newest epoch that is known here."),
    _one("store_connected", lambda n: n.report.store_connected, "1 while the store is heard."),
    _one("alarm", lambda n: n.report.alarm is not None, "1 while a person is needed: `holdfast status` says what for."),
    Metric("holdfast_node_findings", "Current health findings.", ("code", "severity"), _count_findings),
    _one("replay_backlog_bytes", _measure_replay_backlog, "On a standby: WAL received but not yet replayed."),
    Metric("holdfast_node_verdict", "1 for what this voter holds of the primary.", ("verdict",), _verdicts),
    Metric("holdfast_node_standby_lag_bytes", "On the primary: log that a standby has not flushed.", ("node",), _lags),
    _one("sessions", lambda n: n.vitals.sessions, "Sessions of clients on its server."),
    _one("sessions_active", lambda n: n.vitals.active_sessions, "Those that run a statement."),
    _one("sessions_max", lambda n: n.vitals.sessions_max, "So many there may be."),
    _one("standby_wait_seconds", lambda n: seconds(n.load.standbys_ms), "How long a commit waits for standbys."),
    _one("io_wait_ratio", lambda n: _ratio(n.load.io_wait_percent), "Of running statements, those that wait for I/O."),
    _one("cache_miss_ratio", lambda n: _ratio(n.load.cache_miss_percent), "Of blocks, those not in shared_buffers."),
    Metric("holdfast_node_disk_free_bytes", "Room for the data, and for the log.", ("volume",), _free),
    Metric(
        "holdfast_node_events_total",
        f"Entries that it has made in the journal, among them {', '.join(_ALWAYS_COUNTED)}.",
        ("kind",),
        _events,
    ),
)
