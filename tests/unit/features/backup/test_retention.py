"""The retention period after the DCS was restored from a backup."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, PropertyMock, patch

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.retention import RetentionSetting
from holdfast.dcs.interface import DcsEntry
from holdfast.features.backup import catalog
from holdfast.features.backup.configuration_recorder import ConfigurationRecorder
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.rules import DAY_MS
from holdfast.features.backup.service import BackupService
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.summary import ExpiryPlan
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.memory_dcs import MemoryDcs
from tests.unit.agent.test_operator_requests import KEYS, stale_control
from tests.unit.features.backup.test_rules import START_MS, entry

BACKUPS = [entry(day, state="verified") for day in (1, 40, 99)]
ARCHIVE = Archive(CommittedHistory(1, ""), 1, frozenset(), ())


class Primary:
    """A newly started agent, whose repository is ``directory``."""

    def __init__(self, dcs: MemoryDcs, directory: Path) -> None:
        self.dcs = dcs
        self.control = stale_control(dcs, "n1")
        self.cache = self.control._dcs_cache
        engine = AsyncMock(list_labels=AsyncMock(return_value=set()))
        self.repository = Repository(
            Mock(cluster=Mock(is_upgraded=False)), open_store(BackupSettings(repository=str(directory))), engine
        )
        agent = Mock(dcs_cache=self.cache, is_policy_current=True)
        agent.dcs.clock.wall_ms = START_MS + 100 * DAY_MS
        type(agent).policy = PropertyMock(side_effect=lambda: self.cache.policy)
        archiver = Mock(number=1, get_repository=AsyncMock(return_value=self.repository))
        self.recorder = ConfigurationRecorder(agent, Mock(), archiver, int, lambda: self.cache.retention, Mock())
        self.service = BackupService(agent, Mock(), archiver, self.recorder, Mock(), Mock(), lambda: False, {}, Mock())

    async def resync(self) -> tuple[DcsEntry, ...]:
        entries = (await self.dcs.list(KEYS.prefix)).entries
        state = self.cache.cluster_state
        self.cache._reset(entries)
        self.cache.cluster_state = state
        return entries

    async def set_policy(self, **changes: Any) -> tuple[DcsEntry, ...]:
        """Return a backup of the DCS."""
        assert (await self.control.set_policy(changes))[0]
        return await self.resync()

    async def wait_until_recorded(self, days: int) -> None:
        async def is_recorded() -> bool:
            return (await self.repository.read_retention()).days == days

        task = asyncio.create_task(self.recorder._write_in_background())
        try:
            assert await wait_until(is_recorded, 60, 0.01)
        finally:
            await cancel_and_wait(task)

    async def expire(self) -> ExpiryPlan:
        await self.resync()
        with (
            patch.multiple(
                catalog,
                read_backups=AsyncMock(return_value=BACKUPS),
                read_archive=AsyncMock(return_value=ARCHIVE),
                remove_backups=AsyncMock(),
                list_window_bounds=Mock(return_value=()),
            ),
            patch.object(self.service, "_refresh_summary"),
        ):
            return await self.service._expire(Mock(), Mock())


async def restore(entries: tuple[DcsEntry, ...]) -> MemoryDcs:
    dcs = MemoryDcs("main")
    for stored in entries:
        await dcs.put(stored.key, stored.value)
    return dcs


@pytest.mark.parametrize("old_days", [None, 7])
@pytest.mark.parametrize("is_restarted", [False, True])
async def test_restored_dcs_shortens_the_retention_only_when_the_operator_confirms_it(
    tmp_path: Path, old_days: int | None, is_restarted: bool
) -> None:
    primary = Primary(MemoryDcs("main"), tmp_path)
    backup = await primary.set_policy(backup_retention_days=old_days) if old_days else ()
    await primary.set_policy(backup_retention_days=365)
    if is_restarted:
        await primary.wait_until_recorded(365)
        primary = Primary(await restore(backup), tmp_path)
    else:
        primary.dcs = primary.control._dcs = await restore(backup)
    await primary.resync()
    await primary.set_policy(ramp_window_s=5)
    plan = await primary.expire()
    assert plan.expired == ()
    assert "last set to 365" in plan.kept[BACKUPS[0].backup.label]
    await asyncio.sleep(0.01)  # a restarted agent has only its clock to order the settings
    await primary.set_policy(backup_retention_days=old_days)
    assert (await primary.expire()).expired == (BACKUPS[0].backup.label,)


async def test_retention_of_a_copied_policy_outlasts_the_dcs(tmp_path: Path) -> None:
    primary = Primary(MemoryDcs("main"), tmp_path)
    await primary.dcs.put(KEYS.policy, Policy(backup_retention_days=365).to_json())
    await primary.resync()
    await primary.wait_until_recorded(365)
    assert (await Primary(MemoryDcs("main"), tmp_path).expire()).expired == ()


async def test_later_setting_wins_although_the_clock_is_behind(tmp_path: Path) -> None:
    primary = Primary(MemoryDcs("main"), tmp_path)
    await primary.dcs.put(KEYS.backup_retention, RetentionSetting(2**50, 7).to_json())
    await primary.set_policy(backup_retention_days=365)
    assert primary.recorder.retention == RetentionSetting(2**50 + 1, 365)
