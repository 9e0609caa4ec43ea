"""The archiving of the old version's last WAL, with repositories that record what they are given."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import BackupError
from holdfast.features.upgrade.local import archive
from holdfast.features.upgrade.local.directories import FINAL_WAL_DIR, UpgradeDirectories
from holdfast.features.upgrade.local.types import FinalWal, Stage, StageRecord
from holdfast.postgres.layout import InstanceLayout
from tests.support.features.upgrade.in_place import CONVERTED
from tests.support.ha.builders import at

ACTIVE = StageRecord(Stage.ACTIVE, 15, 18, converted=CONVERTED, final_wal=FinalWal(at(1, 1), "", 0, (1, 2)))


@pytest.mark.parametrize(
    ("progress", "first", "completed", "gap_count"),
    [
        (ACTIVE, "complete", ["complete", "second"], 0),
        (ACTIVE, None, ["second"], 0),
        (ACTIVE, "recreated", ["second"], 0),
        (ACTIVE, "gap", ["gap", "second"], 1),
        (ACTIVE, "failing", ["second"], BackupError),
        (replace(ACTIVE, stage=Stage.READY), "complete", [], None),
        (replace(ACTIVE, final_wal=None), "complete", [], None),
    ],
)
async def test_final_wal_is_kept_until_every_archive_is_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, progress: StageRecord, first: Any, completed: Any, gap_count: Any
) -> None:
    done = []

    async def open_repository(backup: Any, *_: object) -> Mock:
        if backup.repository == "failing":
            raise BackupError("no access")
        cluster = SimpleNamespace(major=18 if backup.repository == "recreated" else 15)
        return Mock(record=SimpleNamespace(cluster=cluster), store=SimpleNamespace(url=backup.repository))

    async def complete_archive(repository: Mock, locate: Any, *_: object) -> str | None:
        assert [locate(CONVERTED.old_checkpoint + more).name for more in (0, 1)] == ["pg_wal", FINAL_WAL_DIR]
        done.append(repository.store.url)
        return "00000002" if repository.store.url == "gap" else None

    monkeypatch.setattr(archive, "open_repository", open_repository)
    monkeypatch.setattr(archive, "complete_archive", complete_archive)
    settings = Mock()
    settings.get().select = lambda number: SimpleNamespace(repository=first if number == 1 else "second")
    layout = InstanceLayout(tmp_path / "data", tmp_path, None)
    layout.agent_dir.mkdir()
    directories = UpgradeDirectories(layout)
    directories.write_progress(progress)
    if gap_count is BackupError:
        with pytest.raises(BackupError, match="no access"):
            await archive.finish_node(settings, layout, "id")
    else:
        gaps = await archive.archive_final_wal(settings, layout, "id")
        assert (None if gaps is None else len(gaps)) == gap_count
    assert done == completed
    assert directories.read_progress() == (replace(progress, final_wal=None) if gap_count == 0 else progress)
