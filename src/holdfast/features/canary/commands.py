"""``holdfast config canary``."""

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, json_option, print_json


@click.group()
def canary() -> None:
    """Clean up after `config set --canary` and `restart --rolling --canary`."""


@canary.command()
@click.option("--dry-run", is_flag=True, help="Only show whether a canary was interrupted.")
@cluster_options
@json_option
def abort(dry_run: bool, as_json: bool) -> None:
    """Complete the rollback of a canary whose command was killed, and remove its record."""
    from holdfast.features.canary.operations import abort_canary

    title = run_with_cluster(lambda cluster: abort_canary(cluster, StepPrinter(quiet=as_json), dry_run=dry_run))
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, "aborted": title})
    else:
        echo("no canary is unfinished" if title is None else f"{'would abort' if dry_run else 'aborted'} {title}")
