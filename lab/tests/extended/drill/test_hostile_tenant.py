"""The drill `hostile-tenant`, which holds the scenario and its checks."""

import json
from pathlib import Path

import pytest

from holdfast.features import FEATURES
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast_lab.drill.hostile.context import Check
from holdfast_lab.drill.major_upgrade import NEW_BIN_DIR_VARIABLE
from lab.tests.extended.drill.test_hosts import start
from tests.support.installations import oldest_and_newest, readable

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]


@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_hostile_owner_gains_nothing_and_disturbs_no_feature(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(VERSIONS[0]).bin_dir))
    monkeypatch.setenv(NEW_BIN_DIR_VARIABLE, str(readable(VERSIONS[-1]).bin_dir))
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "hostile-tenant", "--pool-mode", mode, "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=1700)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())["modes"][mode]
    assert result["checks"] == dict.fromkeys(Check, True)
    assert sorted(result["features"]) == sorted(FEATURES)
