"""The removal of snapshots."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.monitoring.response import volumes
from holdfast.postgres import snapshots
from tests.support.agent.context import FakeAgent, fake, now_s, returning, running_all
from tests.support.simulated_time import in_simulated_time


@pytest.fixture
def usage(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide the usage of every volume, which has no snapshots."""
    usage = fake(used=80, free=20, total=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: fake(**vars(usage)))
    monkeypatch.setattr(volumes, "DiskExecutor", lambda: fake(call=returning(lambda purpose, work, limit: work())))
    monkeypatch.setattr(volumes, "check_hooks", lambda settings: [])
    monkeypatch.setattr(snapshots, "list_snapshots", lambda directory: [])
    return usage


@in_simulated_time
async def test_snapshot_that_cannot_be_removed_is_reported_and_delays_no_other(
    monkeypatch: pytest.MonkeyPatch, usage: Any
) -> None:
    busy, expired, recent = present = [Path("/s/busy"), Path("/s/expired"), Path("/s/recent")]
    attempts: list[tuple[str, int]] = []

    def remove(path: Path) -> None:
        attempts.append((path.name, round(now_s())))
        if path == busy:
            raise HostEnvironmentError("busy")
        present.remove(path)

    monkeypatch.setattr(snapshots, "list_snapshots", lambda directory: list(present))
    monkeypatch.setattr(snapshots, "select_expired", lambda found, *_: {p: "old" for p in found if p != recent})
    monkeypatch.setattr(snapshots, "remove_snapshot", remove)
    agent = FakeAgent()
    maintenance = volumes.VolumeMaintenance(agent)
    async with running_all(maintenance.run()):
        await asyncio.sleep(65)
        assert attempts == [("busy", 2), ("expired", 2), ("busy", 62)]
        assert {path: finding.code for path, finding in maintenance.findings.items()} == {busy: "snapshot_not_removed"}
        assert agent.list_events("snapshot.removed") == [{"snapshot": str(expired), "reason": "old"}]
        present.remove(busy)
        await asyncio.sleep(2)
        assert maintenance.findings == {}
