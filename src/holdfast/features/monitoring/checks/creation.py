"""Recognition of a cluster that is being created, whose missing parts are no reason for an alarm yet."""

from collections.abc import Sequence
from typing import Final

from holdfast.cluster.status import ClusterStatus, NodeStatus
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import CLUSTER_CREATING

CREATION_STEP_TIMEOUT_S = 120.0
"""Time without progress after which the missing parts of a new cluster are reported as alarms."""


EVENTS_MAX: Final = 200
"""Length of the event log from which a cluster is not new."""
_EXPECTED: Final = frozenset(
    {
        *("no_primary", "writes_blocked", "cluster_degraded", "not_streaming", "zone_redundancy_lost"),
        *("agent_unreachable", "peer_unreachable", "proxy_unavailable", "component_missing", "rehearsal_failed"),
        *("component_slow", "not_examined", "scheduled_checks"),
    }
)
"""The findings that follow from a host or a server that has not started yet."""
_QUORUM_KINDS: Final = ("epoch.serving", "quorum.dcs")
_STEP_KINDS: Final = ("agent.installed", "cluster.created", "postgres.started", *_QUORUM_KINDS)


def may_be_new(status: ClusterStatus) -> bool:
    """Return whether the event log is needed to tell a creation from a fault."""
    if status.healthy or status.paused or status.primary_lost or not (status.dcs_reachable and status.supervised):
        return False
    if status.epoch is None:  # otherwise etcd has lost the state
        return not any(node.role in ("primary", "standby") for node in status.nodes)
    return status.epoch == 1 and status.region is None


def explain_creation(
    status: ClusterStatus, findings: Sequence[Finding], events: Sequence[Event], period_ms: tuple[float, float]
) -> list[Finding]:
    """Replace the expected findings with the progress, if a cluster that `may_be_new` is advancing without a fault.

    ``events`` has the last `EVENTS_MAX` events, oldest first. ``period_ms`` has the Unix times before and after all
    of this was read.
    """
    others = [finding for finding in findings if finding.code not in _EXPECTED]
    started_ms, now_ms = period_ms
    earlier = [e for e in events if not started_ms <= e.time_ms <= now_ms]  # the status may not reflect the others
    pending = _list_pending_nodes(status, earlier) if len(events) < EVENTS_MAX else []
    if not pending or any(finding.is_serious for finding in others) or not _is_advancing(pending, events, now_ms):
        return list(findings)
    ready_count = len(status.nodes) - len(pending)
    message = f"the cluster is being created: {ready_count} of {len(status.nodes)} nodes are ready"
    detail = "\n".join(f"{node.name}: {_describe_step(node)}" for node in pending)
    hint = "Run `install.sh` on every host, with --bootstrap on the first. Follow with `holdfast status --watch`."
    return [Finding(CLUSTER_CREATING, Severity.NOTICE, message, detail, hint), *others]


def _list_pending_nodes(status: ClusterStatus, events: Sequence[Event]) -> list[NodeStatus]:
    """Return the nodes that have never served, or none if the cluster has a past or has lost something."""
    if any(e.epoch > (status.epoch or 0) or "membership" in e.kind for e in events):
        return []
    started = {event.source for event in events if event.kind == "agent.installed"}
    joined = set()
    for event in events:
        if event.kind in _QUORUM_KINDS and (quorum := Quorum.parse(str(event.detail.get("quorum")))) is not None:
            joined |= {event.source, *(member.node for member in quorum.members)}
    if joined and status.zones:  # a standby in the primary's zone may never enter the quorum
        joined |= {node.name for node in status.nodes if node.streaming}
    for node in status.nodes:
        is_working = node.streaming or node.role == "primary"
        if (node.name in started and not node.agent_alive) or (node.name in joined and not is_working):
            return []
    return [node for node in status.nodes if node.name not in joined]


def _is_advancing(pending: Sequence[NodeStatus], events: Sequence[Event], now_ms: float) -> bool:
    if any(node.progress for node in pending) and all(node.agent_alive for node in pending):
        return True  # the agent ends a clone that stalls, and raises an alarm if that recurs
    # Only the first of each kind counts, so that a process that keeps restarting is not taken for progress.
    steps = {(event.source, event.kind): event.time_ms for event in reversed(events) if event.kind in _STEP_KINDS}
    return any(abs(now_ms - at_ms) < 1000 * CREATION_STEP_TIMEOUT_S for at_ms in steps.values())


def _describe_step(node: NodeStatus) -> str:
    if not node.agent_alive:
        return "its agent has not started"
    steps = {"absent": "has no data yet", "primary": "waits for a standby", "standby": "is joining the quorum"}
    return node.progress or steps.get(node.role, "PostgreSQL is starting")
