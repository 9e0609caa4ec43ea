"""The work after an upgrade in place: statistics, extensions and backups."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.types import NOT_CONFIGURED
from holdfast.features.upgrade.local import follow_up
from tests.support.features.upgrade.model import SERVER
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import refused, simulated

RESTORABLE, BROKEN = (SimpleNamespace(missing_segment=segment) for segment in (None, "00000002"))


@simulated
async def test_all_databases_get_coarse_statistics_before_any_gets_complete_ones() -> None:
    done = []

    async def analyze(work: str) -> list[str]:
        done.append(work)
        return []

    def open_database(name: str) -> object:
        return SimpleNamespace(
            analyze_missing=partial(analyze, f"coarse {name}"),
            analyze_all=partial(analyze, f"complete {name}"),
            update_extensions=AsyncMock(return_value=["update x"] * (name == "crm")),
        )

    cluster = ModelCluster(size=1)
    source = SimpleNamespace(read_server=AsyncMock(return_value=replace(SERVER, databases=("app", "crm"))))
    cluster.workers = {"CopySource": lambda name: source, "UpgradedDatabase": open_database}
    assert await follow_up.update_databases(cluster.client, cluster.show) == ["in database crm, update x"]
    assert done == ["coarse app", "coarse crm", "complete app", "complete crm"]


@pytest.mark.parametrize(
    ("repositories", "backed_up", "notice_count"),
    [
        ({}, [], 0),
        ({1: ([], []), 2: ([BROKEN], [])}, [1, 2], 0),
        ({1: ([BROKEN, RESTORABLE], ["15"]), 2: ([], ["15"])}, [2], 1),
        ({1: ConfigurationError(NOT_CONFIGURED), 2: ([], [])}, [2], 0),
        ({1: BackupError("no access"), 2: ([], [])}, [2], None),
    ],
)
async def test_each_repository_in_use_gets_a_backup_unless_it_can_restore(
    monkeypatch: pytest.MonkeyPatch, repositories: dict[int, Any], backed_up: list[int], notice_count: int | None
) -> None:
    numbers = []

    async def fetch_listing(cluster: object, number: int) -> object:
        if isinstance(found := repositories[number], Exception):
            raise found
        return SimpleNamespace(windows=found[0], earlier=found[1])

    async def create_backup(cluster: object, kind: str, options: object, report: Any, repo: int) -> object:
        numbers.append(repo)
        for fraction in (0.5, 0.7, 0.75):
            report("copying", fraction)
        return SimpleNamespace(label="F1")

    monkeypatch.setattr(follow_up, "read_summary", AsyncMock(side_effect=lambda _, number: repositories.get(number)))
    monkeypatch.setattr(follow_up, "fetch_listing", fetch_listing)
    monkeypatch.setattr(follow_up, "create_backup", create_backup)
    lines: list[str] = []
    with refused("repository 1", "no access") if notice_count is None else nullcontext():
        assert len(await follow_up.back_up(Mock(), lines.append)) == notice_count
    assert numbers == backed_up
    assert [line.split()[-2] for line in lines] == ["(50", "(75", "is"] * len(backed_up)
