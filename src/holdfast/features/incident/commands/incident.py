"""``holdfast incident``."""

import re
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.layout import format_table
from holdfast.cli.output import (
    cluster_options,
    echo,
    expand_commands,
    format_finding,
    format_timestamp,
    json_option,
    print_json,
)
from holdfast.core.model.formatting import fold_statement, format_duration
from holdfast.features.incident.commands.lost import print_clients
from holdfast.features.incident.commands.playbook import render_steps

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.failover_history import HistoryEntry
    from holdfast.core.model.findings import Finding
    from holdfast.features.incident.analysis import Incident
    from holdfast.features.incident.operations import IncidentLog
    from holdfast.features.incident.slo_impact import ServiceObjectives

_UNITS_MS = {"ms": 1, "s": 1000, "min": 60_000}
_MAX_BRIEF_CAUSES = 2
_MAX_BRIEF_LENGTH = 110
"""Limits with which the summary of an incident fits a terminal of 80 columns and 24 lines."""

number_argument = click.argument("number", type=int, required=False)


def _parse_duration_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(ms|s|min)", value)
    if match is None:
        raise click.BadParameter(f"{value!r} is not a duration with a unit, such as 500ms, 2s or 1.5min.", ctx, param)
    return round(float(match[1]) * _UNITS_MS[match[2]])


_rto_option = click.option(
    "--rto",
    "rto_ms",
    metavar="TIME",
    callback=_parse_duration_ms,
    help="Recovery time objective, such as 2s.",
)
_rpo_option = click.option(
    "--rpo",
    "rpo_ms",
    metavar="TIME",
    callback=_parse_duration_ms,
    help="Recovery point objective, such as 0s.",
)
_availability_option = click.option(
    "--availability",
    type=click.FloatRange(0, 100, max_open=True),
    help="Availability objective in percent, such as 99.95.",
)


def objectives_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add options that override the policy's service objectives."""
    return _rto_option(_rpo_option(_availability_option(command)))


@click.group()
def incident() -> None:
    """Examine past failovers and switchovers, the event log, captures and lost transactions."""


@incident.command("list")
@cluster_options
@json_option
def list_incidents(as_json: bool) -> None:
    """List the failovers and switchovers in the event log, oldest first.

    An incident's number is the epoch that ended it. The third column is the outage, marked with ~ if it is an estimate.
    The event log keeps the newest 10,000 events.
    """
    incident_log = _read_incidents()
    if as_json:
        print_json([_summarize_incident(i) for i in incident_log.incidents])
        return
    if not incident_log.incidents:
        echo("No failover or switchover has been recorded.")
    for selected in incident_log.incidents:
        outage = "-" if selected.outage_ms is None else format_duration(selected.outage_ms)
        if selected.outage is not None and selected.outage.basis != "commits":
            outage = f"~{outage}"
        started = format_timestamp(selected.history.began_at_ms)
        echo(f"{selected.number:>5}  {started}  {outage:>9}  {selected.summary[0]}")
    _warn_if_dcs_unavailable(incident_log)


@incident.command("show")
@number_argument
@objectives_options
@click.option("--details", is_flag=True, help="Add the steps, timing, evidence, changes, recommendations and timeline.")
@click.option("--follow", is_flag=True, help="Show only the steps, and refresh them until they finish.")
@cluster_options
@json_option
def show(
    number: int | None,
    rto_ms: int | None,
    rpo_ms: int | None,
    availability: float | None,
    details: bool,
    follow: bool,
    as_json: bool,
) -> None:
    """Show the summary and the probable causes of an incident.

    NUMBER defaults to the latest incident. The steps are F (failover), A (pools shed), I (isolate), L (load shed), O
    (offline snapshot), V (verify data), E (ease traffic back) and R (report). Each is shown with its
    state and evidence.
    """
    if follow:
        if as_json:
            raise click.UsageError("--follow cannot be combined with --json.")
        run_with_cluster(lambda cluster: _follow(cluster, number))
        return
    log = _read_incidents()
    selected = log.get_incident(number)
    objectives = _resolve_objectives(log, rto_ms, rpo_ms, availability)
    if as_json:
        print_json({**_serialize_incident(selected, objectives), "source": "dcs" if log.from_dcs else "agents"})
        return
    _print_incident(selected, objectives, with_details=details)
    _warn_if_dcs_unavailable(log)


@incident.command("report")
@number_argument
@click.option(
    "--output",
    "outputs",
    multiple=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to write: Markdown if it ends in .md, otherwise HTML. May be given once for each format.",
)
@objectives_options
@cluster_options
@json_option
def report(
    number: int | None,
    outputs: tuple[Path, ...],
    rto_ms: int | None,
    rpo_ms: int | None,
    availability: float | None,
    as_json: bool,
) -> None:
    """Write an incident report as self-contained HTML or as Markdown.

    NUMBER defaults to the latest incident, and --output to incident-NUMBER.html.
    """
    from holdfast.features.incident.operations import read_report_sections
    from holdfast.features.incident.report import render_incident_html, render_incident_markdown
    from holdfast.system.html.page import write_report_file

    by_format = {"markdown" if path.suffix.lower() == ".md" else "html": path for path in outputs}
    if len(by_format) < len(outputs):
        raise click.UsageError("--output may be given only once for each format.")
    log = _read_incidents()
    selected = log.get_incident(number)
    objectives = _resolve_objectives(log, rto_ms, rpo_ms, availability)
    lost_reports = log.get_lost_reports(selected)
    sections = run_with_cluster(lambda cluster: read_report_sections(cluster, selected))
    written = {}
    for kind, path in (by_format or {"html": Path(f"incident-{selected.number}.html")}).items():
        render = render_incident_html if kind == "html" else render_incident_markdown
        write_report_file(path, render(selected, log.cluster, lost_reports, objectives, sections))
        written[kind] = str(path.absolute())
    run_with_cluster(lambda cluster: _record_report(cluster, selected.number, list(written.values())))
    if as_json:
        print_json({"incident": selected.number, **written})
        return
    for line in selected.summary:
        echo(line)
    for file in written.values():
        echo(f"The report is in {file}")


@incident.command("export")
@number_argument
@click.option("--everything", is_flag=True, help="Export the entire event log.")
@cluster_options
@json_option
def export(number: int | None, everything: bool, as_json: bool) -> None:
    """Print the events of an incident as JSON lines, or with --json as one array.

    NUMBER defaults to the latest incident.
    """
    log = _read_incidents()
    if everything and number is not None:
        raise click.UsageError("--everything cannot be combined with NUMBER.")
    events = log.events if everything else log.get_events(log.get_incident(number))
    if as_json:
        print_json([asdict(event) for event in events])
        return
    for event in events:
        click.echo(event.to_json())


async def _record_report(cluster: ClusterClient, number: int, files: list[str]) -> None:
    from holdfast.api.requests import record_audit_event

    await record_audit_event(cluster, "incident.reported", incident=number, files=[*files])


async def _follow(cluster: ClusterClient, number: int | None) -> None:
    """Redraw the steps after each event and every second. Do not wait for the report step."""
    from holdfast.cluster.event_stream import wait_for_events
    from holdfast.features.incident.operations import read_incident_log

    async for _ in wait_for_events(cluster, max_interval_s=1.0):
        incident_log = await read_incident_log(cluster)
        selected = incident_log.get_incident(number)
        click.clear()
        echo(f"Incident {selected.number}: {selected.summary[0]}\n")
        _print_steps(selected)
        if all(s.is_finished for s in selected.steps if s.step.letter != "R"):
            return


def _print_steps(selected: Incident) -> None:

    for line in render_steps(selected.steps, time.time() * 1000 - selected.history.began_at_ms):
        echo(expand_commands(f"  {line}"))


def _read_incidents() -> IncidentLog:
    from holdfast.features.incident.operations import read_incident_log

    return run_with_cluster(read_incident_log)


def _resolve_objectives(
    incident_log: IncidentLog, rto_ms: int | None, rpo_ms: int | None, availability_percent: float | None
) -> ServiceObjectives:
    configured = incident_log.objectives
    return replace(
        configured,
        rto_ms=configured.rto_ms if rto_ms is None else rto_ms,
        rpo_ms=configured.rpo_ms if rpo_ms is None else rpo_ms,
        availability_percent=configured.availability_percent if availability_percent is None else availability_percent,
    )


def _warn_if_dcs_unavailable(incident_log: IncidentLog) -> None:
    if not incident_log.from_dcs:
        echo("\nThe DCS is unavailable: showing only the recent events of responding agents.")


def _summarize_incident(selected: Incident) -> dict[str, object]:
    return {
        "number": selected.number,
        "switchover": selected.history.switchover,
        "began_at_ms": selected.history.began_at_ms,
        "old_primary": selected.history.old_primary,
        "new_primary": selected.history.new_primary,
        "outage_ms": selected.outage_ms,
        "outage": None if selected.outage is None else asdict(selected.outage),
        "nothing_lost": selected.losses.nothing_lost,
        "lost_proxies": [asdict(proxy) for proxy in selected.lost_proxies],
        "summary": selected.summary,
    }


def _serialize_incident(selected: Incident, objectives: ServiceObjectives) -> dict[str, object]:
    from holdfast.features.incident.analysis import compute_incident_slo_impact, describe_against_objectives

    slo_impact = asdict(compute_incident_slo_impact(objectives, selected))
    return {
        **_summarize_incident(selected),
        **asdict(selected),
        "causes": [cause.to_dict() for cause in selected.causes],
        "against_objectives": describe_against_objectives(objectives, selected),
        "slo_impact": slo_impact,
    }


def _print_incident(selected: Incident, objectives: ServiceObjectives, *, with_details: bool) -> None:
    from holdfast.features.incident.analysis import describe_against_objectives
    from holdfast.features.incident.playbook import StepState

    echo(f"Incident {selected.number}, {format_timestamp(selected.history.began_at_ms)}\n")
    for line in (*selected.summary, *describe_against_objectives(objectives, selected)):
        echo(f"  {line}")
    if selected.has_failure:
        _print_causes(selected.causes, with_details=with_details)
    if with_details:
        _print_details(selected, objectives)
        return
    omitted = [s.step.name for s in selected.steps if s.state is StepState.NOT_DONE and s.step.letter != "R"]
    if omitted:
        echo(f"\nSteps not done: {', '.join(omitted)}.")
    echo(expand_commands(f"\nFor more, add --details, or run `holdfast incident report {selected.number}`."))


def _print_causes(causes: Sequence[Finding], *, with_details: bool) -> None:
    echo("\nProbable causes")
    if not causes:
        echo("  The event log shows no probable cause.")
    elif with_details:
        echo("\n".join(format_finding(cause, "  ") for cause in causes), wrap=False)
    else:
        echo(format_finding(replace(causes[0], detail=""), "  "), wrap=False)
        for cause in causes[1:_MAX_BRIEF_CAUSES]:
            echo(f"  {cause.severity.name}: {fold_statement(cause.message, _MAX_BRIEF_LENGTH)} [{cause.code}]")
        if omitted := causes[_MAX_BRIEF_CAUSES:]:
            echo(f"  and {len(omitted)} more")


def _print_details(selected: Incident, objectives: ServiceObjectives) -> None:
    echo("\nSteps")
    _print_steps(selected)
    echo("\nTime by phase")
    for phase in selected.phases:
        echo(f"  {phase.name:8}  {format_duration(phase.ms):>9}  {phase.description}")
    _print_classes(selected, objectives)
    echo("\nRecent configuration changes")
    for change in selected.changes:
        author = f", by {change.author}" if change.author else ""
        echo(f"  {format_timestamp(change.at_ms)}  {change.category:10}  {change.description}{author}")
    if not selected.changes:
        echo("  None was recorded.")
    if selected.losses.doubts:
        echo("\nPossible data loss")
        for doubt in selected.losses.doubts:
            echo(f"  {doubt}")
    if selected.attribution.transactions:
        echo("\nClients whose transactions were interrupted")
        print_clients(selected.attribution)
    if selected.evidence:
        echo("\nEvidence")
        for text in selected.evidence:
            echo(f"  {text}")
    if selected.recommendations:
        echo("\nRecommendations")
        for recommendation in selected.recommendations:
            echo(
                f"  {recommendation.description}"
                + expand_commands(f": `{recommendation.command}`" if recommendation.command else "")
            )
    echo("\nTimeline")
    _print_timeline(selected.history.entries)


def _print_classes(selected: Incident, objectives: ServiceObjectives) -> None:
    from holdfast.features.incident.analysis import compute_incident_slo_impact
    from holdfast.features.incident.slo_impact import CLASS_TABLE_HEADER, build_class_rows

    class_impacts = () if selected.impact is None else selected.impact.classes
    if not class_impacts:
        return
    rows = [CLASS_TABLE_HEADER, *build_class_rows(class_impacts, compute_incident_slo_impact(objectives, selected))]
    echo("\nClient impact by class")
    echo("\n".join(format_table(rows, right=range(1, len(CLASS_TABLE_HEADER)), indent="  ")))


def _print_timeline(lines: Sequence[HistoryEntry]) -> None:
    """Print an incident's events, each with its rule and evidence."""
    source_width = max(len(line.source) for line in lines)
    for line in lines:
        echo(f"{_format_offset(line.offset_ms):>10}  {line.source:{source_width}}  {line.message}")
        for detail in _format_details(line):
            echo(f"{'':{source_width + 14}}{detail}")


def _format_details(line: HistoryEntry) -> list[str]:
    rule = [f"rule {line.rule}: {line.rule_description}"] if line.rule and line.rule_description else []
    return [*rule, *line.evidence]


def _format_offset(ms: int) -> str:
    return f"+{ms} ms" if ms < 10_000 else f"+{ms / 1000:.1f} s"
