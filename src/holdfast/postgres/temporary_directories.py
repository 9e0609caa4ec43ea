"""What a killed agent leaves beside a data directory: copies that are half made, or replaced, as large as that one."""

from __future__ import annotations

from pathlib import Path

import psutil

from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.volumes import discard_staging, list_work_directories


def remove_stale_staging(layout: InstanceLayout) -> None:
    """Remove them, and end who still writes there, or into the data directory: somebody is about to make a new one."""
    _kill_programs_in(layout.agent_dir)
    discard_staging(layout)


def remove_stale_staging_if_present(layout: InstanceLayout) -> None:
    """The same if there are any, beside a server that was just started: then nobody needs them."""
    if any(path.exists() for path in list_work_directories(layout)):
        remove_stale_staging(layout)


def _kill_programs_in(directory: Path) -> None:
    """End the initdb or pg_basebackup that a killed agent left behind."""
    killed = []
    for process in psutil.process_iter():
        try:
            if process.cwd() == str(directory) and process.name().startswith(("initdb", "pg_", "postgres")):
                process.kill()
                killed.append(process)
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            continue
    psutil.wait_procs(killed, timeout=5)
