"""The directories that hold one server's files: the data directory, a separate WAL directory and tablespaces.

Each may be a mount point and may contain the operator's files. A new copy is therefore staged on the same file system
and installed by renaming PostgreSQL's entries only. All functions block, and may raise OSError.
"""

import contextlib
import json
import os
import pwd
import re
import shlex
import shutil
import struct
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.layout import WORK_DIR, InstanceLayout, is_mount_point
from holdfast.postgres.mounts import record_mounts, require_mounted
from holdfast.postgres.shared_memory import find_orphaned_shared_memory, remove_shared_memory
from holdfast.system.file_status import find_paths, is_directory, is_regular_file, is_symlink, path_exists
from holdfast.system.files import make_directory, remove_durably, sync_directory, write_durably

LOST_AND_FOUND: Final = "lost+found"
CONFIGURATION_FILES: Final = frozenset({"postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"})
# PostgreSQL manual, "Database File Layout"
DATA_ENTRY: Final = re.compile(
    r"PG_VERSION|base|global|current_logfiles|postmaster\.(pid|opts)|(standby|recovery)\.signal|promote"
    r"|(backup_label|tablespace_map)(\.old)?|backup_manifest|holdfast\.(conf|incarnation)"
    r"|pg_(commit_ts|dynshmem|logical|multixact|notify|replslot|serial|snapshots|stat|stat_tmp|subtrans|tblspc"
    r"|twophase|wal|xact)"
)
WAL_ENTRY: Final = re.compile(
    r"[0-9A-F]{24}(\.partial|\.[0-9A-F]{8}\.backup)?|[0-9A-F]{8}\.history|archive_status|summaries|xlogtemp\.\d+"
    r"|RECOVERY(XLOG|HISTORY)"
)
_VOLUMES_FILE = "volumes.json"
_SEGMENT_HEADER = struct.Struct("=24xQ")
"""The system identifier in the first page of a WAL segment (XLogLongPageHeaderData)."""


@dataclass(frozen=True, slots=True)
class Volumes:
    """The WAL directory (None if ``pg_wal`` is a plain directory) and the tablespace locations by OID."""

    system_identifier: str | None
    wal: Path | None
    tablespaces: dict[str, Path]

    @property
    def paths(self) -> list[Path]:
        """All of these directories."""
        return [*dict.fromkeys(self.tablespaces.values()), *([self.wal] if self.wal else [])]

    def build_entry_patterns(self, major: int) -> dict[Path, re.Pattern[str]]:
        """Return, for each directory, the names that belong to a server of version ``major``."""
        return {path: WAL_ENTRY if path == self.wal else re.compile(rf"PG_{major}_\d+") for path in self.paths}


def find_volumes(layout: InstanceLayout) -> Volumes:
    """Return the directories that the data directory links to, or did before its links were lost."""
    identifier = layout.read_system_identifier()
    wal = None
    tablespaces = {}
    with contextlib.suppress(FileNotFoundError, ValueError):
        record = json.loads((layout.agent_dir / _VOLUMES_FILE).read_text())
        if identifier in (None, record["system_identifier"]):
            identifier = record["system_identifier"]
            wal = Path(record["wal"]) if record["wal"] else None
            tablespaces = {oid: Path(path) for oid, path in record["tablespaces"].items()}
    if is_symlink(layout.wal_dir) or is_mount_point(layout.wal_dir):
        wal = layout.wal_dir.resolve()
    elif path_exists(layout.wal_dir):
        wal = None
    # DROP TABLESPACE removes the version directory, and with it the claim to the location.
    tablespaces = {
        oid: path
        for oid, path in tablespaces.items()
        if find_paths(path, "PG_*", skip_denied=True) or not layout.is_complete()
    }
    return Volumes(identifier, wal, tablespaces | read_tablespace_links(layout.data_dir))


def record_volumes(layout: InstanceLayout, volumes: Volumes | None = None) -> None:
    """Record the directories outside the data directory, so that a clone finds them after it was lost."""
    volumes = volumes or find_volumes(layout)
    record = {"system_identifier": volumes.system_identifier, "wal": volumes.wal, "tablespaces": volumes.tablespaces}
    path = layout.agent_dir / _VOLUMES_FILE
    text = json.dumps(record, default=str, sort_keys=True)
    if not path_exists(path) or path.read_text() != text:
        write_durably(path, text, layout.owner)
    record_mounts(layout, volumes.paths)


def read_tablespace_links(data_dir: Path) -> dict[str, Path]:
    """Return the tablespace locations of any data directory, by OID."""
    return {link.name: link.resolve() for link in list_entries(data_dir / "pg_tblspc") if is_symlink(link)}


def list_entries(directory: Path) -> list[Path]:
    """Return the entries of a directory, which need not exist, except Holdfast's work directories."""
    try:
        return sorted(entry for entry in directory.iterdir() if not entry.name.startswith(WORK_DIR))
    except FileNotFoundError:
        return []


def is_empty(directory: Path) -> bool:
    """Return whether a directory is missing, or empty except for `lost+found`."""
    return all(entry.name == LOST_AND_FOUND for entry in list_entries(directory))


def is_data_directory(layout: InstanceLayout) -> bool:
    """Return whether the data directory is empty or has ever been a server's."""
    paths = (layout.agent_dir / _VOLUMES_FILE, layout.incomplete_marker, layout.data_dir / "PG_VERSION", layout.wal_dir)
    return is_empty(layout.data_dir) or any(map(os.path.lexists, paths))


def require_exclusive(layout: InstanceLayout, target: Volumes, owned: Collection[Path], major: int) -> None:
    """Raise `HostEnvironmentError` unless all PostgreSQL files in the `target` directories belong to this node."""
    for path, pattern in target.build_entry_patterns(major).items():
        entries = [entry for entry in list_entries(path) if pattern.fullmatch(entry.name)]
        if path == target.wal:
            is_foreign = any(_read_identifier(entry) not in (None, target.system_identifier) for entry in entries)
        else:
            is_foreign = bool(entries) and path not in owned
        if is_foreign or (entries and _is_used_by_another_server(layout, path, major)):
            raise build_directory_in_use_error(path)


def build_directory_in_use_error(path: Path) -> HostEnvironmentError:
    """Return the error for a directory that holds another server's files."""
    return HostEnvironmentError(
        f'directory "{path}" exists but is not empty, and its files may belong to another server. Each node needs its '
        "own WAL and tablespace directories. If no other server uses this one, empty it."
    )


def build_creation_error(layout: InstanceLayout, path: Path, reason: str | None) -> HostEnvironmentError:
    """Return the error for a WAL or tablespace directory that the server's user cannot create or write to."""
    uid = os.geteuid() if layout.owner is None else layout.owner.uid
    user = str(uid)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
    return HostEnvironmentError(
        f'could not set up directory "{path}" for a tablespace or WAL: {reason}. On this host, mount its volume if it '
        f"has one, and run as root: install -d -o {user} -m 700 {shlex.quote(str(path))}"
    )


def _read_identifier(segment: Path) -> str | None:
    if len(segment.name) != 24:
        return None
    with segment.open("rb") as stream:
        (identifier,) = _SEGMENT_HEADER.unpack(stream.read(_SEGMENT_HEADER.size).ljust(_SEGMENT_HEADER.size, b"\0"))
    return str(identifier) if identifier else None


def _is_used_by_another_server(layout: InstanceLayout, path: Path, major: int) -> bool:
    processes = psutil.process_iter(["name", "cwd"])
    running = {Path(p.info["cwd"]) for p in processes if p.info["cwd"] and p.info["name"] in ("postgres", "postmaster")}
    for data_dir in running - {layout.data_dir}:
        with contextlib.suppress(OSError):
            is_same_version = (data_dir / "PG_VERSION").read_text().strip() == str(major)
            if is_same_version and path in ((data_dir / "pg_wal").resolve(), *read_tablespace_links(data_dir).values()):
                return True
    return False


def get_staging_dir(directory: Path) -> Path:
    """Return where the new content of a WAL or tablespace directory is staged."""
    return directory / WORK_DIR / "staging"


def prepare_staging(layout: InstanceLayout, directories: Collection[Path] = ()) -> None:
    """Create empty work directories for the data directory and for ``directories``.

    Raises `HostEnvironmentError` if one of the latter is not mounted or not writable.
    """
    require_mounted(layout, directories)
    if is_mount_point(layout.data_dir):
        _create_work_directory(layout, layout.data_dir)
    for directory in directories:
        try:
            _create_work_directory(layout, directory)
        except PermissionError as error:
            raise build_creation_error(layout, directory, error.strerror) from error


def _create_work_directory(layout: InstanceLayout, directory: Path) -> None:
    make_directory(directory, layout.owner)
    if layout.owner is not None and is_empty(directory):  # a new file system belongs to root
        os.chown(directory, layout.owner.uid, layout.owner.gid)
    shutil.rmtree(directory / WORK_DIR, ignore_errors=True)
    make_directory(directory / WORK_DIR, layout.owner)


def list_work_directories(layout: InstanceLayout) -> list[Path]:
    """Return all directories in which staged or replaced files may be left."""
    directories = (layout.data_dir, *find_volumes(layout).paths)
    return [layout.staging_dir, layout.retired_dir, *(directory / WORK_DIR for directory in directories)]


def discard_staging(layout: InstanceLayout, directories: Iterable[Path] = ()) -> None:
    """Remove staged and replaced files, also those in ``directories``."""
    for path in (*list_work_directories(layout), *(directory / WORK_DIR for directory in directories)):
        shutil.rmtree(path, ignore_errors=True)


def discard_contents(layout: InstanceLayout, volumes: Volumes, major: int) -> None:
    """Delete PostgreSQL's files from a data directory that cannot be started, to make space for a copy."""
    for directory, pattern in {**volumes.build_entry_patterns(major), layout.data_dir: DATA_ENTRY}.items():
        for entry in list_entries(directory):
            if pattern.fullmatch(entry.name) and entry != volumes.wal:
                remove_entry(entry)


def remove_entry(path: Path) -> None:
    """Remove a file, link or directory tree if it exists."""
    if is_directory(path) and not is_symlink(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def install_staged(layout: InstanceLayout, volumes: Volumes, major: int, marker: bytes) -> None:
    """Replace the server's files with the staged ones. If interrupted, `incomplete_marker` remains with `marker`.

    If an old file cannot be moved, all of them are put back.
    """
    staging = layout.staging_dir
    for link in (staging / "pg_wal", *list_entries(staging / "pg_tblspc")):
        if is_symlink(link) and (target := link.readlink()).parent.name == WORK_DIR:
            link.unlink()
            if target.parents[1] != layout.wal_dir:
                link.symlink_to(target.parents[1])
            sync_directory(link.parent)
    make_directory(layout.data_dir, layout.owner)
    remove_shared_memory(find_orphaned_shared_memory(layout.data_dir))
    was_complete = layout.is_complete()
    write_durably(layout.incomplete_marker, marker, layout.owner)
    record_volumes(layout, volumes)
    retired: dict[Path, Path] = {}
    try:
        for entry, destination in _plan_retirement(layout, volumes, major).items():
            destination.parent.mkdir(mode=0o700, exist_ok=True)
            retired[entry] = entry.rename(destination)
    except OSError:
        for entry, destination in retired.items():
            destination.rename(entry)
            sync_directory(entry.parent)
        if was_complete:
            remove_durably(layout.incomplete_marker)
        raise
    for directory in volumes.paths:
        merge_missing(get_staging_dir(directory), directory)
    if layout.owner is not None:
        os.chown(layout.data_dir, layout.owner.uid, layout.owner.gid)
    shutil.copymode(staging, layout.data_dir)
    merge_missing(staging, layout.data_dir)
    remove_durably(layout.standby_record)
    remove_durably(layout.incomplete_marker)


def _plan_retirement(layout: InstanceLayout, volumes: Volumes, major: int) -> dict[Path, Path]:
    """Return the place to which each entry of the old server is moved."""
    moves = {}
    for directory, pattern in volumes.build_entry_patterns(major).items():
        for entry in list_entries(directory):
            if pattern.fullmatch(entry.name):
                moves[entry] = directory / WORK_DIR / "retired" / entry.name
    copied = {name for name in CONFIGURATION_FILES if path_exists(layout.staging_dir / name)}
    for entry in list_entries(layout.data_dir):
        if entry != volumes.wal and (DATA_ENTRY.fullmatch(entry.name) or entry.name in copied):
            moves[entry] = layout.retired_dir / entry.name
    return moves


def is_extension_data(directory: Path) -> bool:
    """Return whether the name begins with ``pg_``. Such a directory is taken to hold an extension's data."""
    return directory.name.startswith("pg_")


def merge_missing(source: Path, target: Path, *, overwrite: bool = False) -> None:
    """Move the entries that `target` lacks from `source`. Existing files, such as certificates, are kept."""
    for entry in list_entries(source):
        destination = target / entry.name
        if not os.path.lexists(destination) or (overwrite and is_regular_file(entry)):
            entry.rename(destination)
        elif is_directory(entry) and is_directory(destination) and not is_symlink(destination):
            with contextlib.suppress(OSError):  # the operator's directory may be read-only or a mount point
                merge_missing(entry, destination, overwrite=overwrite or is_extension_data(entry))
    sync_directory(target)
