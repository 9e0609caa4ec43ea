"""``holdfast demo``."""

from __future__ import annotations

from pathlib import Path

import click

from holdfast.cli.drill_options import DrillArguments, drill_options, run_on_temporary_cluster
from holdfast.cli.exit_status import EXIT_FAILED, run_async


@click.command()
@drill_options
@click.option("--nodes", type=int, default=3, show_default=True, help="Number of nodes, 3 to 9.")
@click.option("--keep", is_flag=True, help="Leave the cluster running afterwards.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="New or empty directory for the cluster.  [default: a temporary one]",
)
@click.pass_context
def demo(ctx: click.Context, drill_args: DrillArguments, nodes: int, keep: bool, directory: Path | None) -> None:
    """Demonstrate a failover under load on a temporary cluster.

    Create a cluster, run the primary-crash drill on it, and verify that no acknowledged write was lost. Only the report
    is left behind.
    """
    passed = run_async(run_on_temporary_cluster(drill_args, nodes=nodes, keep=keep, directory=directory))
    ctx.exit(0 if passed else EXIT_FAILED)
