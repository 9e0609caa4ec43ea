"""``holdfast status``."""

import json
from collections.abc import Iterator, Mapping
from datetime import datetime
from itertools import cycle
from typing import TYPE_CHECKING

import click

from holdfast.api.procedure.rules import describe_status
from holdfast.api.procedure.types import ProcedureState
from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.health_text import format_counts
from holdfast.cli.imports import suspend_garbage_collection
from holdfast.cli.layout import format_table, get_width, wrap_text
from holdfast.cli.output import cluster_options, expand_commands, format_finding, json_option, print_json
from holdfast.core.model.findings import Severity
from holdfast.core.model.health_report import HealthReport, Story
from holdfast.core.model.quoting import escape_for_terminal
from holdfast.core.model.region_health import RegionRole
from holdfast.system import schedule

if TYPE_CHECKING:
    from rich.console import RenderableType

    from holdfast.api.client import ClusterClient
    from holdfast.cluster.status import ClusterStatus, NodeStatus, StatusFormatter


@click.command()
@cluster_options
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option("--verbose", is_flag=True, help="Also show the votes, the addresses and the connection strings.")
@json_option
@click.pass_context
def status(ctx: click.Context, watch: bool, verbose: bool, as_json: bool) -> None:
    """Show what has failed, the nodes and the fault tolerance. Exit with status 1 if the cluster is unhealthy."""
    if watch:
        run_with_cluster(lambda cluster: _watch(cluster, as_json, verbose), is_view=True)
    with suspend_garbage_collection():
        snapshot, report = run_with_cluster(_collect, is_view=True)
        _show(snapshot, report, as_json, verbose)
    ctx.exit(0 if report.healthy else EXIT_FAILED)


async def _collect(cluster: ClusterClient) -> tuple[ClusterStatus, HealthReport]:
    from holdfast.cluster.health import read_health

    return await read_health(cluster)


async def _watch(cluster: ClusterClient, as_json: bool, verbose: bool) -> None:
    from rich.console import Console
    from rich.live import Live

    interval_s = cluster.timeouts.local_watch_interval_ms / 1000
    console = Console()
    if as_json or not console.is_terminal:
        while True:
            _show(*await _collect(cluster), as_json, verbose)
            await schedule.delay(interval_s)
            await cluster.discover()
    with Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(_render_status(*await _collect(cluster), verbose), refresh=True)
            await schedule.delay(interval_s)
            await cluster.discover()


def _show(snapshot: ClusterStatus, report: HealthReport, as_json: bool, verbose: bool = False) -> None:
    if as_json:
        print_json(snapshot.to_dict() | report.to_dict())
        return
    from rich.console import Console

    Console(highlight=False).print(_render_status(snapshot, report, verbose), soft_wrap=True)


def _render_nodes(snapshot: ClusterStatus) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    rows = [("node", "role", "epoch", "position", "lag", "streaming", "in quorum", "agent", "port")]
    styles = ["bold"]
    for node in snapshot.nodes:
        is_primary = node.name == snapshot.primary
        in_quorum = None if snapshot.epoch is None else node.in_quorum
        cells = (
            node.name,
            _format_role(node),
            "-" if node.epoch is None else str(node.epoch),
            node.position or "-",
            "-" if node.lag_bytes is None else f"{node.lag_bytes:,} B",
            "" if is_primary else _ANSWERS[node.streaming],
            "leader" if is_primary else "relay" if node.name == snapshot.relay else _ANSWERS[in_quorum],
            "alive" if node.agent_alive else "no response",
            str(node.postgres_port or "-"),
        )
        rows.append(cells)
        style = "green" if is_primary else "" if node.streaming else "yellow"
        styles.append(style if node.agent_alive else "red")
    right = [rows[0].index(heading) for heading in ("epoch", "lag", "port")]
    return Group(*map(Text, format_table(rows, right=right), cycle(styles)))


def _fit_lines(*parts: RenderableType) -> RenderableType:
    """Wrap the strings and texts. Groups are already fitted."""
    from rich.console import Group
    from rich.text import Text

    width = get_width()
    texts = (Text(part) if isinstance(part, str) else part for part in parts)
    return Group(*(Text(wrap_text(t.plain, width), t.style) if isinstance(t, Text) else t for t in texts))


def _render_status(snapshot: ClusterStatus, report: HealthReport, verbose: bool = False) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    from holdfast.cluster.status import load_status_parts

    findings = Group(*(Text(format_finding(f), style=_STYLES.get(f.severity, "")) for f in report.findings))
    if report.is_creating:
        title = f"{snapshot.location}: being created"
        return _fit_lines(title, _render_nodes(snapshot), findings, "health      not ready yet")
    counts = f" ({format_counts(report.findings)})" if report.findings else ""
    parts = load_status_parts()
    notices = _collect_notices(snapshot, [line for part in parts for lines in part.notices for line in lines(snapshot)])
    notes = [line for part in parts for lines in part.health_notes for line in lines(report)]
    repeated = () if verbose else snapshot.unreachable_hosts
    blockers = [blocker for blocker in snapshot.blockers if snapshot.blocker_subjects.get(blocker) not in repeated]
    return _fit_lines(
        f"{snapshot.location}: {_format_state(snapshot)}",
        *_format_story(report.story),
        _render_nodes(snapshot),
        findings,
        *(Text(_escape(text), style=style) for text, style in notices),
        Text(f"health      ok{counts}") if report.healthy else Text(f"health      NOT OK{counts}", style="bold red"),
        *map(Text, _format_section("", notes)),
        *([] if snapshot.region is None else [Text(f"region      {snapshot.region}")]),
        f"durability  {snapshot.durability or '-'}",
        *([] if report.story else [f"tolerates   {snapshot.tolerates}"]),
        *_format_section("risks", [_escape(blocker) for blocker in blockers]),
        *map(Text, _format_section("hosts", [_escape(host) for host in snapshot.hosts if host.problems])),
        *map(Text, _format_section("zones", [_escape(zone) for zone in snapshot.zones])),
        *map(Text, _format_added_sections(snapshot, [part.sections for part in parts])),
        *map(Text, _format_policy(snapshot)),
        *_format_added_sections(snapshot, [part.late_sections for part in parts]),
        *_format_scheduled_switchover(snapshot),
        *(_render_details(snapshot) if verbose else [expand_commands(_DETAILS_HINT)]),
    )


def _format_story(story: Story | None) -> list[str]:
    if story is None:
        return []
    texts = {
        "failure": story.failure,
        "response": story.response,
        "data loss": story.data_loss,
        "tolerates": story.tolerance,
        "next step": story.next_step,
    }
    return [*(f"{heading:12}{_escape(text)}" for heading, text in texts.items() if text), ""]


def _render_details(snapshot: ClusterStatus) -> tuple[RenderableType, ...]:
    return (
        *_render_voters(snapshot),
        *(f"write       {proxy.write_address}    read  {proxy.read_address}" for proxy in snapshot.proxies),
        *([f"sidecars    {len(snapshot.sidecars)} running"] if snapshot.sidecars else []),
        *(snapshot.connection_strings.format_lines() if snapshot.connection_strings else ()),
        *_format_section("metrics", [f"{url}  {name}" for name, url in snapshot.metrics.items()]),
        *_format_section("console", list(snapshot.consoles)),
    )


def _escape(text: object) -> str:
    return escape_for_terminal(expand_commands(str(text)))


def _format_state(snapshot: ClusterStatus) -> str:
    if not snapshot.running:
        return "stopped"
    if (region := snapshot.region) is not None and region.role is not RegionRole.PRIMARY:
        return "FENCED region" if region.role is RegionRole.FENCED else f"standby region of {region.peer}"
    if snapshot.epoch is None:
        return "no cluster state" if snapshot.dcs_reachable else "state unknown: etcd does not respond"
    if snapshot.primary_lost is not None:
        return f"epoch {snapshot.epoch}, {snapshot.primary} has failed ({snapshot.primary_lost})"
    return f"epoch {snapshot.epoch}, {_PHASE_DESCRIPTIONS.get(snapshot.phase or '', snapshot.phase)}"


_DETAILS_HINT = "details     `holdfast status --verbose` adds votes and connection strings"
_STYLES = {Severity.ALARM: "bold red", Severity.ERROR: "bold red", Severity.WARNING: "yellow"}
_ANSWERS = {True: "yes", False: "no", None: "unknown"}
_PHASE_DESCRIPTIONS = {
    "electing": "electing: standbys stop streaming, and the one with the most WAL is chosen",
    "promoting": "promoting: the chosen standby is being promoted",
}


def _format_role(node: NodeStatus) -> str:
    """Return the node's role, or its last known role if its agent does not respond."""
    return node.role if node.agent_alive or node.role == "unknown" else f"was {node.role}"


def _collect_notices(snapshot: ClusterStatus, added: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the notices below the node table as (text, Rich style), with the most urgent last."""
    for node in snapshot.nodes:
        if node.progress:
            yield f"{node.name}: {node.progress}", ""
        if node.pending_restart:
            reasons = ", ".join(node.pending_restart)
            yield f"PENDING RESTART {node.name}: {reasons} (run `holdfast restart --rolling --pending`)", "yellow"
        if node.isolated:
            yield f"ISOLATED {node.name}: {node.isolated}", "yellow"
    yield from ((line, "") for line in added)
    for procedure in snapshot.procedures:
        yield describe_status(procedure), "" if procedure.state is ProcedureState.RUNNING else "yellow"
    if snapshot.running and not snapshot.supervised:
        yield f"the supervisor is not running: restart it with `holdfast up --dir {snapshot.location}`", "red"
    if snapshot.paused:
        yield "PAUSED: agents take no action until `holdfast resume`", "bold"
    for name in snapshot.unreadable_nodes:
        yield f"{name} is excluded from reads (undo with `holdfast config policy set {name}.readable=true`)", "yellow"
    if snapshot.wait_reason:
        yield f"BLOCKED: {snapshot.wait_reason}", "bold red"
    if _may_need_manual_failover(snapshot):
        yield "If the missing hosts cannot return, see `holdfast failover --dry-run`", "bold"


def _may_need_manual_failover(snapshot: ClusterStatus) -> bool:
    if not snapshot.running or all(node.agent_alive for node in snapshot.nodes):
        return False
    if not snapshot.dcs_reachable:
        return True
    return snapshot.epoch is not None and snapshot.wait_reason is not None


def _format_policy(snapshot: ClusterStatus) -> list[str]:
    """Format the non-default policy settings as arguments of ``policy set``."""
    changes = [f"{name}={_format_setting(value)}" for name, value in snapshot.policy_changes.items()]
    rest = expand_commands("otherwise the defaults (`holdfast config policy show`)")
    return _format_section("policy", [*changes, rest]) if snapshot.policy and changes else []


def _format_setting(value: object) -> str:
    return ",".join(value) if isinstance(value, list) else value if isinstance(value, str) else json.dumps(value)


def _format_section(heading: str, lines: list[str]) -> list[str]:
    return [f"{'' if number else heading:12}{line}" for number, line in enumerate(lines)]


def _format_added_sections(snapshot: ClusterStatus, tables: list[Mapping[str, StatusFormatter]]) -> Iterator[str]:
    for table in tables:
        for heading, format_lines in table.items():
            yield from _format_section(heading, list(format_lines(snapshot)))


def _format_scheduled_switchover(snapshot: ClusterStatus) -> list[str]:
    plan = snapshot.planned_switchover
    if plan is None:
        return []
    at = datetime.fromtimestamp(plan.at_ms / 1000).astimezone()
    return [f"planned     switchover to {plan.target or 'the most suitable standby'} at {at:%Y-%m-%d %H:%M:%S %Z}"]


def _render_voters(snapshot: ClusterStatus) -> list[RenderableType]:
    from rich.text import Text

    if not snapshot.voters:
        return []
    lost = sum(voter.would_fail_over for voter in snapshot.voters)
    count = f"{lost} of {len(snapshot.voters)} voters consider the primary failed; {snapshot.votes_needed} must agree"
    lines: list[RenderableType] = [f"voters      {count}"]
    for voter in snapshot.voters:
        style = "red" if voter.would_fail_over else "" if voter.health_status == "healthy" else "yellow"
        assessment = (
            f"sees {voter.subject_text} as {voter.health_status}"
            if voter.health_status is not None
            else "has no assessment"
        )
        lines.append(Text(f"            {voter.name}  {assessment}: {voter.evidence}", style=style))
    return lines
