"""The section of an incident report on the activity before the incident."""

from typing import Final

from markupsafe import Markup

from holdfast.api.client import ClusterClient
from holdfast.core.model.formatting import fold_statement
from holdfast.features.incident.types import Incident, ReportSection
from holdfast.features.monitoring.activity import text
from holdfast.features.monitoring.activity.operations import read_activity_before
from holdfast.features.monitoring.activity.types import ActivityReport
from holdfast.system.html.page import compile_template, read_resource, to_datetime

_TITLE: Final = "Activity before the incident"
_UNAVAILABLE: Final = "The activity history of this period is not available. It is kept for seven days."
_COLORS: Final = {"CPU": "writes", "IO": "reads", "LWLock": "p2", "IPC": "p4", "Other": "stall", "Lock": "bad"}


async def read_section(cluster: ClusterClient, incident: Incident) -> ReportSection:
    report = await read_activity_before(cluster, incident.history)
    return ReportSection(render_activity_html(report), tuple(render_activity_markdown(report)))


def render_activity_html(report: ActivityReport | None) -> Markup:
    template = compile_template(read_resource("holdfast.features.monitoring.activity", "section.html.j2"))
    loads = [load for load in report.series if load is not None] if report else []
    return Markup(
        template.render(
            title=_TITLE,
            unavailable=_UNAVAILABLE,
            report=report,
            peak=max((sum(load.values()) for load in loads), default=None),
            colors={kind: color for kind, color in _COLORS.items() if any(kind in load for load in loads)},
            text=text,
            fold=fold_statement,
            to_datetime=to_datetime,
        )
    )


def render_activity_markdown(report: ActivityReport | None) -> list[str]:
    if report is None:
        return [f"## {_TITLE}", "", _UNAVAILABLE, ""]
    # No statement or name can end an indented code block.
    lines = "\n".join(text.format_report(report)).splitlines()
    return [f"## {_TITLE}", "", *(f"    {line}".rstrip() for line in lines), ""]
