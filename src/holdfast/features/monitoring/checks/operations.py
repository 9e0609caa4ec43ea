"""Collection of all findings."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from holdfast.api.agent_client import AgentTimeoutError
from holdfast.api.client import ClusterClient
from holdfast.cluster.health import escalate_outdated_checks, explain_degradation, group_by_cause
from holdfast.cluster.status import ClusterStatus
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.health_report import HealthReport
from holdfast.features.monitoring.checks.creation import EVENTS_MAX, explain_creation, may_be_new
from holdfast.features.monitoring.checks.rules import describe_missing_results, is_incident, select_results
from holdfast.features.monitoring.checks.types import SCHEDULED_CHECKS_PATH, ScheduledResults
from holdfast.features.monitoring.response.error_rules import escalate_overflows
from holdfast.features.monitoring.response.operations import diagnose
from holdfast.features.monitoring.timeouts import EVIDENCE_TIMEOUT_MS, SCHEDULED_CHECKS_WAIT_S
from holdfast.system.waiting import Wait

FIRST_CHECKS_WAIT_S = 180.0
"""Wait after `SCHEDULED_CHECKS_WAIT_S` if there are no earlier results, and nothing serious to report."""


_POLL_S = 2.0


async def collect_findings(cluster: ClusterClient, *, refresh: bool = False) -> tuple[ClusterStatus, HealthReport]:
    """Return the status and the findings that every view shows. A check that fails is a finding, not an exception.

    With ``refresh``, the primary's agent repeats the setup and tuning checks, unless an incident is under way.
    """
    status, report, _ = await _collect(cluster, refresh=refresh)
    return status, report


async def _collect(cluster: ClusterClient, *, refresh: bool) -> tuple[ClusterStatus, HealthReport, ScheduledResults]:
    started_ms = 1000 * time.time()
    status, current = await diagnose(cluster)  # first, because the other checks would appear in its samples
    has_incident = status.wait_reason is not None or any(map(is_incident, current))
    scheduled = await _fetch_scheduled_results(cluster, status, refresh=refresh and not has_incident)
    findings = escalate_overflows([*map(escalate_outdated_checks, current), *scheduled.findings])
    findings = explain_degradation(status, findings)
    if may_be_new(status):
        with suppress(HoldfastError):
            events = await cluster.dcs().read_events(EVENTS_MAX)
            findings = explain_creation(status, findings, events, (started_ms, 1000 * time.time()))
    findings = group_by_cause(status, findings)
    losses = (*status.hosts, *status.zones)
    report = HealthReport(status.healthy, sort_findings(findings), scheduled.omitted, scheduled.age_s, losses)
    return status, report, scheduled


async def check_cluster(cluster: ClusterClient, progress: Callable[[str], None]) -> HealthReport:
    """Repeat all checks. The primary's first run is awaited longer, unless that would delay a serious finding."""
    status, report, scheduled = await _collect(cluster, refresh=True)
    if (
        not scheduled.is_running
        or scheduled.age_s is not None
        or any(finding.is_serious for finding in report.findings)
    ):
        return report
    progress(f"waiting up to {FIRST_CHECKS_WAIT_S:.0f} s for the first setup and tuning checks")
    wait = Wait.fixed(FIRST_CHECKS_WAIT_S, poll_s=_POLL_S)
    has_ended = False
    while not has_ended and await wait.pause():
        results = await _fetch_scheduled_results(cluster, status, refresh=False)
        has_ended = results.age_s is not None or bool(results.findings)
    _, report = await collect_findings(cluster, refresh=not has_ended)
    return report


async def _fetch_scheduled_results(cluster: ClusterClient, status: ClusterStatus, *, refresh: bool) -> ScheduledResults:
    name = status.primary or status.relay
    if name is None or status.primary_lost or not any(n.name == name and n.agent_alive for n in status.nodes):
        return ScheduledResults((describe_missing_results("they need a primary whose agent responds"),))
    if any((f.code, f.subject) == ("background_unresponsive", name) for f in status.list_findings()):
        return ScheduledResults((describe_missing_results(f"the background process of {name} does not respond"),))
    timeout_ms = EVIDENCE_TIMEOUT_MS + round(1000 * SCHEDULED_CHECKS_WAIT_S * refresh)
    query = {"refresh": "true"} if refresh else None
    try:
        return await cluster.agent_client(name).call(
            "GET", SCHEDULED_CHECKS_PATH, ScheduledResults.from_json, HoldfastError, timeout_ms, query
        )
    except AgentTimeoutError:
        message = "the request for the results of the setup and tuning checks timed out"
        return ScheduledResults((Finding("not_examined", Severity.UNKNOWN, message, subject=name),))
    except HoldfastError as error:
        return ScheduledResults((describe_missing_results(f"the agent of {name} did not supply it ({error})"),))


async def run_scheduled_checks(cluster: ClusterClient) -> ScheduledResults:
    """Run the setup checks and, except in a standby region, the tuning checks. Raises `HoldfastError`."""
    # Imported here, because `holdfast status` needs neither them nor the PostgreSQL driver.
    from holdfast.features.monitoring.advisor.advice import advise
    from holdfast.features.monitoring.doctor.operations import collect_cluster_facts
    from holdfast.features.monitoring.doctor.rules import run_checks

    facts = await collect_cluster_facts(cluster, None)
    # Every view reads the agents' current findings itself.
    findings = run_checks(replace(facts, agents={name: replace(a, findings=()) for name, a in facts.agents.items()}))
    state = await cluster.read_cluster_state()
    if state is None or state.relay is None:
        findings += await advise(cluster, is_paced=True)
    return select_results(findings)
