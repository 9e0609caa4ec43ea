"""The tablespace directories that a server needs in order to start."""

import os
import re
from pathlib import Path

import structlog

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.catalog_files import may_hold_data, read_version_directory_name
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.mounts import require_mounted
from holdfast.postgres.programs import run_executable
from holdfast.postgres.volumes import build_creation_error, read_tablespace_links
from holdfast.postgres.wal.control_file import build_waldump_arguments, read_control
from holdfast.postgres.wal.timelines import format_segment_name, list_timelines
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.file_status import find_paths
from holdfast.system.files import sync_directory
from holdfast.system.threads import run_in_thread

log = structlog.get_logger(__name__)

_CREATE_RECORD = re.compile(r'rmgr: Tablespace [^"]*desc: CREATE \d+ "(/.*)"')


def list_missing_tablespaces(layout: InstanceLayout, major: int) -> list[Path]:
    """Return the locations of the existing tablespaces that lack this version's directory. Raises OSError."""
    locations = read_tablespace_links(layout.data_dir).values()
    return [location for location in locations if not find_paths(location, f"PG_{major}_*", skip_denied=True)]


def format_missing_hint(node: str, major: int) -> str:
    """Return the remedies for a result of `list_missing_tablespaces`."""
    return (
        f"Mount its volume. If the files are lost, run `holdfast node reinit {node}`. If it held only "
        f"temporary files, create its subdirectory PG_{major}_* with the same name and owner as on the other nodes."
    )


async def require_tablespaces(layout: InstanceLayout, node: str, major: int) -> None:
    """Raise `HostEnvironmentError` if the files of a stopped server's tablespace are missing. Raises OSError.

    PostgreSQL would start, confirm commits and accept a promotion without them. The directory of a tablespace that had
    only temporary files is created again; recovery restores any relation that was added since the last checkpoint.
    """
    for directory in await run_in_thread(_list_disposable_directories, layout, node, major):
        try:
            await create_location(layout, directory)
        except HostEnvironmentError as error:  # PostgreSQL then puts temporary files into the default tablespace
            log.warning("tablespace.not_recreated", reason=str(error))


def _list_disposable_directories(layout: InstanceLayout, node: str, major: int) -> list[Path]:
    missing = list_missing_tablespaces(layout, major)
    for oid, location in read_tablespace_links(layout.data_dir).items():
        if location in missing and may_hold_data(layout.data_dir, major, int(oid)):
            raise HostEnvironmentError(
                f'tablespace directory "{location}" is missing or empty. {format_missing_hint(node, major)}'
            )
    require_mounted(layout, missing)  # a later mount would hide what the server writes there
    return [location / read_version_directory_name(layout.data_dir, major) for location in missing]


async def read_new_location(installation: Installation, layout: InstanceLayout, lsn: Lsn) -> Path | None:
    """Return the directory of the CREATE TABLESPACE at ``lsn``, if the WAL has one there that recovery would replay.

    Raises `PostgresError`, `HostEnvironmentError` and OSError.
    """
    control = await read_control(installation, layout.data_dir, layout.owner)
    if lsn < control.redo:
        return None
    segment_bytes = control.segment_bytes
    for timeline in reversed((1, *await run_in_thread(list_timelines, layout.wal_dir))):
        end = Lsn(lsn - lsn % segment_bytes + segment_bytes)
        if await run_in_thread(os.path.exists, layout.wal_dir / format_segment_name(timeline, end, segment_bytes)):
            end = Lsn(end + segment_bytes)  # the record may continue there
        records: list[str] = []
        arguments = build_waldump_arguments(layout.wal_dir, timeline, lsn, end, segment_bytes)
        if await run_in_thread(os.path.exists, layout.wal_dir / format_segment_name(timeline, lsn, segment_bytes)):
            await run_waldump(installation, layout.owner, ["--limit=1", *arguments], records.append)
        if match := _CREATE_RECORD.match("".join(records)):
            return Path(match[1])
    return None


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
