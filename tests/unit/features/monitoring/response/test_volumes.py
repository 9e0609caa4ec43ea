"""The growth of volumes and the removal of snapshots."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.monitoring.response import volumes
from holdfast.postgres import snapshots
from holdfast.system.helper_client import CeilingError
from tests.support.agent.context import FakeAgent, fake, now_s, returning, running_all
from tests.support.simulated_time import in_simulated_time

MOUNT_POINT = Path("/data")


@pytest.fixture
def usage(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide the usage of every volume, which has no snapshots."""
    usage = fake(used=80, free=20, total=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: fake(**vars(usage)))
    monkeypatch.setattr(volumes, "DiskExecutor", lambda: fake(call=returning(lambda purpose, work, limit: work())))
    monkeypatch.setattr(volumes, "check_hooks", lambda settings: [])
    monkeypatch.setattr(snapshots, "list_snapshots", lambda directory: [])
    return usage


@pytest.mark.parametrize(
    ("result", "disabled", "requests_s", "codes"),
    [
        (None, None, [2], []),
        (None, "disk-exhaustion", [], []),
        (CeilingError(), None, [2, 62], ["volume_at_ceiling"]),
        (HostEnvironmentError(), None, [2, 62], ["volume_not_grown"]),
        (OSError(), None, [2, 62], ["volume_not_grown"]),
    ],
)
@in_simulated_time
async def test_full_volume_grows_or_is_reported_and_tried_each_minute(
    monkeypatch: pytest.MonkeyPatch,
    usage: Any,
    result: Exception | None,
    disabled: str | None,
    requests_s: list[int],
    codes: list[str],
) -> None:
    requests: list[int] = []

    def grow(request: dict[str, str], timeout_s: float) -> Exception | None:
        requests.append(round(now_s()))
        if result is None and request == {"grow": "/data"}:
            usage.free, usage.total = 120, 200
        return result

    monkeypatch.setattr(volumes, "ask_helper", returning(grow))
    agent = FakeAgent()
    agent.policy = agent.policy.with_changes({"first_response_disabled": disabled})
    hooks = agent.settings.hooks.model_copy(update={"grow_volumes": {MOUNT_POINT: "1TB"}})
    agent.settings = agent.settings.model_copy(update={"hooks": hooks})
    maintenance = volumes.VolumeMaintenance(agent)
    async with running_all(maintenance.run()):
        await asyncio.sleep(65)
        assert (requests, [finding.code for finding in maintenance.findings.values()]) == (requests_s, codes)
        assert agent.list_events("response.grown") == [{"volume": "/data", "size": "200 B"}] * (requests == [2])
        usage.used = 10
        await asyncio.sleep(2)
        assert maintenance.findings == {}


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
