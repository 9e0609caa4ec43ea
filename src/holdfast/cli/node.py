"""``holdfast node``."""

import click

from holdfast.cli.node_membership import MEMBERSHIP_COMMANDS
from holdfast.cli.restart import restart_one


@click.group()
def node() -> None:
    """Manage the nodes of a running cluster."""


for _command in MEMBERSHIP_COMMANDS:
    node.add_command(_command)
node.add_command(restart_one)
