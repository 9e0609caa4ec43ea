"""The agent's tasks that remove snapshots before they fill a volume, and check the host's hooks."""

import asyncio
import shutil
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.findings import Finding, Severity
from holdfast.features.incident.settings import CaptureSettings
from holdfast.features.monitoring.timeouts import RESPONSE_INTERVAL_MS
from holdfast.postgres import snapshots
from holdfast.system import helper_client, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import DiskExecutor
from holdfast.system.file_status import path_exists

log = structlog.get_logger(__name__)

VOLUME_RETRY_INTERVAL_MS = 60_000
"""Interval between attempts to remove a snapshot, and between checks of the hooks."""


def check_hooks(settings: NodeSettings) -> list[Finding]:
    """Return a finding for each supplied hook that would fail when it is needed. Blocks, and raises `OSError`."""
    problems = {}
    has_firewall = settings.isolation.enabled and settings.isolation.nftables
    if has_firewall and path_exists(helper_client.CONFIG_FILE) and not path_exists(helper_client.SOCKET_PATH):
        problems["helper_stopped"] = "holdfast-helper is not running: run `systemctl start holdfast-helper`"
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
        """The last failure for each snapshot that must still be removed."""
        self.hook_findings: list[Finding] = []

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_snapshots())
            group.create_task(self._watch_hooks())

    async def _watch_hooks(self) -> None:
        settings = self._agent.settings
        if not (settings.isolation.nftables or settings.get(CaptureSettings).snapshot_command):
            return
        async for _ in schedule.every(VOLUME_RETRY_INTERVAL_MS / 1000):
            try:
                self.hook_findings = await self._disk.call("hooks", partial(check_hooks, settings), None)
            except OSError as error:  # a clone may be replacing the directory
                log.debug("hooks.unreadable", error=str(error))

    def _is_due(self, path: Path) -> bool:
        return path not in self.findings or monotonic_ms() >= self._retry_at_ms[path]

    async def _watch_snapshots(self) -> None:
        settings = self._agent.settings
        list_snapshots = partial(snapshots.list_snapshots, settings.postgres.data_dir)
        async for _ in schedule.every(RESPONSE_INTERVAL_MS / 1000):
            try:
                found = await self._disk.call("snapshots", list_snapshots, None)
                for removed in self.findings.keys() - set(found):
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
                self.findings[path] = Finding("snapshot_not_removed", Severity.WARNING, message, hint=hint)
                self._retry_at_ms[path] = monotonic_ms() + VOLUME_RETRY_INTERVAL_MS
            else:
                agent.event_log.record("snapshot.removed", agent.epoch, None, snapshot=str(path), reason=reason)
