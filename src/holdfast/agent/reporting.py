"""Construction of the node's DCS record and of its HTTP status report."""

from holdfast import __version__
from holdfast.agent.coordinator import Coordinator
from holdfast.agent.dcs_cache import DcsCache
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.cluster_state import NO_INCARNATION, Member, NodeRecord, NodeState
from holdfast.core.model.findings import Finding
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import NodeReport, ReplicaReport
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus
from holdfast.ha.observation import Observation
from holdfast.ha.state_table import GoalState, NodeDecision, ObservedState

_STATES = {
    ServerStatus.STANDBY: NodeState.STANDBY,
    ServerStatus.PRIMARY: NodeState.PRIMARY,
    ServerStatus.STARTING: NodeState.STARTING,
}


def build_node_record(settings: NodeSettings, o: Observation | None, epoch: int) -> NodeRecord:
    """Return the node's DCS record. ``epoch`` is the one in which it serves clients, or 0."""
    state = NodeState.STOPPED
    if o is not None:
        state = NodeState.REBUILDING if o.rebuilding else _STATES.get(o.server.status, NodeState.STOPPED)
    return NodeRecord(
        member=(o.member if o is not None else None) or Member(settings.node.name, NO_INCARNATION),
        state=state,
        epoch=epoch,
        postgres_host=settings.postgres.host,
        postgres_port=settings.postgres.port,
        api_url=settings.api.url,
        ip_address=settings.node.ip_address,
    )


def build_node_report(
    node: str,
    o: Observation | None,
    decision: NodeDecision | None,
    dcs_cache: DcsCache,
    executor: Coordinator,
    health: NodeHealth | None,
    system_identifier: str | None,
    isolated: str | None = None,
    findings: tuple[Finding, ...] = (),
) -> NodeReport:
    """Return the report that peers and commands read. ``isolated`` is `NodeIsolation.description`."""
    server = o.server if o is not None else ABSENT_SERVER
    local_wal_end = o.stopped_end_of_wal if o is not None else None
    return NodeReport(
        node=node,
        member=o.member if o is not None else None,
        cluster_id=o.cluster_id if o is not None else None,
        promised_epoch=o.promised_epoch if o is not None else 0,
        status=server.status,
        observed_state=decision.observed_state.value if decision is not None else ObservedState.ABSENT.value,
        goal_state=decision.goal_state.value if decision is not None else GoalState.AWAIT_CLUSTER.value,
        rule=decision.rule.id if decision is not None else "",
        position=local_wal_end or server.position,
        replay_lsn=server.replay_lsn,
        history=server.history,
        upstream=server.upstream_host,
        streaming=server.streaming,
        synchronous_standby_names=server.synchronous_standby_names,
        replicas=tuple(ReplicaReport(r.member, r.state, r.flush_lsn) for r in server.replicas),
        cluster_epoch=dcs_cache.cluster_state.epoch if dcs_cache.cluster_state is not None else 0,
        dcs_connected=dcs_cache.connected,
        health_status=o.health_status if o is not None else None,
        alarm=executor.alarm,
        version=__version__,
        progress=executor.progress,
        health=health,
        system_identifier=system_identifier,
        wait_reason=executor.wait_reason,
        waiting_ms=_compute_wait_ms(executor, o),
        isolation_reason=isolated,
        findings=findings,
        is_wal_verified=o is not None and o.is_wal_verified,
        membership=o.membership if o is not None else None,
        is_replay_blocked=server.is_replay_blocked,
        has_virtual_address=o is not None and o.has_virtual_address,
    )


def _compute_wait_ms(executor: Coordinator, o: Observation | None) -> int | None:
    if executor.wait_reason is None or executor.waiting_since_ms is None or o is None:
        return None
    return max(0, round(o.now_ms - executor.waiting_since_ms))
