"""The drills ``major-upgrade`` and ``major-upgrade-in-place``, which hold the scenarios and their checks."""

from pathlib import Path

import pytest

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast_lab.drill.major_upgrade import NEW_BIN_DIR_VARIABLE, run_major_upgrade_drill
from lab.tests.extended.drill.test_hosts import start
from tests.support.installations import oldest_and_newest, readable

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]


@pytest.fixture(autouse=True)
def _select_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(VERSIONS[0]).bin_dir))
    monkeypatch.setenv(NEW_BIN_DIR_VARIABLE, str(readable(VERSIONS[-1]).bin_dir))


def test_in_place_upgrade_survives_its_failure_and_interruptions(tmp_path: Path) -> None:
    drill = start(tmp_path, "major-upgrade-in-place")
    try:
        output, errors = drill.communicate(timeout=1700)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors


async def test_cutover_and_rollback_fail_no_transaction() -> None:
    result = await run_major_upgrade_drill(print)
    assert result.problems == []
    assert result.acknowledged > 0
