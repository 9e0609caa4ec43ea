"""The hidden ``holdfast supervise``."""

import asyncio
from pathlib import Path

import click

from holdfast_lab.sandbox.supervisor import AlreadySupervisedError, Supervisor


@click.command(hidden=True)
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--tied", is_flag=True, help="Stop everything when standard input is closed.")
@click.option("--remove", is_flag=True, help="Remove the directory on exit, unless detached.")
def supervise(directory: Path, tied: bool, remove: bool) -> None:
    """Supervise the processes of a local cluster."""
    try:
        asyncio.run(Supervisor(directory / "run", tied=tied, remove=directory if remove else None).run())
    except AlreadySupervisedError:
        raise click.ClickException(f"another supervisor already runs the cluster in {directory}") from None
