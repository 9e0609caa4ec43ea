"""Incident reports in HTML and Markdown."""

import base64
import hashlib
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from markupsafe import Markup

from holdfast import __version__
from holdfast.accounting.attribution import Attribution
from holdfast.accounting.loss_proof import remove_duplicates
from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.findings import render_finding
from holdfast.core.model.formatting import format_count, format_duration
from holdfast.core.model.lost_transactions import LostTransactionReport, TupleCounts
from holdfast.features.incident.analysis import Incident, compute_incident_slo_impact, describe_against_objectives
from holdfast.features.incident.changes import CHANGES_PERIOD_H
from holdfast.features.incident.outage import OutageBasis
from holdfast.features.incident.phases import PHASE_END_EVENTS
from holdfast.features.incident.playbook import StepState
from holdfast.features.incident.slo_impact import CLASS_TABLE_HEADER, ServiceObjectives, build_class_rows
from holdfast.features.incident.types import ReportSection
from holdfast.system.html.page import (
    compile_template,
    format_date,
    format_time,
    read_chart_script,
    read_resource,
    read_stylesheet,
    read_uplot_stylesheet,
    to_datetime,
)

MAX_LISTED = 200
"""Maximum number of transactions per table. `holdfast incident lost show` lists all of them."""


_REPORT_STEP_TEXT = "this report"
_CHANGES_HEADER = ("time (UTC)", "kind", "change", "author")
_NO_CHANGES_TEXT = f"No change was recorded in the {CHANGES_PERIOD_H} hours before the incident."
_OUTCOME_LABELS = {InterruptedOutcome.UNKNOWN: "outcome unknown", InterruptedOutcome.ROLLED_BACK: "rolled back"}


class _Tile(NamedTuple):
    name: str
    value: str
    note: str


class _PhaseRow(NamedTuple):
    number: int
    name: str
    ms: float
    description: str


class _ClientRow(NamedTuple):
    at: str
    outcome: str
    client: ClientIdentity
    server: str


class _StepRow(NamedTuple):
    letter: str
    name: str
    description: str
    state: str
    css_class: str
    left: float
    width: float
    elapsed: str
    message: str


class _LostRow(NamedTuple):
    node: str
    xid: int
    committed_at: str
    changes: str
    response: str


def render_incident_html(
    incident: Incident,
    cluster: str,
    lost_reports: Sequence[LostTransactionReport] = (),
    objectives: ServiceObjectives | None = None,
    sections: Sequence[ReportSection] = (),
) -> str:
    """Render a self-contained HTML page. ``lost_reports`` must belong to this incident."""
    phases = [_PhaseRow(i, p.name, p.ms, p.description) for i, p in enumerate(incident.phases, 1)]
    lost, left_out = _build_lost_rows(lost_reports)
    script = read_chart_script("holdfast.features.incident", "charts.js")
    return compile_template(read_resource("holdfast.features.incident", "incident.html.j2")).render(
        i=incident,
        cluster=cluster,
        ended=incident.history.serving_ms is not None,
        began=to_datetime(incident.history.began_at_ms),
        slo_lines=describe_against_objectives(objectives or ServiceObjectives(), incident),
        tiles=_build_tiles(incident),
        class_head=CLASS_TABLE_HEADER,
        classes=_build_class_rows(incident, objectives),
        parts=phases,
        steps=_build_step_rows(incident),
        chart=_build_chart(incident),
        script=script,
        script_hash=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        uplot_css=read_uplot_stylesheet(),
        sections=[Markup(section.html) for section in sections],
        changes_head=_CHANGES_HEADER,
        changes=_build_change_rows(incident),
        changes_period_h=CHANGES_PERIOD_H,
        no_changes=_NO_CHANGES_TEXT,
        total_ms=sum(p.ms for p in phases),
        lost=lost,
        left_out=left_out,
        clients=_build_client_rows(incident.attribution),
        clients_left_out=_count_omitted_clients(incident.attribution),
        marks=set(PHASE_END_EVENTS.values()),
        css=read_stylesheet(),
        version=__version__,
    )


def render_incident_markdown(
    incident: Incident,
    cluster: str,
    lost_reports: Sequence[LostTransactionReport] = (),
    objectives: ServiceObjectives | None = None,
    sections: Sequence[ReportSection] = (),
) -> str:
    """Render the same content as `render_incident_html` in Markdown."""
    began = to_datetime(incident.history.began_at_ms)
    slo_lines = describe_against_objectives(objectives or ServiceObjectives(), incident)
    events = [(f"+{format_duration(e.offset_ms)}", e.source, e.message, e.rule or "") for e in incident.history.entries]
    lines = [
        f"# Incident {incident.number} of cluster {cluster}: {format_date(began)}, {format_time(began)} UTC",
        "",
        *(f"- {line}" for line in (*incident.summary, *slo_lines)),
        "",
        "## Response steps",
        "",
        *_render_table(
            ("step", "description", "state", "duration", "evidence or reason"),
            [
                (f"{s.letter} {s.name}", s.description, s.state, s.elapsed, s.message)
                for s in _build_step_rows(incident)
            ],
        ),
        "",
        "## Failover phases",
        "",
        *_render_table(
            ("phase", "duration", "description"),
            [(p.name, format_duration(p.ms), p.description) for p in incident.phases],
        ),
        "",
        *_render_class_table(incident, objectives),
        *(("## Possible causes", "", *_render_causes(incident), "") if incident.has_failure else ()),
        *(line for section in sections for line in section.markdown_lines),
        "## Recent configuration changes",
        "",
        *(_render_table(_CHANGES_HEADER, _build_change_rows(incident)) if incident.changes else [_NO_CHANGES_TEXT]),
        "",
        "## Data loss",
        "",
        incident.summary[3],
        *(f"- {doubt}" for doubt in incident.losses.doubts),
        *_render_lost_table(lost_reports),
        "",
        *_render_client_table(incident.attribution),
        *_render_evidence(incident),
        "## Recommendations",
        "",
        *(f"- {g.description}." + (f" `{g.command}`" if g.command else "") for g in incident.recommendations),
        "",
        "## Sequence of events",
        "",
        *_render_table(("time", "source", "event", "rule"), events),
    ]
    return "\n".join(lines) + "\n"


def _build_step_rows(incident: Incident) -> list[_StepRow]:
    """Build the rows. Bars are in percent of the time until the last step ended, not counting the report step."""
    times_ms = [ms for s in incident.steps if s.step.letter != "R" for ms in (s.began_ms, s.ended_ms) if ms is not None]
    total_ms = max(times_ms, default=0) or 1
    rows = []
    for s in incident.steps:
        left = width = 0.0
        if s.began_ms is not None:
            ended_ms = total_ms if s.ended_ms is None else s.ended_ms
            left = min(99.0, 100 * s.began_ms / total_ms)
            width = min(100 - left, max(1.0, 100 * (ended_ms - s.began_ms) / total_ms))
        elapsed = "" if s.ended_ms is None or s.began_ms is None else format_duration(s.ended_ms - s.began_ms)
        state, message = (StepState.DONE, _REPORT_STEP_TEXT) if s.step.letter == "R" else (s.state, s.message)
        css_class = state.value.replace(" ", "-")
        step = s.step
        rows.append(
            _StepRow(step.letter, step.name, step.description, state.value, css_class, left, width, elapsed, message)
        )
    return rows


def _build_chart(incident: Incident) -> dict[str, object] | None:
    """Return the data for ``charts.js`` and for the text alternatives, in seconds since the incident began."""
    history = incident.history
    outage = incident.outage
    series = None if incident.impact is None else incident.impact.traffic
    if series is None or len(series.done) < 2:
        return None
    start_ms = series.since_ms - history.began_at_ms
    # The last interval is incomplete, and would look like a drop in traffic.
    done, failed = ([round(n * 1000 / series.step_ms, 1) for n in row[:-1]] for row in (series.done, series.failed))
    panels = [
        ("Completed transactions", "per second", "writes", done),
        ("Held statements", "at a time", "reads", series.held[:-1]),
        ("Failed statements", "per second", "bad", failed),
    ][: 3 if any(failed) else 2]
    marks = {"election": history.opened_ms, f"{history.new_primary} writable": history.serving_ms}
    return {
        "at_s": [round((start_ms + n * series.step_ms) / 1000, 3) for n in range(len(done) + 1)],
        "step_ms": series.step_ms,
        "panels": [dict(zip(("name", "unit", "color", "values"), panel, strict=True)) for panel in panels],
        "marks": [{"label": label, "at_s": ms / 1000} for label, ms in marks.items() if ms is not None],
        "shaded": None if outage is None else (outage.began_ms / 1000, (outage.began_ms + outage.ms) / 1000),
    }


def _build_change_rows(incident: Incident) -> list[tuple[str, ...]]:
    return [
        (f"{to_datetime(c.at_ms):%Y-%m-%d %H:%M:%S}", c.category, c.description, c.author or "–")
        for c in incident.changes
    ]


def _build_class_rows(incident: Incident, objectives: ServiceObjectives | None) -> list[tuple[str, ...]]:
    class_impacts = () if incident.impact is None else incident.impact.classes
    return [*build_class_rows(class_impacts, compute_incident_slo_impact(objectives or ServiceObjectives(), incident))]


def _render_class_table(incident: Incident, objectives: ServiceObjectives | None) -> list[str]:
    rows = _build_class_rows(incident, objectives)
    return ["## Client impact by traffic class", "", *_render_table(CLASS_TABLE_HEADER, rows), ""] if rows else []


def _render_evidence(incident: Incident) -> list[str]:
    if not incident.evidence:
        return []
    return ["## Captured evidence", "", *(f"- {text}" for text in incident.evidence), ""]


def _build_client_rows(attribution: Attribution) -> list[_ClientRow]:
    return [
        _ClientRow(
            format_time(to_datetime(c.at_ms)), _OUTCOME_LABELS[c.outcome], c.client, f"{c.node}, epoch {c.epoch}"
        )
        for c in attribution.transactions[:MAX_LISTED]
    ]


def _count_omitted_clients(attribution: Attribution) -> int:
    return max(0, len(attribution.transactions) - MAX_LISTED) + attribution.omitted_count


def _render_client_table(attribution: Attribution) -> list[str]:
    if not attribution.transactions:
        return []
    header = ("time (UTC)", "outcome", "user", "database", "application", "address", "server")
    rows = [
        (c.at, c.outcome, c.client.user, c.client.database, c.client.application, c.client.address, c.server)
        for c in _build_client_rows(attribution)
    ]
    more = _count_omitted_clients(attribution)
    left_out = ("", f"{more} more are not shown.") if more else ()
    return ["## Interrupted transactions", "", *_render_table(header, rows), *left_out, ""]


def _build_tiles(incident: Incident) -> list[_Tile]:
    impact = incident.impact
    outage = incident.outage
    unknown_text = "unknown"
    failed = None if impact is None else impact.refused + impact.unknown + impact.rolled_back
    return [
        _Tile(
            "Outage",
            "ongoing" if outage is None else unknown_text if incident.outage_ms is None else format_duration(outage.ms),
            "estimated" if outage and outage.basis is not OutageBasis.COMMITS else "between two commits",
        ),
        _Tile(
            "Acknowledged writes lost",
            "0"
            if incident.losses.nothing_lost
            else f"up to {format_count(incident.losses.possibly_acknowledged)}"
            if incident.losses.possibly_acknowledged
            else unknown_text,
            "proved" if incident.losses.nothing_lost else "transactions; see below",
        ),
        _Tile("Statements held", unknown_text if impact is None else format_count(impact.held), "waited at a proxy"),
        _Tile("Statements failed", unknown_text if failed is None else format_count(failed), "refused or interrupted"),
    ]


def _render_causes(incident: Incident) -> list[str]:
    lines = []
    for cause in incident.causes:
        title, *details = render_finding(cause)
        lines += [f"- **{title}**", *(f"  - {text.strip()}" for text in details)]
    return lines or ["The event log shows no possible cause."]


def _build_lost_rows(lost_reports: Sequence[LostTransactionReport]) -> tuple[list[_LostRow], int]:
    """Return the first `MAX_LISTED` transactions, and the number of the others."""
    lost = ((report.member.node, t) for report in remove_duplicates(lost_reports) for t in report.client_transactions)
    rows = [
        _LostRow(node, t.xid, t.committed_at, _format_changes(t.relations), t.client_response.description)
        for node, t in islice(lost, MAX_LISTED)
    ]
    return rows, sum(1 for _ in lost)


def _format_changes(relations: Mapping[str, TupleCounts]) -> str:
    return ", ".join(f"{name}: {_format_tuple_counts(tuples)}" for name, tuples in relations.items())


def _format_tuple_counts(tuples: TupleCounts) -> str:
    counts = (("inserted", tuples.inserted), ("updated", tuples.updated), ("deleted", tuples.deleted))
    return " ".join(f"{count} {word}" for word, count in counts if count)


def _render_lost_table(lost_reports: Sequence[LostTransactionReport]) -> list[str]:
    lost, more = _build_lost_rows(lost_reports)
    if not lost:
        return []
    rows = [(row.node, str(row.xid), row.committed_at, row.changes, row.response) for row in lost]
    header = ("node", "xid", "committed (UTC)", "changes", "response to the client")
    left_out = ("", f"{more} more are not shown: `holdfast incident lost show` lists them all.") if more else ()
    return ["", *_render_table(header, rows), *left_out]


def _render_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return [_render_row(header), _render_row(["---"] * len(header)), *(_render_row(row) for row in rows)]


def _render_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |"
