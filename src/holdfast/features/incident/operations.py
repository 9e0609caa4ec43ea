"""Loading of incidents from the event log and the agents' lost transaction reports."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from holdfast.accounting.lost_reports import read_lost_reports
from holdfast.api.client import ClusterClient
from holdfast.api.events import read_events
from holdfast.cluster.failover_history import split_by_failover
from holdfast.core.config.policy import Policy
from holdfast.core.features import import_parts
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import BackupError, ConfigurationError, DcsUnavailableError
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.analysis import Incident, build_incidents
from holdfast.features.incident.capture.repository import FILES_DIR, decrypt_capture, verify_capture
from holdfast.features.incident.manifest import CaptureManifest
from holdfast.features.incident.settings import IncidentPolicy
from holdfast.features.incident.slo_impact import ServiceObjectives
from holdfast.features.incident.types import ReportSection


@dataclass(frozen=True, slots=True)
class IncidentLog:
    """Incidents of a cluster with their sources. If ``from_dcs`` is false, the events came from the agents."""

    cluster: str
    incidents: tuple[Incident, ...]
    events: tuple[Event, ...]
    lost_reports: tuple[LostTransactionReport, ...]
    from_dcs: bool
    objectives: ServiceObjectives = field(default_factory=ServiceObjectives)
    """Objectives from the policy; empty if the DCS is unavailable."""

    def get_incident(self, number: int | None) -> Incident:
        """Return the given incident, or the latest if ``number`` is None. Raises `ConfigurationError` if not found."""
        if not self.incidents:
            raise ConfigurationError("no incidents: the event log contains no failover or switchover")
        if number is None:
            return self.incidents[-1]
        for incident in self.incidents:
            if incident.number == number:
                return incident
        known = ", ".join(str(i.number) for i in self.incidents)
        raise ConfigurationError(f"incident {number} not found; known incidents: {known} (`holdfast incident list`)")

    def get_lost_reports(self, incident: Incident) -> list[LostTransactionReport]:
        opened = {e.epoch for e in self.get_events(incident) if e.kind == "epoch.opened"}
        return [a for a in self.lost_reports if not opened.isdisjoint(a.superseding_epochs)]

    def get_events(self, incident: Incident) -> Sequence[Event]:
        """Return all events from the start of the incident until the start of the next one."""
        return next(events for history, events in split_by_failover(self.events) if history == incident.history)


async def read_incident_log(cluster: ClusterClient, *, with_config: bool = True) -> IncidentLog:
    """Query the DCS and all agents. Raises `DcsUnavailableError` if none of them responds.

    Without ``with_config``, the changes include neither the values of parameters nor HBA rules.
    """
    events, from_dcs = await read_events(cluster)
    try:
        lost_reports, unreachable = await read_lost_reports(cluster)
    except DcsUnavailableError:
        lost_reports = []
        unreachable = list(cluster.nodes)
    config = await cluster.dcs().get(DcsKeys(cluster.name).config) if from_dcs and with_config else None
    config_history = () if config is None else ClusterConfig.from_json(config.value).history
    policy = await cluster.read_policy() if from_dcs else None
    all_incidents = build_incidents(events, lost_reports, unreachable, time.time() * 1000, config_history, policy)
    objectives = ServiceObjectives() if policy is None else get_objectives(policy)
    return IncidentLog(cluster.name, all_incidents, events, tuple(lost_reports), from_dcs, objectives)


def get_objectives(policy: Policy) -> ServiceObjectives:
    return ServiceObjectives(
        policy.get(IncidentPolicy).objective_rto_ms,
        policy.objective_availability_percent,
        policy.get(IncidentPolicy).objective_rpo_ms,
        policy.objective_window_days,
    )


def unpack_capture(directory: Path, identity_file: Path | None, work_dir: Path) -> tuple[CaptureManifest, Path]:
    """Verify a capture, and return it with its readable data directory. Blocks, and raises `HoldfastError`."""
    capture, problems = verify_capture(directory)
    if problems:
        raise BackupError(
            f"capture {directory} is damaged: {problems[0].path}: {problems[0].message}. Download it again"
        )
    if not capture.encrypted_to:
        return capture, directory / FILES_DIR / "data"
    if identity_file is None:
        raise ConfigurationError(f"capture {directory} is encrypted: name the private key with --identity")
    decrypt_capture(directory, identity_file, work_dir / "decrypted")
    return capture, work_dir / "decrypted" / "data"


async def read_report_sections(cluster: ClusterClient, incident: Incident) -> list[ReportSection]:
    """Return the sections that other features add to the report of an incident."""
    return [await part.read_section(cluster, incident) for part in import_parts("incident_report")]


async def render_report(cluster: ClusterClient, log: IncidentLog, incident: Incident) -> str:
    """Return the report of an incident as a self-contained HTML page."""
    from holdfast.features.incident.report import render_incident_html  # loads jinja2

    sections = await read_report_sections(cluster, incident)
    return render_incident_html(incident, log.cluster, log.get_lost_reports(incident), log.objectives, sections)
