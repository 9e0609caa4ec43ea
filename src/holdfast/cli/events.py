"""``holdfast incident events``."""

import re
import time
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.core.model.quoting import escape_for_terminal

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.event_filter import EventFilter
    from holdfast.core.model.event import Event

_UNITS_S = {"s": 1, "min": 60, "h": 3600, "d": 86_400}


def parse_time_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
    """Parse an age, a time of day in the last 24 hours or an ISO 8601 time (UTC by default) into Unix milliseconds."""
    if value is None:
        return None
    if (ago := re.fullmatch(r"(\d+)\s*(s|min|h|d)", value)) is not None:
        return (time.time() - int(ago[1]) * _UNITS_S[ago[2]]) * 1000
    clock = re.fullmatch(r"(\d\d?)(:.+)", value)
    try:
        parsed = datetime.fromisoformat(f"2000-01-01T{clock[1]:0>2}{clock[2]}" if clock else value)
    except ValueError:
        expected = "a time such as 10min (ago), 03:10 or 2026-11-30T12:00"
        raise click.BadParameter(f"{value!r} is not {expected}.", ctx, param) from None
    at_s = (parsed if parsed.tzinfo is not None else parsed.replace(tzinfo=UTC)).timestamp()
    if clock:
        at_s += (time.time() - at_s) // _UNITS_S["d"] * _UNITS_S["d"]
    return at_s * 1000


@click.command("events")
@click.option(
    "--since", "since_ms", metavar="TIME", callback=parse_time_ms, help="Start: an age (2h), 03:10 (UTC) or a date."
)
@click.option("--until", "until_ms", metavar="TIME", callback=parse_time_ms, help="End time, in the same format.")
@click.option(
    "--kind", "kinds", metavar="PATTERN", multiple=True, help="Event kind, such as epoch.opened or 'capture.*'."
)
@click.option("--source", "sources", metavar="PATTERN", multiple=True, help="Event source, such as n1 or 'proxy *'.")
@click.option("--audit", is_flag=True, help="Only operator actions, with user and address.")
@click.option("--last", metavar="N", type=click.IntRange(1), help="Only the newest N events.")
@click.option("--follow", is_flag=True, help="Print new events until Ctrl-C; with --json, one per line.")
@cluster_options
@json_option
def show_events(
    since_ms: float | None,
    until_ms: float | None,
    kinds: tuple[str, ...],
    sources: tuple[str, ...],
    audit: bool,
    last: int | None,
    follow: bool,
    as_json: bool,
) -> None:
    """Print the event log, or with --audit, who did what.

    Events from all hosts are in causal order, even if their clocks differ. The log keeps the newest 10,000 events.
    While the DCS is unavailable, the responding agents' recent events are shown instead.
    """
    from holdfast.cluster.event_filter import EventFilter, filter_events

    event_filter = EventFilter(since_ms, until_ms, kinds, sources, audit)
    if follow:
        run_with_cluster(lambda cluster: _follow(cluster, event_filter, last, as_json))
        return
    from holdfast.api.events import read_events

    events, from_dcs = run_with_cluster(read_events)
    matching = filter_events(events, event_filter, last)
    if as_json:
        print_json([asdict(event) for event in matching])
        return
    for event in matching:
        echo(_format_line(event))
    if not matching:
        echo("No matching events.")
    if not from_dcs:
        echo("\nThe DCS is unavailable: showing only the recent events of responding agents.")


async def _follow(cluster: ClusterClient, event_filter: EventFilter, last: int | None, as_json: bool) -> None:
    from holdfast.cluster.event_filter import filter_events
    from holdfast.cluster.event_stream import follow_events

    first = True
    async for events in follow_events(cluster):
        for event in filter_events(events, event_filter, last if first else None):
            click.echo(event.to_json() if as_json else escape_for_terminal(_format_line(event)))
        first = False


def _format_line(event: Event) -> str:
    from holdfast.cluster.failover_history import format_event

    at = datetime.fromtimestamp(event.time_ms / 1000, UTC)
    rule = f"  [{event.rule}]" if event.rule else ""
    return f"{at:%Y-%m-%d %H:%M:%S}.{at.microsecond // 1000:03}  {event.source:8}  {event.kind:18}  " + (
        f"{format_event(event)}{rule}"
    )
