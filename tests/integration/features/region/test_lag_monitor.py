"""The readings from which the lag between regions is computed, on real servers."""

import asyncio
from collections.abc import Callable

import pytest

from holdfast.features.region.health_rules import RegionSample
from holdfast.features.region.lag_monitor import sample_region
from holdfast.postgres.server import Server
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live


async def test_samples_show_the_relays_progress_and_its_last_commit(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = await lab.primary()
    sample = await sample_region(primary.instance)
    assert sample == RegionSample(sample.last_commit_ms, sample.flush_lsn or 1)

    async def wait_for(server: Server, condition: Callable[[RegionSample], object]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not condition(await sample_region(server.instance)):
                await primary.write_heartbeat(1)

    monkeypatch.setattr("holdfast.features.region.lag_monitor.REGION_SLOT_NODE", "b")
    standby, _ = await lab.standby("b")
    await wait_for(primary, lambda s: s.relay_flush_lsn and s.relay_flush_lag_ms is not None)
    await wait_for(standby, lambda s: s.last_commit_ms and s.flush_lsn is None)
