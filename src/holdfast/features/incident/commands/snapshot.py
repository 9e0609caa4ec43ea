"""``holdfast run btrfs-snapshot``."""

import os
from pathlib import Path

import click

from holdfast.cli.output import echo, json_option, print_json
from holdfast.core.model.errors import HostEnvironmentError


@click.command()
@click.argument("data_dir", envvar="HOLDFAST_DATA_DIR", type=click.Path(path_type=Path))
@click.option("--epoch", envvar="HOLDFAST_EPOCH", type=click.IntRange(0), default=0, hidden=True)
@click.option("--dry-run", is_flag=True, help="Only check the file system and the layout.")
@json_option
def btrfs_snapshot(data_dir: Path, epoch: int, dry_run: bool, as_json: bool) -> None:
    """Take a read-only btrfs snapshot of DATA_DIR.

    This is a command for capture.snapshot_command, to which the agent passes DATA_DIR. Run it as the agent's user.
    """
    from holdfast.postgres.snapshots import create_snapshot
    from holdfast.system.account import refuse_root

    try:
        if "HOLDFAST_DATA_DIR" not in os.environ:  # an agent may itself run as root
            refuse_root(data_dir)
        path = create_snapshot(data_dir, epoch, dry_run=dry_run)
    except OSError as error:
        raise HostEnvironmentError(f"could not take a snapshot of {data_dir}: {error}") from error
    if as_json:
        print_json({"data_dir": str(path), "dry_run": dry_run})
    else:
        echo(f"{'would create' if dry_run else 'created'} {path}", wrap=False)
