"""Requests to holdfast-helper.service, which sets the firewall for an agent that lacks the privilege."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.file_status import path_exists
from holdfast.system.waiting import Wait

CONFIG_FILE: Final = Path("/etc/holdfast-helper/helper.toml")
SOCKET_PATH: Final = Path("/run/holdfast-helper/socket")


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
        raise HostEnvironmentError(response["error"])
