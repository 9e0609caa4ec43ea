"""Requests to holdfast-helper.service, which performs the few actions for which the agent lacks the privileges."""

import asyncio
import json
import stat
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.file_status import path_exists
from holdfast.system.waiting import Wait

CONFIG_FILE: Final = Path("/etc/holdfast-helper/helper.toml")
SOCKET_PATH: Final = Path("/run/holdfast-helper/socket")


class CeilingError(HostEnvironmentError):
    """A volume that may not become larger."""


def require_fixed_path(mount_point: Path) -> None:
    """Raise `HostEnvironmentError` unless only root can change what a path leads to. Blocks; also raises `OSError`.

    The direct parent counts, because even a mount point can be renamed, from a mount namespace that lacks the mount.
    """
    for directory in reversed(mount_point.parents):
        status = directory.lstat()
        is_sticky = status.st_mode & stat.S_ISVTX and directory != mount_point.parent
        if status.st_uid != 0 or (status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky):
            raise HostEnvironmentError(
                f"{directory} is a link, or is writable by a user other than root: "
                "bind-mount the volume below /mnt, and list that path in hooks.grow_volumes"
            )


def is_stopped() -> bool:
    """Return whether the service is installed, and systemd has removed its firewall table and then its directory."""
    return path_exists(CONFIG_FILE) and not path_exists(SOCKET_PATH.parent)


async def ask_helper(request: Mapping[str, object], timeout_s: float) -> None:
    """Wait until the service has carried out a request. Raises `HostEnvironmentError`."""
    try:
        async with Wait(timeout_s):
            reader, writer = await asyncio.open_unix_connection(SOCKET_PATH)
            with closing(writer):
                writer.write(json.dumps(request).encode() + b"\n")
                response = json.loads(await reader.readuntil())
    except (OSError, EOFError) as error:
        raise HostEnvironmentError(
            f"holdfast-helper did not respond ({str(error) or 'timeout'}): run `systemctl status holdfast-helper`"
        ) from error
    if response["error"] is not None:
        raise (CeilingError if response["is_at_ceiling"] else HostEnvironmentError)(response["error"])
