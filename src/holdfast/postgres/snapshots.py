"""Read-only btrfs snapshots of a data directory, which need no privileges. All functions block.

Clients may be waiting for the command that imports this module, so it has few imports.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.file_status import find_paths, is_symlink, path_exists

RETENTION_COUNT: Final = 3
_INCIDENT_DURATION: Final = timedelta(days=1)
_PARTIAL: Final = ".partial"
"""Suffix of a snapshot that is being created or removed."""
_NAME: Final = re.compile(r"\d{8}T\d{6}\.\d{3}Z-epoch-\d+(\.partial)?")
_SERVER_ENTRY: Final = re.compile(r"base|global|pg_(?!log$)\w+")
_SUBVOLUME_INODE: Final = 256
"""See btrfs-subvolume(8), "Inode numbers"."""
_AMPLE_BYTES: Final = 2 * 1024**3
"""Well above the free space at which the first response restricts writes by default."""


def get_snapshots_dir(data_dir: Path) -> Path:
    """Return a directory that no rewind, clone or upgrade replaces, and that no backup includes."""
    return Path(f"{data_dir.resolve()}.snapshots")


def list_snapshots(data_dir: Path) -> list[Path]:
    """Return the snapshots, oldest first, except those that the operator has renamed. Raises `OSError`."""
    return [path for path in find_paths(get_snapshots_dir(data_dir), "*") if _NAME.fullmatch(path.name)]


def compute_min_free_bytes(total_bytes: int) -> int:
    """Return the space that copies for diagnosis must leave on a volume."""
    return min(total_bytes // 4, _AMPLE_BYTES)


def is_short_of_space(free_bytes: int, total_bytes: int) -> bool:
    return free_bytes < max(total_bytes // 10, compute_min_free_bytes(total_bytes))


def select_expired(snapshots: Sequence[Path], free_bytes: int, total_bytes: int, now: datetime) -> dict[Path, str]:
    """Return those of `list_snapshots` that are to be removed, each with the reason."""
    if is_short_of_space(free_bytes, total_bytes):
        return dict.fromkeys(snapshots, "the volume is short of space")
    complete = [path for path in snapshots if path.suffix != _PARTIAL]
    # The command may still be creating the last one.
    expired = {path: "it is incomplete" for path in snapshots[:-1] if path not in complete}
    # A server that crashes repeatedly would within seconds displace the only snapshot that precedes every recovery.
    since = f"{now - _INCIDENT_DURATION:%Y%m%dT%H%M%S}"
    older = complete[: 1 - RETENTION_COUNT]
    if older:
        older.remove(next((path for path in older if path.name >= since), older[-1]))
    return expired | dict.fromkeys(older, f"only {RETENTION_COUNT} are kept")


def require_self_contained(data_dir: Path, *, lists_tables: bool = True) -> None:
    """Raise `HostEnvironmentError` if a link, a mount or a nested subvolume leads to files of the server.

    A snapshot would lack those files, and a server on its copy would follow the links. Also raises `OSError`.
    Without ``lists_tables``, it omits the files of the databases, of which there can be millions.
    """
    data_dir = data_dir.resolve()
    device = data_dir.stat().st_dev
    mount_points = {mount.mountpoint for mount in psutil.disk_partitions(all=True)}
    pending = [entry for entry in os.scandir(data_dir) if _SERVER_ENTRY.fullmatch(entry.name)]
    while pending:
        entry = pending.pop()
        if entry.is_file(follow_symlinks=False) and entry.path not in mount_points:
            continue
        if is_symlink(entry) or entry.path in mount_points or entry.stat().st_dev != device:
            raise HostEnvironmentError(
                f"{entry.path} is a link, a mount point or a subvolume, so a snapshot of {data_dir} is incomplete: "
                "keep the WAL and all tables in the data directory"
            )
        if lists_tables or Path(entry.path).parent != data_dir / "base":
            pending += os.scandir(entry.path)


def find_subvolume(data_dir: Path, *, lists_tables: bool = True) -> Path:
    """Return the subvolume with all of a resolved data directory. Raises `HostEnvironmentError` and `OSError`."""
    file_systems = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    mount_point = max(filter(data_dir.is_relative_to, file_systems), default=Path("/"))
    hint = f"mount a btrfs file system at {data_dir.parent}"
    if file_systems.get(mount_point) != "btrfs":
        raise HostEnvironmentError(f"{data_dir} is not on btrfs: {hint}")
    if mount_point == data_dir:
        raise HostEnvironmentError(f"{data_dir} is a mount point, which leaves no place for snapshots: {hint}")
    ancestors = (path for path in (data_dir, *data_dir.parents) if path.is_relative_to(mount_point))
    subvolume = next((path for path in ancestors if path.stat().st_ino == _SUBVOLUME_INODE), None)
    if subvolume is None or subvolume.stat().st_uid != data_dir.stat().st_uid:
        raise HostEnvironmentError(
            f"the subvolume of {data_dir} does not belong to the server's user: {hint}, and change its owner"
        )
    require_self_contained(data_dir, lists_tables=lists_tables)
    return subvolume


def create_snapshot(data_dir: Path, epoch: int, *, dry_run: bool = False) -> Path:
    """Take a snapshot, and return the data directory in it. Raises `HostEnvironmentError` and `OSError`."""
    data_dir = data_dir.resolve()
    subvolume = find_subvolume(data_dir)
    directory = get_snapshots_dir(data_dir)
    usage = shutil.disk_usage(data_dir)
    if is_short_of_space(usage.free, usage.total):
        raise HostEnvironmentError(f"{subvolume} has too little free space for a snapshot: enlarge the volume")
    if len(list_snapshots(data_dir)) >= 2 * RETENTION_COUNT:
        raise HostEnvironmentError(
            f"{directory} has snapshots that the agent has not removed: run `btrfs subvolume delete` on them as root"
        )
    timestamp = f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"[:-3]
    snapshot = directory / f"{timestamp}Z-epoch-{epoch}"
    if dry_run:
        _run_btrfs("version")
    else:
        directory.mkdir(0o700, exist_ok=True)
        # The kernel can complete a snapshot after this process was killed and the repair has begun.
        partial = Path(f"{snapshot}{_PARTIAL}")
        _run_btrfs("subvolume", "snapshot", "-r", subvolume, partial)
        partial.rename(snapshot)
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    return snapshot / data_dir.relative_to(subvolume)


def remove_snapshot(snapshot: Path) -> None:
    """Remove a snapshot, or complete its removal. Raises `HostEnvironmentError` and `OSError`."""
    if snapshot.lstat().st_ino != _SUBVOLUME_INODE:
        raise HostEnvironmentError(f"{snapshot} is not a subvolume")
    if snapshot.suffix != _PARTIAL:
        snapshot = snapshot.rename(f"{snapshot}{_PARTIAL}")
    # Only root may delete a subvolume that is not empty.
    _run_btrfs("property", "set", "-t", "subvol", snapshot, "ro", "false")
    shutil.rmtree(snapshot, ignore_errors=True)  # another user's files must not keep the tables
    _run_btrfs("filesystem", "sync", snapshot.parent)  # the space is free only after a commit
    if path_exists(snapshot):
        shutil.rmtree(snapshot)


def _run_btrfs(*arguments: str | Path) -> None:
    program = shutil.which("btrfs", path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if program is None:
        raise HostEnvironmentError("`btrfs` was not found: install btrfs-progs")
    done = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise HostEnvironmentError(f"`btrfs {arguments[0]}` failed: {' '.join(done.stderr.split())}")
