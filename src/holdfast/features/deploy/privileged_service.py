"""holdfast-helper.service, which runs as root and sets the firewall or grows a volume at the agent's request.

PostgreSQL has the agent's user, so no request is trusted. A request names no command, device, table or size: those
come from a file of root's and from the kernel.
"""

import asyncio
import json
import os
import shutil
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import psutil
import structlog
from pydantic import Field, TypeAdapter

from holdfast.agent.fencing.firewall import FirewallRules, build_commands, name_table, replace_table
from holdfast.core.config.settings import ClusterName, IsolationSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.validation import Section
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.volume_growth import needs_growth, plan_growth
from holdfast.system import helper_client
from holdfast.system.commands import run_command
from holdfast.system.files import write_if_changed

log = structlog.get_logger(__name__)

_FILE_SYSTEMS: Final = ("btrfs", "ext4", "xfs")
"""These grow while they are mounted. Only root can mount them, so the name of their device can be trusted."""
_MAX_ERROR_CHARACTERS: Final = 1000


class HelperSettings(Section):
    """The actions that the service permits."""

    cluster: ClusterName
    node: NodeName
    firewall_port: int | None = None
    """The only port that the agent may block."""
    grow_script: Path = helper_client.CONFIG_FILE.with_name("grow")
    ceiling_bytes: dict[str, int] = Field({})
    """The largest size of each volume's device, by mount point."""


class _FirewallRequest(Section):
    firewall: FirewallRules | None


class _GrowthRequest(Section):
    grow: str


_REQUEST: Final = TypeAdapter[_FirewallRequest | _GrowthRequest](_FirewallRequest | _GrowthRequest)


class Helper:
    """The handler of connections. It reads its settings for each request, so a change needs no restart."""

    def __init__(self, read_settings: Callable[[], HelperSettings]) -> None:
        self._read_settings = read_settings
        self._firewall_lock = asyncio.Lock()
        """Keeps the order of the requests, so that one that the agent has given up cannot undo a later one."""
        self._volume_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request. A script runs to its end even if the agent exits."""
        response: dict[str, object] = {"error": None}
        with closing(writer):
            try:
                request = _REQUEST.validate_json(await reader.readline())
                await self._execute(request, self._read_settings())
                log.info("helper.done", request=request.model_dump_json())
            except (HoldfastError, OSError, ValueError) as error:
                message = str(error)[:_MAX_ERROR_CHARACTERS]
                log.warning("helper.failed", error=message)
                response = {"error": message, "is_at_ceiling": isinstance(error, helper_client.CeilingError)}
            writer.write(json.dumps(response).encode() + b"\n")

    async def _execute(self, request: _FirewallRequest | _GrowthRequest, settings: HelperSettings) -> None:
        if isinstance(request, _GrowthRequest):
            if request.grow not in settings.ceiling_bytes:
                raise ConfigurationError(f"{request.grow} has no ceiling: add it to hooks.grow_volumes")
            async with self._volume_locks[request.grow]:
                await grow_volume(request.grow, settings.ceiling_bytes[request.grow], settings.grow_script)
            return
        rules = request.firewall
        if rules is not None and rules.port != settings.firewall_port:
            raise ConfigurationError(
                f"port {rules.port} may not be blocked: set firewall_port in {helper_client.CONFIG_FILE}"
            )
        table = name_table(settings.cluster, settings.node)
        async with self._firewall_lock:
            # The unit runs this file when the process has ended, for whatever reason.
            write_if_changed(
                helper_client.SOCKET_PATH.with_name("unblock.nft"), f"{build_commands(table, None)}\n", None
            )
            await replace_table(table, rules, IsolationSettings().command_timeout_s)


async def run_helper(read_settings: Callable[[], HelperSettings]) -> None:
    """Serve the user postgres until cancelled. Raises `ConfigurationError` and `OSError`."""
    read_settings()
    os.umask(0o077)
    async with await asyncio.start_unix_server(Helper(read_settings).serve, helper_client.SOCKET_PATH) as server:
        shutil.chown(helper_client.SOCKET_PATH, "postgres")
        await server.serve_forever()


async def grow_volume(mount_point: str, ceiling_bytes: int, script: Path) -> None:
    """Enlarge a volume by one step if it needs that. Raises `HostEnvironmentError` and `OSError`."""
    await asyncio.to_thread(helper_client.require_fixed_path, Path(mount_point))
    mount = {entry.mountpoint: entry for entry in psutil.disk_partitions(all=True)}.get(mount_point)
    if mount is None or mount.fstype not in _FILE_SYSTEMS:
        raise HostEnvironmentError(f"{mount_point} is not a mount point of btrfs, ext4 or XFS")
    before = await asyncio.to_thread(shutil.disk_usage, mount_point)
    if not needs_growth(before.used, before.free):
        return
    device_bytes = await asyncio.to_thread(_read_device_bytes, mount.device)
    if before.total > device_bytes:
        raise HostEnvironmentError(f"the file system at {mount_point} has other devices besides {mount.device}")
    at_ceiling = helper_client.CeilingError(f"it has reached its ceiling of {format_bytes(ceiling_bytes)}")
    target_bytes = plan_growth(before.total, device_bytes, ceiling_bytes)
    if target_bytes is None:
        raise at_ceiling
    command = [str(script), mount_point, mount.fstype, mount.device, str(target_bytes)]
    outcome = await run_command(command, {}, Timeouts.grow_timeout_ms / 1000, Timeouts.kill_timeout_ms)
    if not outcome.ok:
        raise HostEnvironmentError(f"{script} failed: {outcome.message}")
    after = await asyncio.to_thread(shutil.disk_usage, mount_point)
    if after.total > before.total:
        return
    if device_bytes == ceiling_bytes:
        raise at_ceiling
    raise HostEnvironmentError(f"{script} exited with status 0, but the file system is no larger")


def _read_device_bytes(device: str) -> int:
    with open(device, "rb", buffering=0) as stream:
        return stream.seek(0, os.SEEK_END)
