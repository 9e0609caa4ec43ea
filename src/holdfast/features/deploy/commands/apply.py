"""``holdfast apply``."""

from dataclasses import asdict
from pathlib import Path

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json


@click.command()
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.option("--dry-run", is_flag=True, help="Check the file and print the differences, but change nothing.")
@click.option("--restart", is_flag=True, help="Run a rolling restart if one is pending.")
@click.option("--subscription-trigger", is_flag=True, help="Install the subscription trigger. FILE is then optional.")
@cluster_options
@json_option
def apply(file: Path | None, dry_run: bool, restart: bool, subscription_trigger: bool, as_json: bool) -> None:
    """Give the cluster the members, policy, parameters, HBA rules, roles, databases and extensions in FILE.

    FILE is TOML, or YAML or JSON by its suffix. It is checked as a whole before anything changes. A key that it omits
    keeps its value, and no role, database or extension is ever dropped. After an interruption, run the command again.
    """
    from holdfast.features.deploy.apply.operations import apply_declaration
    from holdfast.features.deploy.apply.parsing import load_declaration
    from holdfast.features.deploy.apply.types import Declaration

    if file is None and not subscription_trigger:
        raise click.UsageError("Missing argument 'FILE'.")
    declaration = Declaration.model_validate({}) if file is None else load_declaration(file)
    if subscription_trigger:
        declaration = declaration.model_copy(update={"subscription_trigger": True})
    progress = StepPrinter(quiet=as_json)
    try:
        report = run_with_cluster(
            lambda cluster: apply_declaration(cluster, declaration, progress, dry_run=dry_run, restart=restart)
        )
    except KeyboardInterrupt as interrupt:
        interrupt.add_note("the agents finish a step that has begun; run the same command again to continue")
        raise
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, **asdict(report)})
        return
    for change in report.changes:
        echo(str(change))
    for difference in report.kept:
        echo(f"kept {difference}")
    if report.ignored:
        echo(f"not compared or applied, because they belong to `holdfast init --file`: {', '.join(report.ignored)}")
    for warning in report.warnings:
        echo(expand_commands(f"WARNING: {warning}"))
    if report.restarted:
        echo(f"restarted {', '.join(report.restarted)}")
    for node, names in report.pending_restart.items():
        echo(f"{node}: pending restart: {', '.join(names)}")
    if report.pending_restart and not restart:
        echo(expand_commands("To restart, add --restart, or run `holdfast restart --rolling --pending`."))
    if not report.changes and not report.restarted:
        echo("nothing to change")
    else:
        echo("dry run: nothing was changed" if dry_run else f"applied {file or 'the subscription trigger'}")
