"""The agent service that stores each change of the primary's configuration in one repository."""

import asyncio
import contextlib
import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from holdfast.api.procedure.types import ProcedureRecord
from holdfast.api.service import AgentContext, NotPrimaryError
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.errors import BackupError, DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.quarantine import QuarantinedQuery
from holdfast.core.model.retention import NO_RETENTION_SETTING, RetentionSetting
from holdfast.features.backup.archiver_client import ArchiverClient
from holdfast.features.backup.configuration import ConfigurationVersion, StoredConfiguration, write_configuration
from holdfast.features.backup.settings import BackupSettings
from holdfast.postgres.config_files import ConfigReader, ServerFiles
from holdfast.postgres.instance import Instance
from holdfast.postgres.operator_files import has_access
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import run_on_disk_thread

CONFIGURATION_POLL_INTERVAL_S = 0.5
"""Interval at which the primary looks for changes of the configuration to store with the backups."""


_MAX_PENDING: Final = 100
"""Versions that are kept in memory while the repository is unreachable."""
_POSITION_QUERY: Final = "SELECT left(pg_walfile_name(lsn), 8), lsn::text FROM pg_current_wal_insert_lsn() AS lsn"


class ConfigurationRecorder:
    """The service. ``count_changes`` returns a number that changes with the keys of `DcsKeys.backed_up`."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        archiver: ArchiverClient,
        count_changes: Callable[[], int],
        get_retention: Callable[[], RetentionSetting],
        report_findings: Callable[[list[Finding]], None],
    ) -> None:
        self._agent = agent
        self._instance = instance
        self._archiver = archiver
        self._count_changes = count_changes
        self._get_retention = get_retention
        self._stored_retention = NO_RETENTION_SETTING
        self._report_findings = report_findings
        self._keys = DcsKeys(agent.settings.cluster.name)
        self._sampling = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._entries: dict[str, str] | None = None
        self._change_count = -1
        self._latest: tuple[ConfigurationVersion, StoredConfiguration] | None = None
        self._pending: deque[tuple[ConfigurationVersion, StoredConfiguration]] = deque(maxlen=_MAX_PENDING)

    async def run(self) -> None:
        if self._agent.settings.get(BackupSettings).select(self._archiver.number).repository is None:
            return
        async with asyncio.TaskGroup() as group:
            # Separately, so that a change gets its own position while the repository hangs.
            group.create_task(self._write_in_background())
            while True:
                await pacing.tick(round(1000 * CONFIGURATION_POLL_INTERVAL_S))
                if self._archiver.is_enabled and self._agent.serves_writes():
                    with contextlib.suppress(HoldfastError):  # the agent reports a failure of the DCS or the server
                        await self._sample(is_required=False)

    async def sample(self) -> None:
        """Queue the current configuration for `flush`, waiting for the DCS if necessary. Raises `HoldfastError`."""
        epoch = self._agent.epoch
        while True:
            if self._agent.epoch != epoch:
                raise NotPrimaryError(f"{self._instance.node} is no longer the primary: run the command again")
            with contextlib.suppress(DcsUnavailableError):
                return await self._sample(is_required=True)
            await schedule.back_off(CONFIGURATION_POLL_INTERVAL_S)

    async def _sample(self, *, is_required: bool) -> None:
        async with self._sampling:
            count = self._count_changes()
            if is_required or count != self._change_count:
                try:
                    self._entries = await self._read_entries()
                    self._change_count = count
                except DcsUnavailableError, BackupError:
                    if is_required or self._entries is None:
                        raise
            current = StoredConfiguration(await run_on_disk_thread(self._read_files), self._entries or {})
            if self._latest is None or (self._latest[0].timeline, self._latest[1]) != (self._agent.epoch, current):
                position = await self._read_position()
                self._latest = ConfigurationVersion.build(current, position, round(time.time() * 1000)), current
                self._pending.append(self._latest)
            elif is_required and not self._pending:  # the object may be damaged, or the repository may be new
                self._pending.append(self._latest)

    async def _read_entries(self) -> dict[str, str]:
        entries = {}
        for prefix in self._keys.backed_up:
            for entry in (await self._agent.dcs.list(prefix)).entries:
                if value := _select_value(self._keys, entry.key, entry.value):
                    entries[entry.key.removeprefix(self._keys.prefix)] = value.decode(errors="replace")
        if await self._agent.dcs.get(self._keys.cluster_state) is None:
            raise BackupError("could not store the configuration: the DCS has lost its data. See `holdfast status`")
        return entries

    def _read_files(self) -> ServerFiles:
        instance = self._instance
        shared = instance.configuration.cluster_config
        # A change that the agent has not applied yet is in force a moment later.
        if stored := (self._entries or {}).get(self._keys.config.removeprefix(self._keys.prefix)):
            with contextlib.suppress(StoredStateError):
                shared = max(shared, shared.from_json(stored.encode()), key=lambda config: config.changed_at_ms)
        # An agent that runs as root must not copy a file that the server could not read.
        reader = ConfigReader(instance.layout.data_dir, partial(has_access, instance.layout, access=os.R_OK))
        parameters = shared.parameters | instance.configuration.node_parameters
        return reader.read(parameters, (*shared.hba, *instance.settings.hba))

    async def _read_position(self) -> WalPosition:
        session = self._instance.new_session()
        try:
            ((timeline, lsn),) = await session.fetch(_POSITION_QUERY, deadline_ms=None)
        finally:
            await session.close()
        return WalPosition(int(timeline, 16), Lsn.parse(lsn))

    async def flush(self) -> None:
        """Return once the repository has every queued version. Raises `HoldfastError`."""
        async with self._writing:
            while self._pending:
                oldest = self._pending[0]
                await write_configuration(await self._archiver.get_repository(), *oldest)
                if self._pending[0] is oldest:
                    self._pending.popleft()

    @property
    def retention(self) -> RetentionSetting:
        """The newest setting that this node knows. A policy that was copied from another cluster comes without one."""
        setting = self._get_retention()
        if setting == NO_RETENTION_SETTING and self._agent.is_policy_current:
            return RetentionSetting(0, self._agent.policy.backup_retention_days)
        return setting

    async def store_retention(self) -> None:
        """Add `retention` to the repository. Raises `HoldfastError`."""
        setting = self.retention
        await (await self._archiver.get_repository()).add_retention(setting)
        self._stored_retention = setting

    async def _write_in_background(self) -> None:
        succeeded_ms = monotonic_ms()
        while True:
            await pacing.tick(round(1000 * CONFIGURATION_POLL_INTERVAL_S))
            try:
                if (
                    self._archiver.is_enabled
                    and self._agent.serves_writes()
                    and self.retention > self._stored_retention
                ):
                    await self.store_retention()
                await self.flush()
            except HoldfastError as error:
                if monotonic_ms() - succeeded_ms >= self._agent.settings.timeouts.archive_stall_timeout_ms:
                    message = f"could not store the configuration in backup repository {self._archiver.number}"
                    hint = "Repair the repository. Until then, a restore would use earlier settings."
                    finding = Finding("configuration_not_stored", Severity.WARNING, message, f"{error}.", hint)
                    self._report_findings([finding])
            else:
                succeeded_ms = monotonic_ms()
                self._report_findings([])


def _select_value(keys: DcsKeys, key: str, value: bytes) -> bytes | None:
    """Return the lasting part of a DCS value, so that a crash or a batch of a migration adds no version."""
    try:
        if key.startswith(keys.quarantined_queries):
            scope, _ = split_scope(key.removeprefix(keys.quarantined_queries))  # a sidecar could fill the repository
            return value if not scope and QuarantinedQuery.from_json(value).is_permanent else None
        if key.startswith(keys.procedures):
            record = ProcedureRecord.from_json(value)
            return replace(record, activity="", detail="", error=None, data=record.data | {"entries": []}).to_json()
    except StoredStateError:
        return None
    return value
