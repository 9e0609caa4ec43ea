"""``holdfast check index``."""

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.core.model.formatting import pluralize

if TYPE_CHECKING:
    from holdfast.features.monitoring.advisor.operations import IndexSuggestion


@click.group()
def index() -> None:
    """List the indexes suggested for slow statements, and write migrations for them.

    If a statement causes sustained load, or repeatedly exceeds the `statement_timeout_ms` of its class, the primary's
    agent runs EXPLAIN and suggests an index that would avoid a sequential scan.
    """


@index.command("list")
@cluster_options
@json_option
def list_indexes(as_json: bool) -> None:
    """List suggested indexes, newest first."""
    from holdfast.features.monitoring.advisor.operations import read_indexes

    suggestions = run_with_cluster(read_indexes)
    if as_json:
        items = [{**asdict(item), "cost_ratio": round(item.index.cost_ratio, 1)} for item in suggestions]
        print_json({"suggestions": items})
        return
    for suggestion in suggestions:
        echo("\n".join(_format_suggestion(suggestion)))
    if not suggestions:
        echo("no index suggestions")


@index.command()
@click.argument("statement", metavar="ID")
@cluster_options
@json_option
def migration(statement: str, as_json: bool) -> None:
    """Print a migration that creates the index suggested for a statement.

    Save it with the application's other migrations, and apply it with `holdfast migrate run`.
    """
    from holdfast.features.monitoring.advisor.index_rules import build_migration
    from holdfast.features.monitoring.advisor.operations import find_missing_index

    proposal = run_with_cluster(lambda cluster: find_missing_index(cluster, statement))
    script = build_migration(proposal)
    if as_json:
        print_json({"database": proposal.database, "sql": script})
    else:
        click.echo(script, nl=False)


def _format_suggestion(suggestion: IndexSuggestion) -> Iterator[str]:
    proposal = suggestion.index
    since = datetime.fromtimestamp(suggestion.at_ms / 1000).astimezone()
    yield f"{suggestion.id}  {suggestion.status.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {suggestion.statement}"
    basis = "confirmed by the planner" if proposal.is_verified else "unverified estimate: hypopg is not installed"
    indent = " " * 14
    cancels = pluralize(suggestion.cancel_count, "time")
    reason = f"canceled {cancels}" if suggestion.cancel_count else "caused sustained load"
    yield f"{indent}{proposal.database}: {proposal.display_name}, {proposal.cost_ratio:.0f} times cheaper ({basis})"
    yield f"{indent}{reason}; estimated index size {proposal.size_bytes / 1024**2:.0f} MB"
