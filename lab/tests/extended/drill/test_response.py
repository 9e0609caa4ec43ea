"""The drills of the first response, which hold the scenarios and their checks."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.timeout(700)]


@pytest.mark.parametrize("name", ["disk-filling", "lag-rising", "repository-loss"])
def test_drill_passes(name: str, tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, name, "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=600)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert json.loads(result_file.read_text())["acknowledged"] > 0
