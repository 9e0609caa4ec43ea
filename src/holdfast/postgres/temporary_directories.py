"""Cleanup of the staged and replaced data directories that a killed agent leaves behind."""

from pathlib import Path

import psutil

from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.volumes import discard_staging, list_work_directories
from holdfast.system.file_status import path_exists

_PROGRAMS = ("initdb", "pg_", "postgres", "pgbackrest")


def remove_stale_staging(layout: InstanceLayout) -> None:
    """Kill any initdb, pg_basebackup or pgBackRest that is still writing, and remove the directories."""
    if any(path_exists(path) for path in list_work_directories(layout)):
        kill_programs_in(layout.agent_dir)
        discard_staging(layout)


def kill_programs_in(directory: Path) -> None:
    """Kill the programs of PostgreSQL and pgBackRest whose working directory is ``directory``."""
    killed = []
    for process in psutil.process_iter():
        try:
            if process.cwd() == str(directory) and process.name().startswith(_PROGRAMS):
                process.kill()
                killed.append(process)
        except psutil.NoSuchProcess, psutil.AccessDenied:
            continue
    psutil.wait_procs(killed, timeout=5)
