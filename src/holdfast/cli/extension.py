"""The entry points through which the distribution pg-holdfast-lab extends the command line."""

from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING

from holdfast.core.features import CommandTable

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

INSTALL_HINT = "Use `./holdfast` in a clone of the repository, or see `holdfast manual admin/installation#the-lab`"


@cache
def find_entry_points() -> Mapping[str, EntryPoint]:
    """Return the installed entry points by name, without loading them.

    ``commands`` is a `CommandTable`, and ``local_clusters`` a subclass of `LocalClusters`.
    """
    from importlib.metadata import entry_points  # slow, and the daemons do not need it

    return {entry.name: entry for entry in entry_points(group="holdfast.cli")}


def load_added_commands() -> CommandTable:
    """Return the lab's commands, or an empty table if it is not installed."""
    entry = find_entry_points().get("commands")
    return CommandTable({}, {}) if entry is None else entry.load()


def has_local_clusters() -> bool:
    return "local_clusters" in find_entry_points()
