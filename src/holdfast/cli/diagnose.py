"""``holdfast check now``."""

from __future__ import annotations

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json


@click.command()
@cluster_options
@json_option
@click.pass_context
def diagnose(ctx: click.Context, as_json: bool) -> None:
    """Name the cause of an outage, high latency, rising lag, or a shortage of disk space, memory or connections.

    Every node is sampled for about a second. Exit with status 1 if there is a problem, or if a component could not be
    examined.
    """
    from holdfast.health.response import operations

    diagnosis = run_with_cluster(operations.diagnose)
    if as_json:
        print_json(diagnosis.to_dict())
    else:
        for problem in diagnosis.problems:
            place = f" on {problem.node}" if problem.node else ""
            echo(expand_commands(f"{problem.incident}{place} ({problem.cause}): {problem.message}"))
            echo(f"  automatic action: {problem.action or 'none'}")
            echo(expand_commands(f"  hint: {problem.hint}"))
            echo(f"  runbook: docs/runbooks/{problem.incident}.md")
        for line in diagnosis.unchecked:
            echo(expand_commands(f"NOT CHECKED {line}"))
        if not diagnosis.problems:
            echo("no problem was found in the other components" if diagnosis.unchecked else "no problem was found")
    ctx.exit(EXIT_FAILED if diagnosis.problems or diagnosis.unchecked else 0)
