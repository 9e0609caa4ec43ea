"""``holdfast index``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import ProgressBars, cluster_options, echo, expand_commands, json_option, print_json
from holdfast.model.formatting import pluralize

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.tuning.advisor.build_rules import IndexBuildProgress
    from holdfast.tuning.advisor.operations import IndexSuggestion


@click.group()
def index() -> None:
    """List and build the indexes suggested for slow statements.

    The primary's agent cancels statements that exceed the `statement_timeout_ms` of their class. If it cancels the same
    statement repeatedly, it runs EXPLAIN and suggests an index that would avoid a sequential scan.
    """


@index.command("list")
@cluster_options
@json_option
def list_indexes(as_json: bool) -> None:
    """List suggested indexes, newest first, and invalid indexes left by failed builds."""
    from holdfast.tuning.advisor.operations import read_indexes

    report = run_with_cluster(read_indexes)
    if as_json:
        suggestions = [
            {**asdict(suggested), "cost_ratio": round(suggested.index.cost_ratio, 1)}
            for suggested in report.suggestions
        ]
        invalid = [{"database": db, **asdict(item)} for db, items in report.invalid_indexes.items() for item in items]
        print_json({"suggestions": suggestions, "invalid_indexes": invalid})
        return
    for suggestion in report.suggestions:
        echo("\n".join(_format_suggestion(suggestion)))
    for database, invalid_indexes in report.invalid_indexes.items():
        for invalid_index in invalid_indexes:
            text = f"{database}.{invalid_index} is an invalid index from a failed build, and slows down writes"
            echo(expand_commands(f"{text}: `holdfast index drop-invalid`"))
    if not report.suggestions and not report.invalid_indexes:
        echo("no index suggestions")


@index.command("build")
@click.argument("statement", metavar="ID")
@cluster_options
@json_option
def build(statement: str, as_json: bool) -> None:
    """Build the index suggested for a statement, without blocking reads or writes.

    Ctrl-C cancels the build and drops the partial index. The build is also canceled if another session waits for an
    exclusive lock on the table (ALTER TABLE, for example), because all writers would queue behind that session.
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

    name, duration_ms = run_with_cluster(built)
    if as_json:
        print_json({"name": name, "duration_ms": duration_ms})
    else:
        echo(f"built {name} in {duration_ms / 1000:.1f} s")


@index.command("drop-invalid")
@cluster_options
@json_option
def drop_invalid(as_json: bool) -> None:
    """Drop invalid indexes left by failed builds. Indexes that Holdfast did not create are kept."""
    from holdfast.tuning.advisor.operations import drop_invalid_indexes

    dropped = run_with_cluster(drop_invalid_indexes)
    if as_json:
        print_json({"dropped": dropped})
    else:
        echo("\n".join(f"dropped {name}" for name in dropped) or "no invalid indexes to drop")


def _format_suggestion(suggestion: IndexSuggestion) -> Iterator[str]:
    proposal = suggestion.index
    since = datetime.fromtimestamp(suggestion.at_ms / 1000).astimezone()
    yield f"{suggestion.id}  {suggestion.status.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {suggestion.statement}"
    basis = "confirmed by the planner" if proposal.is_verified else "unverified estimate: hypopg is not installed"
    indent, cancels = " " * 14, pluralize(suggestion.cancel_count, "time")
    yield f"{indent}{proposal.database}: {proposal.display_name}, {proposal.cost_ratio:.0f} times cheaper ({basis})"
    yield f"{indent}canceled {cancels}; estimated index size {proposal.size_bytes / 1024**2:.0f} MB"
