"""Progress messages for a starting cluster."""

from __future__ import annotations

from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus

PRIMARY_STATUS_TEXT = "is primary"


def describe_node(report: NodeReport | None) -> str:
    """Describe a node's state, or return an empty string if its agent does not respond."""
    if report is None:
        return ""
    if report.alarm:
        return f"ALARM: {report.alarm}"
    if report.status is ServerStatus.PRIMARY:
        return PRIMARY_STATUS_TEXT
    if report.status is ServerStatus.STANDBY:
        return "is streaming" if report.streaming else "is a standby"
    return {
        ServerStatus.ABSENT: "is creating its data directory",
        ServerStatus.STOPPED: "is about to start",
        ServerStatus.STARTING: "is starting",
        ServerStatus.UNRESPONSIVE: "does not respond",
    }[report.status]
