"""Recognition of a healthy cluster with at most light traffic (docs/internals/failure-detection.md, "Idle clusters").

Safety does not depend on it: it only lengthens the intervals of checks. Anything unknown means "not idle".
"""

from typing import Final

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import HealthState, HealthStatus
from holdfast.core.model.server_view import ActivityMarker
from holdfast.ha.durability import commits_asynchronously
from holdfast.ha.observation import Observation, PeerState

_STEADY_RULES: Final = ("serve.steady", "follow.steady")
_SETTLE_HEARTBEATS: Final = 2.5
"""Time without a change before an agent is idle. The peers poll it, and its checks run, at least twice meanwhile."""
_MAX_PENDING_MS: Final = 100
"""Duration of a heartbeat commit above which it may be the start of a stall."""
_MAX_WRITES_PER_S: Final = 100
_MAX_WAL_BYTES_PER_S: Final = 1 << 20
"""Limits of light traffic. They also bound the error of a WAL position that is polled less often."""
_SEGMENT_BYTES: Final = 16 << 20
"""The default size of a WAL segment. With a larger one, each switch counts as heavy traffic."""


class IdleDetector:
    """Comparison of each observation with the previous one."""

    def __init__(self) -> None:
        self._local: object = None
        self._peers: object = None
        self._lsn = 0
        self._advanced_ms = 0
        self._observed_ms = 0
        self._marker: ActivityMarker | None = None
        self._client_seen_ms = 0
        self.has_clients = True
        """False if no client has run a statement for ``idle_check_interval_ms``."""

    def observe(self, o: Observation, rule: str, findings: tuple[Finding, ...]) -> bool:
        """Record an iteration of the HA loop. Return whether all is well and the traffic is at most light."""
        server = o.server
        # The heartbeats advance this position unless replication or replay has stalled.
        lsn = server.replay_lsn or min((replica.flush_lsn or 0 for replica in server.replicas), default=0)
        is_light = self._observe_traffic(o, lsn)
        if lsn != self._lsn:
            self._lsn = lsn
            self._advanced_ms = o.now_ms
        previous = self._local, self._peers
        replicas = [(replica.member, replica.state) for replica in server.replicas]
        self._local = server.streaming, replicas, [finding.code for finding in findings]
        self._peers = _summarize_peers(o)
        return (
            is_light
            and previous == (self._local, self._peers)
            and self._peers is not None
            and rule in _STEADY_RULES
            and _is_steady(o)
            and o.now_ms - self._advanced_ms < 2 * o.timeouts.heartbeat_interval_ms
            and all(finding.severity is not Severity.ALARM for finding in findings)
        )

    def _observe_traffic(self, o: Observation, lsn: int) -> bool:
        """Return whether the traffic since the previous observation was light, and has not just begun."""
        previous = self._marker
        marker = self._marker = o.server.activity_marker
        elapsed_s = max(o.now_ms - self._observed_ms, o.timeouts.heartbeat_interval_ms) / 1000
        self._observed_ms = o.now_ms
        had_clients = self.has_clients
        if marker is None or marker != previous:
            self._client_seen_ms = o.now_ms
        self.has_clients = o.now_ms - self._client_seen_ms < o.timeouts.idle_check_interval_ms
        if marker is None or previous is None or marker.configuration != previous.configuration:
            return False
        if self.has_clients and not had_clients:  # the tasks that watch clients must wake
            return False
        wal_bytes = lsn - self._lsn
        if wal_bytes <= _SEGMENT_BYTES:  # archiving skips the rest of a segment every few seconds
            wal_bytes = min(wal_bytes, lsn % _SEGMENT_BYTES)
        writes = marker.writes - previous.writes
        return writes <= _MAX_WRITES_PER_S * elapsed_s and wal_bytes <= _MAX_WAL_BYTES_PER_S * elapsed_s

    def are_peers_unchanged(self, o: Observation) -> bool:
        """Return whether the reports that have arrived since `observe` need no iteration of the HA loop."""
        return _summarize_peers(o) == self._peers


def has_settled(o: Observation, disturbed_ms: int) -> bool:
    """Return whether enough time has passed since the last disturbance, at ``disturbed_ms``, to become idle."""
    return o.now_ms - disturbed_ms >= _SETTLE_HEARTBEATS * o.timeouts.heartbeat_interval_ms


def _is_steady(o: Observation) -> bool:
    state = o.cluster_state
    if state is None or state.phase is not EpochPhase.SERVING or state.switchover_target is not None:
        return False
    if state.region is not None or commits_asynchronously(o):  # the WAL position of each poll bounds the loss
        return False
    if any(name != o.node and name not in o.peers for name in state.voters):
        return False
    return o.slowdown == 1 and o.is_wal_verified and _is_healthy(o.health_status)


def _is_healthy(status: HealthStatus | None) -> bool:
    return status is not None and status.state is HealthState.HEALTHY


def _summarize_peers(o: Observation) -> dict[str, object] | None:
    """Return what is constant in the peers' reports on an idle cluster; None if a report shows that it is not idle."""
    leader = o.leader_or_candidate
    summary: dict[str, object] = {}
    for name, peer in o.peers.items():
        report = peer.report
        if report is None or not (peer.last_poll_succeeded and report.dcs_connected):
            return None
        if not _is_healthy(report.health_status) or (leader and name == leader.node and not _is_idle_primary(o, peer)):
            return None
        summary[name] = report.status, report.rule, report.promised_epoch, report.streaming, len(report.findings)
    return summary


def _is_idle_primary(o: Observation, peer: PeerState) -> bool:
    report = peer.report
    if report is None or report.health is None or not report.is_idle:
        return False
    is_punctual = o.now_ms - (peer.responded_ms or 0) <= 1.5 * o.timeouts.heartbeat_interval_ms
    return is_punctual and (report.health.local_heartbeat.pending_ms or 0) <= _MAX_PENDING_MS
