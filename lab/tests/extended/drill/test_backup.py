"""The backup drills, which hold the scenarios and their checks."""

from pathlib import Path

import pytest

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast_lab.drill.backup.catalogue import BACKUP_DRILLS
from holdfast_lab.drill.backup.context import RepositoryKind, run_backup_drill
from tests.support.installations import oldest_and_newest, readable, version_id

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


@pytest.mark.parametrize("repository", ["directory", "s3"])
@pytest.mark.parametrize("installation", oldest_and_newest(), ids=version_id)
@pytest.mark.parametrize("name", [name for name, drill in BACKUP_DRILLS.items() if not drill.needs_hosts])
async def test_backup_drill_finds_no_problem(
    name: str, installation: Installation, repository: RepositoryKind, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(installation).bin_dir))
    result = await run_backup_drill(BACKUP_DRILLS[name], repository, 1, print, tmp_path)
    assert result.problems == []
    assert result.acknowledged > 0
