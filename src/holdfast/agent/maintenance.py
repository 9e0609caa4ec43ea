"""Service that runs the periodic repairs of `holdfast.postgres.maintenance` and reports on them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from holdfast.agent.ha_loop import Agent
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.postgres.maintenance import ServerRepairs
from holdfast.system import pacing

FAILURE_REPORT_THRESHOLD: Final = 5
"""Consecutive failures after which a repair is reported. A restart or a short lock causes fewer."""
_HBA_EDITED: Final = Finding(
    "hba_edited",
    Severity.WARNING,
    "pg_hba.conf has been edited",
    "The agent rewrites the file at the next restart, failover or change of synchronous standbys.",
    "Put the rules into postgres.hba on every node.",
)


@dataclass(frozen=True, slots=True)
class UpkeepService:
    """The service that runs each repair once per ``role_check_interval_ms``."""

    agent: Agent
    repairs: ServerRepairs

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat("maintain Holdfast's database objects", self._restore_objects))
            group.create_task(self._repeat("prepare the data directory for cloning", self._check_files))
            group.create_task(self._repeat("check for changes made outside Holdfast", self._check_external_changes))
            group.create_task(self._repeat("check the queue of archive_command", self._unblock_archiver))
            group.create_task(self._repeat("drop a temporary login", self._drop_abandoned_logins))

    async def _repeat(self, purpose: str, repair: Callable[[], Awaitable[None]]) -> None:
        failures = 0
        while True:
            findings = []
            try:
                await repair()
                failures = 0
            except (PostgresError, OSError) as error:
                failures += 1
                pacing.resume()
                if failures >= FAILURE_REPORT_THRESHOLD:
                    findings = [Finding("upkeep_failed", Severity.WARNING, f"could not {purpose}", str(error))]
            self.agent.findings.replace(purpose, findings)
            await pacing.pause(self.agent.settings.timeouts.role_check_interval_ms)

    async def _restore_objects(self) -> None:
        await self.repairs.restore_slots()
        if self.agent.serves_reads():
            await self.repairs.open_primary_sessions()
        if self.agent.serves_writes() and (restored := await self.repairs.restore_objects()):
            self.agent.event_log.record("objects.restored", self.agent.epoch, None, objects="; ".join(restored))

    async def _drop_abandoned_logins(self) -> None:
        if self.agent.serves_writes():
            await self.repairs.drop_abandoned_logins()

    async def _unblock_archiver(self) -> None:
        if self.agent.serves_writes() and (skipped := await self.repairs.unblock_archiver()):
            self.agent.event_log.record("archive.skipped", self.agent.epoch, file=skipped)

    async def _check_external_changes(self) -> None:
        await self.repairs.check_shutdown()
        self.agent.findings.replace("pg_hba.conf", [_HBA_EDITED] if await self.repairs.check_hba() else [])
        self.agent.findings.replace("parameters", await self.repairs.check_parameters())

    async def _check_files(self) -> None:
        self.agent.findings.replace("tablespaces", await self.repairs.check_tablespaces())
        detail = "Base backups of this node fail. The agent sets the file aside while another node rejoins."
        hint = "Move the file out of the server's directories, or change its owner."
        findings = [
            Finding("unreadable_file", Severity.WARNING, f'PostgreSQL cannot read "{path}"', detail, hint)
            for path in await self.repairs.check_files()
        ]
        self.agent.findings.replace("unreadable files", findings)
