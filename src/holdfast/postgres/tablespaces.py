"""The tablespace directories that a server needs in order to start."""

from __future__ import annotations

import os
from pathlib import Path

from holdfast.model.errors import HostEnvironmentError
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.mounts import require_mounted
from holdfast.postgres.programs import run_executable
from holdfast.postgres.volumes import build_creation_error, read_tablespace_links
from holdfast.system.files import sync_directory
from holdfast.system.threads import run_in_thread


def list_missing_tablespaces(layout: InstanceLayout, major: int) -> list[Path]:
    """Return the locations of the existing tablespaces that lack this version's directory. Raises OSError."""
    locations = read_tablespace_links(layout.data_dir).values()
    return [location for location in locations if not any(location.glob(f"PG_{major}_*"))]


def format_missing_hint(node: str, major: int) -> str:
    """Return the remedies for a result of `list_missing_tablespaces`."""
    return (
        f"Mount its volume. If the files are lost, run `holdfast node reinit {node}`. If it held only "
        f"temporary files, create its subdirectory PG_{major}_* with the same name and owner as on the other nodes."
    )


def require_tablespaces(layout: InstanceLayout, node: str, major: int) -> None:
    """Raise `HostEnvironmentError` if the files of a tablespace are missing.

    PostgreSQL would start, confirm commits and accept a promotion without them.
    """
    if missing := list_missing_tablespaces(layout, major):
        raise HostEnvironmentError(
            f'tablespace directory "{missing[0]}" is missing or empty. {format_missing_hint(node, major)}'
        )


async def create_location(layout: InstanceLayout, location: Path) -> bool:
    """Create the directory for a new tablespace; return False if it exists. Raises `HostEnvironmentError`, OSError."""
    if await run_in_thread(os.path.isdir, location):
        return False
    await run_in_thread(require_mounted, layout, [location])
    # The path comes from a database user, so an agent that runs as root must not use its own privileges.
    result = await run_executable(["/bin/mkdir", "-p", "-m", "700", "--", str(location)], layout.owner)
    if result.status != 0:
        raise build_creation_error(layout, location, result.last_error.rpartition(": ")[2])
    await run_in_thread(sync_directory, location.parent)
    return True
