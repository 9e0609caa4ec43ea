"""``holdfast traffic activity`` and ``holdfast traffic cancel``."""

import asyncio
import sys
import time
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.events import parse_time_ms
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.imports import suspend_garbage_collection
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.formatting import fold_statement

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.features.monitoring.activity.types import ActivityReport, CurrentSessions

_DEFAULT_PERIOD_MS = 900_000
_AROUND_MS = 300_000


@click.command()
@click.option(
    "--at", "at_ms", metavar="TIME", callback=parse_time_ms, help="Show the five minutes before and after this time."
)
@click.option(
    "--since", "since_ms", metavar="TIME", callback=parse_time_ms, help="Start.  [default: 15 minutes before the end]"
)
@click.option("--until", "until_ms", metavar="TIME", callback=parse_time_ms, help="End.  [default: now]")
@click.option("--node", help="Show only this node.")
@click.option("--full", is_flag=True, help="Do not shorten long statements.")
@cluster_options
@json_option
def activity(
    at_ms: float | None, since_ms: float | None, until_ms: float | None, node: str | None, full: bool, as_json: bool
) -> None:
    """Show the load by wait event, client and query, and who blocked whom, now or at a time in the last seven days.

    TIME is a time of day (03:10), a date and time (2026-11-30T03:10) or an age (10min, 2h, 1d). It is in UTC unless it
    has an offset (03:10+01:00). Without --at and --until, the current lock queues and oldest transactions follow.
    The exit status is 1 if a node does not answer or cannot store its history.
    """
    from holdfast.features.monitoring.activity.text import format_current, format_report

    if at_ms is not None:
        if since_ms is not None or until_ms is not None:
            raise click.UsageError("--at cannot be combined with --since or --until.")
        since_ms = at_ms - _AROUND_MS
        until_ms = at_ms + _AROUND_MS
    end_ms = time.time() * 1000 if until_ms is None else until_ms
    start_ms = end_ms - _DEFAULT_PERIOD_MS if since_ms is None else since_ms

    async def read(cluster: ClusterClient) -> tuple[ActivityReport, CurrentSessions | None]:
        from holdfast.features.monitoring.activity.operations import read_activity, read_current_sessions

        history = read_activity(cluster, int(start_ms / 1000), int(end_ms / 1000), node)
        if until_ms is not None:
            return await history, None
        return await asyncio.gather(history, read_current_sessions(cluster, node))

    with suspend_garbage_collection():
        report, current = run_with_cluster(read, is_view=True)
    if as_json:
        print_json({**asdict(report), "current": current and asdict(current)})
    else:
        fold = str if full else fold_statement
        echo(
            "\n".join([*format_report(report, fold), *(format_current(current, fold) if current else ())]),
            wrap=not full,
        )
        if current and (current.queues or current.oldest):
            echo(expand_commands("\nTo stop a session, run `holdfast traffic cancel SESSION`."))
            echo("SESSION is the whole ID, with its colons. Add --terminate if the session is idle or has written.")
    click.get_current_context().exit(EXIT_FAILED if report.problems or (current and current.problems) else 0)


@click.command()
@click.argument("session")
@click.option(
    "--terminate", is_flag=True, help="Close the connection. Required for a session that is idle or has written."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@cluster_options
@json_option
def cancel(session: str, terminate: bool, yes: bool, as_json: bool) -> None:
    """Cancel a session's statement, or terminate the session.

    SESSION is an ID from `holdfast traffic activity`, such as n1:4711:9f2c41d07a3e. It is valid only until the
    session's transaction ends. The request needs the operator right, and is recorded in the event log.
    """
    from holdfast.features.monitoring.activity.operations import stop_session
    from holdfast.features.monitoring.activity.types import StopRequest

    request = StopRequest(session, "terminate" if terminate else "cancel")
    if not yes:
        if as_json or not sys.stdin.isatty():
            raise click.UsageError("cannot ask for confirmation: use --yes.")
        echo(run_with_cluster(lambda cluster: stop_session(cluster, replace(request, dry_run=True))))
        question = "Terminate this session and roll back its transaction?" if terminate else "Cancel this statement?"
        click.confirm(question, abort=True)
    message = run_with_cluster(lambda cluster: stop_session(cluster, request))
    if as_json:
        print_json({"ok": True, "message": message})
    else:
        echo(message)
