"""``holdfast demo``."""

from pathlib import Path

import click

from holdfast.cli.exit_status import EXIT_FAILED, run_async
from holdfast_lab.cli.drill_options import (
    SHOP,
    DrillArguments,
    drill_options,
    import_shop_catalogue,
    run_on_temporary_cluster,
    run_standalone,
)


@click.command()
@click.argument("application", type=click.Choice((SHOP,)), required=False, metavar=f"[{SHOP}]")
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
def demo(
    ctx: click.Context,
    application: str | None,
    drill_args: DrillArguments,
    nodes: int,
    keep: bool,
    directory: Path | None,
) -> None:
    """Demonstrate a failover under load on a temporary cluster.

    Create a cluster, run the primary-crash drill on it, and verify that no acknowledged write was lost. Only the report
    is left behind.

    With `shop`, run the example shop through an incident at the peak hour instead.
    """
    if application == SHOP:
        if drill_args.hard or keep or directory is not None or nodes != 3:
            raise click.UsageError("the shop builds its own servers: omit --nodes, --keep, --dir and --hard.")
        ctx.exit(run_standalone(import_shop_catalogue().DEMO, drill_args))
    passed = run_async(run_on_temporary_cluster(drill_args, nodes=nodes, keep=keep, directory=directory, brief=True))
    ctx.exit(0 if passed else EXIT_FAILED)
