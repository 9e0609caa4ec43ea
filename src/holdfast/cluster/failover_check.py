"""Prediction of a failover from the cluster's current state."""

from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.api.events import read_events
from holdfast.api.proxy_status import query_proxies
from holdfast.cluster.components import find_unreachable_hosts, survey_components
from holdfast.cluster.failover_history import FailoverHistory, find_last_failover
from holdfast.cluster.status import load_status_parts
from holdfast.core.config.timeouts import COMMAND_DCS_TIMEOUT_MS, Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.proxy_hosts import read_proxy_hosts
from holdfast.ha.causes import group_findings
from holdfast.ha.components import describe_components
from holdfast.ha.failover_forecast import (
    ClusterForecast,
    ClusterSnapshot,
    DurationEstimate,
    NodeReports,
    build_forecast,
    list_unknown_nodes,
)
from holdfast.ha.fault_tolerance import assess_tolerance
from holdfast.ha.health_checks import CANNOT_VOTE, find_finding
from holdfast.system.waiting import Wait


async def read_forecast(cluster: ClusterClient) -> ClusterForecast:
    """Predict a failover, with the RTO from the last failover.

    Raises `DcsUnavailableError`, or `HoldfastError` if there is no cluster state.
    """
    events, _ = await read_events(cluster)
    rto = estimate_rto(find_last_failover(events))
    return await forecast_failover(cluster, rto, reconnect_timeout_ms=COMMAND_DCS_TIMEOUT_MS)


async def list_slots_at_risk(cluster: ClusterClient) -> list[str]:
    """Describe the logical slots that, as far as a feature knows, a promotion would lose. Raises `HoldfastError`."""
    readers = filter(None, (part.list_slots_at_risk for part in load_status_parts()))
    return [text for read in readers for text in await read(cluster)]


async def forecast_failover(
    cluster: ClusterClient, rto: DurationEstimate | None = None, *, reconnect_timeout_ms: int = 0
) -> ClusterForecast:
    """Predict a failover like `read_forecast`, but without reading the event log.

    Agents that have only just lost etcd, as in an election of its leader, get ``reconnect_timeout_ms`` to return.
    """
    reports = await cluster.fetch_voter_reports()
    wait = Wait(reconnect_timeout_ms / 1000)
    while _is_any_reconnecting(reports) and await wait.pause():
        reports = await cluster.fetch_voter_reports()
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None:
        raise HoldfastError("the DCS has no cluster state: see `holdfast status`")
    snapshot = ClusterSnapshot(cluster_state, reports, await cluster.read_policy(), rto)
    proxy_hosts = await read_proxy_hosts(cluster.dcs(), DcsKeys(cluster.name))
    answers = await query_proxies(cluster)
    survey = await survey_components(cluster, reports, answers, proxy_hosts, serving=cluster_state.leader is not None)
    tolerance = assess_tolerance(snapshot, survey.components)
    essential = {node for host in tolerance.hosts if host.problems for node in host.nodes}
    unreachable_hosts = await find_unreachable_hosts(cluster.topology, reports, survey)
    findings = list(describe_components(survey.components))
    faults = group_findings(findings, survey.components, unreachable_hosts, upstream=cluster_state.upstream_node)
    forecast = build_forecast(snapshot)
    forecast = replace(
        forecast,
        on_standby_loss=tuple(
            replace(loss, writes_continue=False) if loss.node in essential else loss
            for loss in forecast.on_standby_loss
        ),
        untolerated=tolerance.untolerated,
        component_faults=tuple(f"{fault.subject}: {fault.message}" for fault in faults),
    )
    unknown = [name for name in list_unknown_nodes(reports) if name != forecast.primary]
    loss = forecast.on_primary_loss
    if not unknown or loss.candidate is not None:
        return forecast
    reason = f"{loss.reason} (not counting {', '.join(unknown)}, whose state is unknown)"
    return replace(forecast, on_primary_loss=replace(loss, reason=reason))


def _is_any_reconnecting(reports: NodeReports) -> bool:
    disconnected = [report for report in reports.values() if report is not None and not report.dcs_connected]
    return any(find_finding(report, CANNOT_VOTE) is None for report in disconnected)


def estimate_rto(history: FailoverHistory | None) -> DurationEstimate | None:
    """Estimate the RTO from an unplanned failover, excluding detection and any wait for approval."""
    if history is None or history.switchover or history.serving_ms is None or history.opened_ms is None:
        return None
    source = (
        f"based on the last failover ({history.old_primary} to {history.new_primary}), plus detection: "
        f"immediate if the process exits, {Timeouts().unreachable_timeout_ms} ms if the host is unreachable"
    )
    return DurationEstimate(history.serving_ms - history.opened_ms, source)
