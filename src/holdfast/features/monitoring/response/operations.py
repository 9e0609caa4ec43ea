"""Operator functions of the first response."""

import asyncio
import time
from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.cluster.status import ClusterStatus, read_status
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import fold_statement
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.monitoring.response.rules import ClusterFacts, NodeFacts, find_problems
from holdfast.features.monitoring.response.types import EVIDENCE_PATH, NodeEvidence
from holdfast.features.monitoring.response.work_rules import diagnose_procedures
from holdfast.features.monitoring.timeouts import ACTIVITY_REQUEST_TIMEOUT_MS, EVIDENCE_TIMEOUT_MS
from holdfast.ha.failure_detection import UPGRADE_GOAL
from holdfast.system.tasks import cancel_and_wait


async def diagnose(cluster: ClusterClient) -> tuple[ClusterStatus, tuple[Finding, ...]]:
    """Sample all nodes for about a second, and return the status and the current findings, with the cause first.

    A component that does not respond is a finding, not an exception.
    """
    samples = {name: asyncio.create_task(_read_node(cluster, name)) for name in cluster.nodes}
    nodes = {}
    unchecked = []
    try:
        status = await read_status(cluster, probes_hosts=True)
        for member in status.nodes if status.running else ():
            node = await samples[member.name] if member.agent_alive else "the agent does not respond"
            if isinstance(node, str):
                unchecked.append((member.name, f"the node was not sampled: {node}"))
                continue
            nodes[member.name] = node
            if node.evidence.server is None:
                unchecked.append((member.name, f"the server was not sampled: {node.evidence.server_error}"))
    finally:
        await cancel_and_wait(*samples.values())
    alive = {node.name for node in status.nodes if node.agent_alive}
    loads = await asyncio.gather(*(_read_recorded_load(cluster, name) for name, _ in unchecked if name in alive))
    details = dict(loads)
    primary = status.primary
    lag_ms = status.policy.get("max_read_lag_ms", DEFAULT_POLICY.max_read_lag_ms)
    if status.running and not status.dcs_reachable:
        unchecked.append(("", "etcd does not respond; if it is down, no failover is possible"))
    is_primary_unknown = False
    if status.running and status.epoch is None:
        primary = next((node.name for node in status.nodes if node.role == "primary"), None)
        is_primary_unknown = primary is None and any(node.streaming is None for node in status.nodes)
    if is_primary_unknown:
        unchecked.append(("", "the primary is unknown: there is no response from the nodes that could be the primary"))
    wait_reason = status.wait_reason if status.running else "the cluster is stopped: start it with `holdfast up`"
    findings = status.list_findings()
    findings += diagnose_procedures(status.procedures)
    for name, text in unchecked:
        findings.append(Finding("not_examined", Severity.UNKNOWN, text, details.get(name, ""), subject=name))
    cluster_facts = ClusterFacts(
        primary,
        nodes,
        lag_ms,
        _find_failure(status),
        wait_reason,
        status.region,
        findings,
        is_primary_unknown,
        status.client_errors,
    )
    return status, find_problems(cluster_facts)


def _find_failure(status: ClusterStatus) -> tuple[str, str] | None:
    """Return the assessment of a failed primary, unless only a minority of the voters shares it."""
    voters = [voter for voter in status.voters if voter.would_fail_over]
    if not voters or (status.primary is not None and status.primary_lost is None):
        return None
    return voters[0].health_status or "", voters[0].evidence


async def _read_recorded_load(cluster: ClusterClient, name: str) -> tuple[str, str]:
    """Return the node's name and its busiest statement, if any, from the activity history, which needs no login."""
    from holdfast.features.monitoring.activity.types import RECENT_PATH, IntervalList

    try:
        agent = replace(cluster.agent_client(name), is_alive=None)  # the viewer has already waited for this node
        recent = await agent.get(f"{RECENT_PATH}?since_s=0", IntervalList.from_json, ACTIVITY_REQUEST_TIMEOUT_MS)
    except HoldfastError:
        return name, ""
    if not recent.intervals or not recent.intervals[-1].queries:
        return name, ""
    interval = recent.intervals[-1]
    query = interval.queries[0]
    age_s = max(0, time.time() - interval.start_s)
    sessions = f"{query.total_s / interval.observed_s:.1f} sessions of {query.user} in {query.database}"
    return name, f"Up to {age_s:.0f} s ago, an average of {sessions} ran: {fold_statement(query.text)}"


async def _read_node(cluster: ClusterClient, name: str) -> NodeFacts | str:
    try:
        agent = cluster.agent_client(name)
        evidence = await agent.get(EVIDENCE_PATH, NodeEvidence.from_json, EVIDENCE_TIMEOUT_MS)
        report = await agent.fetch_report()
    except HoldfastError as error:
        return str(error)
    codes = frozenset(finding.code for finding in report.findings)
    is_unknown = report.status is ServerStatus.UNRESPONSIVE or report.goal_state == UPGRADE_GOAL
    is_streaming = None if is_unknown else report.streaming
    return NodeFacts(evidence, codes, report.health or NodeHealth(), is_streaming)
