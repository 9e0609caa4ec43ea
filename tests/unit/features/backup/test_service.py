"""The backup services of one node."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import HoldfastError, HostEnvironmentError
from holdfast.features.backup.service import BackupService


async def test_two_test_restores_do_not_count_on_the_same_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.features.backup.service.get_free_bytes", lambda _: 1500)
    agent = Mock()
    agent.settings.cluster.name = "main"
    agent.settings.thresholds.disk_low_bytes = 100
    reserved_bytes: dict[int, int] = {}
    first = BackupService(agent, Mock(), Mock(number=1), Mock(), Mock(), Mock(), lambda: False, reserved_bytes, Mock())
    second = BackupService(agent, Mock(), Mock(number=2), Mock(), Mock(), Mock(), lambda: False, reserved_bytes, Mock())
    backup = Mock(size_bytes=1000)
    async with first._reserve_space(backup):
        with pytest.raises(HostEnvironmentError, match="both repositories at once"):
            async with second._reserve_space(backup):
                pass
    async with second._reserve_space(backup):
        pass


async def test_backups_do_not_expire_while_the_policy_is_unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    service = BackupService(
        Mock(is_policy_current=False), Mock(), Mock(number=1), Mock(), Mock(), Mock(), lambda: False, {}, Mock()
    )
    monkeypatch.setattr(service, "read_listing", AsyncMock())
    monkeypatch.setattr(service, "_get_time_ms", Mock())
    with pytest.raises(HoldfastError, match="retention period"):
        await service._expire(Mock(), Mock())
