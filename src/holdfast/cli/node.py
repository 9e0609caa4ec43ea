"""``holdfast node``."""

from __future__ import annotations

import click


@click.group()
def node() -> None:
    """Manage the nodes of a running cluster."""
