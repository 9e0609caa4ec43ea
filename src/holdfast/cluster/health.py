"""The findings that decide the exit status of ``holdfast status``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.cluster.status import ClusterStatus, load_status_parts, read_status
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.health_report import HealthReport


async def read_health(cluster: ClusterClient) -> tuple[ClusterStatus, HealthReport]:
    """Return the status with a feature's diagnosis, or else with the findings that the processes report."""
    for part in load_status_parts():
        if part.diagnose is not None:
            return await part.diagnose(cluster)
    status = await read_status(cluster)
    findings = explain_degradation(status, [escalate_outdated_checks(finding) for finding in status.list_findings()])
    return status, HealthReport(status.healthy, sort_findings(findings), losses=(*status.hosts, *status.zones))


def explain_degradation(status: ClusterStatus, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings, with a general alarm if the cluster is unhealthy and none of them is an alarm."""
    if status.healthy or any(finding.severity is Severity.ALARM for finding in findings):
        return list(findings)
    return [*findings, _describe_degradation(status)]


def _describe_degradation(status: ClusterStatus) -> Finding:
    message = f"the fault tolerance is reduced or unknown ({status.tolerates})"
    hint = ""
    if status.paused:
        message = "automatic failover is paused"
        hint = "Run `holdfast resume`."
    elif not status.supervised:
        message = "processes that exit are not restarted"
        hint = "Start the supervisor with `holdfast up`."
    elif any(finding.code == "proxy_reconnecting" for finding in status.list_findings()):
        hint = "A proxy is reconnecting to etcd, which may be electing a leader. Check again in a few seconds."
    reasons = (*status.blockers, *(str(loss) for loss in status.hosts if loss.problems))
    return Finding("cluster_degraded", Severity.ALARM, message, "\n".join(reasons), hint)


def escalate_outdated_checks(finding: Finding) -> Finding:
    """Keep a cluster from counting as healthy while a node's checks do not run.

    The node reports that as a warning, because an alarm would make operations such as a switchover refuse.
    """
    return replace(finding, severity=Severity.ERROR) if finding.code == "background_unresponsive" else finding
