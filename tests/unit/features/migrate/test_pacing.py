"""Pauses between batches."""

from unittest import mock

import pytest

from holdfast.features.migrate import pacing
from holdfast.features.migrate.pacing import LoadSample, Pacer
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import MigrationLimits


async def test_batches_wait_for_a_lagging_standby_and_slow_down_for_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    fast, slow = {"p": [100, *[0] * 8]}, {"p": [100, *[0] * 7, 100]}
    samples = [LoadSample(2**30, "n2", fast), LoadSample(2**25, "n2", fast), LoadSample(0, "", fast)]
    sample_load = mock.AsyncMock(side_effect=[*samples, LoadSample(0, "", slow)])
    monkeypatch.setattr(pacing, "sample_load", sample_load)
    monkeypatch.setattr(pacing, "MIGRATION_SAMPLE_INTERVAL_S", 0)
    messages: list[str] = []
    pacer = Pacer(mock.Mock(), MigrationSession("", MigrationLimits(), messages.append))
    await pacer.pause(0.05)
    assert sample_load.await_count == len(samples)
    await pacer.pause(0.05)
    assert messages == ["waiting: n2 has 1024 MB of WAL to replay", "slowing down: the clients' p99 exceeds 250 ms"]
