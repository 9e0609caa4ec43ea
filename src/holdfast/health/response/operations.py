"""Operator functions of the first response."""

from __future__ import annotations

import asyncio

from holdfast.api.client import ClusterClient
from holdfast.cluster.ops.status import ClusterStatus, read_status
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.server_view import ServerStatus
from holdfast.health.response.rules import ClusterFacts, NodeFacts, find_problems
from holdfast.health.response.types import EVIDENCE_PATH, NodeEvidence
from holdfast.health.response.work_rules import diagnose_procedures
from holdfast.system.tasks import cancel_and_wait


async def diagnose(cluster: ClusterClient) -> tuple[ClusterStatus, tuple[Finding, ...]]:
    """Sample all nodes for about a second, and return the status and the current findings, with the cause first.

    A component that does not respond is a finding, not an exception.
    """
    samples = {name: asyncio.create_task(_read_node(cluster, name)) for name in cluster.nodes}
    nodes = {}
    unchecked = []
    try:
        status = await read_status(cluster)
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
    findings += (Finding("not_examined", Severity.UNKNOWN, text, subject=name) for name, text in unchecked)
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


async def _read_node(cluster: ClusterClient, name: str) -> NodeFacts | str:
    try:
        agent = cluster.agent_client(name)
        evidence = await agent.get(EVIDENCE_PATH, NodeEvidence.from_json, Timeouts.evidence_timeout_ms)
        report = await agent.fetch_report()
    except HoldfastError as error:
        return str(error)
    codes = frozenset(finding.code for finding in report.findings)
    is_streaming = None if report.status is ServerStatus.UNRESPONSIVE else report.streaming
    return NodeFacts(evidence, codes, report.health or NodeHealth(), is_streaming)
