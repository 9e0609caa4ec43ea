"""``holdfast index``: indexes that would spare statements their worst work, built when somebody says so."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.output import ProgressBars, directory_option, echo, expand_commands, json_option, print_json
from holdfast.model.formatting import pluralize

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.tuning.advisor.build_rules import IndexBuildProgress
    from holdfast.tuning.advisor.operations import IndexSuggestion


@click.group()
def index() -> None:
    """List and build indexes that stopped statements miss, and remove what is left of a build.

    The agent of the primary stops what runs for longer than its class may (`statement_timeout_ms`). What it has to stop
    again it makes a plan of, without running it, and names the index that would spare it the reading of a whole table.
    """


@index.command("list")
@directory_option
@json_option
def list_indexes(directory: Path, as_json: bool) -> None:
    """Show the suggested indexes, the newest first, and what is left of builds that did not end."""
    from holdfast.tuning.advisor.operations import read_indexes

    report = run_with_cluster(directory, read_indexes)
    if as_json:
        suggestions = [
            {**asdict(suggested), "gain": round(suggested.index.cost_ratio, 1)} for suggested in report.suggestions
        ]
        invalid = [
            {"database": database, **asdict(item)}
            for database, items in report.invalid_indexes.items()
            for item in items
        ]
        print_json({"suggestions": suggestions, "invalid_indexes": invalid})
        return
    for suggestion in report.suggestions:
        echo("\n".join(_format_suggestion(suggestion)))
    for database, invalid_indexes in report.invalid_indexes.items():
        for invalid_index in invalid_indexes:
            text = f"{database}.{invalid_index} is left of a build that did not end, and slows writes down"
            echo(expand_commands(f"{text}: `holdfast index drop-invalid`"))
    if not report.suggestions and not report.invalid_indexes:
        echo("no statement that was stopped is known to miss an index")


@index.command("build")
@click.argument("statement", metavar="ID")
@directory_option
@json_option
def build(statement: str, directory: Path, as_json: bool) -> None:
    """Build the index that was suggested for a statement, while everybody goes on reading and writing.

    Ctrl-C ends it and removes what there is of it. It gives up by itself if somebody wants the table for himself
    (ALTER TABLE, say), behind whom all writers would queue.
    """
    from holdfast.tuning.advisor.operations import build_index

    bars = ProgressBars(hidden=as_json)

    def tell(progress: IndexBuildProgress) -> None:
        bars.show(progress.phase, progress.done, progress.total)

    async def built(cluster: ClusterClient) -> tuple[str, int]:
        try:
            return await build_index(cluster, statement, tell)
        finally:
            bars.finish()

    name, duration_ms = run_with_cluster(directory, built)
    if as_json:
        print_json({"name": name, "duration_ms": duration_ms})
    else:
        echo(f"{name} is built, in {duration_ms / 1000:.1f} s")


@index.command("drop-invalid")
@directory_option
@json_option
def drop_invalid(directory: Path, as_json: bool) -> None:
    """Remove what is left of builds that did not end; indexes that others began are left alone."""
    from holdfast.tuning.advisor.operations import drop_invalid_indexes

    dropped = run_with_cluster(directory, drop_invalid_indexes)
    if as_json:
        print_json({"dropped": dropped})
    else:
        echo("\n".join(f"{name} is removed" for name in dropped) or "nothing is left of any build")


def _format_suggestion(suggestion: IndexSuggestion) -> Iterator[str]:
    proposal = suggestion.index
    since = datetime.fromtimestamp(suggestion.at_ms / 1000).astimezone()
    yield f"{suggestion.id}  {suggestion.status.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {suggestion.statement}"
    basis = (
        "as the planner says" if proposal.is_verified else "estimated, not verified: the extension hypopg is not there"
    )
    yield f"              {proposal.database}: {proposal.display_name}, {proposal.cost_ratio:.0f} times cheaper ({basis})"
    yield f"              stopped {pluralize(suggestion.cancel_count, 'time')}; it takes about {proposal.size_bytes / 1024**2:.0f} MB"
