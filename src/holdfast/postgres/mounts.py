"""Detection of WAL and tablespace volumes that are not mounted. All functions block, and may raise OSError."""

import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.file_status import find_paths
from holdfast.system.files import write_durably

FSTAB: Final = Path("/etc/fstab")
_MOUNTS_FILE: Final = "mounts.json"
_FSTAB_MOUNT_POINT: Final = re.compile(r"^[ \t]*[^#\s]\S*[ \t]+(/\S+)", re.MULTILINE)


def record_mounts(layout: InstanceLayout, directories: Collection[Path]) -> None:
    """Record the mount point of each directory. One without the server's files keeps its previous entry."""
    previous = _read_record(layout)
    record = {}
    for directory in directories:
        if _has_server_files(directory):
            record[str(directory)] = str(max(filter(directory.is_relative_to, _list_mount_points())))
        elif str(directory) in previous:
            record[str(directory)] = previous[str(directory)]
    if record != previous:
        write_durably(layout.agent_dir / _MOUNTS_FILE, json.dumps(record), layout.owner)


def require_mounted(layout: InstanceLayout, directories: Collection[Path]) -> None:
    """Raise `HostEnvironmentError` if a directory has no server files because its volume is not mounted."""
    for directory in directories:
        if _has_server_files(directory):
            continue
        remedies = {Path(path): f"delete {layout.agent_dir / _MOUNTS_FILE}" for path in _read_record(layout).values()}
        remedies |= dict.fromkeys(_read_fstab(), f"remove it from {FSTAB}")
        for mount_point in sorted(remedies.keys() - _list_mount_points()):
            if directory.resolve().is_relative_to(mount_point):
                raise HostEnvironmentError(
                    f'the volume of directory "{directory}" is not mounted. Mount it at "{mount_point}" or, if it is '
                    f"no longer used, {remedies[mount_point]}"
                )


def _has_server_files(directory: Path) -> bool:
    return any(find_paths(directory, pattern, skip_denied=True) for pattern in ("PG_*", "archive_status"))


def _list_mount_points() -> set[Path]:
    return {Path("/"), *(Path(mount.mountpoint) for mount in psutil.disk_partitions(all=True))}


def _read_record(layout: InstanceLayout) -> dict[str, str]:
    try:
        return dict(json.loads((layout.agent_dir / _MOUNTS_FILE).read_text()))
    except FileNotFoundError, ValueError:
        return {}


def _read_fstab() -> list[Path]:
    try:
        text = FSTAB.read_text(errors="replace")
    except FileNotFoundError, PermissionError:
        return []
    return [Path(name.replace(r"\040", " ")).resolve() for name in _FSTAB_MOUNT_POINT.findall(text)]
