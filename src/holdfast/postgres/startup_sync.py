"""Choice of ``recovery_init_sync_method`` (manual, "Error Handling").

Before crash recovery, PostgreSQL calls fsync for each file, which takes minutes with 100,000 of them. syncfs needs one
call for each file system, but also waits for the writes of other programs, so it is used only for many files.
"""

import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import psutil

from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.volumes import read_tablespace_links

MIN_SYNCFS_FILES: Final = 10_000
_MIN_KERNEL: Final = (5, 8)
"""Earlier kernels do not report write errors from syncfs (syncfs(2))."""
_FILE_SYSTEMS: Final = frozenset({"ext4", "xfs"})
"""Those on which syncfs is known to be durable. With FUSE, for example, it may not reach the server."""


def is_syncfs_durable(directories: Collection[Path], mounts: Mapping[Path, str], kernel_release: str) -> bool:
    """Return whether one syncfs for each of ``directories`` equals an fsync of all files below them.

    ``mounts`` has the file system type of each mount point. All paths are absolute and without symbolic links.
    """
    if tuple(map(int, re.findall(r"\d+", kernel_release)[:2])) < _MIN_KERNEL:
        return False
    for directory in directories:
        if any(directory in mount_point.parents for mount_point in mounts):
            return False  # PostgreSQL would skip that file system, even that of pg_wal
        mount_point = max(filter(directory.is_relative_to, mounts), default=None)
        if mount_point is None or mounts[mount_point] not in _FILE_SYSTEMS:
            return False
    return True


def should_use_syncfs(layout: InstanceLayout) -> bool:
    """Return whether syncfs is both safe and faster for this server. It blocks, and returns False after an error."""
    try:
        directories = [layout.data_dir.resolve(), *read_tablespace_links(layout.data_dir).values()]
        databases = [*layout.data_dir.glob("base/*/"), *layout.data_dir.glob("pg_tblspc/*/PG_*/*/")]
        if sum(len(os.listdir(database)) for database in databases) < MIN_SYNCFS_FILES:
            return False
        mounts = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        return is_syncfs_durable([*directories, layout.wal_dir.resolve()], mounts, os.uname().release)
    except OSError:
        return False
