"""Incident reports for the failovers that a drill caused."""

import asyncio
from collections.abc import Collection, Sequence
from pathlib import Path

import structlog

from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.features.incident.analysis import Incident
from holdfast.features.incident.operations import IncidentLog, read_incident_log, read_report_sections
from holdfast.features.incident.outage import Outage, OutageBasis
from holdfast.features.incident.report import render_incident_html
from holdfast.system.html.page import write_report_file
from holdfast_lab.drill.cluster import ClusterUnderTest
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.sandbox.cluster import LocalCluster

log = structlog.get_logger(__name__)

OUTAGE_TOLERANCE_RATIO = 0.1
OUTAGE_TOLERANCE_MS = 50.0
"""Allowed difference between the reported outage and the clients' stall; the larger of the two applies."""


def compare_outage(outage: Outage | None, stall_ms: float) -> str | None:
    """Return a problem unless the cluster has measured an outage that agrees with the clients' stall."""
    if outage is None or outage.basis is not OutageBasis.COMMITS:
        return "the incident report has no measured outage"
    if abs(outage.ms - stall_ms) <= max(OUTAGE_TOLERANCE_MS, OUTAGE_TOLERANCE_RATIO * stall_ms):
        return None
    return f"the incident report gives an outage of {outage.ms} ms, but the clients measured {stall_ms:.0f} ms"


def compare_causes(incidents: Sequence[Incident], injected: Collection[str]) -> list[str]:
    """Return a problem for each cause whose code is not among the ``injected`` ones."""
    return [
        f"the report of incident {incident.number} names a cause that was not injected: {cause.message} [{cause.code}]"
        for incident in incidents
        for cause in incident.causes
        if cause.code not in injected
    ]


async def write_incident_reports(cluster: ClusterUnderTest, epoch_before: int, report_path: Path) -> tuple[str, ...]:
    """Write an incident report for each failover after `epoch_before` and return the paths.

    The files are named ``<report>-incident-<number>.html``, next to `report_path`. Errors are logged, not raised.
    """
    if not isinstance(cluster, LocalCluster | HostCluster):
        return ()
    try:
        record = await read_incident_log(cluster)
        return await _write(cluster, record, epoch_before, report_path)
    except (HoldfastError, HostEnvironmentError) as error:
        log.warning("could not write the incident reports", error=str(error))
        return ()


async def _write(
    cluster: LocalCluster | HostCluster, record: IncidentLog, epoch_before: int, report_path: Path
) -> tuple[str, ...]:
    written: list[str] = []
    for incident in record.incidents:
        if incident.number <= epoch_before:
            continue
        path = report_path.with_name(f"{report_path.stem}-incident-{incident.number}.html")
        sections = await read_report_sections(cluster, incident)
        page = render_incident_html(incident, record.cluster, record.get_lost_reports(incident), sections=sections)
        await asyncio.to_thread(write_report_file, path, page)
        written.append(str(path))
    return tuple(written)
