"""The agent's tasks that grow its volumes, remove snapshots before they fill one, and check the host's hooks."""

import asyncio
import shutil
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.config.settings import NodeSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.volume_growth import needs_growth
from holdfast.features.incident.settings import CaptureSettings
from holdfast.features.monitoring.timeouts import RESPONSE_INTERVAL_MS
from holdfast.postgres import snapshots
from holdfast.system import helper_client, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import DiskExecutor
from holdfast.system.file_status import path_exists
from holdfast.system.helper_client import CeilingError, ask_helper

log = structlog.get_logger(__name__)

VOLUME_RETRY_INTERVAL_MS = 60_000
"""Interval between attempts to grow a volume, or to remove a snapshot."""


def check_hooks(settings: NodeSettings) -> list[Finding]:
    """Return a finding for each supplied hook that would fail when it is needed. Blocks, and raises `OSError`."""
    problems = {}
    has_firewall = settings.isolation.enabled and settings.isolation.nftables
    needs_helper = settings.hooks.grow_volumes or (has_firewall and path_exists(helper_client.CONFIG_FILE))
    if needs_helper and not path_exists(helper_client.SOCKET_PATH):
        problems["helper_stopped"] = "holdfast-helper is not running: run `systemctl start holdfast-helper`"
    for mount_point in settings.hooks.grow_volumes:
        try:
            helper_client.require_fixed_path(mount_point)
        except (HostEnvironmentError, FileNotFoundError) as error:
            problems["volume_not_grown"] = f"{mount_point} cannot grow: {error}"
        except PermissionError:
            continue  # only the service can examine it
    if settings.get(CaptureSettings).snapshot_command[-2:] == ("run", "btrfs-snapshot"):
        try:
            snapshots.find_subvolume(settings.postgres.data_dir.resolve(), lists_tables=False)
        except HostEnvironmentError as error:
            problems["snapshot_unavailable"] = f"a volume snapshot would fail, because {error}"
    return [Finding(code, Severity.WARNING, message) for code, message in problems.items()]


class VolumeMaintenance:
    """The tasks of one node. They store nothing, because each decision follows from the file system."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._disk = DiskExecutor()
        self._retry_at_ms: dict[Path, int] = {}
        self.findings: dict[Path, Finding] = {}
        """The last failure for each mount point or snapshot that still needs an action."""
        self.hook_findings: list[Finding] = []

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_snapshots())
            group.create_task(self._watch_hooks())
            for mount_point in set(self._agent.settings.hooks.grow_volumes):
                group.create_task(self._watch_volume(mount_point))

    async def _watch_hooks(self) -> None:
        settings = self._agent.settings
        if not (
            settings.hooks.grow_volumes or settings.isolation.nftables or settings.get(CaptureSettings).snapshot_command
        ):
            return
        async for _ in schedule.every(VOLUME_RETRY_INTERVAL_MS / 1000):
            try:
                self.hook_findings = await self._disk.call("hooks", partial(check_hooks, settings), None)
            except OSError as error:  # a clone may be replacing the directory
                log.debug("hooks.unreadable", error=str(error))

    def _is_due(self, path: Path) -> bool:
        return path not in self.findings or monotonic_ms() >= self._retry_at_ms[path]

    def _record_failure(self, path: Path, finding: Finding) -> None:
        self.findings[path] = finding
        self._retry_at_ms[path] = monotonic_ms() + VOLUME_RETRY_INTERVAL_MS

    async def _watch_volume(self, mount_point: Path) -> None:
        async for _ in schedule.every(RESPONSE_INTERVAL_MS / 1000):
            try:
                await self._grow(mount_point)
            except CeilingError as error:
                message = f"{mount_point} is at least 80 % full, and {error}"
                hint = "Free space, or raise hooks.grow_volumes in the cluster file."
                self._record_failure(mount_point, Finding("volume_at_ceiling", Severity.WARNING, message, hint=hint))
            except (HostEnvironmentError, OSError) as error:
                message = f"could not grow {mount_point}: {error}"
                self._record_failure(mount_point, Finding("volume_not_grown", Severity.WARNING, message))

    async def _grow(self, mount_point: Path) -> None:
        agent = self._agent
        measure = partial(shutil.disk_usage, mount_point)
        before = await self._disk.call(str(mount_point), measure, None)
        if needs_growth(before.used, before.free) and agent.policy.responds_to(IncidentKind.DISK_EXHAUSTION):
            if not self._is_due(mount_point):
                return
            # The script of an earlier agent's request may still be running.
            await ask_helper({"grow": str(mount_point)}, 2 * Timeouts.grow_timeout_ms / 1000)
            after = await self._disk.call(str(mount_point), measure, None)
            if after.total > before.total:
                size = format_bytes(after.total)
                agent.event_log.record("response.grown", agent.epoch, "disk.grow", volume=str(mount_point), size=size)
        self.findings.pop(mount_point, None)

    async def _watch_snapshots(self) -> None:
        settings = self._agent.settings
        list_snapshots = partial(snapshots.list_snapshots, settings.postgres.data_dir)
        async for _ in schedule.every(RESPONSE_INTERVAL_MS / 1000):
            try:
                found = await self._disk.call("snapshots", list_snapshots, None)
                for removed in self.findings.keys() - {*found, *settings.hooks.grow_volumes}:
                    del self.findings[removed]
                if found:
                    await self._remove_expired(found)
                elif not settings.get(CaptureSettings).snapshot_command:
                    return
            except OSError as error:  # the health checks report a failing volume
                log.debug("snapshots.unreadable", error=str(error))

    async def _remove_expired(self, found: list[Path]) -> None:
        agent = self._agent
        usage = await self._disk.call("snapshots", partial(shutil.disk_usage, found[0].parent), None)
        for path, reason in snapshots.select_expired(found, usage.free, usage.total, datetime.now(UTC)).items():
            if not self._is_due(path):
                continue
            try:
                await self._disk.call("snapshots", partial(snapshots.remove_snapshot, path), None)
            except (HostEnvironmentError, OSError) as error:
                message = f"could not remove the snapshot {path}: {error}"
                hint = "On that host, run `btrfs subvolume delete` on it as root."
                self._record_failure(path, Finding("snapshot_not_removed", Severity.WARNING, message, hint=hint))
            else:
                agent.event_log.record("snapshot.removed", agent.epoch, None, snapshot=str(path), reason=reason)
