"""The findings that decide the exit status of ``holdfast status``, and the story that it begins with."""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from holdfast.accounting.lost_reports import read_lost_reports
from holdfast.api.client import ClusterClient
from holdfast.cluster.status import ClusterStatus, load_status_parts, read_status
from holdfast.cluster.story import RECENT_MS, find_change, tell_story
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.health_report import HealthReport
from holdfast.ha.causes import group_findings
from holdfast.system.waiting import Wait

_RECENT_EVENTS = 300
"""Length of the end of the event log that is searched for a failover while every agent responds."""
_HISTORY_TIMEOUT_S = 3.0
"""Time that the story may add to the status."""


async def read_health(cluster: ClusterClient) -> tuple[ClusterStatus, HealthReport]:
    """Return the status, and its findings with their story. What cannot be read in time is left out of the story."""
    status, report = await _diagnose(cluster)
    story = tell_story(status, report.findings)
    if status.dcs_reachable and ((status.epoch or 0) > 1 or status.unreachable_hosts):
        with suppress(HoldfastError, TimeoutError):
            async with Wait(_HISTORY_TIMEOUT_S, max_factor=3):
                absent = [node.name for node in status.nodes if not node.agent_alive]
                events = await _read_history(cluster, is_needed=bool(absent))
                change = find_change(status, events, 1000 * time.time())
                story = tell_story(status, report.findings, change, events)  # it stands if the reports are late
                if change is not None:
                    reports = await read_lost_reports(cluster, absent)
                    story = tell_story(status, report.findings, change, events, reports)
    return status, replace(report, story=story)


async def _read_history(cluster: ClusterClient, *, is_needed: bool) -> tuple[Event, ...]:
    """Return the whole event log, or nothing if it is not needed and its end shows no recent election."""
    events = await cluster.dcs().read_events(_RECENT_EVENTS)
    if len(events) < _RECENT_EVENTS:
        return events
    since_ms = 1000 * time.time() - RECENT_MS
    has_election = any(event.kind == "epoch.serving" and event.time_ms > since_ms for event in events)
    return await cluster.events() if is_needed or has_election else ()


async def _diagnose(cluster: ClusterClient) -> tuple[ClusterStatus, HealthReport]:
    """Return the status with a feature's diagnosis, or else with the findings that the processes report."""
    for part in load_status_parts():
        if part.diagnose is not None:
            return await part.diagnose(cluster)
    status = await read_status(cluster, probes_hosts=True)
    findings = explain_degradation(status, [escalate_outdated_checks(finding) for finding in status.list_findings()])
    findings = group_by_cause(status, findings)
    return status, HealthReport(status.healthy, sort_findings(findings), losses=(*status.hosts, *status.zones))


def group_by_cause(status: ClusterStatus, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings, with those that another one explains moved into its ``consequences``."""
    upstream = status.primary or status.relay
    unused_upstream = None if any(node.streaming and node.name != upstream for node in status.nodes) else upstream
    return group_findings(findings, status.components, status.unreachable_hosts, unused_upstream, upstream)


def explain_degradation(status: ClusterStatus, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings, with a general alarm if the cluster is unhealthy and none of them is an alarm."""
    if status.healthy or any(finding.severity is Severity.ALARM for finding in findings):
        return list(findings)
    return [*findings, _describe_degradation(status)]


def _describe_degradation(status: ClusterStatus) -> Finding:
    message = f"the fault tolerance is reduced or unknown ({status.tolerates})"
    hint = ""
    subject = ""
    if status.paused:
        message = "automatic failover is paused"
        hint = "Run `holdfast resume`."
    elif not status.supervised:
        message = "processes that exit are not restarted"
        hint = "Start the supervisor with `holdfast up`."
    elif any(finding.code == "proxy_reconnecting" for finding in status.list_findings()):
        hint = "A proxy is reconnecting to etcd, which may be electing a leader. Check again in a few seconds."
    else:
        named = {status.blocker_subjects.get(blocker) for blocker in status.blockers}
        subject = " and ".join(node.name for node in status.nodes if node.name in named)
    reasons = (*status.blockers, *(str(loss) for loss in status.hosts if loss.problems))
    return Finding("cluster_degraded", Severity.ALARM, message, "\n".join(reasons), hint, subject)


def escalate_outdated_checks(finding: Finding) -> Finding:
    """Keep a cluster from counting as healthy while a node's checks do not run.

    The node reports that as a warning, because an alarm would make operations such as a switchover refuse.
    """
    return replace(finding, severity=Severity.ERROR) if finding.code == "background_unresponsive" else finding
