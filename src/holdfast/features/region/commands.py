"""``holdfast region``."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_client_settings, run_with_cluster
from holdfast.cli.drain import drain_options
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.local_clusters import load_local_clusters
from holdfast.cli.output import (
    StepPrinter,
    cluster_options,
    echo,
    expand_commands,
    json_option,
    local_option,
    print_json,
)
from holdfast.features.region.timeouts import RegionCommandTimeouts

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.features.region.types import RegionResult

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


def _change_options(command: Callable[..., None]) -> Callable[..., None]:
    dry_run = click.option("--dry-run", is_flag=True, help="Show the steps, or why the request would be refused.")
    return dry_run(cluster_options(json_option(command)))


def _run(operation: Callable[..., Awaitable[RegionResult]], as_json: bool, dry_run: bool, **options: Any) -> None:
    progress = StepPrinter(err=as_json)
    result = run_with_cluster(lambda cluster: operation(cluster, progress, dry_run=dry_run, **options))
    if as_json:
        common = {"message": result.message, "warnings": result.warnings, "steps": result.steps}
        print_json({"ok": True, "dry_run": dry_run, **common, **result.fields})
        return
    for warning in result.warnings:
        echo(expand_commands(f"WARNING: {warning}"), err=True)
    echo(expand_commands("\n  ".join((result.message, *result.steps))))


@click.group()
def region() -> None:
    """Manage a standby cluster in another region. After an interruption, run the same command again."""


@region.command()
@click.option("--standby", type=_FILE, help="Configuration file of the new region; see `holdfast init --standby-of`.")
@local_option("--name", help="Name of the region to create for a local cluster.  [default: dr]")
@_change_options
def add(**options: Any) -> None:
    """Give the selected cluster a standby region, and wait until its nodes stream."""
    _run(_add, **options)


async def _add(
    home: ClusterClient, progress: StepPrinter, *, standby: Path | None, dry_run: bool, name: str | None = None
) -> RegionResult:
    from holdfast.api.client import ClusterClient
    from holdfast.features.region.operations import add_region

    if standby is None:
        local_clusters = load_local_clusters()
        async with local_clusters.create_standby_region(home, name) as local:
            result = await add_region(home, local, progress, dry_run=True)
            if dry_run:
                return result
            local_clusters.keep(local)  # from now on, the primary region may refer to it
            progress(f"{local.name} runs in {local.location}")
            return await add_region(home, local, progress)
    if name is not None:
        raise click.UsageError("The file of --standby has the new region's name: omit --name.")
    client = ClusterClient(read_client_settings(standby, "--standby"))
    try:
        return await add_region(home, client, progress, dry_run=dry_run)
    finally:
        await client.close()


@region.command()
@cluster_options
@json_option
@click.pass_context
def status(ctx: click.Context, as_json: bool) -> None:
    """Show the role, nodes and lag of both regions, and the next step. Exit with status 1 if there is one."""
    from holdfast.features.region.operations import read_regions
    from holdfast.features.region.rules import describe_regions, format_regions

    document = describe_regions(*run_with_cluster(read_regions))
    if as_json:
        print_json(document)
    else:
        echo(format_regions(document))
    ctx.exit(0 if document["healthy"] else EXIT_FAILED)


@region.command()
@click.option("--to", "target", help="Region to promote; makes a repetition safe.  [default: the standby region]")
@click.option("--force", is_flag=True, help="Switch over even if the rows of unlogged tables are lost.")
@click.option("--lose-slots", is_flag=True, help="Lose the logical slots, which do not move to the other region.")
@drain_options
@_change_options
def switchover(**options: Any) -> None:
    """Move the primary to the standby region without losing a commit. The proxies hold the clients meanwhile."""
    from holdfast.features.region.operations import switch_regions

    _run(switch_regions, **options)


@region.command()
@click.option("--fencing-command", help="Shell command that keeps the other region off or cut off from its clients.")
@click.option(
    "--fencing-timeout",
    "fencing_timeout_s",
    type=click.IntRange(min=1),
    metavar="SECONDS",
    show_default=True,
    default=RegionCommandTimeouts.fencing_timeout_s,
    help="Time after which that command counts as failed.",
)
@click.option("--force", is_flag=True, help="Promote even if the other region has a primary or cannot be fenced.")
@click.option("--skip-archive", is_flag=True, help="Lose the commits that are only in the other region's archive.")
@_change_options
def promote(**options: Any) -> None:
    """Promote the selected standby region after the loss of the other one. Commits that it lacks are lost.

    The other region must confirm that its primary has stopped. If it cannot, give --fencing-command or --force.
    """
    from holdfast.features.region.operations import promote_region

    _run(promote_region, **options)


@region.command()
@_change_options
def rejoin(**options: Any) -> None:
    """Make the selected fenced or diverged region the standby, after saving its lost transactions."""
    from holdfast.features.region.operations import rejoin_region

    _run(rejoin_region, **options)


@region.command()
@_change_options
@click.option("--force", is_flag=True, help="Remove a region that does not respond.")
def remove(**options: Any) -> None:
    """End the pairing. The primary region continues alone; the other region's data is kept."""
    from holdfast.features.region.operations import remove_region

    _run(remove_region, **options)
