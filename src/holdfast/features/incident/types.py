"""The types of incidents that other features use."""

from dataclasses import dataclass

from holdfast.features.incident.analysis import Incident
from holdfast.features.incident.manifest import CaptureFileKind, CaptureManifest
from holdfast.features.incident.outage import OutageBasis

__all__ = ["CaptureFileKind", "CaptureManifest", "Incident", "OutageBasis", "ReportSection"]


@dataclass(frozen=True, slots=True)
class ReportSection:
    """A section that another feature adds to an incident report. ``html`` is inserted without escaping."""

    html: str
    markdown_lines: tuple[str, ...]
