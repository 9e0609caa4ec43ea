"""``holdfast incident``: what happened, what clients met, what was lost, why, and what to change."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.lost import print_clients
from holdfast.cli.output import directory_option, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.dcs.hash_chain import ChainReport
    from holdfast.incident.analysis import Incident
    from holdfast.incident.operations import IncidentLog
    from holdfast.incident.slo_impact import ServiceObjectives

_UNITS_MS = {"ms": 1, "s": 1000, "min": 60_000}

number_argument = click.argument("number", type=int, required=False)


def _parse_duration_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """A time with its unit, in milliseconds."""
    if value is None:
        return None
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(ms|s|min)", value)
    if match is None:
        raise click.BadParameter(f"{value!r} is no time with a unit, such as 500ms, 2s or 1.5min.", ctx, param)
    return round(float(match[1]) * _UNITS_MS[match[2]])


_rto_option = click.option(
    "--rto",
    "rto_ms",
    metavar="TIME",
    callback=_parse_duration_ms,
    help="The longest stall that was promised, such as 2s.",
)
_rpo_option = click.option(
    "--rpo",
    "rpo_ms",
    metavar="TIME",
    callback=_parse_duration_ms,
    help="How far back what is lost may reach, such as 0s.",
)
_availability_option = click.option(
    "--availability",
    type=click.FloatRange(0, 100, max_open=True),
    help="The availability that was promised, in percent of 30 days, such as 99.95.",
)


def objectives_options(command: Callable[..., None]) -> Callable[..., None]:
    """What was promised; what is left out is as the policy says."""
    return _rto_option(_rpo_option(_availability_option(command)))


@click.group()
def incident() -> None:
    """Failovers and switchovers, told from the journal for those who were asleep."""


@incident.command("list")
@directory_option
@json_option
def list_incidents(directory: Path, as_json: bool) -> None:
    """List every change of the primary that the journal knows, oldest first.

    The number is the epoch that ended it. The journal keeps the newest 10,000 entries.
    """
    incident_log = _read_incidents(directory)
    if as_json:
        print_json([_summarize_incident(i) for i in incident_log.incidents])
        return
    if not incident_log.incidents:
        echo("Nobody has taken over from anybody yet.")
    for selected in incident_log.incidents:
        stall = "-" if selected.stall_ms is None else f"{selected.stall_ms} ms"
        echo(
            f"{selected.number:>5}  {_get_start_time(selected):%Y-%m-%d %H:%M:%S} UTC  {stall:>9}  {selected.summary[0]}"
        )
    _warn_if_dcs_unavailable(incident_log)


@incident.command("show")
@number_argument
@objectives_options
@click.option("--follow", is_flag=True, help="Draw only the steps, again with each change, until they are over.")
@directory_option
@json_option
def show(
    number: int | None,
    rto_ms: int | None,
    rpo_ms: int | None,
    availability: float | None,
    follow: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Tell one incident: five lines, its steps, where the time went, why, what to change, and what happened.

    Without NUMBER it is the last one. The steps are F failover, A pools shed, I isolate, L load shed, O offline
    snapshot, V verify parity, E ease traffic back, R retrospective: waiting, running, done with what it left as
    evidence, or not done and why.
    """
    if follow:
        if as_json:
            raise click.UsageError("--follow draws for people: leave --json out, and ask again.")
        run_with_cluster(directory, lambda cluster: _follow(cluster, number))
        return
    incident_log = _read_incidents(directory)
    selected, objectives = (
        incident_log.get_incident(number),
        _resolve_objectives(incident_log, rto_ms, rpo_ms, availability),
    )
    if as_json:
        print_json(
            {**_serialize_incident(selected, objectives), "source": "dcs" if incident_log.from_dcs else "agents"}
        )
        return
    _print_incident(selected, objectives)
    _warn_if_dcs_unavailable(incident_log)


@incident.command("report")
@number_argument
@click.option("--html", type=click.Path(dir_okay=False, path_type=Path), help="Write the page there.")
@click.option("--markdown", type=click.Path(dir_okay=False, path_type=Path), help="Write it as Markdown there.")
@objectives_options
@directory_option
@json_option
def report(
    number: int | None,
    html: Path | None,
    markdown: Path | None,
    rto_ms: int | None,
    rpo_ms: int | None,
    availability: float | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Write the retrospective of one incident: a page that opens without a network, or Markdown.

    Without NUMBER it is of the last one; without --html and --markdown the page goes to incident-NUMBER.html.
    """
    from holdfast.incident.report import render_incident_html, render_incident_markdown
    from holdfast.report.page import write_report_file

    incident_log = _read_incidents(directory)
    selected, objectives = (
        incident_log.get_incident(number),
        _resolve_objectives(incident_log, rto_ms, rpo_ms, availability),
    )
    lost_reports = incident_log.get_lost_reports(selected)
    if html is None and markdown is None:
        html = Path(f"incident-{selected.number}.html")
    if html is not None:
        write_report_file(html, render_incident_html(selected, incident_log.cluster, lost_reports, objectives))
    if markdown is not None:
        write_report_file(markdown, render_incident_markdown(selected, incident_log.cluster, lost_reports, objectives))
    written = {
        kind: str(path.absolute()) for kind, path in (("html", html), ("markdown", markdown)) if path is not None
    }
    run_with_cluster(directory, lambda cluster: _record_report(cluster, selected.number, list(written.values())))
    if as_json:
        print_json({"incident": selected.number, **written})
        return
    for line in selected.summary:
        echo(line)
    for path in written.values():
        echo(f"The report is in {path}")


@incident.command("export")
@number_argument
@click.option("--everything", is_flag=True, help="The whole journal instead of one incident's part of it.")
@directory_option
@json_option
def export(number: int | None, everything: bool, directory: Path, as_json: bool) -> None:
    """Print the journal's entries of one incident, each as a line of JSON; with --json as one list.

    Without NUMBER they are those of the last one. `holdfast incident verify --file` checks what was written.
    """
    incident_log = _read_incidents(directory)
    if everything and number is not None:
        raise click.UsageError("--everything is the whole journal: leave the number out.")
    events = (
        incident_log.events if everything else incident_log.get_contiguous_events(incident_log.get_incident(number))
    )
    if as_json:
        print_json([asdict(event) for event in events])
        return
    for event in events:
        click.echo(event.to_json())


@incident.command("verify")
@click.option(
    "--file",
    "path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="An exported file, instead of the journal in the store.",
)
@directory_option
@json_option
@click.pass_context
def verify(ctx: click.Context, path: Path | None, directory: Path, as_json: bool) -> None:
    """Check that nobody changed, removed or put in entries of the journal, by the chain of each of its writers.

    What is in the store is also held against what its writers remember. Of a file only what lies between its first
    and last entries can be checked. Exit status 1 if a chain is broken.
    """
    from holdfast.incident.event_export import verify_cluster, verify_file

    verification = verify_file(path) if path is not None else run_with_cluster(directory, verify_cluster)
    if as_json:
        print_json({"intact": verification.intact, **asdict(verification)})
    else:
        for chain in verification.chains:
            _print_chain(chain)
        for name in verification.unreadable:
            echo(f"cannot be read: {name}")
    ctx.exit(0 if verification.intact else EXIT_FAILED)


def _print_chain(chain: ChainReport) -> None:
    span = "none of its entries" if chain.first is None else f"entries {chain.first} to {chain.last}"
    older = f", and {chain.unlinked} without a link" if chain.unlinked else ""
    echo(f"{chain.source}: {span}{older}: {'intact' if chain.is_intact else 'BROKEN'}")
    for chain_break in chain.breaks:
        range_text = (
            f"entry {chain_break.first_number}"
            if chain_break.first_number == chain_break.last_number
            else f"entries {chain_break.first_number} to {chain_break.last_number}"
        )
        event_text = (
            ""
            if chain_break.event is None
            else f" ({chain_break.event.kind}, {_format_timestamp(chain_break.event.time_ms)})"
        )
        echo(f"  {chain_break.kind.value}: {range_text}{event_text} {chain_break.message}")


async def _record_report(cluster: ClusterClient, number: int, files: list[str]) -> None:
    from holdfast.api.requests import record_audit_event

    await record_audit_event(cluster, "incident.reported", incident=number, files=[*files])


async def _follow(cluster: ClusterClient, number: int | None) -> None:
    """Draw the steps whenever the journal grows, and each second while one runs; a report may be written later."""
    from holdfast.incident.event_export import wait_for_events
    from holdfast.incident.operations import read_incident_log

    async for _ in wait_for_events(cluster, max_interval_s=1.0):
        incident_log = await read_incident_log(cluster)
        selected = incident_log.get_incident(number)
        click.clear()
        echo(f"Incident {selected.number}: {selected.summary[0]}\n")
        _print_steps(selected)
        if all(s.is_finished for s in selected.steps if s.step.letter != "R"):
            return


def _print_steps(selected: Incident) -> None:
    from holdfast.cli.playbook import render_steps

    for line in render_steps(selected.steps, time.time() * 1000 - selected.history.began_at_ms):
        echo(expand_commands(f"  {line}"))


def _read_incidents(directory: Path) -> IncidentLog:
    from holdfast.incident.operations import read_incident_log

    return run_with_cluster(directory, read_incident_log)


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
        echo("\nThe store does not answer: this is what the agents that answer remember.")


def _get_start_time(selected: Incident) -> datetime:
    return datetime.fromtimestamp(selected.history.began_at_ms / 1000, UTC)


def _format_timestamp(at_ms: float) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _summarize_incident(selected: Incident) -> dict[str, object]:
    return {
        "number": selected.number,
        "switchover": selected.history.switchover,
        "began_at_ms": selected.history.began_at_ms,
        "old": selected.history.old_primary,
        "new": selected.history.new_primary,
        "stall_ms": selected.stall_ms,
        "nothing_lost": selected.losses.nothing_lost,
        "summary": selected.summary,
    }


def _serialize_incident(selected: Incident, objectives: ServiceObjectives) -> dict[str, object]:
    from holdfast.incident.analysis import compute_incident_slo_impact, describe_against_objectives

    cost = asdict(compute_incident_slo_impact(objectives, selected))
    return {
        **_summarize_incident(selected),
        **asdict(selected),
        "against_objectives": describe_against_objectives(objectives, selected),
        "cost": cost,
    }


def _print_incident(selected: Incident, objectives: ServiceObjectives) -> None:
    from holdfast.cli.rules import print_timeline
    from holdfast.incident.analysis import describe_against_objectives
    from holdfast.model.formatting import format_duration

    echo(f"Incident {selected.number}, {_get_start_time(selected):%Y-%m-%d %H:%M:%S} UTC\n")
    for line in (*selected.summary, *describe_against_objectives(objectives, selected)):
        echo(f"  {line}")
    echo("\nHow far it is")
    _print_steps(selected)
    echo("\nWhere the time went")
    for phase in selected.phases:
        echo(f"  {phase.name:8}  {format_duration(phase.ms):>9}  {phase.description}")
    _print_classes(selected, objectives)
    echo("\nWhy it may have happened")
    for cause in selected.causes:
        echo(f"  {cause.description}")
        for text in cause.evidence:
            echo(f"      {text}")
        if cause.hint:
            echo(f"      look at {cause.hint}")
    if not selected.causes:
        echo("  The journal tells of nothing that would explain it.")
    if selected.losses.doubts:
        echo("\nWhat is in doubt")
        for doubt in selected.losses.doubts:
            echo(f"  {doubt}")
    if selected.attribution.transactions:
        echo("\nWhose transactions the lost server took with it")
        print_clients(selected.attribution)
    if selected.evidence:
        echo("\nWhat was taken as evidence")
        for text in selected.evidence:
            echo(f"  {text}")
    if selected.recommendations:
        echo("\nWhat would make the next time better")
        for recommendation in selected.recommendations:
            echo(
                f"  {recommendation.description}"
                + expand_commands(f": `{recommendation.command}`" if recommendation.command else "")
            )
    echo("\nWhat happened")
    print_timeline(selected.history.entries)


def _print_classes(selected: Incident, objectives: ServiceObjectives) -> None:
    from holdfast.incident.analysis import compute_incident_slo_impact
    from holdfast.incident.slo_impact import CLASS_TABLE_HEADER, build_class_rows

    class_impacts = () if selected.impact is None else selected.impact.classes
    if not class_impacts:
        return
    rows = [CLASS_TABLE_HEADER, *build_class_rows(class_impacts, compute_incident_slo_impact(objectives, selected))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    echo("\nWhat clients met, by class")
    for first, *rest in rows:
        cells = (f"{cell:>{width}}" for cell, width in zip(rest, widths[1:], strict=True))
        echo(f"  {first:{widths[0]}}  {'  '.join(cells)}")
