"""What a node does, for people who watch a cluster start."""

from __future__ import annotations

from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus

PRIMARY_STATUS_TEXT = "is primary"


def describe_node(report: NodeReport | None) -> str:
    """A node as it is now; empty while its agent does not answer."""
    if report is None:
        return ""
    if report.alarm:
        return f"ALARM: {report.alarm}"
    if report.status is ServerStatus.PRIMARY:
        return PRIMARY_STATUS_TEXT
    if report.status is ServerStatus.STANDBY:
        return "streams" if report.streaming else "is a standby"
    return {
        ServerStatus.ABSENT: "is making its data directory",
        ServerStatus.STOPPED: "is about to start",
        ServerStatus.STARTING: "is starting",
        ServerStatus.UNRESPONSIVE: "does not answer",
    }[report.status]
