"""``holdfast check``."""

import click

from holdfast.cli.check_consistency import consistency
from holdfast.cli.check_failover import failover


@click.group(commands=[consistency, failover])
def check() -> None:
    """Check failover readiness or the consistency of standbys."""
