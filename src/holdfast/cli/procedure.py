"""``holdfast cluster procedure``, and the output that the commands of all procedures share."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from holdfast.api.procedure.rules import LEFT_BY_FORGETTING, describe_status
from holdfast.api.procedure.types import PlannedStep, ProcedureKind
from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient


@click.group()
def procedure() -> None:
    """List or forget unfinished migrations, major upgrades, canaries, rolling restarts and runs of `apply`."""


@procedure.command("list")
@cluster_options
@json_option
def list_unfinished(as_json: bool) -> None:
    """List the unfinished procedures by kind and name, with the commands that continue or abort them."""
    from holdfast.api.procedure.runner import list_procedures

    statuses = run_with_cluster(list_procedures)
    if as_json:
        print_json({"procedures": [asdict(status) for status in statuses]})
        return
    for status in statuses:
        arguments = f"{status.kind} {status.name}".rstrip()
        echo(f"{arguments}: {expand_commands(describe_status(status))}")
    if not statuses:
        echo("no procedure is unfinished")


@procedure.command()
@click.argument("kind", type=click.Choice([kind.value for kind in ProcedureKind]))
@click.argument("name", default="")
@click.option("--force", is_flag=True, help="Forget an upgrade even if the choice between its clusters is not final.")
@click.option("--dry-run", is_flag=True, help="Show what would remain, and keep the record.")
@cluster_options
@json_option
def forget(kind: str, name: str, force: bool, dry_run: bool, as_json: bool) -> None:
    """Remove the record of a procedure that can be neither continued nor aborted.

    Nothing is undone, and no database is contacted. NAME is a migration's database, or in-place for such an upgrade.
    """
    from holdfast.api.procedure.runner import forget_procedure
    from holdfast.api.requests import require_operator_right

    async def work(cluster: ClusterClient) -> None:
        await require_operator_right(cluster)
        progress = StepPrinter(quiet=as_json)
        await forget_procedure(cluster, ProcedureKind(kind), name, progress, force=force, dry_run=dry_run)

    run_with_cluster(work)
    notice = LEFT_BY_FORGETTING[ProcedureKind(kind)]
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, "kind": kind, "name": name, "notice": notice})
    else:
        echo(f"The {kind} {'would be' if dry_run else 'is'} forgotten. {expand_commands(notice)}")


def print_plan(steps: Sequence[PlannedStep], as_json: bool, **fields: object) -> None:
    """Print the result of ``--dry-run``. ``fields`` are added to the JSON document."""
    if as_json:
        print_json({"ok": True, "dry_run": True, "steps": [asdict(step) for step in steps], **fields})
        return
    for number, step in enumerate(steps, 1):
        note = " (done)" if step.is_done else " (cannot be undone)" if step.is_irreversible else ""
        echo(f"{number}. {step.description}{note}")
